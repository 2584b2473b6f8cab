"""Exchanges a rank's weights between the shared model and its site's own."""

import contextlib
import enum
from collections.abc import Iterator

import torch

from .._device._kernels import TensorKernels
from .._replica._checksums import add_model_checksum
from .._replica._flat import FlatView, part
from ._limits import Limits

_ROUNDING = 1e-2  # of the length of an edit that has been undone


class Holding(enum.Enum):
    """What the script's tensors contain."""

    SHARED = enum.auto()  # and any edits of the script
    OWN = enum.auto()
    NOTHING = enum.auto()  # a pass has changed the state since they were written


class LocalState:
    """The part of the state of `auto` that a rank needs for all of its weights.

    It does not communicate, so one rank may evaluate, save or compute a loss alone.

    The site's own weights are `shared + drift + progress`, where the last is what training has
    changed since the last round. Any difference between the tensors and the shared model that they
    were given is an *edit*. It remains pending until a step follows, because the script may undo
    it, as after evaluating a moving average. The limits of edited tensors withhold a part of the
    own weights from the script, but not from a round.

    Args:
        model: The trained weights, which become the shared model.
        device: That of the state.
        kernels: Those of that device.

    Attributes:
        holding: What the tensors contain.
        shared: This rank's elements of the shared model.
        drift: Those of the drift, in bfloat16.
        written: The view through which the own weights were written, which knows their precision.
        edit_norm: The length of the pending edits.
        omits_offset: Whether they replace the model, so that the own weights are equal to them.
        max_edit_norm: The length beyond which an edit replaces the model, instead of adjusting it.
        limits: Those of the own weights.
    """

    def __init__(self, model: FlatView, device: torch.device, kernels: TensorKernels) -> None:
        self.holding = Holding.OWN
        self.written = model
        self.edit_norm = 0.0
        self.omits_offset = False
        self.max_edit_norm = 0.0
        self._device = device
        self._kernels = kernels
        self._span = model.local.span
        self._pieces = model.local.pieces(self._span, kernels.piece, kernels.large_tensor)
        self.limits = Limits(model.local.spans, self._pieces)
        self._progress: torch.Tensor | None = None
        self._edits: dict[range, torch.Tensor] = {}  # replacements for pieces of `shared`
        with self.computing():
            self.shared = torch.empty(len(self._span), dtype=torch.float32, device=device)
            self.drift = torch.zeros_like(self.shared, dtype=torch.bfloat16)
            for span in self._pieces:
                self._part(self.shared, span).copy_(model.local.read(span))

    @contextlib.contextmanager
    def computing(self) -> Iterator[None]:
        """Compute in float32, whatever the script has selected."""
        with (
            torch.inference_mode(False),
            torch.no_grad(),
            torch.autocast(self._device.type, enabled=False),
        ):
            yield

    def show_shared(self, model: FlatView) -> None:
        """Write the shared model to the tensors."""
        if self.holding == Holding.SHARED:
            return
        with self.computing():
            for span in self._pieces:
                if self.holding == Holding.OWN:
                    self._take_progress(model.local, span)
                model.local.write(span, self._edited(span))
        self.holding = Holding.SHARED

    def show_own(self, model: FlatView) -> None:
        """Write the site's own weights to the tensors, with any edits."""
        if self.holding == Holding.OWN:
            return
        with self.computing():
            if self.holding == Holding.SHARED:
                self._replace_shared(model.local)
            else:
                for span in self._pieces:
                    self._write_own(model.local, span)
        self.holding = Holding.OWN
        self.written = model

    def put_away(self, model: FlatView) -> None:
        """Keep the progress that the tensors contain, so that the rest of the state may change."""
        if self.holding != Holding.OWN:
            return
        with self.computing():
            for span in self._pieces:
                self._take_progress(model.local, span)
        self.holding = Holding.NOTHING

    def lift_limits(self, model: FlatView) -> None:
        """Add to the own weights in the tensors what their limits have withheld."""
        with self.computing():
            for span in list(self.limits.pieces):
                actual, limited = self._compared_with_own(model.local, span)
                self.limits.pieces.remove(span)
                _, unlimited = self._compared_with_own(model.local, span)
                model.local.write(span, unlimited.sub_(limited).add_(actual))

    def find_overwrites(self, model: FlatView) -> None:
        """If the script has replaced or pruned the own weights, treat their new values as edits.

        The optimizer must not have changed them. Any other change remains a part of the progress.
        """
        if self.holding != Holding.OWN or not self._pieces:
            return

        def measure(span: range) -> torch.Tensor:
            actual, expected = self._compared_with_own(model.local, span)
            is_zeroed = (actual == 0) & (expected != 0)
            change = expected.sub_(actual)
            return torch.stack([change.dot(change), is_zeroed.sum(dtype=change.dtype)])

        with self.computing():
            square, zeros = torch.stack(list(map(measure, self._pieces))).sum(0).tolist()
            if not (zeros or square**0.5 > self.max_edit_norm > 0):
                return
            for span in self._pieces:
                actual, expected = self._compared_with_own(model.local, span)
                model.local.write(span, torch.where(actual != expected, actual, self._edited(span)))
        self.holding = Holding.SHARED

    def clear_progress(self) -> None:
        """Note that a round has taken the progress, or that it must be dropped."""
        self._progress = None
        self.holding = Holding.NOTHING

    def clear_offset(self) -> None:
        """Make the site's own weights equal to the shared model."""
        self.drift.zero_()
        self.clear_progress()

    def commit_edits(self) -> torch.Tensor | None:
        """Apply the pending edits. If they set elements to zero, return a mask of those."""
        zeroed = None
        if self.omits_offset:
            self.drift.zero_()
            self._progress = None
        with self.computing():
            for span, values in self._edits.items():
                if (is_zeroed := self._is_zeroed(span)).any():
                    zeroed = torch.zeros_like(self.drift) if zeroed is None else zeroed
                    self._part(zeroed, span).copy_(is_zeroed)
                    for vector in self.drift, self._progress:
                        if vector is not None:
                            self._part(vector, span).masked_fill_(is_zeroed, 0)
                self._part(self.shared, span).copy_(values)
        self._clear_edits()
        return zeroed

    def checksums(self) -> list[int]:
        """Return a checksum of this rank's part of each tensor of the shared model."""
        spans = self.written.local.spans
        totals = torch.zeros(len(spans), dtype=torch.int64, device=self._device)
        for total, span in zip(totals, spans):
            add_model_checksum(total, span, self._part(self.shared, span))
        return list(totals.tolist())

    def _replace_shared(self, tensors: FlatView) -> None:
        """Find the edits in tensors that hold the shared model, and write the own weights."""
        earlier_norm = self.edit_norm
        self._clear_edits()
        self.limits.clear()
        squares = []
        spans = [span for span in self._pieces if not self._add_drift(tensors, span)]
        matches = [torch.eq(*self._compared(tensors, span)).all() for span in spans]
        for span, is_equal in zip(spans, torch.stack(matches).tolist() if spans else ()):
            if not is_equal:
                squares.append(self._take_edit(tensors, span))
            self._write_own(tensors, span)
        is_outdated = False  # what has just been written
        if squares:
            self.edit_norm = sum(torch.stack(squares).tolist()) ** 0.5
            is_undone = self.edit_norm < _ROUNDING * earlier_norm  # a perturbation
            if is_undone:
                self._clear_edits()
            self.omits_offset = not is_undone and self.edit_norm > self.max_edit_norm
            is_outdated = is_undone or self.omits_offset
        self._set_limits()
        for span in self._pieces if is_outdated else self.limits.pieces:
            self._write_own(tensors, span)

    def _set_limits(self) -> None:
        """An edit that replaces the model is no sign of a constraint, unless it prunes."""
        constrained = self._is_zeroed if self.omits_offset else self._is_changed
        self.limits.note_edits((span, constrained(span)) for span in self._edits)
        self.limits.measure(self._edited)

    def _add_drift(self, tensors: FlatView, span: range) -> bool:
        """Try to write a piece's own weights in the pass that finds it unedited."""
        model = tensors.alias(span) if tensors.device == self._device else None
        state = self._part(self.shared, span), self._part(self.drift, span)
        if model is None or not self._kernels.add_drift(model, *state):
            return False
        if self._progress is not None:
            model.add_(self._part(self._progress, span))
        return True

    def _take_progress(self, tensors: FlatView, span: range) -> None:
        """Store the progress in a piece of the own weights."""
        if self._progress is None:
            self._progress = torch.zeros_like(self.shared)
        progress = self._part(self._progress, span)
        if self._edits or span in self.limits.pieces:  # they may hide some of the earlier progress
            actual, expected = self._compared_with_own(tensors, span)
            progress.sub_(expected.sub_(actual))
        else:
            start = progress.copy_(self._part(self.drift, span)).add_(self._part(self.shared, span))
            self.written.local.round(span, start)
            torch.sub(tensors.read(span).to(self._device), start, out=progress)

    def _clear_edits(self) -> None:
        self._edits = {}
        self.edit_norm = 0
        self.omits_offset = False

    def _compared(self, tensors: FlatView, span: range) -> tuple[torch.Tensor, torch.Tensor]:
        """Return a piece of the tensors, and what it would be without edits."""
        expected = self._part(self.shared, span)
        if tensors.rounds(span):
            expected = tensors.round(span, expected.clone())
        return tensors.read(span).to(self._device), expected

    def _compared_with_own(
        self, tensors: FlatView, span: range
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Return a piece of the tensors, and a new vector with what was written to it."""
        written = self.written.local
        expected = self._own(written, span, self.shared.new_empty(len(span)))
        return tensors.read(span).to(self._device), written.round(span, expected)

    def _take_edit(self, tensors: FlatView, span: range) -> torch.Tensor:
        """Note a piece's edit, and return its squared norm."""
        actual, expected = self._compared(tensors, span)
        shared = self._part(self.shared, span)
        self._edits[span] = torch.where(actual != expected, actual, shared)  # keeps the precision
        change = self._edits[span] - shared
        return change.dot(change)

    def _is_changed(self, span: range) -> torch.Tensor:
        return self._edits[span] != self._part(self.shared, span)

    def _is_zeroed(self, span: range) -> torch.Tensor:
        return (self._edits[span] == 0) & (self._part(self.shared, span) != 0)

    def _write_own(self, tensors: FlatView, span: range) -> None:
        values = tensors.alias(span) if tensors.device == self._device else None
        if values is None:
            values = self.shared.new_empty(len(span))
        tensors.write(span, self._own(tensors, span, values))

    def _own(self, tensors: FlatView, span: range, out: torch.Tensor) -> torch.Tensor:
        """Compute a piece of the own weights. Those that an edit has pruned stay zero."""
        if self.omits_offset:
            return out.copy_(self._edited(span))
        out.copy_(self._part(self.drift, span)).add_(self._edited(span))
        if self._progress is not None:
            tensors.round(span, out).add_(self._part(self._progress, span))
        self.limits.apply(span, out, self._edited(span))
        return out.masked_fill_(self._is_zeroed(span), 0) if span in self._edits else out

    def _edited(self, span: range) -> torch.Tensor:
        return self._edits[span] if span in self._edits else self._part(self.shared, span)

    def _part(self, vector: torch.Tensor, span: range) -> torch.Tensor:
        return part(vector, self._span, span)
