"""Compares sites that use a backend with PyTorch over Gloo, for four processes on one host.

Times per-step gradient all-reduce against DDP with its best bucket size, and model averaging and
gossip (50 million parameters in 300 tensors) against PostLocalSGD. Jobs alternate. Prints medians,
speedups and extra memory per process.
"""

import json
import os
import statistics
import subprocess
import sys
import time

import torch
import torch.distributed as dist

PROGRAM = os.environ["TACIT_PROGRAM"]
RANKS, STEPS, PAIRS = 4, 60, 7
BUCKETS = (1, 4, 25)  # MB
ROUNDS, TENSORS, WIDTH = 7, 300, 408
# " over a group" selects torch.distributed.
RECIPES = {"averages": 'schedule = "every(1)"', "gossip": "gossip"}


def time_steps(variant, bucket):
    """Returns seconds per step."""
    model = torch.nn.Sequential(
        torch.nn.Linear(784, 1000),
        torch.nn.ReLU(),
        torch.nn.Linear(1000, 200),
        torch.nn.ReLU(),
        torch.nn.Linear(200, 10),
    )
    images, labels = torch.randn(32, 784), torch.randint(10, (32,))
    if variant == "ddp":
        dist.init_process_group("gloo")
        model = torch.nn.parallel.DistributedDataParallel(
            model, bucket_cap_mb=bucket, gradient_as_bucket_view=True
        )
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3, momentum=0.9)
    if variant == "parallel":
        import tacit.torch

        tacit.torch.Site(model, optimizer, "parallel", batch_size=len(images), backend="tcp")
    for step in range(STEPS + 10):
        if step == 10:  # warmup is over
            begin = time.perf_counter()
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(images), labels).backward()
        optimizer.step()
    return (time.perf_counter() - begin) / STEPS, 0


def resident():
    """Returns the resident set size in bytes."""
    with open("/proc/self/statm") as file:
        return int(file.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def time_rounds(variant):
    """Returns seconds per round and the extra floats held per parameter."""
    dist.init_process_group("gloo")
    model = torch.nn.ParameterList(
        [torch.nn.Parameter(torch.randn(WIDTH, WIDTH)) for _ in range(TENSORS)]
    )
    if variant == "post-local":
        from torch.distributed.algorithms.model_averaging.utils import average_parameters

        before = resident()
        run_round = lambda: average_parameters(iter(model), dist.group.WORLD)  # noqa: E731
    else:
        import tacit.torch

        optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
        # One gradient makes a valid step that takes almost no time.
        model[0].grad = torch.randn(WIDTH, WIDTH) + dist.get_rank()
        before = resident()
        recipe, _, over_group = variant.partition(" ")
        tacit.torch.Site(
            model,
            optimizer,
            RECIPES[recipe],
            batch_size=1,
            backend="torch" if over_group else "tcp",
        )
        run_round = optimizer.step
    times = []
    for _ in range(ROUNDS + 1):
        dist.barrier()
        begin = time.perf_counter()
        run_round()
        dist.barrier()
        times.append(time.perf_counter() - begin)
    return statistics.median(times[1:]), (resident() - before) / (4 * TENSORS * WIDTH * WIDTH)


def measure(variant, bucket=0):
    command = [sys.executable, "-B", __file__, variant, str(bucket)]
    process = subprocess.run(
        [PROGRAM, "launch", "-n", str(RANKS), "--no-prefix", "--", *command],
        capture_output=True,
        text=True,
        timeout=200,
        check=True,
    )
    return json.loads(process.stdout)


def ratios(pairs):
    """Returns the median and range of the speedups in (baseline, tacit) pairs."""
    result = sorted(baseline_s / tacit_s for baseline_s, tacit_s in pairs)
    return {"speedup": statistics.median(result), "low": result[1], "high": result[-2]}


def main():
    sweep = {bucket: min(measure("ddp", bucket)[0] for _ in range(2)) for bucket in BUCKETS}
    best = min(sweep, key=sweep.get)
    pairs = [(measure("ddp", best)[0], measure("parallel")[0]) for _ in range(PAIRS)]
    print(
        json.dumps(
            {
                "torch": torch.__version__,
                "bucket_mb": best,
                "ddp_ms": 1e3 * statistics.median(one for one, _ in pairs),
                "tacit_ms": 1e3 * statistics.median(one for _, one in pairs),
                **ratios(pairs),
            }
        ),
        flush=True,
    )
    variants = [
        "post-local",
        *(recipe + suffix for recipe in RECIPES for suffix in ("", " over a group")),
    ]
    trials = [{variant: measure(variant) for variant in variants} for _ in range(PAIRS - 2)]
    for variant in variants:
        print(
            json.dumps(
                {
                    "variant": variant,
                    "ms": 1e3 * statistics.median(trial[variant][0] for trial in trials),
                    **ratios([(trial["post-local"][0], trial[variant][0]) for trial in trials]),
                    "floats_per_parameter": trials[0][variant][1],
                }
            ),
            flush=True,
        )


def rank(variant, bucket):
    torch.set_num_threads(1)
    torch.manual_seed(0)
    result = (
        time_steps(variant, float(bucket))
        if variant in ("ddp", "parallel")
        else time_rounds(variant)
    )
    if os.environ["RANK"] == "0":
        print(json.dumps(result), flush=True)
    os._exit(0)  # Gloo's threads would abort during a normal exit


if __name__ == "__main__":
    rank(*sys.argv[1:]) if len(sys.argv) > 1 else main()
