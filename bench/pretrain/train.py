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
import torch.distributed as dist
from torch import nn
from torchft import Manager, ProcessGroupGloo
from torchft.coordination import LighthouseServer
from torchft.local_sgd import DiLoCo

import tacit.torch
from harness import enter_host, sent_bytes
from transformer import CONTEXT, Gpt

HOSTS = os.environ["TACIT_HOSTS"].split()
PORT = 29555
EVAL_SEQUENCES = 3000


def torchft_diloco(config, model, optimizer):
    """Uses one replica group per rank.

    With several fragments and a delay, this is Streaming DiLoCo. Its quantization needs a GPU.
    """
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    host = HOSTS[rank]
    lighthouse = (
        LighthouseServer(bind=f"0.0.0.0:{PORT + 1}", min_replicas=len(HOSTS)) if rank == 0 else None
    )
    dist.barrier()
    store = dist.TCPStore(host, PORT + 2, is_master=True, wait_for_workers=False)
    manager = Manager(
        ProcessGroupGloo(),
        None,
        None,
        len(HOSTS),
        use_async_quorum=False,
        rank=0,
        world_size=1,
        store_addr=host,
        store_port=PORT + 2,
        hostname=host,
        replica_id=str(rank),
        init_sync=False,
        lighthouse_addr=f"http://{HOSTS[0]}:{PORT + 1}",
    )
    fragments = [nn.ParameterList() for _ in range(config.fragments)]
    for parameter in sorted(model.parameters(), key=torch.numel, reverse=True):
        min(fragments, key=lambda part: sum(map(torch.numel, part))).append(parameter)
    outer = [
        torch.optim.SGD(
            part.parameters(), lr=config.outer_lr, momentum=config.momentum, nesterov=True
        )
        for part in fragments
    ]
    diloco = DiLoCo(
        manager,
        fragments,
        optimizer,
        outer,
        config.period,
        use_bucketization=True,
        fragment_sync_delay=config.delay,
        fragment_update_alpha=0.5 if config.delay else 0,
    )
    optimizer.keep_alive = lighthouse, store, diloco.__enter__()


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
    os.environ.update(
        RANK=str(rank),
        WORLD_SIZE=str(len(HOSTS)),
        MASTER_ADDR=HOSTS[0],
        MASTER_PORT=str(PORT),
        GLOO_SOCKET_IFNAME="eth0",
    )
    if len(HOSTS) == 2:
        os.sched_setaffinity(0, [sorted(os.sched_getaffinity(0))[rank]])
    start_s, start_bytes = clock_and_bytes(barrier)
    parameters = list(model.parameters())
    optimizer = torch.optim.AdamW(parameters, betas=(0.9, 0.99), fused=True)
    site = make_site(model, optimizer, rank) if config.method == "auto" else None
    if config.method == "torchft":
        torchft_diloco(config, model, optimizer)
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
