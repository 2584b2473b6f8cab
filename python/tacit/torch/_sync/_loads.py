"""Tells a return to a checkpoint from a load that the script undoes, as of a moving average."""

import contextlib
import enum
import math
from collections.abc import Callable, Iterator

import torch

from ._sampler import Sampler

_USUAL_LOAD_STEPS = 8  # a more frequent load is a part of the training rule


class _Overwritten(enum.Enum):
    """What `load_state_dict` has overwritten last, since the previous step."""

    NOTHING = enum.auto()
    TRAINED_WEIGHTS = enum.auto()
    OTHER_WEIGHTS = enum.auto()


class Loads:
    """Follows the calls of `load_state_dict` by samples of the weights. Does not communicate."""

    def __init__(self, sampler: Sampler) -> None:
        self._sampler = sampler
        self._overwritten = _Overwritten.NOTHING
        self._loaded_step = -math.inf
        self._initial = sampler.weights()
        self._trained = self._initial
        self._replaced = self._initial  # by the first load since the latest step

    def before_load(self, show_shared: Callable[[], None]) -> None:
        """Call `show_shared`. The trained weights may be those from before or after that."""
        is_as_trained = self._is_as_trained()
        show_shared()
        if self._overwritten == _Overwritten.NOTHING:
            self._replaced = self._sampler.weights()
        if is_as_trained or self._is_as_trained():
            self._overwritten = _Overwritten.TRAINED_WEIGHTS
        else:
            self._overwritten = _Overwritten.OTHER_WEIGHTS

    def accept_as_trained(self) -> None:
        self._trained = self._sampler.weights()

    def after_step(self) -> None:
        self._overwritten = _Overwritten.NOTHING
        self.accept_as_trained()

    @contextlib.contextmanager
    def ignored(self) -> Iterator[None]:
        """Forget the loads in a block whose end restores the weights."""
        before = self._overwritten
        try:
            yield
        finally:
            self._overwritten = before

    def have_replaced_weights(self) -> bool:
        if self._overwritten == _Overwritten.OTHER_WEIGHTS:
            return not self._is_as_trained()
        return self._overwritten == _Overwritten.TRAINED_WEIGHTS

    def take_rollback(self, step: int) -> bool:
        """Return whether the script has returned to a checkpoint, unlike in most steps."""
        if self._overwritten != _Overwritten.TRAINED_WEIGHTS:
            return False
        is_unusual = step > self._loaded_step + _USUAL_LOAD_STEPS
        self._loaded_step = step
        return is_unusual

    def final_samples(self) -> list[torch.Tensor]:
        """Return the initial weights, those after the last step, and those before any load."""
        has_loaded = self._overwritten != _Overwritten.NOTHING
        final = self._replaced if has_loaded else self._sampler.weights()
        if final.is_meta or final.shape != self._trained.shape:
            final = self._trained  # the script has freed or resized them
        return [self._initial, self._trained, final]

    def _is_as_trained(self) -> bool:
        return torch.equal(self._sampler.weights().to(self._trained), self._trained)
