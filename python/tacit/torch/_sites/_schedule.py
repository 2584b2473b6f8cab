"""Keeps a site on the job's learning rate schedule, which belongs to the script."""

import math
from typing import Any

from ._data import Data
from ._job import Script
from ._launch import once_per_step
from ._rates import LearningRates, set_largest_lr
from ._schedulers import Schedulers
from ._site_driver import SiteDriver
from ._status import Schedule


class ScheduleKeeper:
    """Advances the schedulers after a skip, and checks the resulting rates, until `remove`.

    All ranks of the site call each method together.
    """

    def __init__(
        self, script: Script, driver: SiteDriver, data: Data, schedulers: Schedulers
    ) -> None:
        self._script = script
        self._driver = driver
        self._data = data
        self._schedulers = schedulers
        self._optimizers = script.replica.optimizers
        self._rates = LearningRates(self._optimizers, warns=script.ranks.rank == 0)
        self._since_step = self._step
        self._skipped_steps = 0
        self._hooks = [
            one.register_step_pre_hook(once_per_step(self._before_step)) for one in self._optimizers
        ]
        self._hooks += [
            one.register_step_post_hook(once_per_step(lambda *_: self._rates.restore()))
            for one in self._optimizers[:-1]
        ]
        if self._step > schedulers.step:
            self._rates.invalidate()
        self._publish()

    def start(self) -> None:
        """Move to the job's step, unless the script has begun to train."""
        reference = self._driver.progress.reference
        self._schedulers.start_at(self._step, reference and reference.schedule)
        self._notice_skip()

    def after_step(self) -> None:
        self._rates.restore()
        self._schedulers.end_step(self._step, self._data.epoch)
        self._notice_skip()

    def remove(self) -> None:
        self._rates.restore()
        for hook in self._hooks:
            hook.remove()

    @property
    def _step(self) -> int:
        step = self._driver.progress.step
        return min(step, self._script.steps or step)

    def _before_step(self, optimizer: Any, *_: object) -> None:
        if self._driver.is_finished:
            return
        if optimizer is self._optimizers[0]:
            self.start()
            reference = self._driver.progress.reference
            if reference or not self._data.is_outdated:  # otherwise the last correction remains
                self._rates.compare(self._step, reference)
            if self._data.is_outdated:
                self._rates.invalidate()
            self._publish()
        self._rates.correct(optimizer)

    def _notice_skip(self) -> None:
        progress = self._driver.progress
        if progress.skipped_steps == self._skipped_steps:
            return
        self._skipped_steps = progress.skipped_steps
        self._since_step = self._step
        self._rates.invalidate()
        self._publish()
        lrs = progress.reference.schedule.lrs if progress.reference else ()
        for optimizer, lr in zip(self._optimizers, lrs):
            if any(one.optimizer is optimizer for one in self._schedulers.on_plateau):
                set_largest_lr(optimizer, lr)  # the site may have missed a reduction

    def _publish(self) -> None:
        lrs = self._rates.latest
        self._driver.reports.own.schedule = Schedule(
            step=self._schedulers.step,
            lrs=lrs if all(map(math.isfinite, lrs)) else (),
            counters=self._schedulers.counters,
            ticks=self._schedulers.ticks,
            since_step=self._since_step,
            is_matching=self._rates.is_matching,
        )
