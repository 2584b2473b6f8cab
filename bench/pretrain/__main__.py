"""Pretrains a transformer with 11M parameters on four corpora, by the wall clock.

Two sites with one core each use `auto` at R = 100. They are compared with one machine and with
torchft's Streaming DiLoCo. Times include the setup of the model's synchronization.
"""

import argparse
import json
import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import corpora
from harness import ROOT, launch, link_for, on_hosts, parse_with_cache, print_table, require_data
from runs import median_and_range
from study import relative_time, summarize

TORCHFT_PYTHON = ROOT / "build/torchft/bin/python"  # see requirements.txt
RATIO = 100
STEPS = 960
TUNING_STEPS = 320
ONE_MACHINE_STEPS = 1600
LRS = (0.00025, 0.0005, 0.001, 0.002)
FULL_LENGTH_LRS = (0.00035, 0.0005, 0.0007)  # of the synchronous run
# Two sites need 67 steps for an all-reduce, and 17 for one of four fragments. A shorter period
# makes them wait.
DILOCO = {"period": 80, "fragments": 4, "delay": 19}
MOMENTA = (0.3, 0.6, 0.8, 0.9)
OUTER_LRS = (1.0, 1.4)  # besides the default of 0.7


def key_of(method, **setting):
    config = {"workload": "gpt-11m", "method": method, "seed": 0, **dict(sorted(setting.items()))}
    return " ".join(f"{key}={value}" for key, value in config.items())


class Study:
    """Tunes the baselines. A setting has the method and the arguments of train.py."""

    def __init__(self, cache):
        self.cache = cache
        self.lr = self._tune_lr(batches=2)
        # A longer run prefers a lower rate than the trials.
        own_lr = self._tune_lr(batches=1) / 2
        self.one_machine = {"method": "one-worker", "lr": own_lr, "steps": ONE_MACHINE_STEPS}

    def measure(self, setting):
        def run():
            hosts, link = (1, []) if setting["method"] == "one-worker" else (2, self._link())
            arguments = hosts, link, Path(__file__).with_name("train.py"), json.dumps(setting)
            if setting["method"] == "torchft":
                return on_hosts(*arguments, python=TORCHFT_PYTHON)
            return launch(*arguments) if setting["method"] == "auto" else on_hosts(*arguments)

        return self.cache.measure(key_of(**setting), run)

    def repeat(self, setting):
        self.cache.expire(re.escape(key_of(**setting)) + "$")
        self.measure(setting)

    def last_runs(self, setting):
        """Returns the latest commit's runs, each with the step time that determined its link."""
        self.measure(setting)
        revision = self.cache.source_of(key_of(**setting))
        pairs, step_s = [], None
        for run in self.cache.history:
            if run.command == key_of(**self.one_machine):
                step_s = step_time(run.result)
            if (run.command, run.revision) == (key_of(**setting), revision):
                pairs.append((run.result | {"source": revision}, step_s))
        return pairs

    def synchronous(self, steps):
        """Returns the best run in which one machine takes the steps of two on a fast link."""
        base = {"method": "one-worker", "batches": 2, "steps": steps}
        lrs = FULL_LENGTH_LRS if steps == STEPS else [self.lr]
        return min((self.measure(base | {"lr": lr}) for lr in lrs), key=lambda run: run["loss"])

    def ideal_curve(self, step_s):
        return [
            self.synchronous(steps) | {"time_s": steps * step_s}
            for steps in (STEPS, 2 * TUNING_STEPS, TUNING_STEPS)
        ]

    def tune_torchft(self):
        def loss_of(setting):
            return self.measure(setting)["loss"]

        base = {"method": "torchft", "lr": self.lr, "steps": TUNING_STEPS, **DILOCO}
        best = min((base | {"momentum": momentum} for momentum in MOMENTA), key=loss_of)
        # A short run has too few rounds to tune the outer learning rate.
        best["steps"] = STEPS
        return min([best, *(best | {"outer_lr": lr} for lr in OUTER_LRS)], key=loss_of)

    def _link(self):
        """Returns the link that has R = 100 at the step time of one machine's latest run."""
        run = self.measure(self.one_machine)
        return link_for(RATIO, run["parameters"], step_time(run))

    def _tune_lr(self, batches):
        base = {"method": "one-worker", "batches": batches, "steps": TUNING_STEPS}
        with ThreadPoolExecutor(2) as pool:
            losses = pool.map(lambda lr: self.measure(base | {"lr": lr})["loss"], LRS)
            return min(zip(losses, LRS))[1]


def step_time(one_machine_run):
    return one_machine_run["time_s"] / ONE_MACHINE_STEPS


def table_row(study, name, steps, pairs):
    """Lists the repetitions in order. Each is a run and the step time of its ideal curve."""
    runs = [run for run, _ in pairs]
    efficiencies = [relative_time(run, study.ideal_curve(step_s)) for run, step_s in pairs]
    return [
        name,
        f"{steps:,}",
        median_and_range((run["loss"] for run in runs), ".3f"),
        "<br>".join(f"{run['time_s']:.0f}" for run in runs),
        "<br>".join(summarize([efficiency]) for efficiency in efficiencies),
        "<br>".join(dict.fromkeys(run.get("source", "") for run in runs)),
    ]


def main():
    parser = argparse.ArgumentParser("scripts/bench pretrain", description=__doc__)
    parser.add_argument(
        "--repeat",
        type=int,
        default=0,
        metavar="N",
        help="run one machine, auto and torchft in turn, N more times (about 25 minutes each)",
    )
    arguments, cache = parse_with_cache(parser, "pretrain")
    if not arguments.report:
        require_data("tinyshakespeare", "wikitext-2", "warandpeace")
        corpora.prepare()

    study = Study(cache)
    settings = {
        "One machine": study.one_machine,  # first, because its step time determines the link
        "`auto`": {"method": "auto", "lr": study.lr, "steps": STEPS},
        "torchft": study.tune_torchft(),
    }
    for setting in arguments.repeat * list(settings.values()):
        study.repeat(setting)

    ideal = [
        (study.ideal_curve(step_s)[0], step_s) for _, step_s in study.last_runs(study.one_machine)
    ]
    rows = [table_row(study, "Infinitely fast link", STEPS, ideal)]
    for name, setting in settings.items():
        rows.append(table_row(study, name, setting["steps"], study.last_runs(setting)))
    print_table(["Method", "Steps", "Validation loss", "Seconds", "Efficiency", "Commit"], rows)


if __name__ == "__main__":
    main()
