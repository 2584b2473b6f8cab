"""Checks gradients, and averages them at the end of the backward pass as DistributedDataParallel does."""

from __future__ import annotations

import math
from typing import Any, Callable, Iterable

import torch

from . import native, shards


def norm(parameters: Iterable[torch.Tensor]) -> float:
    """Return the L2 norm of the gradients on this rank. Waits for the device once."""
    gradients = [shards.local(p.grad) for p in parameters if p.grad is not None]
    gradients = [one.coalesce().values() if one.is_sparse else one for one in gradients]
    wide = [one for one in gradients if one.dtype != torch.float16]
    norms = list(torch._foreach_norm(wide)) if wide else []
    norms += [torch.linalg.vector_norm(one, dtype=torch.float32) for one in gradients if one.dtype == torch.float16]
    return float(torch.linalg.vector_norm(torch.stack([one.to(norms[0].device) for one in norms]))) if norms else 0.0


class SpikeDetector:
    """Classifies gradient norms. One that exceeds all earlier ones `ratio`-fold is outsized; each such norm raises the bar
    tenfold, so that a lasting change is soon accepted."""

    _WARM_UP = 5  # norms

    def __init__(self, ratio: float) -> None:
        self._ratio = ratio
        self._largest, self._seen = 0.0, 0

    def status(self, value: float) -> int:
        if not math.isfinite(value):
            return native.GRADIENT_NOT_FINITE
        if self._seen >= self._WARM_UP and value > self._ratio * self._largest:
            self._largest *= 10
            return native.GRADIENT_OUTSIZED
        self._largest, self._seen = max(self._largest, value), self._seen + (value > 0)
        return native.GRADIENT_NORMAL


class AfterBackward:
    """Calls `function` once at the end of each backward pass that has accumulated a gradient of one of the parameters."""

    def __init__(self, parameters: Iterable[torch.Tensor], function: Callable[[], None]) -> None:
        self._function = function
        self._queued: set[int] = set()  # the running autograd passes; reentrant checkpointing nests them
        self._hooks = [parameter.register_post_accumulate_grad_hook(self._queue) for parameter in parameters]

    def release(self) -> None:
        for hook in self._hooks:
            hook.remove()

    def _queue(self, *_: Any) -> None:
        task = torch._C._current_graph_task_id()
        if task not in self._queued:
            self._queued.add(task)
            # Queued twice over, so that it runs after the callbacks in which DDP and FSDP finish the gradients.
            queue = torch.autograd.Variable._execution_engine.queue_callback
            queue(lambda: queue(self._finish))

    def _finish(self) -> None:
        outer = torch._C._current_autograd_node()
        if outer is not None:
            outer.register_hook(self._queue)
            return
        self._queued.clear()
        self._function()
