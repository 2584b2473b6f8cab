"""Checks that tacit computes the same results on an accelerator as on the host, and measures the cost of a round there.

    python -m tacit.selftest [--device cuda] [--parameters 124e6]

With two or more ranks, as under torchrun, it also checks their averages.
"""

from __future__ import annotations

import argparse
import contextlib
import logging
import os
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from ._methods import LocalSGD, MethodLike, Recipe, Synchronous
from .integrations.ddp import HookState, comm_hook
from .torch import Site


def sparse(codec: str) -> MethodLike:
    """Return the rounds of `auto` with fixed settings."""
    return Recipe("auto", schedule="every(1)", delay=1, global_codec=codec, rescale="none")


CODECS = {"sparse, 1% density": "sparse(density=0.01)", "sparse, 1 bit": "sparse(density=1)",
          "sparse, 4 bits": "sparse(density=1, bits=4)"}
AVERAGES: dict[str, MethodLike | None] = {"sparse average": sparse("sparse(density=1, bits=4)"), "gradient average": Synchronous(),
                                          "model average": LocalSGD(period=1), "DDP hook": None}


class Linear(torch.nn.Module):
    """A model with one vector of weights per floating-point type. The gradient of each is the input."""

    def __init__(self, shape: torch.Size, device: torch.device) -> None:
        super().__init__()
        self.weights = torch.nn.ParameterList(torch.zeros(shape, dtype=dtype, device=device)
                                              for dtype in (torch.bfloat16, torch.float32, torch.float16))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        """Return the sum of the dot products."""
        return torch.stack([(weights.float() * inputs).sum() for weights in self.weights]).sum()


@contextlib.contextmanager
def process_group(device: torch.device) -> Iterator[None]:
    """Initialize torch.distributed for the launcher's ranks, or else for this process alone."""
    store = torch._C._distributed_c10d.HashStore()
    alone: dict[str, Any] = {} if "RANK" in os.environ else {"store": store, "rank": 0, "world_size": 1}
    dist.init_process_group("nccl" if device.type == "cuda" else "gloo", **alone)
    try:
        yield
    finally:
        dist.destroy_process_group()


@contextlib.contextmanager
def training(codec: str, gradient: torch.Tensor, location: str) -> Iterator[tuple[torch.Tensor, torch.optim.Optimizer]]:
    """Yield a vector of weights with a constant gradient, and its optimizer. Each rank is a site."""
    model = torch.nn.ParameterList([torch.zeros_like(gradient)])
    model[0].grad, optimizer = gradient, torch.optim.SGD(model.parameters(), lr=1)
    with Site(model, optimizer, sparse(codec), batch_size=1, per="process", lockstep=True, state_location=location):
        yield model[0], optimizer


def matches_host(codec: str, size: int, device: torch.device) -> bool:
    """Return whether a round on the device gives the same shared model as on the host, bitwise."""
    gradient, models = torch.randn(size).bfloat16().float().to(device), []  # with ties
    gradient[size - size // 3:] = 0  # as for unused embeddings
    for location in ("host", "device"):
        with training(codec, gradient, location) as (weights, optimizer):
            optimizer.step()
        models.append(weights)
    return bool(models[0].any()) and torch.equal(*models)


def averages_correctly(method: MethodLike | None, device: torch.device) -> bool:
    """Return whether a step gives the known mean. Without a method, it uses the DDP hook."""
    pattern = torch.arange(100_003, device=device) % 4 + 1
    model: torch.nn.Module = Linear(pattern.shape, device)
    optimizer: torch.optim.Optimizer = torch.optim.SGD(model.parameters(), lr=1)
    if method is None:
        model, state = DistributedDataParallel(model), HookState(model)
        model.register_comm_hook(state, comm_hook)
        end = state.session.end
    else:
        end = Site(model, optimizer, method, batch_size=1, per="process", lockstep=True).end
    model(pattern * (2 * dist.get_rank() + 1)).backward()
    optimizer.step()
    end()
    mean = pattern.float() * dist.get_world_size()  # of the first odd numbers
    return all(torch.allclose(weights.float(), -mean, rtol=0.03) for weights in model.parameters())


def on_all_ranks(is_true: bool, device: torch.device) -> bool:
    """Return whether a condition holds on every rank."""
    dist.all_reduce(vote := torch.tensor(int(is_true), device=device), dist.ReduceOp.MIN)
    return bool(vote)


def seconds(function: Callable[[], object], device: torch.device) -> float:
    """Return the median time of a call, including the work that it queues on the device."""
    times = []
    for _ in range(5):
        begin = time.perf_counter()
        function()
        if device.type != "cpu":
            torch.get_device_module(device).synchronize()
        times.append(time.perf_counter() - begin)
    return statistics.median(times)


def main() -> int:
    """Run the checks, and return the exit code."""
    parser = argparse.ArgumentParser("python -m tacit.selftest", description=__doc__.splitlines()[0])
    parser.add_argument("--device", default="cuda" if torch.cuda.is_available() else "cpu",
                        help="PyTorch device (default: %(default)s)")
    parser.add_argument("--parameters", type=float, default=2e7, help="model size for the timings (default: %(default)g)")
    arguments = parser.parse_args()
    device, size, failures = torch.device(arguments.device), int(arguments.parameters), 0
    if device.type == "cuda":
        if device.index is None:
            device = torch.device("cuda", int(os.environ.get("LOCAL_RANK", 0)))
        torch.cuda.set_device(device)
    with process_group(device):
        report = print if dist.get_rank() == 0 else lambda *_: None
        report(f"{device}, {dist.get_backend()}, {dist.get_world_size()} ranks, PyTorch {torch.__version__}")
        for name, codec in CODECS.items():
            is_large = name == "sparse, 1% density"  # to cover more than one of the device's chunks
            matches = on_all_ranks(matches_host(codec, min(size, 4_500_003) if is_large else 200_003, device), device)
            failures += not matches
            report(f"{name:<20}{'ok' if matches else 'FAILED: the results differ from those on the host'}")
        for name, average in AVERAGES.items():
            if dist.get_world_size() == 1:
                report(f"{name:<20}skipped: needs two ranks; run torchrun --nproc_per_node 2 -m tacit.selftest")
                continue
            is_correct = on_all_ranks(averages_correctly(average, device), device)
            failures += not is_correct
            report(f"{name:<20}{'ok' if is_correct else 'FAILED: the result is not the mean over the ranks'}")
        source = torch.ones(size, device=device)
        target = source.clone()
        copy_s = seconds(lambda: target.copy_(source), device)
        for location in ("device", "host"):
            with training("sparse(density=0.01)", source.normal_(), location) as (_, optimizer):
                round_s = seconds(optimizer.step, device) - seconds(lambda: target.sub_(source), device)
            report(f"A sparse round of {size:,} parameters on the {location} takes {1e3 * round_s:.0f} ms, "
                   f"or {round_s / copy_s:.1f} model copies")
    return 1 if failures else 0


if __name__ == "__main__":
    logging.getLogger("tacit").setLevel(logging.ERROR)  # each check starts a job
    sys.exit(main())
