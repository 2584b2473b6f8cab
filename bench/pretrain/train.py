"""One run of the pretraining, inside scripts/hosts.

Trains with one rank per host and prints the result as JSON.
"""

import json
import math
import multiprocessing
import os
import sys
import time
import types

import torch
import torch._dynamo  # otherwise every rank's optimizer would import it, which takes seconds
from torch import nn
from torchft import ProcessGroupGloo

import tacit.torch
import torchft_peer
from harness import enter_host, sent_bytes
from transformer import CONTEXT, Gpt

HOSTS = os.environ["TACIT_HOSTS"].split()
EVAL_SEQUENCES = 3000


def start_torchft(config, model, optimizer, rank, barrier):
    if rank == 0:
        torchft_peer.start_lighthouse()
    barrier.wait()
    manager = torchft_peer.make_manager(rank, ProcessGroupGloo())
    torchft_peer.attach_diloco(manager, model, optimizer, config)


def make_site(model, optimizer, rank):
    return tacit.torch.Site(
        model,
        optimizer,
        batch_size=model.BATCH,
        name=f"site{rank}",
        join=HOSTS[0] if rank else "",
        min_sites=len(HOSTS),
        batch="grow",
    )


def clock_and_bytes(barrier):
    """Waits for all ranks without using the network.

    Returns the time and the bytes that this host's interface has sent.
    """
    barrier.wait()
    return time.monotonic(), sent_bytes()


@torch.no_grad()
def evaluate(model):
    held_out = model.tokens[model.split :].unfold(0, CONTEXT + 1, CONTEXT)[:EVAL_SEQUENCES:4]
    loss = torch.stack([model(batch) for batch in held_out.split(20)]).mean().item()
    return round(loss, 4) if math.isfinite(loss) else math.inf


def train(config, model, rank, barrier):
    enter_host(rank)
    os.environ["GLOO_SOCKET_IFNAME"] = "eth0"
    if len(HOSTS) == 2:
        os.sched_setaffinity(0, [sorted(os.sched_getaffinity(0))[rank]])
    start_s, start_bytes = clock_and_bytes(barrier)
    parameters = list(model.parameters())
    optimizer = torch.optim.AdamW(parameters, betas=(0.9, 0.99), fused=True)
    site = make_site(model, optimizer, rank) if config.method == "auto" else None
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
        model(sequences[indices]).backward()
        nn.utils.clip_grad_norm_(parameters, 1, foreach=True)
        optimizer.step()
    if site:
        site.end()
    end_s, end_bytes = clock_and_bytes(barrier)

    if rank == 0:
        result = {
            "parameters": sum(map(torch.numel, parameters)),
            "loss": evaluate(model),
            "time_s": round(end_s - start_s, 2),
            "bytes": end_bytes - start_bytes,
        }
        print(json.dumps(result), flush=True)
    os._exit(0)  # torchft's threads would abort during a normal exit


def main():
    defaults = {"batches": 1, "outer_lr": 0.7}
    config = types.SimpleNamespace(**defaults | json.loads(sys.argv[1]))
    torch.set_num_threads(1)
    torch.manual_seed(0)
    model = Gpt(384, 6, 6)
    # Initializes PyTorch, which would lengthen the first step.
    model(model.tokens[None, : CONTEXT + 1]).backward()
    torch.multiprocessing.start_processes(
        lambda rank, barrier: train(config, model, rank, barrier),
        (multiprocessing.Barrier(len(HOSTS)),),
        len(HOSTS),
        start_method="fork",
    )


if __name__ == "__main__":
    main()
