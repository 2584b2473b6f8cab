"""Compares sites at R = 30 with the unmodified script, and with that script at half of its steps.

Times include everything.

To measure another script, pass a new name and --command. The command gets the steps and the seed as
arguments, runs in an empty directory, creates a site if TACIT_SITE is set, and prints
`parameters N` and `validation loss X`. Results are cached, so an interrupted benchmark resumes.
"""

import argparse
import os
import re
import shlex
import statistics
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from harness import parse_with_cache
from runs import median_and_range

RATIO, STEPS = 30, {"sft": 80, "classifier": 780}
SLOWDOWN = 1.2  # allows for the parts of a step that are not divided, which would otherwise lower R
CORES = sorted(os.sched_getaffinity(0))[:2]
# By default, malloc maps large tensors anew in each step. Those page faults would penalize the
# unmodified script's larger batch.
VARIABLES = {
    "OMP_NUM_THREADS": "1",
    "MALLOC_MMAP_THRESHOLD_": str(2**30),
    "MALLOC_TRIM_THRESHOLD_": str(2**31),
}


def run(command):
    with tempfile.TemporaryDirectory() as directory:
        begin_s = time.monotonic()
        done = subprocess.run(
            list(map(str, command)),
            cwd=directory,
            env=os.environ | VARIABLES,
            text=True,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
    if done.returncode != 0:
        sys.exit(f"{done.stdout}\nA run failed. The results of finished runs are saved.")
    return {
        "time_s": round(time.monotonic() - begin_s, 1),
        "parameters": int(re.search(r"parameters (\d+)", done.stdout)[1]),
        "loss": float(re.findall(r"validation loss (\S+)", done.stdout)[-1]),
    }


def measure(cache, name, command, steps, seeds, site_counts):
    """Two sites run directly after the unmodified script, because a computer's speed varies."""

    def key_of(variant, seed):
        return f"{name} {variant} steps={steps} seed={seed}"

    def cached(variant, seed, length=steps, launcher=(), is_stale=False):
        if (key := key_of(variant, seed)) not in cache.results or is_stale:
            print(key, file=sys.stderr)
            cache.add(
                key,
                run(
                    ["taskset", "-c", ",".join(map(str, CORES)), *launcher, *command, length, seed]
                ),
            )
        return cache.results[key]

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(lambda seed: cached("half", seed, steps // 2), range(seeds)))
    for sites, seed in [
        (count, seed) for count in site_counts for seed in range(seeds if count == 2 else 1)
    ]:
        alone = cached(
            "unmodified", seed, is_stale=sites == 2 and key_of("sites=2", seed) not in cache.results
        )
        step_s = SLOWDOWN * alone["time_s"] / steps / len(CORES)  # four sites share the cores
        # R refers to an all-reduce among four workers.
        mbit = 1.5 * 32e-6 * alone["parameters"] / (RATIO * step_s)
        cached(
            f"sites={sites}",
            seed,
            launcher=[
                os.environ["TACIT_PROGRAM"],
                "launch",
                f"--sites={sites}",
                f"--mbit={mbit:.4f}",
                "--",
            ],
        )


class Comparison(NamedTuple):
    """The results of one seed."""

    unmodified: dict
    half: dict
    sites: dict


def comparisons(cache):
    """Pairs every run of sites with the preceding baselines. Groups them by sites and script."""
    latest = {}
    groups = {}
    for run in cache.history:
        latest[run.command] = run.result
        match = re.match(r"(\S+) (sites=(\d+)) steps=(\d+)", run.command)
        if not match:
            continue
        script, variant, sites, steps = match.groups()
        unmodified = latest[run.command.replace(variant, "unmodified")]
        half = latest[run.command.replace(variant, "half")]
        group = groups.setdefault((int(sites), f"{script}, {int(steps):,} steps"), [])
        group.append(Comparison(unmodified, half, run.result))
    return groups


def gap_closed(comparison):
    unmodified, half, sites = (result["loss"] for result in comparison)
    return (half - sites) / (half - unmodified)


def report(cache):
    print(
        "| Script | Sites | Runs | Unmodified | Half the steps | With sites | Gap closed | "
        "Speedup |\n| --- |" + " --: |" * 7
    )
    for (sites, name), group in sorted(comparisons(cache).items()):
        cells = [name, str(sites), str(len(group))]
        for results in zip(*group):
            cells.append(f"{statistics.median(result['loss'] for result in results):.3f}")
        cells.append(median_and_range(map(gap_closed, group), ".0%"))
        speedups = [one.unmodified["time_s"] / one.sites["time_s"] for one in group]
        # More sites share the two cores, so their times mean nothing.
        cells.append(median_and_range(speedups, ".2f") if sites == 2 else "")
        print(f"| {' | '.join(cells)} |")


def main():
    parser = argparse.ArgumentParser(
        "scripts/bench same-script",
        description=__doc__,
        formatter_class=argparse.RawTextHelpFormatter,
    )
    parser.add_argument(
        "names", nargs="*", default=list(STEPS), help="scripts (default: sft classifier)"
    )
    parser.add_argument("--command", type=shlex.split, help="command that runs another script")
    parser.add_argument("--steps", type=int, help="steps of the unmodified script")
    parser.add_argument(
        "--seeds", type=int, default=3, help="number of seeds (default: %(default)s)"
    )
    parser.add_argument(
        "--sites",
        type=int,
        nargs="+",
        default=[2, 4],
        help="numbers of sites; more than two use one seed (default: 2 4)",
    )
    parser.add_argument("--report", action="store_true", help="only print the cached results")
    arguments, cache = parse_with_cache(parser, "same-script")
    if not (arguments.report or arguments.command or "TACIT_DATA" in os.environ):
        sys.exit("Set TACIT_DATA to the directory that contains wikitext-2/ and cifar10/.")
    if not (set(arguments.names) <= STEPS.keys() or (arguments.command and arguments.steps)):
        parser.error("another script needs --command and --steps")
    os.environ["TACIT_DATA"] = os.path.abspath(os.environ.get("TACIT_DATA", ""))
    if arguments.rerun:
        cache.expire(arguments.rerun)
    for name in () if arguments.report else arguments.names:
        command = arguments.command or [
            sys.executable,
            "-B",
            Path(__file__).with_name(f"{name}.py"),
        ]
        measure(
            cache, name, command, arguments.steps or STEPS[name], arguments.seeds, arguments.sites
        )
    report(cache)


if __name__ == "__main__":
    main()
