"""Keeps the learning rates of all sites equal."""

import warnings
from collections.abc import Callable, Sequence
from typing import Any

from torch.optim.lr_scheduler import LambdaLR, OneCycleLR, ReduceLROnPlateau

from ..._errors import warn
from .._replica import _deepspeed
from .._replica._replica import largest_lr
from ._division import Skipped

_REWINDABLE = (LambdaLR, OneCycleLR)  # functions of the step alone


class Schedulers:
    """A script's schedulers, for a run of `steps` steps."""

    def __init__(self, schedulers: list[Any], optimizers: Sequence[Any], steps: int | None) -> None:
        self.on_plateau = [one for one in schedulers if isinstance(one, ReduceLROnPlateau)]
        self._per_step, self._steps = (
            [_unwrap(one) for one in schedulers if one not in self.on_plateau],
            steps,
        )
        self._optimizers, self._skipped = optimizers, Skipped()

    def check(self, step: int) -> None:
        for one in self._per_step:
            if self._steps is not None and one.last_epoch > step + 0.1 * self._steps:
                remedy = (
                    "it is set back"
                    if isinstance(one, _REWINDABLE)
                    else "pass `state`, or do not load the scheduler"
                )
                warn(
                    f"the scheduler is at step {one.last_epoch}, but the job is at step {step}; "
                    f"{remedy}"
                )

    def move_to(self, step: int, skipped: Skipped) -> None:
        for optimizer, lr in zip(self._optimizers, skipped.lrs if skipped != self._skipped else ()):
            # The site may have missed a reduction.
            if any(one.optimizer is optimizer for one in self.on_plateau):
                _scale_lr(optimizer, lr)
        self._skipped = skipped
        step = min(step, (self._steps or step + 1) - 1)
        for one in self._per_step:
            # Steps were lost, or are another site's.
            if one.last_epoch > step and isinstance(one, _REWINDABLE):
                one.last_epoch = step - 1
            advance(one, step - one.last_epoch)


def advance(scheduler: Any, steps: int) -> None:
    if steps > 0:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # about stepping before the optimizer
            for _ in range(steps):
                scheduler.step()


class AgreedPlateau:
    """Gives a ReduceLROnPlateau one site's state after each of its steps, until `remove`.

    It replaces the scheduler's class, because `state_dict` would include a replaced method.
    """

    def __init__(self, scheduler: Any, agree: Callable[[Any, str], Any]) -> None:
        self._scheduler, self._class = scheduler, type(scheduler)

        def step(own: Any, *args: Any, **kwargs: Any) -> None:
            self._class.step(own, *args, **kwargs)
            own.best, own.num_bad_epochs, own.cooldown_counter, lr = agree(
                [own.best, own.num_bad_epochs, own.cooldown_counter, largest_lr(own.optimizer)],
                "plateau",
            )
            _scale_lr(own.optimizer, lr)

        scheduler.__class__ = type(self._class.__name__, (self._class,), {"step": step})

    def remove(self) -> None:
        self._scheduler.__class__ = self._class


def _unwrap(scheduler: Any) -> Any:
    # Accelerate's, which leaves the steps to the engine.
    if type(scheduler).__name__ == "DeepSpeedSchedulerWrapper":
        scheduler = scheduler.scheduler
    return (
        _deepspeed.Scheduler(scheduler) if hasattr(scheduler, "last_batch_iteration") else scheduler
    )


def _scale_lr(optimizer: Any, largest: float) -> None:
    factor = largest / (largest_lr(optimizer) or 1)
    for group in optimizer.param_groups:
        group["lr"] *= factor
