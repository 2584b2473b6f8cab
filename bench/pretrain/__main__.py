"""Pretrains a transformer with 11M parameters on four corpora, by the wall clock.

Two sites with one core each use `auto` at R = 100. They are compared with one machine and with
torchft's Streaming DiLoCo. Times include joining the job and ending it.
"""

import argparse
import json
import os
import re
import secrets
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import corpora
from harness import link_for, on_hosts, parse_with_cache, print_table, require_data
from runs import median_and_range
from study import relative_time

RATIO = 100
STEPS = 960
TUNING_STEPS = 320
LRS = (0.00025, 0.0005, 0.001, 0.002)
# Two sites need 67 steps for an all-reduce, and 17 for one of four fragments. A shorter period
# makes them wait.
DILOCO = {"period": 80, "fragments": 4, "delay": 19}
MOMENTA = (0.3, 0.6, 0.8, 0.9)
OUTER_LRS = (1.0, 1.4)  # besides the default of 0.7
REPORTED_RUNS = 3


def key_of(method, **setting):
    config = {"workload": "gpt-11m", "method": method, "seed": 0, **dict(sorted(setting.items()))}
    return " ".join(f"{key}={value}" for key, value in config.items())


class Study:
    """Tunes the baselines. A setting has the method and the arguments of train.py."""

    def __init__(self, cache):
        self.cache = cache
        self.lr = self._tune_lr(batches=2)
        self.own_lr = self._tune_lr(batches=1)
        one = self.measure(
            {"method": "one-worker", "batches": 1, "lr": self.own_lr, "steps": STEPS}
        )
        self.step_s = one["time_s"] / STEPS
        self.link = link_for(RATIO, one["parameters"], self.step_s)

    def measure(self, setting):
        def run():
            hosts, link = (1, []) if setting["method"] == "one-worker" else (2, self.link)
            return on_hosts(hosts, link, Path(__file__).with_name("train.py"), json.dumps(setting))

        return self.cache.measure(key_of(**setting), run)

    def synchronous(self, steps):
        """Returns the setting in which one machine takes the steps of two on a fast link."""
        return {"method": "one-worker", "batches": 2, "lr": self.lr, "steps": steps}

    def ideal_curve(self):
        return [
            self.measure(self.synchronous(steps)) | {"time_s": steps * self.step_s}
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

    def _tune_lr(self, batches):
        base = {"method": "one-worker", "batches": batches, "steps": TUNING_STEPS}
        with ThreadPoolExecutor(2) as pool:
            losses = pool.map(lambda lr: self.measure(base | {"lr": lr})["loss"], LRS)
            return min(zip(losses, LRS))[1]


def table_row(name, steps, runs, curve):
    efficiencies = [relative_time(run, curve) for run in runs]
    efficiency = median_and_range((one.value for one in efficiencies), ".2f")
    if any(one.bound for one in efficiencies):
        efficiency += ", including bounds"
    return [
        name,
        f"{steps:,}",
        len(runs),
        median_and_range((run["loss"] for run in runs), ".3f"),
        median_and_range((run["time_s"] for run in runs), ".0f"),
        efficiency,
    ]


def main():
    parser = argparse.ArgumentParser("scripts/bench pretrain", description=__doc__)
    parser.add_argument(
        "--repeat",
        type=int,
        default=0,
        metavar="N",
        help="run auto, torchft and one machine in turn, N more times (20 minutes each)",
    )
    arguments, cache = parse_with_cache(parser, "pretrain")
    if not arguments.report:
        require_data("tinyshakespeare", "wikitext-2", "warandpeace")
        os.environ["TACIT_SECRET"] = secrets.token_hex(32)
        corpora.prepare()

    if arguments.repeat:  # the link and the efficiencies depend on this machine's step time
        cache.expire(rf"batches=\d lr=\S+ steps={STEPS}$")
    study = Study(cache)
    settings = {
        "`auto`": {"method": "auto", "lr": study.lr, "steps": STEPS},
        "torchft": study.tune_torchft(),
        # A longer run prefers a lower rate than the trials.
        "One machine": {"method": "one-worker", "lr": study.own_lr / 2, "steps": 5 * TUNING_STEPS},
    }
    for setting in arguments.repeat * list(settings.values()):
        cache.expire(re.escape(key_of(**setting)))
        study.measure(setting)

    settings["One machine, twice the batch"] = study.synchronous(STEPS)
    curve = study.ideal_curve()
    rows = [table_row("Infinitely fast link", STEPS, curve[:1], curve)]
    for name, setting in settings.items():
        study.measure(setting)
        runs = cache.all_results(key_of(**setting))[-REPORTED_RUNS:]
        rows.append(table_row(name, setting["steps"], runs, curve))
    print_table(["Method", "Steps", "Runs", "Validation loss", "Seconds", "Efficiency"], rows)


if __name__ == "__main__":
    main()
