"""Advances a script's schedulers for the steps that the site has missed."""

import collections
import warnings
from collections.abc import Callable, Sequence
from typing import Any

from torch.optim.lr_scheduler import ReduceLROnPlateau

from .._replica import _deepspeed
from .._replica._replica import largest_lr
from ._rates import set_largest_lr
from ._status import Schedule


class _Observed:
    """A scheduler, and how the script has recently advanced it between two steps of an epoch."""

    def __init__(self, scheduler: Any) -> None:
        self._advances = collections.deque([0, 0], maxlen=2)
        self._counter: int | None = None  # in the script's last step
        self.scheduler = scheduler
        self.missed_steps = 0  # negative if it is ahead of the job's

    @property
    def counter(self) -> int:
        return int(self.scheduler.last_epoch)

    @property
    def ticks(self) -> int:
        """The script's calls of the scheduler in every step, or 0 if it does not make any."""
        earlier, later = self._advances
        return max(0, later) if earlier == later else 0

    def assume(self, ticks: int) -> None:
        self._advances.extend([ticks, ticks])

    def observe(self, is_same_epoch: bool) -> None:
        if is_same_epoch and self._counter is not None:
            self._advances.append(self.counter - self._counter)
            if self.counter == self._counter:  # the missed steps would not have advanced it either
                self.missed_steps = 0
        self._counter = self.counter

    def catch_up(self) -> None:
        if not self.ticks or self.missed_steps <= 0:
            return
        advance(self.scheduler, self.ticks * self.missed_steps)
        self.missed_steps = 0
        if self._counter is not None:
            self._counter = self.counter


class Schedulers:
    """A script's schedulers. Only those that it is seen to call in every step are ever advanced.

    The script itself calls those that count epochs, because it passes through missed epochs too.

    Args:
        schedulers: The schedulers.
        steps: The length of the run.
        step: The step at which the script resumes.
        ticks: The saved value of `ticks`, if any.
    """

    def __init__(
        self, schedulers: list[Any], steps: int | None, step: int, ticks: Sequence[int]
    ) -> None:
        self.on_plateau = [one for one in schedulers if isinstance(one, ReduceLROnPlateau)]
        others = [_unwrap(one) for one in schedulers if one not in self.on_plateau]
        # Without a counter, as in timm, a scheduler receives the step from the script.
        self._observed = [_Observed(one) for one in others if hasattr(one, "last_epoch")]
        self._steps = steps
        self.step = step  # that the schedulers stand for
        self._epoch: int | None = None  # of the script's last step
        for one, count in zip(self._observed, ticks):
            one.assume(count)

    @property
    def ticks(self) -> list[int]:
        return [one.ticks for one in self._observed]

    @property
    def counters(self) -> list[int]:
        return [one.counter for one in self._observed]

    def start_at(self, step: int, job: Schedule | None) -> None:
        """Before the first step, move to the job's step as the script has on another site."""
        if self._epoch is not None:
            return
        step = min(step, (self._steps or step + 1) - 1)
        if job and step > self.step:
            for one, counter, ticks in zip(self._observed, job.counters, job.ticks):
                if ticks:
                    one.assume(ticks)
                    one.missed_steps = (counter - one.counter) // ticks + self.step - job.step
        self._move_to(step)

    def end_step(self, next_step: int, epoch: int) -> None:
        """Account for an optimizer step, after which the script calls the schedulers itself."""
        for one in self._observed:
            one.observe(is_same_epoch=epoch == self._epoch)
        self._move_to(next_step - 1)
        self.step = next_step
        self._epoch = epoch

    def _move_to(self, step: int) -> None:
        for one in self._observed:
            one.missed_steps += step - self.step
            one.catch_up()
        self.step = step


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

    def __init__(
        self, scheduler: Any, agree: Callable[[Any, str], Any], is_catching_up: Callable[[], bool]
    ) -> None:
        self._scheduler, self._class = scheduler, type(scheduler)

        def step(own: Any, *args: Any, **kwargs: Any) -> None:
            if not is_catching_up():  # such short epochs would look like a plateau
                self._class.step(own, *args, **kwargs)
            own.best, own.num_bad_epochs, own.cooldown_counter, lr = agree(
                [own.best, own.num_bad_epochs, own.cooldown_counter, largest_lr(own.optimizer)],
                "plateau",
            )
            set_largest_lr(own.optimizer, lr)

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
