"""Measures what `auto` costs a site at 124M parameters. It needs about 16 GB of memory.

rounds  the CPU time that tacit adds to a step
memory  the extra memory of a site, and the bytes that a step moves within it
"""

import argparse
import json
import os
import tempfile
from pathlib import Path

from harness import launch, parse_with_cache, print_table
from runs import median_and_range

LINK = ["--rate=10gbit"]


def run_job(script, *arguments, sites, bits, ranks=1, period=1, state="device"):
    """Runs a script with messages of `bits` per parameter."""
    with tempfile.TemporaryDirectory() as directory:
        plan = Path(directory, "plan.jsonl")
        record = {"type": "period", "to": period, "bits": bits, "overlaps": True}
        plan.write_text(json.dumps(record))
        method = f'auto(replay="{plan}")'
        flags = f"--nproc-per-node={ranks}", f"--method={method}", f"--state-location={state}"
        return launch(sites, LINK, *flags, Path(__file__).with_name(script), *arguments)


def measure_round(**job):
    with tempfile.NamedTemporaryFile() as lock:
        return run_job("round_cost.py", lock.name, **job)


def measure_memory(parallel, period=1, state="device", **job):
    """Subtracts the memory of a job with one site, which is ordinary PyTorch."""
    os.environ["MALLOC_MMAP_THRESHOLD_"] = str(1 << 20)  # freed tensors then leave the resident set
    plain, site = (
        run_job("memory.py", parallel, period, sites=sites, period=period, state=state, **job)
        for sites in (1, 2)
    )
    del os.environ["MALLOC_MMAP_THRESHOLD_"]
    return site | {"peak": max(own - other for own, other in zip(site["peak"], plain["peak"]))}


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
        "2 sites, 0.5 bits, state on the host": {"sites": 2, "bits": 0.5, "state": "host"},
    }.items():
        runs, source = cached(cache, "round_cost", measure_round, **config)
        copies = (run["round_s"] / run["copy_s"] for run in runs)
        rows.append([name, median_and_range(copies, ".1f"), source])
    print_table(["Job", "Copies of the model per step", "Commit"], rows)


def memory(cache):
    rows = []
    for name, config in {
        "One rank": {"parallel": "ddp"},
        "Two ranks, DDP": {"parallel": "ddp", "ranks": 2},
        "Two ranks, FSDP2": {"parallel": "fsdp", "ranks": 2},
        "One rank, a period of 8": {"parallel": "ddp", "period": 8},
        "One rank, state on the host": {"parallel": "ddp", "state": "host"},
    }.items():
        runs, source = cached(cache, "memory", measure_memory, bits=0.5, **config)
        sizes = (f"{runs[-1][key] / 1e6:,.0f}" for key in ("peak", "host", "collectives"))
        rows.append([name, *sizes, source])
    print_table(["Site", "Memory", "To and from the host", "Collectives", "Commit"], rows)


def main():
    parts = {part.__name__: part for part in (rounds, memory)}
    parser = argparse.ArgumentParser(
        "scripts/bench costs",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("parts", nargs="*", metavar="PART", help="the parts to run (default: all)")
    arguments, cache = parse_with_cache(parser, "costs")
    if unknown := set(arguments.parts) - set(parts):
        parser.error(f"unknown part {unknown.pop()}; choose from {', '.join(parts)}")
    for name in arguments.parts or parts:
        parts[name](cache)


if __name__ == "__main__":
    main()
