"""Compares the papers' methods with torchrun's DDP, on eight emulated hosts with the wall clock.

The methods run through `tacit launch --trusted-network`. On the link, an all-reduce of the model
takes 1.7 steps, as on the cluster of the Gossip-PGA paper.
"""

import argparse
import functools
import os
import sys
from pathlib import Path

from harness import (
    ROOT,
    launch,
    output_of,
    parse_with_cache,
    print_table,
    require_data,
    slow_link,
)
from workload import ALL_REDUCE_STEPS, HOSTS, PARAMETERS, STEP_S, STEPS

HERE = Path(__file__).parent
BASELINES = {"DDP without overlap": 1, "DDP": 8}  # the number of buckets
METHODS = "gossip-pga", "gossip-aga", "lupa", "adpsgd", "a2sgd", "local", "gossip"
ACCURACY_MARGIN = 0.02  # below DDP's final accuracy
RING_BITS = 2 * (HOSTS - 1) / HOSTS * 32 * PARAMETERS  # that a host sends in an all-reduce
LINK = slow_link(RING_BITS / (ALL_REDUCE_STEPS * STEP_S))


def run_ddp(buckets, steps):
    return output_of(
        *(ROOT / "scripts/hosts", "-n", HOSTS, *LINK, "--"),
        *(HERE / "torchrun-on-hosts", HERE / "train.py", buckets, steps),
        OMP_NUM_THREADS="1",
        PYTHONDONTWRITEBYTECODE="1",
        TACIT_PYTHON=sys.executable,
    )


def run_method(method, steps):
    flags = "--trusted-network", f"--method={method}", f"--steps={steps}"
    return launch(HOSTS, LINK, *flags, HERE / "train.py", 1, steps)


def time_to(accuracy, result):
    curve = zip(result["times_s"], result["accuracies"])
    return next((f"{time_s:.0f}" for time_s, reached in curve if reached >= accuracy), "never")


def main():
    parser = argparse.ArgumentParser("scripts/bench cluster", description=__doc__)
    parser.add_argument("--steps", type=int, default=STEPS, help="(default: %(default)s)")
    arguments, cache = parse_with_cache(parser, "cluster")
    if not arguments.report:
        require_data("cifar10")
    os.environ["GLOO_SOCKET_IFNAME"] = "eth0"

    steps = arguments.steps
    runs = {name: functools.partial(run_ddp, count, steps) for name, count in BASELINES.items()}
    runs |= {f"`{method}`": functools.partial(run_method, method, steps) for method in METHODS}
    keys = {name: f"{name.strip('`')}, {steps} steps" for name in runs}
    results = {name: cache.measure(keys[name], run) for name, run in runs.items()}
    target = results["DDP"]["accuracies"][-1] - ACCURACY_MARGIN
    rows = [
        [
            name,
            f"{1e3 * result['step_s']:.0f}",
            *(f"{results[other]['step_s'] / result['step_s']:.2f}" for other in BASELINES),
            f"{100 * result['accuracies'][-1]:.1f}",
            time_to(target, result),
            cache.source_of(keys[name]),
        ]
        for name, result in results.items()
    ]
    speedups = (f"Speedup over {name}" for name in BASELINES)
    header = "Method", "ms per step", *speedups, "Accuracy, %", f"Seconds to {target:.1%}", "Commit"
    print_table(header, rows)


main()
