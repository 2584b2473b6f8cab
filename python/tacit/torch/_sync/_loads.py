"""Distinguishes a permanent `load_state_dict` from a temporary one.

For example, a script may load a moving average for an evaluation, and then undo that load.
"""

import contextlib
import enum
import math
from collections.abc import Iterator
from typing import NamedTuple

import torch

from ._sampler import WeightSampler


class LoadKind(enum.IntEnum):
    """What the loads since the previous step amount to."""

    NONE = 0  # no load, or the script has undone its load
    SAME_WEIGHTS = 1  # the script has loaded the weights that it already had
    OTHER_WEIGHTS = 2  # the script has loaded other weights, and has kept them


class _LoadedChange(NamedTuple):
    """Has summaries of the weights from before and after the loads that have not been undone."""

    before: torch.Tensor
    after: torch.Tensor
    sample_before: torch.Tensor


class LoadTracker:
    """Follows the calls of `load_state_dict` by summaries of the weights. Does not communicate.

    A step takes only a sample of a few tensors. A load may change any single tensor, so it takes a
    summary of all tensors.

    Attributes:
        kind: What the loads since the previous step amount to, as of the last call of `resolve`.
        changed_nothing: Whether the last load has left the weights as they were.
    """

    def __init__(self, sampler: WeightSampler) -> None:
        self.kind = LoadKind.NONE
        self.changed_nothing = False
        self._sampler = sampler
        self._initial = sampler.weights()
        self._trained = self._initial
        self._before_load = self._initial, self._initial  # a summary and a sample
        self._has_reloaded = False
        self._change: _LoadedChange | None = None

    @property
    def has_unpaired_load(self) -> bool:
        """Whether a load since the last step has changed the weights, and no load has undone it."""
        return self._change is not None

    def before_load(self) -> None:
        self._before_load = self._sampler.summary(), self._sampler.weights()

    def after_load(self, has_written: bool) -> None:
        """Record the effect of a load.

        `has_written` is False if the load has left all parameters alone, as one that is not strict
        may.
        """
        before, sample_before = self._before_load
        loaded = self._sampler.summary()
        self.changed_nothing = _distance(loaded, before) == 0
        if self.changed_nothing:
            self._has_reloaded |= has_written and self._change is None
        elif self._change is None:
            self._change = _LoadedChange(before, loaded, sample_before)
        elif _distance(loaded, self._change.before) == 0:
            self._change = None
        else:
            self._change = self._change._replace(after=loaded)

    def resolve(self) -> None:
        """Before training continues, find out whether the loaded weights have stayed."""
        self.kind = LoadKind.SAME_WEIGHTS if self._has_reloaded else LoadKind.NONE
        if self._change is not None:
            now = self._sampler.summary()
            if _distance(now, self._change.after) < _distance(now, self._change.before):
                self.kind = LoadKind.OTHER_WEIGHTS

    def accept_as_trained(self) -> None:
        self._trained = self._sampler.weights()

    def after_step(self) -> None:
        self._has_reloaded = False
        self._change = None
        self.kind = LoadKind.NONE
        self.accept_as_trained()

    @contextlib.contextmanager
    def ignored(self) -> Iterator[None]:
        """Forget the loads in a block whose end restores the weights."""
        before = self._has_reloaded, self._change
        try:
            yield
        finally:
            self._has_reloaded, self._change = before

    def have_replaced_weights(self) -> bool:
        """Return whether loads have replaced the weights since the last step.

        A reload of the same weights counts, because the other ranks may be loading this rank's
        weights.
        """
        if self._change is None:
            return self._has_reloaded
        sample = self._sampler.weights()
        if self._has_reloaded or _distance(sample, self._trained) != 0:
            return True
        # The loads have either restored the trained weights, or changed only tensors that the
        # sample leaves out.
        is_partial = _distance(sample, self._change.sample_before) == 0
        return is_partial and _distance(self._sampler.summary(), self._change.before) != 0

    def final_samples(self) -> list[torch.Tensor]:
        """Return samples of the initial, the last trained and the final weights.

        If the script has loaded weights since its last step, the final weights are those from
        before that load.
        """
        final = self._sampler.weights() if self._change is None else self._change.sample_before
        if final.is_meta or final.shape != self._trained.shape:
            final = self._trained  # the script has freed or resized them
        return [self._initial, self._trained, final]


def _distance(samples: torch.Tensor, other_samples: torch.Tensor) -> float:
    """Return the distance between two samples or summaries, or infinity if they differ in size.

    The script may have converted or moved the model between the two samples.
    """
    if samples.shape != other_samples.shape or samples.is_meta or other_samples.is_meta:
        return math.inf
    return float((samples.cpu().double() - other_samples.cpu().double()).norm())
