"""Measures what `auto` costs a site at 124M parameters. It needs about 16 GB of memory.

rounds  the CPU time of a round
memory  the extra memory of a site, and the bytes that a round moves within it
"""

import argparse
import json
import os
import tempfile
from pathlib import Path

from harness import launch, parse_with_cache, print_table
from runs import median_and_range

LINK = ["--rate=10gbit"]
RECIPE = """
schedule = 'auto(replay="{}")'
global_codec = "sparse"
delay = 1
delay_correction = "lookahead"
rescale = "adaptive"
"""


def run_job(script, sites, ranks, bits, *arguments):
    """Runs a script with a round in every step, whose messages have `bits` per parameter."""
    with tempfile.TemporaryDirectory() as directory:
        plan, recipe = Path(directory, "plan.jsonl"), Path(directory, "recipe.toml")
        plan.write_text(json.dumps({"type": "period", "to": 1, "bits": bits, "overlaps": True}))
        recipe.write_text(RECIPE.format(plan))
        flags = f"--nproc-per-node={ranks}", f"--method={recipe}"
        return launch(sites, LINK, *flags, Path(__file__).with_name(script), *arguments)


def measure_round(sites, bits):
    with tempfile.NamedTemporaryFile() as lock:
        return run_job("round_cost.py", sites, 1, bits, lock.name)


def measure_memory(ranks, parallel, bits):
    """Subtracts the memory of a job with one site, which is ordinary PyTorch."""
    os.environ["MALLOC_MMAP_THRESHOLD_"] = str(1 << 20)  # freed tensors then leave the resident set
    plain, site = (run_job("memory.py", sites, ranks, bits, parallel) for sites in (1, 2))
    del os.environ["MALLOC_MMAP_THRESHOLD_"]
    return site | {
        key: max(own - other for own, other in zip(site[key], plain[key]))
        for key in ("training", "saving")
    }


def cached(cache, name, measure, **config):
    """Returns the results of the latest commit that has any, and that commit."""
    key = f"{name} {json.dumps(config)}"
    cache.measure(key, lambda: measure(**config))
    source = cache.source_of(key)
    runs = [run for run in cache.history if (run.command, run.source) == (key, source)]
    return [run.result for run in runs], source


def rounds(cache):
    rows = []
    for sites, bits in ((4, 0.1), (4, 0.5), (2, 0.1), (2, 0.5)):
        runs, source = cached(cache, "round_cost", measure_round, sites=sites, bits=bits)
        copies = (run["round_s"] / run["copy_s"] for run in runs)
        rows.append([sites, bits, median_and_range(copies, ".1f"), source])
    print_table(["Sites", "Bits per parameter", "Copies of the model", "Commit"], rows)


def memory(cache):
    keys = ("training", "saving", "messages", "host", "collectives")
    rows = []
    for ranks, name in ((1, "DDP"), (2, "DDP"), (2, "FSDP2")):
        config = {"ranks": ranks, "parallel": name.lower().rstrip("2"), "bits": 0.5}
        runs, source = cached(cache, "memory", measure_memory, **config)
        sizes = (f"{runs[-1][key] / 1e6:,.0f}" for key in keys)
        rows.append([f"{ranks}, {name}", *sizes, source])
    header = ["Ranks", "Training", "Saving", "Messages", "To and from the host", "Collectives"]
    print_table([*header, "Commit"], rows)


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
