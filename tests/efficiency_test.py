"""Tests the efficiency benchmark on a tiny synthetic workload.

TACIT_PROGRAM names the tacit executable.
"""

import contextlib
import io
import pathlib
import sys
import tempfile
import unittest

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1] / "bench/efficiency"))

from runs import Cache, complete, execute, median_and_range
from study import Estimate, Study, dry_run, summarize, time_to
from workloads import Workload

TINY = Workload(
    task="mlp(hidden=16,batch=4,samples=200,eval_samples=200)",
    inner="sgd(lr={lr},schedule=cosine(warmup={warmup}))",
    lrs=(0.001, 0.1, 1e30),
    ratios=(30,),
    cpu_s=0,
    steps=40,
    baselines="all",
)


class Interpolation(unittest.TestCase):
    CURVE = [
        {"time_s": time_s, "loss": loss}
        for time_s, loss in ((10, 3), (20, 3.1), (40, 2), (80, 2.5))
    ]

    def test_is_linear_in_log_time_on_the_monotone_envelope(self):
        self.assertEqual(
            [time_to(loss, self.CURVE) for loss in (3, 2.5, 2)],
            [Estimate(10), Estimate(20), Estimate(40)],
        )

    def test_does_not_extrapolate(self):
        self.assertEqual(
            [time_to(loss, self.CURVE) for loss in (4, 1)],
            [Estimate(10, "below"), Estimate(40, "above")],
        )

    def test_reports_the_standard_error_or_a_bound(self):
        self.assertEqual(summarize([Estimate(0.4), Estimate(0.6)]), "0.50 ± 0.10")
        self.assertEqual(summarize([Estimate(0.4, "below"), Estimate(0.6)]), "below 0.50")


class Caching(unittest.TestCase):
    def setUp(self):
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.file, self.executed = pathlib.Path(directory.name, "results.jsonl"), []
        Cache(self.file).add(dry_run(TINY), execute(dry_run(TINY)))

    def benchmark(self, interrupt_after=None):
        cache = Cache(self.file)

        def plan():
            cache.missing.clear()
            Study("tiny", {"tiny": TINY}, cache).rows(TINY.ratios)
            return cache.missing

        def counted(command):
            if len(self.executed) == interrupt_after:
                raise RuntimeError("interrupted")
            self.executed.append(command)
            return execute(command)

        with contextlib.redirect_stdout(io.StringIO()):
            complete(cache, plan, 1, counted)
        return Study("tiny", {"tiny": TINY}, cache)

    def test_resumes_without_repeating_runs(self):
        self.assertRaises(RuntimeError, self.benchmark, interrupt_after=10)
        study = self.benchmark()
        self.assertEqual(len(self.executed), len(set(self.executed)))
        self.assertEqual(study.lrs["reference"], ([0.1, 0.001, 1e30], True))
        self.assertEqual(
            [len(row.efficiencies) for row in study.rows(TINY.ratios)], [3] * 5 + [1] * 4
        )
        self.assertFalse(
            [
                command
                for command, result in study.cache.results.items()
                if "error" in result and "1e+30" not in command
            ]
        )

        self.executed.clear()
        Cache(self.file).expire("method auto")
        self.benchmark()
        self.assertEqual([command.split()[3] for command in self.executed], ["auto"] * 3)

    def test_keeps_every_run_and_reports_median_and_range(self):
        for time_s in (30, 10, 10, 14):
            before = self.file.read_text()
            Cache(self.file).expire("^timed$")
            self.assertNotIn("timed", Cache(self.file).results)
            Cache(self.file).add("timed", {"time_s": time_s})
            self.assertTrue(self.file.read_text().startswith(before))
        cache = Cache(self.file)
        self.assertEqual(cache.results["timed"], {"time_s": 14})
        self.assertTrue(all(run.revision and run.date for run in cache.history))
        times = [result["time_s"] for result in cache.all_results("timed")]
        self.assertEqual(median_and_range(times, ".0f"), "12 (10–30)")

    def test_returns_divergence_and_rejection_as_results(self):
        self.assertEqual(
            execute("tacit run --method parallel --nodes 4 --steps 50 --lr 1e9"),
            {"error": "diverged"},
        )
        self.assertIn("delay", execute("tacit run --method 'local(delay=100)'")["error"])


if __name__ == "__main__":
    unittest.main()
