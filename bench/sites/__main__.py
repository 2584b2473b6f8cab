"""Measures jobs of sites.

join     a third site joins at 124M parameters and 100 Mbit/s
goodput  the work that reaches the model while sites fail, against torchft
memory   the extra memory of a site at 124M parameters, and the bytes that a round moves within it
rounds   the CPU time of a round at 124M parameters
faults   random faults in jobs of two to four sites
starts   100 jobs whose five sites start at once, beside a busy process for each core
soak     memory, threads and file descriptors over 40 minutes, with a fault every minute
"""

import argparse
import collections
import contextlib
import functools
import json
import multiprocessing
import os
import statistics
import sys
import tempfile
from pathlib import Path

from harness import ROOT, on_hosts, parse_with_cache, print_table, require_data, slow_link
from runs import median_and_range

sys.path.append(str(ROOT / "tests/python"))

SMALL_STEP_S = 0.1
# An all-reduce of the small transformer between two sites takes 30 steps.
SMALL_LINK = slow_link(32 * 108_672 / (30 * SMALL_STEP_S), rtt_ms=50)
LARGE_LINK = ["--rate=100mbit"]
FAULT_JOBS = 10
FAULTS_PER_JOB = 63
STARTS = 100
SOAK_MINUTES = 40
SOAK_ROUNDS = 20_000
SOAK_RESOURCES = ("Resident MB", "Threads", "File descriptors")
SOAK_TOLERANCES = (1, 0, 0)


def measure(cache, script, hosts, link, **config):
    """Returns all results of a script that runs inside of scripts/hosts, oldest first."""
    argument = json.dumps(config)
    path = Path(__file__).with_name(f"{script}.py")
    cache.measure(f"{script} {argument}", lambda: on_hosts(hosts, link, path, argument))
    return cache.all_results(f"{script} {argument}")


def run_job(name, *arguments):
    """Returns the result of a function in site_faults.py, which needs PyTorch."""
    import site_faults

    with tempfile.TemporaryDirectory() as directory, contextlib.redirect_stdout(sys.stderr):
        return getattr(site_faults, name)(directory, *arguments)


def latest_and_all(runs, key, spec):
    return format(runs[-1][key], spec), median_and_range((run[key] for run in runs), spec)


def join(cache):
    runs = measure(cache, "join", 3, LARGE_LINK, step_s=1)
    figures = {
        "Seconds until the site trains": ("join_s", ".0f"),
        "The same in plain downloads of the model": ("downloads", ".2f"),
        "Step rate that the others keep": ("step_rate", ".0%"),
        "Seconds of their usual round": ("usual_period_s", ".1f"),
        "Seconds of their longest round": ("longest_period_s", ".1f"),
        "Distinct final models": ("distinct_models", ".0f"),
    }
    print_table(
        ["Join", "Latest run", f"All {len(runs)} runs"],
        [[name, *latest_and_all(runs, *figure)] for name, figure in figures.items()],
    )


def goodput(cache):
    if not cache.is_read_only:
        require_data("tinyshakespeare")
    rows = []
    for name, link, config in (
        ("0.1M parameters, a failure every minute", SMALL_LINK, {"step_s": SMALL_STEP_S}),
        ("124M parameters, one in five minutes", LARGE_LINK, {"step_s": 1, "is_large": True}),
    ):
        for library in ("tacit", "torchft"):
            runs = measure(cache, "goodput", 3, link, library=library, **config)
            rows.append([name, library, *latest_and_all(runs, "goodput", ".2f")])
    print_table(["Goodput", "Library", "Latest run", "All runs"], rows)


def memory(cache):
    os.environ["MALLOC_MMAP_THRESHOLD_"] = str(1 << 20)  # freed tensors then leave the resident set
    keys = ("training", "saving", "messages", "host", "collectives")
    rows = []
    for ranks, name in ((1, "DDP"), (2, "DDP"), (2, "FSDP2")):
        config = {"ranks": ranks, "parallel": name.lower().rstrip("2"), "bits": 1.2}
        run = measure(cache, "memory", 2, ["--rate=1gbit"], **config)[-1]
        rows.append([f"{ranks}, {name}", *(f"{run[key] / 1e6:,.0f}" for key in keys)])
    del os.environ["MALLOC_MMAP_THRESHOLD_"]
    header = ["Ranks", "Training", "Saving", "Messages", "To and from the host", "Collectives"]
    print_table(header, rows)


def rounds(cache):
    rows = []
    for sites, bits in ((4, 0.1), (4, 0.5), (2, 0.1), (2, 1.2), (2, 4.5)):
        runs = measure(cache, "round_cost", sites, ["--rate=10gbit"], sites=sites, bits=bits)
        copies = (run["round_s"] / run["copy_s"] for run in runs)
        rows.append([sites, bits, median_and_range(copies, ".1f")])
    print_table(["Sites", "Bits per parameter", "Copies of the model"], rows)


def faults(cache):
    totals = collections.Counter()
    for seed in range(FAULT_JOBS):
        run = functools.partial(run_job, "inject_faults", seed, FAULTS_PER_JOB)
        totals.update(cache.measure(f"faults seed={seed}", run))
    keys = ("during joins", "in jobs with forwarding", "compared models")
    print_table(
        ["Faults survived", *map(str.capitalize, keys)],
        [[FAULT_JOBS * FAULTS_PER_JOB, *(f"{totals[key]:,}" for key in keys)]],
    )


def spin():
    while True:
        pass


def start_under_load():
    load = [multiprocessing.Process(target=spin, daemon=True) for _ in range(os.cpu_count())]
    for process in load:
        process.start()
    successes = 0
    for seed in range(STARTS):
        try:
            run_job("start_together", seed)
            successes += 1
        except (AssertionError, TimeoutError) as error:
            print(error, file=sys.stderr)
    for process in load:
        process.terminate()
    return {"successes": successes}


def starts(cache):
    successes = cache.measure("starts", start_under_load)["successes"]
    print(f"{successes} of {STARTS} starts have succeeded.\n")


def soak(cache):
    """Fails if a resource grows after the first ten minutes, in which the log of rounds fills."""
    run = cache.measure("soak", lambda: run_job("soak", SOAK_MINUTES))
    firsts = range(0, SOAK_MINUTES, 10)
    rows = []
    problems = [] if run["rounds"] >= SOAK_ROUNDS else ["The run has too few rounds."]
    for site, samples in zip(("coordinator", "other site"), run["resources"].values()):
        for name, tolerance, values in zip(SOAK_RESOURCES, SOAK_TOLERANCES, zip(*samples)):
            medians = [statistics.median(values[first : first + 10]) for first in firsts]
            rows.append([f"{name}, {site}", *(f"{median:.4g}" for median in medians)])
            if medians[-1] > medians[1] + tolerance:
                problems.append(f"{name} have grown on the {site}.")
    minutes = (f"Minutes {first + 1}–{first + 10}" for first in firsts)
    print_table([f"{run['rounds']:,} rounds", *minutes], rows)
    if problems:
        sys.exit("\n".join(problems))


def main():
    parts = {part.__name__: part for part in (join, goodput, memory, rounds, faults, starts, soak)}
    parser = argparse.ArgumentParser(
        "scripts/bench sites",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("parts", nargs="*", metavar="PART", help="the parts to run (default: all)")
    arguments, cache = parse_with_cache(parser, "sites")
    if unknown := set(arguments.parts) - set(parts):
        parser.error(f"unknown part {unknown.pop()}; choose from {', '.join(parts)}")
    for name in arguments.parts or parts:
        parts[name](cache)


main()
