"""Prints the saved results of open_clip's training script, which is not part of this repository."""

import argparse
import json
import statistics

from harness import ROOT, print_table

RESULTS = ROOT / "bench/results/ddp-scripts.jsonl"
WIDTHS = (8, 64)  # of the text tower
SEEDS = (0, 1, 2)


def latest(**fields):
    """Returns the last saved run whose fields have these values."""
    runs = map(json.loads, reversed(RESULTS.read_text().splitlines()))
    return next(run for run in runs if fields.items() <= run.items())


def rows_of(width):
    gaps = []
    for seed in SEEDS:
        full, half, sites = (
            latest(script="open_clip", width=width, seed=seed, run=kind)
            for kind in ("DDP", "DDP, half the steps", "four sites")
        )
        gaps.append((half["loss"] - sites["loss"]) / (half["loss"] - full["loss"]))
        losses = (f"{run['loss']:.3f}" for run in (full, half, sites))
        yield [f"Width {width}, seed {seed}", *losses, f"{gaps[-1]:.0%}", sites["revision"]]
    yield [f"Width {width}, median", "", "", "", f"{statistics.median(gaps):.0%}", ""]


def main():
    argparse.ArgumentParser("scripts/bench external", description=__doc__).parse_args()
    header = ["Text tower", "DDP", "Half the steps", "Four sites", "Gap closed", "Commit"]
    print_table(header, [row for width in WIDTHS for row in rows_of(width)])


main()
