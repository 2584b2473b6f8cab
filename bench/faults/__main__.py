"""Loses and replaces one of three machines, which train 124M parameters on 100 Mbit/s.

It needs about 16 GB of memory and 25 GB of disk space.
"""

import argparse
import itertools
import statistics
from pathlib import Path

from harness import on_hosts, parse_with_cache, print_table

DURATION_S = 2400
WARM_UP_STEPS = 10


def measure(cache, *arguments):
    link = ["--rate=100mbit"]
    script = Path(__file__).with_name("cluster.py")
    return cache.measure(" ".join(arguments), lambda: on_hosts(4, link, script, *arguments))


def copies_of(run):
    """Return the time of each save before the loss, and when the last machine had mirrored it."""
    return list(zip(run["saves"], map(max, zip(*run["mirrors"]))))


def step_times(run):
    """Return the mean before the loss, without and with a download. Saves are left out."""
    times = {False: [], True: []}
    copies = copies_of(run)
    copies += [(save, run["lost_s"]) for save in run["saves"][len(copies) :]]
    for (begin, _), (end, _) in itertools.pairwise(run["steps"][WARM_UP_STEPS:]):
        if end < run["lost_s"] and not any(begin <= save <= end for save in run["saves"]):
            times[any(save < end < done for save, done in copies)].append(end - begin)
    return statistics.mean(times[False]), statistics.mean(times[True])


def goodput(run, step_s):
    """Return the samples that the final model has seen, relative to three undisturbed machines."""
    (begin, _), *steps = run["steps"][WARM_UP_STEPS:]
    times = {step: at for at, step in steps}  # a repeated step counts once
    shares = (
        2 / 3 if run["lost_s"] < at < run["returned_s"] - step_s / 2 else 1 for at in times.values()
    )
    return sum(shares) * step_s / (steps[-1][0] - begin)


def main():
    parser = argparse.ArgumentParser("scripts/bench faults", description=__doc__)
    _, cache = parse_with_cache(parser, "faults")
    losses = [measure(cache, "small", *fault)["loss"] for fault in ([], ["kill"])]
    run = measure(cache, "large", str(DURATION_S))
    idle_s, copying_s = step_times(run)
    continued_s = [at for at, _ in run["steps"] if at > run["detected_s"]][1]
    restart_s = max(
        end - begin
        for (begin, _), (end, _) in itertools.pairwise(run["steps"])
        if begin > continued_s
    )
    mirror_times = ", ".join(f"{done - save:.0f} s" for save, done in copies_of(run))
    rows = [
        ["A step", f"{idle_s:.2f} s"],
        ["A step while the machines download a checkpoint", f"{copying_s:.2f} s"],
        ["From a save until both mirrors have it", mirror_times],
        ["From the loss to its detection", f"{run['detected_s'] - run['lost_s']:.0f} s"],
        ["From there until a whole step has followed", f"{continued_s - run['detected_s']:.1f} s"],
        ["The restart with the replacement", f"{restart_s:.0f} s"],
        ["Goodput", f"{goodput(run, idle_s):.2f}"],
        ["The small job's loss, without and with a fault", f"{losses[0]:.3f}, {losses[1]:.3f}"],
    ]
    print_table(["Measure", f"At {cache.source_of(f'large {DURATION_S}')}"], rows)


if __name__ == "__main__":
    main()
