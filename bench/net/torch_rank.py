#!/usr/bin/python3
"""PyTorch baselines over Gloo.

Usage: torch_rank.py DIR RANK SIZE [MODEL]. Accepts the commands of commands.h.

Without MODEL, the only operation is `mean`, an all-reduce. With MODEL, `run` trains it with
DistributedDataParallel, where OPERATION is the bucket size in MB and BYTES is the batch size.

Ranks rendezvous through a file in DIR. GLOO_SOCKET_IFNAME selects the network interface.
"""

import json
import pathlib
import sys
import time

import torch
import torch.distributed as dist
from torch.nn import functional
from torch.nn.parallel import DistributedDataParallel

sys.path.append(str(pathlib.Path(__file__).resolve().parents[2] / "tests/golden"))
import networks

WARMUP_STEPS, IMAGES = 3, 512
MODELS = {
    "fnn3": lambda: networks.Fnn3(3072, 200, 10),
    "resnet20": lambda: networks.Resnet20(3, 16, 10),
    "vgg16": lambda: networks.Vgg16(3, 16, 10),
}


def train(make, bucket_mb, batch, steps):
    """Returns the total time of `steps` steps."""
    model = DistributedDataParallel(make(), bucket_cap_mb=bucket_mb, gradient_as_bucket_view=True)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    pixels, labels = torch.randn(IMAGES, 3, 32, 32), torch.randint(10, (IMAGES,))
    for step in range(WARMUP_STEPS + steps):
        if step == WARMUP_STEPS:
            dist.barrier()
            begin = time.perf_counter()
        indices = torch.randint(IMAGES, (batch,))
        optimizer.zero_grad(set_to_none=False)
        loss = functional.cross_entropy(model(pixels[indices]), labels[indices])
        loss.backward()
        optimizer.step()
        loss.item()
    return time.perf_counter() - begin


def time_rounds(x, rounds):
    dist.barrier()
    begin = time.perf_counter()
    for _ in range(rounds):
        dist.all_reduce(x)
    return time.perf_counter() - begin


def all_reduce_error(count):
    pattern, size = (1 + torch.arange(count) % 7).float(), dist.get_world_size()
    x = (dist.get_rank() + 1) * pattern
    dist.all_reduce(x)
    expected = (size + 1) / 2 * pattern
    return ((x / size - expected).abs() / expected).max().item()


def handle(model, verb, operation, size, rounds=1, batches=1):
    if model:
        return {"seconds": [train(MODELS[model], float(operation), size, rounds)]}
    if operation != "mean":
        return {"error": f"torch_rank.py: unknown operation {operation}"}
    if verb == "check":
        return {"max_error": all_reduce_error(size // 4)}
    x = torch.zeros(size // 4)
    return {"seconds": [time_rounds(x, rounds) for _ in range(batches)]}


def main(directory, rank, size, model=""):
    torch.set_num_threads(1)
    dist.init_process_group(
        "gloo", init_method=f"file://{directory}/rendezvous", rank=int(rank), world_size=int(size)
    )
    with (
        open(f"{directory}/to-{rank}") as commands,
        open(f"{directory}/from-{rank}", "w") as replies,
    ):
        print("{}", file=replies, flush=True)
        for line in commands:
            verb, operation, *numbers = line.split()
            print(
                json.dumps(handle(model, verb, operation, *map(int, numbers))),
                file=replies,
                flush=True,
            )


if __name__ == "__main__":
    main(*sys.argv[1:])
