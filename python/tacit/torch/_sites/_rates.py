"""Compares a site's learning rates with the job's, and corrects them if they differ."""

import collections
import enum
from collections.abc import Sequence
from typing import Any

import torch

from ..._errors import ConfigError, warn
from .._replica._deepspeed import ZeroOptimizer
from .._replica._replica import largest_lr
from ._status import Reference, Schedule

_TOLERANCE = 1.02  # the ratio of two sites' rates at the same step
_LOOSE_TOLERANCE = 2  # the same, if the other site's rate is from an earlier step
_SLACK_STEPS = 2  # a script may not call its scheduler after an overflow
_KEPT_STEPS = 10_000
_REMEDY = (
    "Use the same schedule on all sites. Pass it to the site as `scheduler` and restore it when "
    "you resume, or compute it from site.step"
)


class _State(enum.Enum):
    MATCHING = enum.auto()
    UNCHECKED = enum.auto()  # the site has missed steps since the last comparison
    DIFFERING = enum.auto()


class LearningRates:
    """Makes the optimizers step with the job's learning rates if the script's differ.

    A correction lasts only for `optimizer.step()`, so the script's schedulers never see it.

    Args:
        optimizers: The script's optimizers.
        warns: Whether this rank reports a mismatch.
    """

    def __init__(self, optimizers: Sequence[Any], warns: bool) -> None:
        self._optimizers = optimizers
        self._warns = warns
        self._state = _State.MATCHING
        self._history = collections.deque[tuple[int, list[float]]](maxlen=_KEPT_STEPS)
        self._awaited: Schedule | None = None  # a report from a step that is yet to come here
        self._compared_step = -1
        self._corrections: Sequence[float] = ()  # by optimizer
        self._replaced: list[tuple[dict[str, Any], float]] = []  # groups and the script's rates

    @property
    def is_matching(self) -> bool:
        return self._state is _State.MATCHING

    @property
    def latest(self) -> list[float]:
        """The script's rates in its last step, if it has not missed any since."""
        return self._history[-1][1] if self._history else []

    def invalidate(self) -> None:
        """Record that the site has missed steps, so that its schedule may be out of date."""
        self._state = _State.UNCHECKED
        self._history.clear()
        self._awaited = None

    def compare(self, step: int, reference: Reference | None) -> None:
        """Decide on the rates of the step that begins.

        Args:
            step: The job's step.
            reference: The site to compare with, if any.

        Raises:
            tacit.ConfigError: The rates are wrong, and no site is left that has the right ones.
        """
        own = [largest_lr(_stepped(optimizer)) for optimizer in self._optimizers]
        self._history.append((step, own))
        if reference is None:
            if not _are_within(self._corrections, [own], _LOOSE_TOLERANCE):
                raise ConfigError(
                    f"the script's learning rate is {_format(own)} instead of the job's "
                    f"{_format(self._corrections)}, and no site is left to correct it. {_REMEDY}"
                )
            self._state = _State.MATCHING
            self._corrections = ()
            return
        self._check_report(step, reference)
        job = reference.schedule.lrs
        self._corrections = () if self.is_matching or self._is_plausible(job) else job

    def correct(self, optimizer: Any) -> None:
        """Give an optimizer the job's rate until `restore`, if the script's differs."""
        for one, lr in zip(self._optimizers, self._corrections):
            if one is optimizer:
                groups = _stepped(one).param_groups
                self._replaced = [(group, float(group["lr"])) for group in groups]
                set_largest_lr(_stepped(one), lr)

    def restore(self) -> None:
        while self._replaced:
            _set_lr(*self._replaced.pop())

    def _is_plausible(self, job: Sequence[float]) -> bool:
        """Before a comparison, accept rates that have been near the job's since the skip."""
        first_and_last = [self._history[0][1], self.latest]
        return self._state is _State.UNCHECKED and _are_within(
            job, first_and_last, _LOOSE_TOLERANCE
        )

    def _check_report(self, step: int, reference: Reference) -> None:
        """Compare a reported rate with this site's rates around the same step."""
        report = self._awaited or reference.schedule
        is_new = report.step != self._compared_step and report.step >= self._history[0][0]
        is_due = step >= report.step + _SLACK_STEPS
        self._awaited = report if is_new and report.lrs and not is_due else None
        if not (is_new and report.lrs and is_due):
            return
        self._compared_step = report.step
        nearby: list[list[float]] = []
        for own_step, lrs in reversed(self._history):
            if own_step >= report.step + _SLACK_STEPS:
                nearby.clear()
            nearby.append(lrs)
            if own_step <= report.step - _SLACK_STEPS:
                break
        if _are_within(report.lrs, nearby, _TOLERANCE):
            self._state = _State.MATCHING
            return
        self._state = _State.DIFFERING
        if self._warns:
            self._warns = False
            warn(
                f"the script's learning rate at step {report.step} is "
                f"{_format(nearby[len(nearby) // 2])}, but {_format(report.lrs)} on site "
                f"{reference.name}, so this site steps with that site's while they differ. "
                f"{_REMEDY}"
            )


def set_largest_lr(optimizer: Any, lr: float) -> None:
    """Scale the learning rates of all parameter groups by the same factor."""
    groups = optimizer.param_groups
    weights = [float(group["lr"]) for group in groups]
    if not any(weights):  # as at the start of a warm-up
        weights = [float(group.get("initial_lr", 1)) for group in groups]
    for group, weight in zip(groups, weights):
        _set_lr(group, lr * (weight / (max(weights) or 1)))


def _set_lr(group: dict[str, Any], lr: float) -> None:
    if isinstance(group["lr"], torch.Tensor):
        group["lr"].fill_(lr)
    else:
        group["lr"] = lr


def _stepped(optimizer: Any) -> Any:
    """Return the optimizer whose rates take effect."""
    return optimizer.wrapped if isinstance(optimizer, ZeroOptimizer) else optimizer


def _are_within(lrs: Sequence[float], steps: list[list[float]], tolerance: float) -> bool:
    """Return whether each optimizer's rate is within the range that it has in some steps."""
    return all(
        min(values) / tolerance <= lr <= max(values) * tolerance
        for lr, values in zip(lrs, zip(*steps))
    )


def _format(lrs: Sequence[float]) -> str:
    return " and ".join(f"{lr:.3g}" for lr in lrs)
