"""Checks that tacit computes the same results on an accelerator as on the host, and measures the cost of a round there.

    python -m tacit.selftest [--device cuda] [--parameters 124e6]

With two or more ranks, as under torchrun, it also checks their averages.
"""

from __future__ import annotations

import argparse
import contextlib
import gc
import os
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any, Literal

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from ._methods import DiLoCo, GossipPGA, LocalSGD, MethodLike, Recipe, SparseLoCo, StreamingDiLoCo, Synchronous
from .torch import HookState, Optimizer, comm_hook

Location = Literal["host", "device"]


def sparse(codec: str) -> MethodLike:
    """Return the rounds of `auto` with fixed settings."""
    return Recipe("auto", schedule="every(2)", delay=2, global_codec=codec, rescale="none")


METHODS: dict[str, MethodLike] = {
    "sparse, 1% density": sparse("sparse(density=0.01)"), "sparse, 1 bit": sparse("sparse(density=1)"),
    "sparse, 4 bits": sparse("sparse(density=1, bits=4)"), "synchronous": Synchronous(), "local SGD": LocalSGD(period=2),
    "DiLoCo": DiLoCo(period=12), "Streaming DiLoCo": StreamingDiLoCo(period=12, delay=2), "SparseLoCo": SparseLoCo(period=2),
    "Gossip-PGA": GossipPGA(period=3)}
AVERAGES: dict[str, MethodLike | None] = {
    "gradient average": Synchronous(), "model average": LocalSGD(period=1), "DDP hook": None}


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


def wrap(method: MethodLike, size: int, device: torch.device, location: Location) -> tuple[torch.Tensor, Optimizer]:
    """Return a vector of weights and its optimizer."""
    model = torch.nn.ParameterList([torch.zeros(size, device=device)])
    return model[0], Optimizer(torch.optim.SGD(model.parameters(), lr=1), model, method, process_group=dist.group.WORLD,
                               deterministic=True, state_location=location)


def train(method: MethodLike, size: int, device: torch.device, locations: list[Location]) -> torch.Tensor:
    """Return the weights after five steps in each location, which resumes from the state of the one before it."""
    generator, state = torch.Generator().manual_seed(dist.get_rank()), None
    for location in locations:
        weights, optimizer = wrap(method, size, device, location)
        with optimizer:
            if state is not None:
                optimizer.load_state_dict(state)
            for _ in range(5):
                gradient = torch.randn(size, generator=generator, device="cpu").bfloat16().float()  # with ties
                gradient[size - size // 3:] = 0  # as for unused embeddings
                weights.grad = gradient.to(device)
                optimizer.step()
            state = optimizer.state_dict()
    return weights.detach().cpu()


def averages_correctly(method: MethodLike | None, device: torch.device) -> bool:
    """Return whether a step with the default settings gives the known mean. Without a method, it uses the DDP hook."""
    pattern = torch.arange(100_003, device=device) % 4
    model: torch.nn.Module = Linear(pattern.shape, device)
    optimizer: torch.optim.Optimizer = torch.optim.SGD(model.parameters(), lr=1)
    if method is None:
        model, state = DistributedDataParallel(model), HookState(model)
        model.register_comm_hook(state, comm_hook)
        session = state.session
    else:
        optimizer = Optimizer(optimizer, model, method)
        session = optimizer.session
    model(pattern * (2 * dist.get_rank() + 1)).backward()
    optimizer.step()
    session.end()
    mean = pattern.float() * dist.get_world_size()  # of the first odd numbers
    return all(torch.allclose(weights.float(), -mean, rtol=0.03) for weights in model.parameters())


def matches_host(method: MethodLike, size: int, device: torch.device) -> bool:
    """Return whether the device's results equal the host's. Each side also decodes a message that the other has encoded."""
    expected = train(method, size, device, ["host"] * 3)
    return bool(expected.any()) and torch.equal(train(method, size, device, ["device", "host", "device"]), expected)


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


def round_seconds(size: int, device: torch.device, location: Location) -> float:
    """Return the time that a sparse round adds to a step."""
    weights, optimizer = wrap(Recipe(sparse("sparse(density=0.01)"), schedule="every(1)", delay=1), size, device, location)
    weights.grad = torch.randn_like(weights)
    with optimizer:
        update_s = seconds(lambda: weights.data.sub_(weights.grad), device)  # type: ignore[arg-type]
        return seconds(optimizer.step, device) - update_s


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
        for name, method in METHODS.items():
            is_large = name == "sparse, 1% density"  # to cover more than one of the device's chunks
            matches = on_all_ranks(matches_host(method, min(size, 4_500_003) if is_large else 200_003, device), device)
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
            round_s = round_seconds(size, device, location)
            report(f"A sparse round of {size:,} parameters on the {location} takes {1e3 * round_s:.0f} ms, "
                   f"or {round_s / copy_s:.1f} model copies")
    return 1 if failures else 0


if __name__ == "__main__":
    gc.freeze()  # shortens each wrapper's search for DDP objects
    sys.exit(main())
