"""The arguments of a pass of `auto`."""

import bisect
import ctypes
import dataclasses
from collections.abc import Iterator
from typing import NamedTuple

import torch

from ..._ffi._callbacks import Buffer, Pass, Rows, WeightDecay
from .._replica._flat import overlap, part
from . import _staging
from ._terms import Term


@dataclasses.dataclass(frozen=True)
class Matrix:
    """A parameter whose rows are weighted; see `tacit_rows`."""

    index: int
    span: range  # of the model
    share: float
    others: torch.Tensor  # in host memory
    own: torch.Tensor  # within a pass, on its device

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

    def weights(self) -> torch.Tensor:
        """Return the weight of each row."""
        others = torch.empty_like(self.own)
        _staging.copy(others, self.others)
        weights = (self.own / others.lerp_(self.own, self.share)).sqrt_()
        return weights.where(weights > 0, 1)

    def weight_rows(self, weights: torch.Tensor, piece: Piece, multiple: float) -> None:
        """Weight the change in `piece.model`, and the multiple of it that the residual contains.

        The piece may begin and end within a row.
        """
        columns = len(self.span) // len(weights)
        rest = overlap(piece.span, self.span)
        while rest:
            row, column = divmod(rest.start - self.span.start, columns)
            rows = 1 if column else max(1, len(rest) // columns)
            run = rest[: rows * columns - column]
            scales = weights[row : row + rows, None]
            change = part(piece.model, piece.span, run).view(rows, -1)
            residual = part(piece.residual, piece.span, run).view(rows, -1)
            residual.addcmul_(change, scales - 1, value=multiple)
            change.mul_(scales)
            rest = rest[len(run) :]


@dataclasses.dataclass(frozen=True)
class WeightDecays:
    """The entries of `tacit_pass.weight_decays`. There is at least one."""

    firsts: tuple[int, ...] = (0,)
    fractions: tuple[float, ...] = (0.0,)
    factors: tuple[float, ...] = (1.0,)

    @staticmethod
    def copy_of(entries: list[WeightDecay]) -> WeightDecays:
        return WeightDecays(*zip(*((one.first, one.fraction, one.factor) for one in entries)))

    def native(self) -> ctypes.Array[WeightDecay]:
        entries = map(WeightDecay, self.firsts, self.fractions, self.factors)
        return (WeightDecay * len(self.firsts))(*entries)

    def parts(self, piece: Piece) -> Iterator[tuple[Piece, float, float]]:
        """Yield the parts of a piece, each with its fraction and its factor."""
        span = piece.span
        ends = (*self.firsts[1:], span.stop)
        low = bisect.bisect_right(self.firsts, span.start) - 1
        for index in range(low, bisect.bisect_left(self.firsts, span.stop)):
            common = overlap(span, range(self.firsts[index], ends[index]))
            vectors = (part(vector, span, common) for vector in piece[1:])
            yield Piece(common, *vectors), self.fractions[index], self.factors[index]


@dataclasses.dataclass(frozen=True)
class Update:
    """The inputs of a `tacit_pass`."""

    own: list[Term]
    mean: list[Term]
    factor: float
    decay: float
    lead: float
    share: float
    keep: float
    matrices: list[Matrix]
    sampled: range  # of the model
    weight_decays: WeightDecays = WeightDecays()
    mean_norm: float = 0

    def without_mean(self) -> Update:
        """Return an update that leaves the shared model as it is."""
        factors = (1.0,) * len(self.weight_decays.factors)
        decays = dataclasses.replace(self.weight_decays, factors=factors)
        return dataclasses.replace(self, mean=[], weight_decays=decays)

    def own_at(self, span: range) -> list[Term]:
        """Return the term of `own` that contains a piece, if there is a message."""
        index = bisect.bisect_right(self.own, span.start, key=lambda term: term.span.stop)
        return self.own[index : index + 1]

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
            source.lead,
            source.share,
            source.keep,
            list(map(Matrix.view_of, source.matrices[: source.matrix_count])),
            range(0, source.sample_count * source.sample_stride, source.sample_stride or 1),
            WeightDecays.copy_of(source.weight_decays[: source.weight_decay_count]),
            source.mean_norm,
        )


class Piece(NamedTuple):
    """Whole blocks of the trained model and of the state."""

    span: range
    model: torch.Tensor
    shared: torch.Tensor
    residual: torch.Tensor
    drift: torch.Tensor  # bfloat16

    def start(self) -> torch.Tensor:
        """Return the model that the last pass has written, before any rounding to 16 bits."""
        return self.drift.float().add_(self.shared)
