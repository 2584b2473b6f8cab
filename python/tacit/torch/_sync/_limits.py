"""Extends a script's clamps and masks from the shared model to its site's own weights."""

import bisect
import itertools
from collections.abc import Callable, Iterable

import torch

from .._replica._flat import overlap, part


class Limits:
    """Gives the own weights of an edited tensor the range and the zeros of the shared model's.

    A forward pass may rely on such a constraint, as when it takes a square root.

    Args:
        tensors: The range of each tensor.
        pieces: The ranges that the methods take, in order.

    Attributes:
        accessed: The tensors on which the script has run an in-place operation since the last step.
            It may be a clamp that the shared model has not reached yet.
        pieces: Those that have limits.
    """

    def __init__(self, tensors: list[range], pieces: list[range]) -> None:
        self.accessed: set[int] = set()
        self.pieces: set[range] = set()
        self._edited: set[int] = set()
        self._ranges: dict[int, tuple[torch.Tensor, torch.Tensor]] = {}
        self._pieces_of = [_overlapping(pieces, tensor) for tensor in tensors]
        self._tensors_of: dict[range, dict[int, range]] = {piece: {} for piece in pieces}
        for index, tensor in enumerate(tensors):
            for piece in self._pieces_of[index]:
                self._tensors_of[piece][index] = overlap(piece, tensor)

    def note_edits(self, masks: Iterable[tuple[range, torch.Tensor]]) -> None:
        """From now on, limit each tensor with a true element in the masks of some pieces."""
        indices: list[int] = []
        norms: list[torch.Tensor] = []
        for piece, mask in masks:
            spans = self._tensors_of[piece]
            if not self._edited.issuperset(spans):
                indices += spans
                sizes = list(map(len, spans.values()))
                norms += torch._foreach_norm(mask.float().split_with_sizes(sizes))
        if norms:
            self._edited.update(itertools.compress(indices, torch.stack(norms).tolist()))

    def measure(self, shared: Callable[[range], torch.Tensor]) -> None:
        """Take the limits from the pieces of the shared model."""
        for index in self._edited | self.accessed:
            extremes = [
                extreme
                for piece in self._pieces_of[index]
                for extreme in part(shared(piece), piece, self._tensors_of[piece][index]).aminmax()
            ]
            if extremes:
                self._ranges[index] = torch.stack(extremes).aminmax()
                self.pieces.update(self._pieces_of[index])

    def apply(self, piece: range, own: torch.Tensor, shared: torch.Tensor) -> None:
        if piece not in self.pieces:
            return
        for index, span in self._tensors_of[piece].items():
            if index in self._ranges:
                values = part(own, piece, span).clamp_(*self._ranges[index])
                values.masked_fill_(part(shared, piece, span) == 0, 0)

    def clear(self) -> None:
        """Drop the limits until the next `measure`."""
        self.pieces = set()
        self._ranges = {}


def _overlapping(pieces: list[range], span: range) -> list[range]:
    first = bisect.bisect_right(pieces, span.start, key=lambda piece: piece.stop)
    last = bisect.bisect_left(pieces, span.stop, key=lambda piece: piece.start)
    return pieces[first:last] if span else []
