"""The arguments of a pass of `auto`."""

from __future__ import annotations

import dataclasses
from typing import NamedTuple

import torch

from ..._ffi._callbacks import Buffer, Pass, Rows
from .._replica._flat import overlap, part
from . import _staging
from ._terms import Term


@dataclasses.dataclass(frozen=True)
class Matrix:
    """A parameter whose rows are weighted; see `tacit_rows`."""

    index: int
    span: range  # of the model
    share: float
    others: torch.Tensor
    own: torch.Tensor

    @staticmethod
    def view_of(rows: Rows) -> Matrix:
        others, own = (
            _staging.host_tensor(Buffer(address, rows.rows)) for address in (rows.others, rows.own)
        )
        return Matrix(
            rows.tensor,
            range(rows.first, rows.first + rows.rows * rows.columns),
            rows.share,
            others,
            own,
        )

    def native(self) -> Rows:
        rows = len(self.own)
        return Rows(
            self.index,
            self.span.start,
            rows,
            len(self.span) // rows,
            self.share,
            self.others.data_ptr(),
            self.own.data_ptr(),
        )

    def excess(self, factor: float, device: torch.device) -> torch.Tensor:
        """Return `factor * (weight - 1)` for each row."""
        weights = (self.own / self.others.lerp(self.own, self.share)).sqrt_()
        _staging.copy(
            result := torch.empty_like(weights, device=device),
            factor * (weights.where(weights > 0, 1) - 1),
        )
        return result

    def add_scaled(
        self, scales: torch.Tensor, span: range, values: torch.Tensor, total: torch.Tensor
    ) -> None:
        """Add the elements `span` of a vector, times the scale of their row.

        The span may begin and end within a row.
        """
        columns, rest = len(self.span) // len(scales), overlap(span, self.span)
        while rest:
            row, column = divmod(rest.start - self.span.start, columns)
            rows = 1 if column else max(1, len(rest) // columns)
            run, rest = rest[: rows * columns - column], rest[rows * columns - column :]
            part(total, span, run).view(rows, -1).addcmul_(
                part(values, span, run).view(rows, -1), scales[row : row + rows, None]
            )


@dataclasses.dataclass(frozen=True)
class Update:
    """The inputs of a `tacit_pass`."""

    own: list[Term]
    mean: list[Term]
    factor: float
    decay: float
    share: float
    lead: float
    matrices: list[Matrix]
    sample_indices: list[int]

    @staticmethod
    def view_of(source: Pass) -> Update:
        own, mean = (
            [Term.view_of(term) for term in terms if term.size]
            for terms in (source.own[: source.own_count], source.mean[: source.mean_count])
        )
        return Update(
            own,
            mean,
            source.factor,
            source.decay,
            source.share,
            source.lead,
            list(map(Matrix.view_of, source.matrices[: source.matrix_count])),
            source.sample_indices[: source.sample_count],
        )


class Piece(NamedTuple):
    """Whole blocks of the trained model and of the state."""

    span: range
    model: torch.Tensor
    shared: torch.Tensor
    residual: torch.Tensor
    rounded: torch.Tensor | None = None  # what was last written to the model, if that has 16 bits
