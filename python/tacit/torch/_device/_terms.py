"""Views of any range of a message of the `sparse` codec.

docs/reference/wire-format.md specifies the message's bytes.
"""

import dataclasses

import torch

from ..._ffi._callbacks import SparseTerm
from .._replica._flat import overlap
from . import _staging

GROUPS, SCALE_BYTES = 63, 2  # of a block
MAX_BLOCK_SIZE = 1023 * GROUPS


@dataclasses.dataclass(frozen=True)
class Format:
    """See `kernels::SparseFormat`."""

    group_size: int

    @property
    def code_bits(self) -> int:
        return 1 + self.group_size.bit_length()

    @property
    def block_size(self) -> int:
        return GROUPS * self.group_size

    def bytes(self, size: int) -> int:
        count, rest = divmod(ceil_div(size, self.group_size), GROUPS)
        return (count + (rest > 0)) * SCALE_BYTES + (
            count * ceil_div(GROUPS, 8) + ceil_div(rest, 8)
        ) * self.code_bits


@dataclasses.dataclass(frozen=True)
class Term:
    """A multiple of consecutive blocks of a message; see `tacit_sparse_term`.

    Pickling leaves out the bytes.
    """

    span: range  # of the model
    weight: float
    layout: Format
    data: torch.Tensor
    # If false, the bytes are in host memory, and move to a device piece by piece.
    is_uploaded: bool = False

    @staticmethod
    def view_of(term: SparseTerm) -> Term:
        layout = Format(term.group_size)
        data = _staging.host_bytes(term.data, layout.bytes(term.size))
        return Term(range(term.first, term.first + term.size), term.weight, layout, data)

    def native(self) -> SparseTerm:
        return SparseTerm(
            self.span.start,
            len(self.span),
            self.layout.group_size,
            self.weight,
            self.data.data_ptr(),
        )

    def __reduce__(self) -> tuple[object, ...]:
        return Term, (self.span, self.weight, self.layout, self.data.to("meta"))

    def stored_in(self, data: torch.Tensor) -> Term:
        """Return blocks like these in the memory of a device."""
        return Term(self.span, self.weight, self.layout, data, True)

    def uploaded(self, device: torch.device) -> Term:
        if self.is_uploaded:
            return self
        data = torch.empty_like(self.data, device=device)
        _staging.copy(data, self.data)
        return self.stored_in(data)

    def covering(self, span: range) -> Term:
        """Return the blocks that overlap a range."""
        if span.start <= self.span.start and self.span.stop <= span.stop:
            return self
        common, size = overlap(span, self.span), self.layout.block_size
        low, high = (
            (
                (common.start - self.span.start) // size,
                ceil_div(common.stop - self.span.start, size),
            )
            if common
            else (0, 0)
        )
        data = self.data[self.layout.bytes(low * size) : self.layout.bytes(high * size)]
        return Term(
            self.span[low * size : high * size], self.weight, self.layout, data, self.is_uploaded
        )


def ceil_div(a: int, b: int) -> int:
    return -(-a // b)
