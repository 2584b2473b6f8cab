#!/usr/bin/python3
"""Baseline with PyTorch's DistributedDataParallel over Gloo. Usage: ddp_rank.py DIR RANK SIZE MODEL.

Accepts `run` from bench/net/commands.h, where OPERATION is the bucket size in MB and BYTES is the batch size.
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
import networks  # noqa: E402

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


def main():
    directory, rank, size, model = sys.argv[1], int(sys.argv[2]), int(sys.argv[3]), sys.argv[4]
    torch.set_num_threads(1)
    dist.init_process_group("gloo", init_method=f"file://{directory}/rendezvous", rank=rank, world_size=size)
    with open(f"{directory}/to-{rank}") as commands, open(f"{directory}/from-{rank}", "w") as replies:
        print("{}", file=replies, flush=True)
        for line in commands:
            _, bucket_mb, batch, steps, _ = line.split()
            seconds = train(MODELS[model], float(bucket_mb), int(batch), int(steps))
            print(json.dumps({"seconds": [seconds]}), file=replies, flush=True)


if __name__ == "__main__":
    main()
