"""Follows the collectives that the script itself makes between sites."""

import contextlib
import dataclasses
import sys
import time
import traceback
from collections.abc import Iterator

import torch

from ..._errors import warn
from ._collectives import is_in_backward_pass, is_main_thread, script_location

_JUDGED_STEPS = 8  # the consecutive steps over which a line's cost is measured
_COSTLY_CALLS = 4  # per step
_NOTICEABLE = 0.01  # a warning names waits above this fraction of a step's time
_MAX_METRICS = 64  # elements
_BATCH_NORM = "SyncBatchNorm"  # stands for the location of all such layers' calls


@dataclasses.dataclass(eq=False)
class ObservedCall:
    """One call of a collective by the script."""

    operation: str
    location: str

    def __str__(self) -> str:
        return f"{self.operation} at {self.location}" if self.location else self.operation


@dataclasses.dataclass
class _CallStreak:
    """The calls of one line of the script, in consecutive steps."""

    first_step: int
    last_step: int
    begin_s: float = dataclasses.field(default_factory=time.monotonic)
    calls: int = 0
    bytes: int = 0
    waited_s: float = 0


class CallMonitor:
    """Counts the script's own collectives between sites, and warns of costly ones.

    Attributes:
        step: The number of optimizer steps so far.
        parameters: The number of trained parameters.
        calls: The number of collectives after the first step.
        bytes: The total size of those collectives. An all-reduce counts twice, because it moves its
            data twice.
        features: The latest exchange of a floating-point matrix, which may hold activations.
        weights: The latest collective that may have distributed a rank's own weights.
        has_batch_norm: Whether SyncBatchNorm has exchanged statistics between the sites.
        is_distributing: Whether an optimizer that divides the parameters is in its step.
    """

    def __init__(self, warns: bool) -> None:
        self.step = 0
        self.parameters = 0
        self.calls = 0
        self.bytes = 0
        self.features: ObservedCall | None = None
        self.weights: ObservedCall | None = None
        self.has_batch_norm = False
        self.is_distributing = False
        self._warns = warns
        self._streaks: dict[str, _CallStreak] = {}
        self._reported: set[str] = set()
        # The latest step in which each line has moved features.
        self._feature_steps: dict[str, int] = {}
        self._needed_locations: set[str] = set()

    def note_distribution(self, operation: str, tensor: torch.Tensor) -> None:
        """Note a collective that gives this rank's tensor to other ranks, without reducing it."""
        if not (tensor.is_floating_point() and is_main_thread()):
            return
        if tensor.numel() > _MAX_METRICS:
            self.weights = ObservedCall(operation, script_location())
        if operation != "broadcast" and tensor.dim() > 1 and tensor.shape[-1] > 1:
            self.features = ObservedCall(operation, script_location())
            self._feature_steps[self.features.location] = self.step

    def note_loss_over_features(self) -> None:
        """Note that the loss depends on the features that this step has exchanged."""
        steps = self._feature_steps
        self._needed_locations.update(
            location for location in steps if steps[location] == self.step
        )

    @contextlib.contextmanager
    def counting(self, operation: str, size: int) -> Iterator[None]:
        """Count and time the collective of `size` bytes that the block runs."""
        is_batch_norm = _is_in_batch_norm()
        self.has_batch_norm |= is_batch_norm
        if not (self._warns and self.step):
            yield
            return
        self.calls += 1
        self.bytes += 2 * size if operation.startswith("all_reduce") else size
        location = _BATCH_NORM if is_batch_norm else script_location()
        streak = self._streaks.get(location)
        if streak and self.step == streak.first_step + _JUDGED_STEPS == streak.last_step + 1:
            self._judge(operation, location, streak)
            streak = None
        if streak is None or self.step > streak.last_step + 1:
            streak = self._streaks[location] = _CallStreak(self.step, self.step)
        begin_s = time.monotonic()
        yield
        streak.last_step = self.step
        streak.calls += 1
        streak.bytes += size
        streak.waited_s += time.monotonic() - begin_s

    def _judge(self, operation: str, location: str, streak: _CallStreak) -> None:
        """Warn once of a costly line. Suggest a change only if training could do without it."""
        if location in self._reported:
            return
        calls = streak.calls / _JUDGED_STEPS
        size = streak.bytes / _JUDGED_STEPS
        waited_s = streak.waited_s / _JUDGED_STEPS
        step_s = (time.monotonic() - streak.begin_s) / _JUDGED_STEPS
        cost = (
            f"{location} makes {calls:.3g} collective calls with {size:,.0f} bytes per step "
            "between the sites"
        )
        duration = f"take {waited_s:.2g} s of each step's {step_s:.2g} s"
        if location == _BATCH_NORM:
            self._reported.add(location)
            warn(
                f"{cost}, which {duration}. With --site-batch-norm, each site uses the statistics "
                "of its own batch instead"
            )
        elif calls > _COSTLY_CALLS or size > max(self.parameters / 32, 1500):
            self._reported.add(location)
            text = f"{cost}, such as {operation}"
            if waited_s > _NOTICEABLE * step_s:
                text += f". They {duration}"
            if location not in self._needed_locations and not is_in_backward_pass():
                text += (
                    ". If training does not depend on them, make them less often, or pass them a "
                    "process group within the machine, as from torch.distributed.new_subgroups()"
                )
            warn(text)


def _is_in_batch_norm() -> bool:
    """Return whether SyncBatchNorm, the layer or its autograd function, is on the call stack."""
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
    return any(frame.f_code.co_qualname.startswith(f"{_BATCH_NORM}.") for frame in frames)
