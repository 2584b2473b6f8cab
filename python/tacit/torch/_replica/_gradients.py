"""Checks gradients, and averages them at the end of the backward pass as DistributedDataParallel does."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable

import torch

from ..._ffi._native import GradientStatus, library
from . import _shards


@torch.no_grad()
def norm(parameters: Iterable[torch.Tensor]) -> float:
    """Return the L2 norm of the gradients on this rank. Waits for the device once."""
    norms, batched = [], []
    for parameter in parameters:
        if (gradient := parameter.grad) is None:
            continue
        if type(gradient) is not torch.Tensor:
            gradient = _shards.local(gradient)
        if gradient.is_sparse:
            gradient = gradient.coalesce().values()
        if gradient.dtype == torch.float16:
            norms.append(torch.linalg.vector_norm(gradient, dtype=torch.float32))
        elif gradient.numel() >= 1 << 16 and gradient.is_cpu and gradient.dtype == torch.float32 and gradient.is_contiguous():
            norms.append(_host_norm(gradient.view(-1)))
        else:
            batched.append(gradient)
    norms += torch._foreach_norm(batched) if batched else []
    if all(n.is_cpu for n in norms):
        return math.hypot(*map(float, norms))
    return float(torch.linalg.vector_norm(torch.stack([n.to(norms[0].device) for n in norms])))


def _host_norm(vector: torch.Tensor) -> torch.Tensor:
    """Return the norm of a float32 vector. On the CPU, PyTorch's own norm is slower than memory."""
    if torch.get_num_threads() > 1:
        return vector.dot(vector).sqrt()
    return torch.tensor(math.sqrt(library.tacit_squared_norm(vector.data_ptr(), len(vector))), device="cpu")


class SpikeDetector:
    """Classifies a gradient norm as an outlier if it exceeds `ratio` times the largest earlier one.

    Each outlier raises the threshold tenfold, so that a lasting change is soon accepted.
    """

    _WARM_UP = 5  # norms

    def __init__(self, ratio: float) -> None:
        self._ratio = ratio
        self._largest, self._seen = 0.0, 0

    def status(self, value: float) -> GradientStatus:
        if not math.isfinite(value):
            return GradientStatus.NOT_FINITE
        if self._seen >= self._WARM_UP and value > self._ratio * self._largest:
            self._largest *= 10
            return GradientStatus.OUTLIER
        self._largest, self._seen = max(self._largest, value), self._seen + (value > 0)
        return GradientStatus.NORMAL


class AfterBackward:
    """Calls `function` once at the end of each backward pass that has accumulated a gradient of one of the parameters."""

    def __init__(self, parameters: Iterable[torch.Tensor], function: Callable[[], None]) -> None:
        self._function = function
        self._queued: set[int] = set()  # the running autograd passes; reentrant checkpointing nests them
        self._hooks = [parameter.register_post_accumulate_grad_hook(self._queue) for parameter in parameters]

    def release(self) -> None:
        for hook in self._hooks:
            hook.remove()

    def _queue(self, *_: object) -> None:
        task = torch._C._current_graph_task_id()
        if task not in self._queued:
            self._queued.add(task)
            # Queued in two stages, so that it runs after the callbacks in which DDP and FSDP finish the gradients.
            queue = torch.autograd.Variable._execution_engine.queue_callback
            queue(lambda: queue(self._finish))

    def _finish(self) -> None:
        outer = torch._C._current_autograd_node()
        if outer is not None:
            outer.register_hook(self._queue)
            return
        self._queued.clear()
        self._function()
