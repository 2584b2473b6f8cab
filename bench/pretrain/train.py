"""One run of the pretraining, inside scripts/hosts. Prints the result as JSON.

With `auto`, it is a script for `tacit launch`. For the baselines, it forks one rank per host.
"""

import importlib
import json
import math
import multiprocessing
import os
import sys
import time
import types

import torch
import torch._dynamo  # otherwise every rank's optimizer would import it, which takes seconds
import torch.distributed as dist
from torch import nn

from harness import enter_host, sent_bytes
from transformer import CONTEXT, Gpt

HOSTS = os.environ["TACIT_HOSTS"].split()
EVAL_SEQUENCES = 3000


def start_torchft(config, model, optimizer, rank, barrier):
    import torchft_peer

    if rank == 0:
        torchft_peer.start_lighthouse()
    barrier()
    manager = torchft_peer.make_manager(rank)
    torchft_peer.attach_diloco(manager, model, optimizer, config)


def clock_and_bytes(barrier):
    """Waits for all ranks. Returns the time and the bytes that this host's interface has sent."""
    barrier()
    return time.monotonic(), sent_bytes()


@torch.no_grad()
def evaluate(model):
    held_out = model.tokens[model.split :].unfold(0, CONTEXT + 1, CONTEXT)[:EVAL_SEQUENCES:4]
    loss = torch.stack([model(batch) for batch in held_out.split(20)]).mean().item()
    return round(loss, 4) if math.isfinite(loss) else math.inf


def train(config, model, rank, barrier):
    if len(HOSTS) == 2:
        core = sorted(os.sched_getaffinity(0))[rank]
        for thread in os.listdir("/proc/self/task"):
            os.sched_setaffinity(int(thread), [core])
    start_s, start_bytes = clock_and_bytes(barrier)
    parameters = list(model.parameters())
    optimizer = torch.optim.AdamW(parameters, betas=(0.9, 0.99), fused=True)
    parallel = model
    if config.method == "auto":
        parallel = nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
    if config.method == "torchft":
        start_torchft(config, model, optimizer, rank, barrier)
    warmup = min(100, config.steps // 5)
    sequences = model.tokens[: model.split].unfold(0, CONTEXT + 1, 1)
    generator = torch.Generator().manual_seed(rank)

    for step in range(config.steps):
        cosine = 0.5 + 0.5 * math.cos(math.pi * max(0, step - warmup) / (config.steps - warmup))
        optimizer.param_groups[0]["lr"] = config.lr * min((step + 1) / warmup, cosine)
        optimizer.zero_grad()
        indices = torch.randint(
            len(sequences), (config.batches * model.BATCH,), generator=generator
        )
        parallel(sequences[indices]).backward()
        nn.utils.clip_grad_norm_(parameters, 1, foreach=True)
        optimizer.step()
    end_s, end_bytes = clock_and_bytes(barrier)

    if rank == 0:
        result = {
            "parameters": sum(map(torch.numel, parameters)),
            "loss": evaluate(model),
            "time_s": round(end_s - start_s, 2),
            "bytes": end_bytes - start_bytes,
        }
        print(json.dumps(result), flush=True)


def train_baseline(rank, config, model, barrier):
    enter_host(rank)
    os.environ["GLOO_SOCKET_IFNAME"] = "eth0"
    train(config, model, rank, barrier.wait)
    os._exit(0)  # torchft's threads would abort during a normal exit


def main():
    defaults = {"batches": 1, "outer_lr": 0.7}
    config = types.SimpleNamespace(**defaults | json.loads(sys.argv[1]))
    if config.method == "torchft":  # only its own environment has it
        importlib.import_module("torchft_peer")  # before the clock starts
    torch.set_num_threads(1)
    torch.manual_seed(0)
    model = Gpt(384, 6, 6)
    # Initializes PyTorch, which would lengthen the first step.
    model(model.tokens[None, : CONTEXT + 1]).backward()
    if config.method == "auto":
        dist.init_process_group("gloo")
        train(config, model, dist.get_rank(), dist.barrier)
        dist.destroy_process_group()
        return
    arguments = config, model, multiprocessing.Barrier(len(HOSTS))
    torch.multiprocessing.start_processes(
        train_baseline, arguments, len(HOSTS), start_method="fork"
    )


if __name__ == "__main__":
    main()
