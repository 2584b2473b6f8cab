"""Encodes and decodes any range of a sparse message, in host memory or on a device."""

from __future__ import annotations

import ctypes
import dataclasses
from collections.abc import Iterable

import torch

from ..._ffi._callbacks import SparseChunks, SparseTerm
from ..._ffi._native import check, library
from .._replica._flat import overlap, part
from . import _sparse, _staging


@dataclasses.dataclass(frozen=True)
class Term:
    """A multiple of equally long chunks of a message; see `tacit_sparse_term`. Pickling leaves out the bytes."""

    span: range  # of the model
    weight: float
    layout: _sparse.Format
    rows: torch.Tensor  # the bytes of each chunk
    is_uploaded: bool = False  # otherwise they are in host memory, and move to a device piece by piece

    @staticmethod
    def view_of(term: SparseTerm) -> Term:
        chunks = term.chunks
        layout = _sparse.Format(*(getattr(chunks, field.name) for field in dataclasses.fields(_sparse.Format)))
        rows = _staging.host_bytes(chunks.data, chunks.count * chunks.chunk_bytes).view(chunks.count, -1)
        return Term(range(term.first, term.first + chunks.count * chunks.size), term.weight, layout, rows)

    def __reduce__(self) -> tuple[object, ...]:
        return Term, (self.span, self.weight, self.layout, self.rows.to("meta"))

    def scaled(self, factor: float) -> Term:
        return Term(self.span, factor * self.weight, self.layout, self.rows, self.is_uploaded)

    def allocated(self, device: torch.device, reusable: Iterable[Term] = ()) -> Term:
        """Return chunks like these on a device. They share the memory of a `reusable` term if one has the same chunks."""
        rows = next((term.rows for term in reusable if (term.span, term.layout) == (self.span, self.layout)), None)
        return Term(self.span, self.weight, self.layout, torch.zeros_like(self.rows, device=device) if rows is None else rows, True)

    def uploaded(self, device: torch.device) -> Term:
        copy = self.allocated(device)
        _staging.copy(copy.rows.view(-1), self.rows.view(-1))
        return copy

    def covering(self, span: range) -> Term:
        """Return the chunks that overlap a range."""
        common, size = overlap(span, self.span), self.layout.size
        low, high = ((common.start - self.span.start) // size, -((self.span.start - common.stop) // size)) if common else (0, 0)
        return Term(self.span[low * size:high * size], self.weight, self.layout, self.rows[low:high], self.is_uploaded)

    def add_to(self, span: range, total: torch.Tensor, on_device: bool) -> None:
        """Add this term to the elements `span` of a vector."""
        if not (common := overlap(span, self.span)):
            return
        term, target = self.covering(span), part(total, span, common)
        padding = common.start - term.span.start, term.span.stop - common.stop
        padded = torch.nn.functional.pad(target, padding) if any(padding) else target
        if on_device:
            rows = term.rows if self.is_uploaded else term.uploaded(total.device).rows
            _sparse.decode(rows, self.layout, self.weight, padded.view(-1, self.layout.size))
        else:
            check(library.tacit_decode_sparse(term._chunks(), self.weight, padded.data_ptr()))
        if padded is not target:
            target.copy_(part(padded, term.span, common))

    def encode(self, span: range, values: torch.Tensor, on_device: bool) -> None:
        """Encode the chunks within `span`, which must not split one, and leave the compression error in `values`."""
        if not overlap(span, self.span):
            return
        term = self.covering(span)
        if on_device:
            term.rows.copy_(_sparse.encode(part(values, span, term.span).view(-1, self.layout.size), self.layout))
        else:
            term.rows.zero_()
            check(library.tacit_encode_sparse(term._chunks(), part(values, span, term.span).data_ptr()))

    def _chunks(self) -> object:
        return ctypes.byref(SparseChunks(count=len(self.rows), data=self.rows.data_ptr(), **vars(self.layout)))
