"""Prints the saved results of scripts that are not part of this repository.

losses  the checkpoints of third-party DDP scripts on four sites
steps   the step times of those scripts on two sites
"""

import argparse
import json
import statistics

from harness import ROOT, print_table
from runs import median_and_range

SCRIPTS = {
    "nanogpt": "nanoGPT",
    "timm": "timm's `train.py`",
    "diffusers": "diffusers' unconditional example",
    "clm": "transformers' `run_clm.py`",
    "sft": "TRL's SFT",
    "fabric": "Fabric's image classifier",
}
TIMED_RUNS = {
    "one machine": "One machine",
    "two ranks, DDP on loopback": "DDP, loopback",
    "two ranks, DDP on the slow link": "DDP, slow link",
    "two sites": "tacit, slow link",
}


def read(name, **fields):
    """Returns the saved runs whose fields have these values, oldest first."""
    runs = map(json.loads, (ROOT / f"bench/results/{name}.jsonl").read_text().splitlines())
    return [run for run in runs if fields.items() <= run.items()]


def of_latest_revision(runs):
    return [run for run in runs if run["revision"] == runs[-1]["revision"]]


def losses():
    rows = []
    for script, name in SCRIPTS.items():
        runs = [run for run in read("ddp-scripts", script=script) if "four sites" in run["run"]]
        by_seed = []
        for run in of_latest_revision(runs):
            full, half = (
                read("ddp-scripts", script=script, seed=run["seed"], run=kind)[-1]
                for kind in ("DDP", "DDP, half the steps")
            )
            by_seed.append((full["loss"], half["loss"], run["loss"]))
        full, half, own = map(statistics.fmean, zip(*by_seed))
        cells = (f"{loss:#.4g}" for loss in (full, half, own))
        gap = f"{(half - own) / (half - full):.0%}"
        rows.append([name, len(by_seed), *cells, gap, runs[-1]["revision"]])
    header = ["Script", "Seeds", "DDP", "Half the steps", "Four sites", "Gap closed", "Commit"]
    print_table(header, rows)


def steps():
    rows = []
    for script, name in SCRIPTS.items():
        by_kind = {kind: read("ddp-scripts", script=script, run=kind) for kind in TIMED_RUNS}
        seconds = (
            median_and_range((run["step_ms"] / 1e3 for run in runs), "#.3g")
            for runs in by_kind.values()
        )
        last = by_kind["two sites"][-1]
        rows.append([name, *seconds, f"{last['collectives']:.1f}", last["revision"]])
    print_table(["Script", *TIMED_RUNS.values(), "Collectives", "Commit"], rows)


def main():
    tables = {table.__name__: table for table in (losses, steps)}
    parser = argparse.ArgumentParser(
        "scripts/bench external", description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("table", choices=tables)
    tables[parser.parse_args().table]()


main()
