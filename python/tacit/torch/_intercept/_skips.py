"""Handles a step that a script skips because its gradients are not finite.

DDP's ranks have equal gradients, so they all skip it. Here only one site may, and it takes an empty
step to keep up with the others.
"""

import collections
import math
import weakref
from typing import Any

import torch
from torch.optim import Optimizer

from .._job._collectives import SKIPPED_SCHEDULER, Collectives
from .._replica import _shards
from .._replica._masters import optimized_parameters
from .._replica._ranks import Ranks

_ROUTINE_STEPS = 32  # for which a script that has discarded finite gradients may do so again


class _History:
    """What the script does with one optimizer."""

    def __init__(self) -> None:
        self.discarded_step = -math.inf  # the last in which it has dropped gradients by design
        self.schedulers: weakref.WeakSet[Any] = weakref.WeakSet()
        self.position = 0  # the sum of the schedulers' counts, at the last real step
        self.advances = collections.deque([0], maxlen=2)  # of that sum, in recent steps
        self.skipped_steps = 0  # since the last real one


class Skips:
    """Follows `zero_grad` and the schedulers.

    Attributes:
        has_scaler: Whether the script uses a GradScaler, which reports its overflows itself.
    """

    def __init__(self, collectives: Collectives) -> None:
        self.has_scaler = False
        self._collectives = collectives
        self._histories: weakref.WeakKeyDictionary[Optimizer, _History] = (
            weakref.WeakKeyDictionary()
        )

    def add_scheduler(self, scheduler: Any) -> None:
        self._history_of(scheduler.optimizer).schedulers.add(scheduler)

    def is_skipped(self, optimizer: Optimizer, step: int, ranks: Ranks) -> bool:
        """Return whether `zero_grad` ends a skipped step, given that it drops averaged gradients.

        Some scripts drop gradients by design, such as those of a GAN's discriminator from the
        generator's loss. With FSDP, the call is collective within the site.
        """
        history = self._history_of(optimizer)
        is_routine = step <= history.discarded_step + _ROUTINE_STEPS
        if self.has_scaler or is_routine or _has_finite_gradients(optimizer, ranks):
            history.discarded_step = step
            return False
        history.skipped_steps += 1
        return True

    def before_step(self, optimizer: Optimizer) -> None:
        """Raise Error if only this site's scheduler has missed the skipped steps."""
        history = self._history_of(optimizer)
        position = sum(scheduler.last_epoch for scheduler in history.schedulers)
        advance = position - history.position
        history.position = position
        skipped_steps = history.skipped_steps
        history.skipped_steps = 0
        if not skipped_steps:
            history.advances.append(advance)
        elif advance < min(history.advances) * (1 + skipped_steps):
            # The other sites join this call only if they have skipped the same steps.
            self._collectives.run(SKIPPED_SCHEDULER)

    def _history_of(self, optimizer: Optimizer) -> _History:
        return self._histories.setdefault(optimizer, _History())


def _has_finite_gradients(optimizer: Optimizer, ranks: Ranks) -> bool:
    parameters = optimized_parameters(optimizer)
    gradients = [_shards.local(p.grad) for p in parameters if p.grad is not None]
    dense = [one.coalesce().values() if one.is_sparse else one for one in gradients]
    is_finite = bool(torch.nn.utils.get_total_norm(dense).isfinite())
    is_sharded = any(hasattr(parameter, "device_mesh") for parameter in parameters)
    return all(ranks.gather(is_finite)) if is_sharded else is_finite
