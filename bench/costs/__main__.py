"""Measures the CPU time that `auto` adds to a step at 124M parameters, in 16 GB of memory."""

import argparse
import json
import tempfile
from pathlib import Path

from harness import launch, parse_with_cache, print_table
from runs import median_and_range

LINK = ["--rate=10gbit"]


def run_job(script, *arguments, sites, bits, ranks=1, period=1):
    """Runs a script with messages of `bits` per parameter."""
    with tempfile.TemporaryDirectory() as directory:
        plan = Path(directory, "plan.jsonl")
        record = {"type": "period", "to": period, "bits": bits, "overlaps": True}
        plan.write_text(json.dumps(record))
        method = f'auto(replay="{plan}")'
        flags = f"--nproc-per-node={ranks}", f"--method={method}"
        return launch(sites, LINK, *flags, Path(__file__).with_name(script), *arguments)


def measure_round(**job):
    with tempfile.NamedTemporaryFile() as lock:
        return run_job("round_cost.py", lock.name, **job)


def cached(cache, name, measure, **config):
    """Returns the results of the latest commit that has any, and that commit."""
    key = f"{name} {json.dumps(config)}"
    cache.measure(key, lambda: measure(**config))
    source = cache.source_of(key)
    runs = [run for run in cache.history if (run.command, run.revision) == (key, source)]
    return [run.result for run in runs], source


def rounds(cache):
    rows = []
    for name, config in {
        "4 sites, 0.1 bits": {"sites": 4, "bits": 0.1},
        "2 sites, 0.5 bits": {"sites": 2, "bits": 0.5},
        "2 sites, 0.5 bits, two ranks per site": {"sites": 2, "bits": 0.5, "ranks": 2},
        "2 sites, 0.5 bits, a period of 8": {"sites": 2, "bits": 0.5, "period": 8},
    }.items():
        runs, source = cached(cache, "round_cost", measure_round, **config)
        copies = (run["round_s"] / run["copy_s"] for run in runs)
        rows.append([name, median_and_range(copies, ".1f"), source])
    print_table(["Job", "Copies of the model per step", "Commit"], rows)


def main():
    parser = argparse.ArgumentParser("scripts/bench costs", description=__doc__)
    rounds(parse_with_cache(parser, "costs")[1])


if __name__ == "__main__":
    main()
