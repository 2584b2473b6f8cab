"""Checks tacit on an accelerator, measures a round's cost there, and predicts a job's speedup.

    python -m tacit.selftest [--device cuda] [--parameters 124e6] [--step-ms 200]
                             [--sites 4] [--gbit 1]

With two or more ranks, as under torchrun, it also checks their averages.
"""

import argparse
import contextlib
import json
import logging
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import fsdp
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel

from ._ffi._native import PROGRAM
from ._methods import LocalSGD, MethodLike, Recipe, Synchronous
from .integrations.ddp import HookState, comm_hook
from .torch import Site
from .torch._device import _streams
from .torch._device._kernels import kernels_for
from .torch._sites._options import VARIABLES


def sparse(codec: str) -> MethodLike:
    """Return the rounds of `auto` with fixed settings."""
    return Recipe("auto", schedule="every(1)", delay=1, global_codec=codec, rescale="none")


CODECS = {
    "sparse, 1% density": "sparse(density=0.01)",
    "sparse, 2 bits": "sparse(density=1)",
    "sparse, 4 bits": "sparse(density=1, bits=4)",
}
AVERAGES: dict[str, MethodLike | None] = {
    "sparse average": sparse("sparse(density=1, bits=4)"),
    "gradient average": Synchronous(),
    "model average": LocalSGD(period=1),
    "DDP hook": None,
}
TRAININGS = {"auto": False, "auto with FSDP2": True}
PLANNED_COPIES = 4.0  # what `tacit plan` charges for a round with 1% density


class Linear(torch.nn.Module):
    """A model with one vector of weights per floating-point type.

    The gradient of each is the input.
    """

    def __init__(self, shape: torch.Size, device: torch.device) -> None:
        super().__init__()
        self.weights = torch.nn.ParameterList(
            torch.zeros(shape, dtype=dtype, device=device)
            for dtype in (torch.bfloat16, torch.float32, torch.float16)
        )

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        """Return the sum of the dot products."""
        return torch.stack([(weights.float() * inputs).sum() for weights in self.weights]).sum()


@contextlib.contextmanager
def process_group(device: torch.device) -> Iterator[None]:
    """Initialize torch.distributed for the launcher's ranks, or else for this process alone."""
    store = torch._C._distributed_c10d.HashStore()
    alone: dict[str, Any] = (
        {} if "RANK" in os.environ else {"store": store, "rank": 0, "world_size": 1}
    )
    backend = dist.Backend.default_device_backend_map.get(device.type, "gloo")
    dist.init_process_group(backend, **alone)
    try:
        yield
    finally:
        dist.destroy_process_group()


def lone_site(
    model: torch.nn.Module, optimizer: torch.optim.Optimizer, method: MethodLike, location: str
) -> Site:
    """Start a job of one site. It avoids the default port, which a running job may have."""
    with socket.create_server(("", 0)) as probe:
        port = probe.getsockname()[1]
    return Site(model, optimizer, method, batch_size=1, port=port, state_location=location)


@contextlib.contextmanager
def training(
    codec: str, gradient: torch.Tensor, location: str
) -> Iterator[tuple[torch.Tensor, torch.optim.Optimizer]]:
    """Yield a vector of weights with a constant gradient, and its optimizer."""
    dist.broadcast(gradient, 0)
    model = torch.nn.ParameterList([torch.zeros_like(gradient)])
    model[0].grad, optimizer = gradient, torch.optim.SGD(model.parameters(), lr=1)
    with lone_site(model, optimizer, sparse(codec), location):
        yield model[0], optimizer


def matches_host(codec: str, size: int, device: torch.device) -> bool:
    """Return whether a round on the device gives the same shared model as on the host, bitwise."""
    gradient, models = torch.randn(size).bfloat16().float().to(device), []  # with ties
    gradient[size - size // 3 :] = 0  # as for unused embeddings
    for location in ("host", "device"):
        with training(codec, gradient, location) as (weights, optimizer):
            optimizer.step()
        models.append(weights)
    return bool(models[0].any()) and torch.equal(*models)


def averages_correctly(method: MethodLike | None, device: torch.device) -> bool:
    """Return whether a step gives the known mean. Without a method, it uses the DDP hook."""
    pattern = torch.arange(100_003, device=device) % 7 + 1  # the levels of the codec
    model: torch.nn.Module = Linear(pattern.shape, device)
    optimizer: torch.optim.Optimizer = torch.optim.SGD(model.parameters(), lr=1)
    if method is None:
        model, state = DistributedDataParallel(model), HookState(model)
        model.register_comm_hook(state, comm_hook)
        end = state.session.end
    else:
        end = Site(model, optimizer, method, batch_size=1, backend="torch").end
    model(pattern * (2 * dist.get_rank() + 1)).backward()
    optimizer.step()
    end()
    mean = pattern.float() * dist.get_world_size()  # of the first odd numbers
    return all(torch.allclose(weights.float(), -mean, rtol=0.03) for weights in model.parameters())


def auto_learns(is_sharded: bool, device: torch.device) -> bool:
    """Return whether the sparse rounds of `auto` learn a mapping and end with one model.

    Each rank sees only a part of the mapping.
    """
    torch.manual_seed(0)
    size, tokens = dist.get_world_size(), torch.arange(256, device=device)
    model: torch.nn.Module = torch.nn.Sequential(
        torch.nn.Embedding(len(tokens), 64), torch.nn.Linear(64, len(tokens))
    ).to(device)
    if is_sharded:
        fsdp.fully_shard(model, mesh=init_device_mesh(device.type, (size,)))
    else:
        model = DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    own = tokens[dist.get_rank() :: size]
    method = Recipe("auto", schedule="every(1)", global_codec="sparse(density=0.1)")
    with lone_site(model, optimizer, method, "device"):
        for _ in range(100):
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(model(own), own).backward()
            optimizer.step()
    loss = torch.nn.functional.cross_entropy(model(tokens), tokens).detach()
    dist.broadcast(first := loss.clone(), 0)
    return bool(loss < 1) and torch.allclose(loss, first)


def predict(arguments: argparse.Namespace, round_s: float) -> str:
    """Return what `tacit plan` predicts for rounds of this cost."""
    flags = (
        f"auto --parameters {arguments.parameters:g} --step-ms {arguments.step_ms:g} --nodes "
        f"{arguments.sites} --gbit {arguments.gbit:g} --copy-gb-per-s "
        f"{4e-9 * arguments.parameters * PLANNED_COPIES / round_s:.3g}"
    )
    with tempfile.TemporaryDirectory() as directory:
        program = str(PROGRAM) if PROGRAM.exists() else os.environ.get("TACIT_PROGRAM", "tacit")
        plan = json.loads(
            subprocess.check_output([program, "plan", *flags.split(), "--json"], cwd=directory)
        )
    efficiency = plan["steps"] * plan["computed_s"] / plan["methods"][0]["time_s"]
    return (
        f"{arguments.sites} sites at {arguments.gbit:g} Gbit/s should reach a loss about "
        f"{efficiency * arguments.sites ** (2 / 3):.1f} times as fast as one, and at most "
        f"{efficiency * arguments.sites:.1f} times. For details: tacit plan {flags}"
    )


def seconds(function: Callable[[], object], device: torch.device) -> float:
    """Return the median time of a call, including the work that it queues on the device."""
    times = []
    for _ in range(5):
        begin = time.perf_counter()
        function()
        if device.type != "cpu":
            _streams.module_of(device).synchronize()
        times.append(time.perf_counter() - begin)
    return statistics.median(times)


def main() -> int:
    """Run the checks, and return the exit code."""
    parser = argparse.ArgumentParser(
        "python -m tacit.selftest", description=__doc__.splitlines()[0]
    )
    parser.add_argument(
        "--device",
        default=_streams.default_device().type,
        help="PyTorch device (default: %(default)s)",
    )
    parser.add_argument(
        "--parameters",
        type=float,
        default=2e7,
        help="model size for the timings (default: %(default)g)",
    )
    parser.add_argument(
        "--step-ms",
        type=float,
        default=200,
        help="time of your script's step (default: %(default)g)",
    )
    parser.add_argument(
        "--sites",
        type=int,
        default=4,
        help="number of sites for the prediction (default: %(default)s)",
    )
    parser.add_argument(
        "--gbit",
        type=float,
        default=1,
        help="bandwidth of each site in Gbit/s (default: %(default)g)",
    )
    arguments = parser.parse_args()
    if not (
        arguments.parameters >= 1
        and arguments.sites >= 2
        and min(arguments.step_ms, arguments.gbit) > 0
    ):
        parser.error("--parameters, --step-ms and --gbit must be positive, and --sites at least 2")
    device, size, passed = torch.device(arguments.device), int(arguments.parameters), list[bool]()
    if _streams.has_streams(device):
        if device.index is None:
            device = torch.device(device.type, int(os.environ.get("LOCAL_RANK", 0)))
        _streams.module_of(device).set_device(device)
    for variable in VARIABLES.values():  # these configure the user's job, not those of the checks
        os.environ.pop(variable, None)
    with process_group(device):
        kernels_for(device)  # warns with the reason for a fallback
        logging.getLogger("tacit").setLevel(logging.ERROR)  # each check starts a job
        report = print if dist.get_rank() == 0 else lambda *_: None

        def check(name: str, is_ok: bool, problem: str) -> None:
            """Report whether a condition holds on every rank."""
            dist.all_reduce(vote := torch.tensor(int(is_ok), device=device), dist.ReduceOp.MIN)
            passed.append(bool(vote))
            report(f"{name:<20}{'ok' if vote else 'FAILED: ' + problem}")

        report(
            f"{device}, {dist.get_backend()}, {dist.get_world_size()} ranks, PyTorch "
            f"{torch.__version__}, kernels: {kernels_for(device).name}"
        )
        if device.type == "cuda":
            check(
                "Triton kernels",
                kernels_for(device).name == "Triton",
                "training falls back to slower tensor operations",
            )
        for name, codec in CODECS.items():
            is_large = name == "sparse, 1% density"  # to cover more than one of the device's pieces
            elements = min(size, kernels_for(device).piece + 200_003) if is_large else 200_003
            check(
                name,
                matches_host(codec, elements, device),
                "the results differ from those on the host",
            )
        for name, average in AVERAGES.items():
            if dist.get_world_size() == 1:
                report(
                    f"{name:<20}skipped: needs two ranks; run torchrun --nproc_per_node 2 -m "
                    "tacit.selftest"
                )
                continue
            check(
                name,
                averages_correctly(average, device),
                "the result is not the mean over the ranks",
            )
        can_shard = hasattr(fsdp, "fully_shard") and hasattr(
            _streams.module_of(device).Stream, "record_event"
        )
        for name, is_sharded in TRAININGS.items():
            if is_sharded and not can_shard:
                report(f"{name:<20}skipped: needs a newer PyTorch")
                continue
            check(
                name,
                auto_learns(is_sharded, device),
                "the loss stays high, or differs between the ranks",
            )
        source = torch.ones(size, device=device)
        target = source.clone()
        copy_s = seconds(lambda: target.copy_(source), device)
        report(
            f"A step of {arguments.step_ms:g} ms takes as long as K = "
            f"{arguments.step_ms / 1e3 / copy_s:.0f} model copies"
        )
        # The default is last.
        for location in ("host",) if device.type == "cpu" else ("host", "device"):
            with training("sparse(density=0.01)", source.normal_(), location) as (_, optimizer):
                round_s = seconds(optimizer.step, device) - seconds(
                    lambda: target.sub_(source), device
                )
            report(
                f"A sparse round of {size:,} parameters on the {location} takes "
                f"{1e3 * round_s:.0f} ms, or {round_s / copy_s:.1f} model copies"
            )
        if dist.get_rank() == 0:
            print(predict(arguments, max(round_s, copy_s)))
    return 0 if all(passed) else 1


if __name__ == "__main__":
    sys.exit(main())
