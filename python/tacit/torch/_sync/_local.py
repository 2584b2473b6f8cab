"""Exchanges a rank's weights between the shared model and its site's own."""

import contextlib
import enum
from collections.abc import Iterator

import torch

from .._device._kernels import TensorKernels
from .._replica._checksums import add_model_checksum
from .._replica._flat import FlatView, part, pieces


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
    it, as after evaluating a moving average.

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
        max_edit_norm: The length beyond which an edit replaces the model, instead of adjusting it.
    """

    def __init__(self, model: FlatView, device: torch.device, kernels: TensorKernels) -> None:
        self.holding = Holding.OWN
        self.written = model
        self.edit_norm = 0.0
        self.max_edit_norm = 0.0
        self._device = device
        self._kernels = kernels
        self._span = model.local.span
        self._pieces = pieces(self._span, kernels.piece)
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
        self.put_away(model)
        with self.computing():
            for span in self._pieces:
                model.local.write(span, self._edited(span))
        self.holding = Holding.SHARED

    def show_own(self, model: FlatView) -> None:
        """Write the site's own weights to the tensors, and apply any edits to them."""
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
            if self._progress is None:
                self._progress = torch.empty_like(self.shared)
            for span in self._pieces:
                start = self._part(self.drift, span).float().add_(self._edited(span))
                self.written.local.round(span, start)
                own = model.local.read(span).to(self._device)
                torch.sub(own, start, out=self._part(self._progress, span))
        self.holding = Holding.NOTHING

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
        with self.computing():
            for span, values in self._edits.items():
                shared = self._part(self.shared, span)
                if (is_zeroed := (values == 0) & (shared != 0)).any():
                    zeroed = torch.zeros_like(self.drift) if zeroed is None else zeroed
                    self._part(zeroed, span).copy_(is_zeroed)
                shared.copy_(values)
        self._edits = {}
        self.edit_norm = 0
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
        self._edits = {}
        squares = []
        pairs = (self._compared(tensors, span) for span in self._pieces)
        for span, is_equal in zip(self._pieces, self._kernels.are_equal(pairs)):
            if not is_equal:
                squares.append(self._take_edit(tensors, span))
            self._write_own(tensors, span)
        self.edit_norm = sum(torch.stack(squares).tolist()) ** 0.5 if squares else 0
        if self.edit_norm > self.max_edit_norm:
            self.clear_offset()
            for span in self._pieces:
                self._write_own(tensors, span)

    def _compared(self, tensors: FlatView, span: range) -> tuple[torch.Tensor, torch.Tensor]:
        """Return a piece of the tensors, and what it would be without edits."""
        expected = self._part(self.shared, span)
        if tensors.rounds(span):
            expected = tensors.round(span, expected.clone())
        return tensors.read(span).to(self._device), expected

    def _take_edit(self, tensors: FlatView, span: range) -> torch.Tensor:
        """Note a piece's edit, and return its squared norm. Weights that it prunes stay zero."""
        actual, expected = self._compared(tensors, span)
        is_edited = actual != expected
        shared = self._part(self.shared, span)
        self._edits[span] = torch.where(is_edited, actual, shared)  # keeps the others' precision
        is_zeroed = is_edited & (actual == 0)
        for vector in self.drift, self._progress:
            if vector is not None:
                self._part(vector, span).masked_fill_(is_zeroed, 0)
        change = self._edits[span] - shared
        return change.dot(change)

    def _write_own(self, tensors: FlatView, span: range) -> None:
        values = tensors.alias(span) if tensors.device == self._device else None
        if values is None:
            values = self.shared.new_empty(len(span))
        values.copy_(self._part(self.drift, span)).add_(self._edited(span))
        if self._progress is not None:
            tensors.round(span, values).add_(self._part(self._progress, span))
        tensors.write(span, values)

    def _edited(self, span: range) -> torch.Tensor:
        return self._edits[span] if span in self._edits else self._part(self.shared, span)

    def _part(self, vector: torch.Tensor, span: range) -> torch.Tensor:
        return part(vector, self._span, span)
