"""One run of time_to_loss.py or pretrain.py, inside scripts/hosts.

Trains with one rank per host and prints the result as JSON.
"""

import json
import math
import multiprocessing
import os
import pathlib
import sys
import time
import types

import torch
import torch._dynamo  # otherwise every rank's optimizer would import it, which takes seconds
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.distributed.optim import PostLocalSGDOptimizer
from torch.nn.parallel import DistributedDataParallel
from torchft import Manager, ProcessGroupGloo
from torchft.coordination import LighthouseServer
from torchft.local_sgd import DiLoCo

import tacit.torch
from harness import enter_host, sent_bytes
from transformer import CONTEXT, Gpt, Transformer

HOSTS, PORT = os.environ["TACIT_HOSTS"].split(), 29555
EVAL_SEQUENCES = 3000


def ddp(config, model, optimizer):
    parallel = DistributedDataParallel(model, gradient_as_bucket_view=True, init_sync=False)
    if config.method == "powersgd":
        state = powerSGD_hook.PowerSGDState(
            None, matrix_approximation_rank=config.rank, start_powerSGD_iter=2
        )
        parallel.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    return parallel, optimizer


def post_local(config, model, optimizer):
    """Averages after the last step of each period.

    There is no synchronous phase, since each of its steps would cost R steps.
    """
    return model, PostLocalSGDOptimizer(
        optimizer, PeriodicModelAverager(config.period, warmup_steps=config.period - 1)
    )


def torchft_diloco(config, model, optimizer):
    """Uses one replica group per rank.

    With several fragments and a delay, this is Streaming DiLoCo.
    """
    rank, host = dist.get_rank(), HOSTS[dist.get_rank()]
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
        torch.optim.SGD(part.parameters(), lr=0.7, momentum=config.momentum, nesterov=True)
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
    return model, optimizer


def make_site(config, model, optimizer, rank):
    keys = {
        key: value
        for key, value in vars(config).items()
        if key in ("schedule", "delay", "global_codec", "outer")
    }
    options = {"backend": config.backend}
    if not config.backend:
        options = {
            "name": f"site{rank}",
            "join": HOSTS[0] if rank else "",
            "min_sites": len(HOSTS),
            "batch": "grow",
        }
    return tacit.torch.Site(
        model,
        optimizer,
        tacit.Recipe(config.method, **keys),
        batch_size=model.BATCH,
        **options,
    )


PEERS = {
    "one-worker": lambda _, *unchanged: unchanged,
    "ddp": ddp,
    "powersgd": ddp,
    "post-local": post_local,
    "torchft": torchft_diloco,
}


class Padding:
    """Extends the forward pass, the backward pass and AdamW's update to `seconds`.

    A method's own work comes on top.

    It sleeps before any method can send the last gradient, and assumes that the update takes as
    long as the previous one.
    """

    def __init__(self, adamw, seconds):
        self.seconds = seconds
        self.step_started = self.update_started = self.update_s = self.clip_s = self.overrun_s = 0.0
        if seconds:
            torch.autograd.graph.register_multi_grad_hook(
                adamw.param_groups[0]["params"], self.sleep
            )
            adamw.register_step_post_hook(self.after_update)

    def time_updates(self, adamw):
        """Call this after creating a site, so that the time of its hook is not taken for that of
        the update.
        """
        adamw.register_step_pre_hook(self.before_update)

    def sleep(self, _gradients):
        deadline = self.step_started + self.seconds - self.update_s
        time.sleep(max(0, deadline - time.monotonic()))
        self.overrun_s += time.monotonic() - deadline

    def before_update(self, *_):
        self.update_started = time.monotonic() - self.clip_s

    def after_update(self, *_):
        self.update_s = time.monotonic() - self.update_started


def clock_and_bytes(barrier):
    """Waits for all ranks without using the network.

    Returns the time and the bytes that this host's interface has sent.
    """
    barrier.wait()
    return time.monotonic(), sent_bytes()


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
    start_s, start_bytes = clock_and_bytes(barrier)  # unless some steps are untimed
    if config.method in PEERS:
        dist.init_process_group("gloo")
    parameters = [parameter for parameter in model.parameters() if parameter.requires_grad]
    adamw = torch.optim.AdamW(parameters, betas=(0.9, 0.99), fused=True)
    padding = Padding(adamw, config.step_s)  # first, because tacit and torchft communicate in hooks
    site = None if config.method in PEERS else make_site(config, model, adamw, rank)
    padding.time_updates(adamw)
    forward, optimizer = (model, adamw) if site else PEERS[config.method](config, model, adamw)
    split, warmup = (
        getattr(model, "split", len(model.tokens) * 9 // 10),
        min(100, config.steps // 5),
    )
    sequences = model.tokens[:split].unfold(0, CONTEXT + 1, 1)
    generator = torch.Generator().manual_seed(1000 * config.seed + rank)

    for step in range(config.steps):
        if step == config.untimed:
            start_s, start_bytes = clock_and_bytes(barrier)
        padding.step_started = time.monotonic()
        cosine = 0.5 + 0.5 * math.cos(math.pi * max(0, step - warmup) / (config.steps - warmup))
        adamw.param_groups[0]["lr"] = config.lr * min((step + 1) / warmup, cosine)
        adamw.zero_grad()
        forward(
            sequences[
                torch.randint(len(sequences), (config.batches * model.BATCH,), generator=generator)
            ]
        ).backward()
        if isinstance(model, Gpt):
            begin = time.monotonic()
            nn.utils.clip_grad_norm_(parameters, 1, foreach=True)
            padding.clip_s = time.monotonic() - begin
        optimizer.step()
    if site:
        site.end()
    end_s, end_bytes = clock_and_bytes(barrier)

    if rank == 0:
        held_out = model.tokens[split:].unfold(0, CONTEXT + 1, CONTEXT)[
            : EVAL_SEQUENCES : config.eval_stride
        ]
        with torch.no_grad():
            loss = torch.stack([model(batch) for batch in held_out.split(20)]).mean().item()
        result = {
            "parameters": sum(map(torch.numel, parameters)),
            "loss": round(loss, 4) if math.isfinite(loss) else math.inf,
        }
        if padding.seconds or config.untimed < 0:
            result.update(
                time_s=round(end_s - start_s, 2),
                overrun_s=round(padding.overrun_s, 2),
                bytes=end_bytes - start_bytes,
            )
        print(json.dumps(result), flush=True)
    os._exit(0)  # some hooks' threads would abort during a normal exit


def main():
    defaults = {
        "step_s": 0,
        "untimed": 0,
        "momentum": 0.9,
        "backend": "tcp",
        "batches": 1,
        "eval_stride": 1,
    }
    config = types.SimpleNamespace(**defaults | json.loads(sys.argv[1]))
    torch.set_num_threads(1)
    torch.manual_seed(config.seed)
    text = pathlib.Path(os.environ["TACIT_DATA"], "tinyshakespeare/input.txt").read_text()
    model = {
        "transformer": Transformer,
        "gpt-168k": lambda _: Gpt(64, 2, 4),
        "gpt-11m": lambda _: Gpt(384, 6, 6),
    }[config.workload](text)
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
