"""Rounds of four processes on one host: PyTorch's own over Gloo, and the wrapper's. Gradients in every step, beside DDP with its
buckets swept; averages of a model of 50 million parameters in 300 tensors, beside PostLocalSGD's, and a step of gossip. Jobs take
turns; prints medians, ratios, and what a process holds beside the model."""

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
MODELS = {"averages": 'schedule = "every(1)"', "gossip": "gossip"}  # ours; " over a group": through torch.distributed


def gradients(way, bucket):
    """Seconds a step."""
    model = torch.nn.Sequential(torch.nn.Linear(784, 1000), torch.nn.ReLU(), torch.nn.Linear(1000, 200), torch.nn.ReLU(),
                                torch.nn.Linear(200, 10))
    images, labels = torch.randn(32, 784), torch.randint(10, (32,))
    if way == "ddp":
        dist.init_process_group("gloo")
        model = torch.nn.parallel.DistributedDataParallel(model, bucket_cap_mb=bucket, gradient_as_bucket_view=True)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3, momentum=0.9)
    if way == "parallel":
        import tacit.torch
        optimizer = tacit.torch.Optimizer(optimizer, model, "parallel")
    for step in range(STEPS + 10):
        if step == 10:  # connections are made, memory is there
            begin = time.perf_counter()
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(images), labels).backward()
        optimizer.step()
    return (time.perf_counter() - begin) / STEPS, 0


def resident():
    """Bytes."""
    with open("/proc/self/statm") as file:
        return int(file.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def models(way):
    """Seconds a round, and numbers that are held beside each parameter."""
    dist.init_process_group("gloo")
    model = torch.nn.ParameterList([torch.nn.Parameter(torch.randn(WIDTH, WIDTH)) for _ in range(TENSORS)])
    if way == "post-local":
        from torch.distributed.algorithms.model_averaging.utils import average_parameters
        before = resident()
        play = lambda: average_parameters(iter(model), dist.group.WORLD)  # noqa: E731
    else:
        import tacit.torch
        before = resident()
        recipe, _, over_group = way.partition(" ")
        optimizer = tacit.torch.Optimizer(torch.optim.SGD(model.parameters(), lr=1), model, MODELS[recipe],
                                          process_group=dist.group.WORLD if over_group else None)
        play = lambda: optimizer.mix(loss=1)  # noqa: E731
    times = []
    for _ in range(ROUNDS + 1):
        dist.barrier()
        begin = time.perf_counter()
        play()
        dist.barrier()
        times.append(time.perf_counter() - begin)
    return statistics.median(times[1:]), (resident() - before) / (4 * TENSORS * WIDTH * WIDTH)


def measured(way, bucket=0):
    words = [sys.executable, "-B", __file__, way, str(bucket)]
    done = subprocess.run([PROGRAM, "launch", "-n", str(RANKS), "--no-prefix", "--", *words], capture_output=True, text=True,
                          timeout=200, check=True)
    return json.loads(done.stdout)


def ratios(pairs):
    """How many times as fast the second of each is."""
    found = sorted(theirs / ours for theirs, ours in pairs)
    return {"times_as_fast": statistics.median(found), "low": found[1], "high": found[-2]}


def main():
    sweep = {bucket: min(measured("ddp", bucket)[0] for _ in range(2)) for bucket in BUCKETS}
    best = min(sweep, key=sweep.get)
    pairs = [(measured("ddp", best)[0], measured("parallel")[0]) for _ in range(PAIRS)]
    print(json.dumps({"torch": torch.__version__, "bucket_mb": best, "ddp_ms": 1e3 * statistics.median(one for one, _ in pairs),
                      "tacit_ms": 1e3 * statistics.median(one for _, one in pairs), **ratios(pairs)}), flush=True)
    ways = ["post-local", *(recipe + where for recipe in MODELS for where in ("", " over a group"))]
    turns = [{way: measured(way) for way in ways} for _ in range(PAIRS - 2)]
    for way in ways:
        print(json.dumps({"way": way, "ms": 1e3 * statistics.median(turn[way][0] for turn in turns),
                          **ratios([(turn["post-local"][0], turn[way][0]) for turn in turns]), "floats_a_parameter": turns[0][way][1]}),
              flush=True)


def rank(way, bucket):
    torch.set_num_threads(1)
    torch.manual_seed(0)
    found = gradients(way, float(bucket)) if way in ("ddp", "parallel") else models(way)
    if os.environ["RANK"] == "0":
        print(json.dumps(found), flush=True)
    os._exit(0)  # threads of Gloo would abort


if __name__ == "__main__":
    rank(*sys.argv[1:]) if len(sys.argv) > 1 else main()
