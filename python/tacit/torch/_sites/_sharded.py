"""The state of `auto` on the training device, divided among a site's ranks."""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
from collections.abc import Callable, Iterable, Iterator

import torch

from ..._errors import warn
from ..._ffi._callbacks import PassKind
from .._device import _staging
from .._device._kernels import HostKernels, kernels_for
from .._device._terms import MAX_BLOCK_SIZE, Term
from .._device._update import Piece, Update
from .._replica._checksums import model_checksum
from .._replica._flat import PIECE, FlatView, overlap, part, pieces
from .._replica._ranks import Ranks


class ShardedState:
    """Implements `tacit_storage.run_pass`. All methods are collective.

    Each rank owns a range of the shared model, of the residual and of the drift. The trained model
    is `shared + drift`, plus the change that training has made since the last pass.

    Args:
        model: The trained weights.
        ranks: The site's ranks.
        on_device: Whether to keep the state with the model, instead of in host memory.
        row_moments: Like `Replica.row_moments`, for the indices of tensors.
    """

    def __init__(
        self,
        model: FlatView,
        ranks: Ranks,
        on_device: bool,
        row_moments: Callable[[Iterable[int]], torch.Tensor],
    ) -> None:
        self._ranks = ranks
        self._row_moments = row_moments
        self._device = model.device if on_device else torch.device("cpu")
        self._kernels = kernels_for(self._device) if on_device else HostKernels()
        self._piece = min(ranks.gather(self._kernels.piece))
        if ranks.size > 1:  # temporaries shrink with the state, but each piece takes a collective
            self._piece = max(PIECE, self._piece // ranks.size)
        self._bounds = [len(model.span) * k // ranks.size for k in range(ranks.size + 1)]
        self._owned = list(itertools.starmap(range, itertools.pairwise(self._bounds)))  # by rank
        # A range later grows to the end of a block; see _align.
        self._held = [
            model.span[owned.start : owned.stop + MAX_BLOCK_SIZE] for owned in self._owned
        ]
        self._shared = torch.zeros(
            len(self._held[ranks.rank]), dtype=torch.float32, device=self._device
        )
        self._residual = torch.zeros_like(self._shared)
        self._drift = torch.zeros_like(self._shared, dtype=torch.bfloat16)
        self._written = model  # knows the precision with which the last pass has written
        self._is_intact = True
        with self._passing():
            self._visit(
                model,
                self._even_pieces(),
                lambda span, own: self._part(self._shared, span).copy_(own),
                writes=False,
            )

    def run(self, kind: PassKind, update: Update, model: FlatView) -> torch.Tensor | None:
        """Run a pass. If it measures anything, return its squared norm followed by its samples."""
        with self._passing():
            if kind == PassKind.SEND:
                return self._ranks.sum(_to_host(self._take_update(model, update)))
            if kind == PassKind.MEASURE:
                return self._ranks.sum(_to_host(self._squared_norm()))
            if kind == PassKind.APPLY:
                self._apply(model, update)
            elif kind == PassKind.REPLAY:
                self._replay(update)
            else:
                if kind == PassKind.COMMIT:
                    self._shared += self._residual
                self.reset(model)
            return None

    def reset(self, model: FlatView) -> None:
        """Run `TACIT_PASS_RESET`."""
        with self._passing():
            self._write_shared(model)
            self._residual.zero_()
            self._drift.zero_()
            self._written = model

    def load_shared(self, model: FlatView) -> None:
        """Write the shared model to tensors that are restored before the next pass."""
        if not self._is_intact:
            warn(
                "an error has interrupted a round, so the shared model may contain only a part of "
                "that round's update"
            )
        self._write_shared(model)

    def checksum(self, span: range) -> int:
        """Return the checksum of a range of the shared model. Each rank reads only its own part."""
        owned = overlap(span, self._owned[self._ranks.rank])
        own = model_checksum(owned, self._part(self._shared, owned))
        return int(self._ranks.sum(_to_host(own)))

    def read(self, span: range, values: torch.Tensor | None) -> None:
        """Copy a range of the shared model to the host memory of rank 0."""
        for owner, common, staged in self._staged_parts(span, values):
            if owner == self._ranks.rank:
                _to_host(self._part(self._shared, common), staged)
            self._ranks.move(staged, owner, 0)

    def write(self, span: range, values: torch.Tensor | None) -> None:
        """Invert `read`."""
        for owner, common, staged in self._staged_parts(span, values):
            self._ranks.move(staged, 0, owner)
            if owner == self._ranks.rank:
                _staging.copy(self._part(self._shared, common), staged)

    def _apply(self, model: FlatView, update: Update) -> None:
        mean = self._distribute(update.mean)
        own = self._distribute(update.own)

        def apply_piece(span: range, values: torch.Tensor) -> torch.Tensor:
            piece = self._piece_of(span, values)
            values.sub_(self._written.round(span, piece.start()))
            self._kernels.add_all(mean, span, piece.shared)
            self._kernels.add_all(own, span, piece.residual)
            piece.drift.copy_(update.share * piece.residual)
            return values.add_(model.round(span, piece.start()))

        self._visit(model, self._even_pieces(), apply_piece)
        self._written = model

    def _replay(self, update: Update) -> None:
        mean = self._distribute(update.mean)
        for span in self._even_pieces()[self._ranks.rank]:
            self._kernels.add_all(mean, span, self._part(self._shared, span))

    def _squared_norm(self) -> torch.Tensor:
        owned = self._part(self._shared, self._owned[self._ranks.rank]).split(self._piece)
        return torch.stack([piece.dot(piece) for piece in owned]).sum(0, keepdim=True)

    def _take_update(self, model: FlatView, update: Update) -> torch.Tensor:
        """Run `TACIT_PASS_SEND`.

        Return this rank's part of the change's squared norm, followed by that of its samples.
        """
        spans = self._align(update.own) if update.own else self._even_pieces()
        mean = self._distribute(update.mean)
        held = self._held[self._ranks.rank]
        own = [term.covering(held).allocated(self._device) for term in update.own]
        results = torch.zeros(1 + len(update.sampled), dtype=torch.float32, device=self._device)
        if update.matrices:
            self._measure_rows(update)
        local = dataclasses.replace(update, own=own, mean=mean)
        send = self._kernels.sender(local, results)

        def send_piece(span: range, values: torch.Tensor) -> torch.Tensor:
            piece = self._piece_of(span, values)
            if self._written.rounds(span):  # the rounding error is not a change
                values.sub_(self._written.round(span, piece.start())).add_(piece.start())
            send(piece)
            return values

        self._visit(model, spans, send_piece)
        self._written = model
        self._collect(own, update.own)
        return results

    def _measure_rows(self, update: Update) -> None:
        moments = self._ranks.sum(self._row_moments(matrix.index for matrix in update.matrices))
        for matrix, own in zip(
            update.matrices, moments.split([len(matrix.own) for matrix in update.matrices])
        ):
            torch.div(own, own.mean(), out=matrix.own)

    def _piece_of(self, span: range, values: torch.Tensor) -> Piece:
        return Piece(span, values, *self._state_of(span))

    def _state_of(self, span: range) -> list[torch.Tensor]:
        return [self._part(vector, span) for vector in (self._shared, self._residual, self._drift)]

    def _write_shared(self, model: FlatView) -> None:
        for owner, spans in enumerate(self._even_pieces()):
            for span in spans:
                model.write(
                    span,
                    owner,
                    self._part(self._shared, span) if owner == self._ranks.rank else None,
                )

    def _visit(
        self,
        model: FlatView,
        spans: list[list[range]],
        function: Callable[[range, torch.Tensor], torch.Tensor],
        writes: bool = True,
    ) -> None:
        """Replace each piece of the model with the result of a function on its owner.

        The ranks work at the same time.
        """
        rank = self._ranks.rank
        for wave in itertools.zip_longest(*spans):
            values = {
                owner: model.read(span, owner, may_alias=True)
                for owner, span in enumerate(wave)
                if span
            }
            if (own := values.get(rank)) is not None:
                try:
                    values[rank] = function(wave[rank], own.to(self._device))
                except BaseException:
                    # The parameters may hold an intermediate result, and the script may still save
                    # them.
                    if writes:
                        own.copy_(self._part(self._shared, wave[rank]))
                    raise
            for owner, result in values.items() if writes else ():
                model.write(wave[owner], owner, result)

    def _even_pieces(self) -> list[list[range]]:
        return [pieces(owned, self._piece) for owned in self._owned]

    def _align(self, message: list[Term]) -> list[list[range]]:
        """Give each block of a message one owner, and return each rank's pieces.

        Blocks move if the format changes.
        """
        ends = [
            sum(len(term.covering(range(bound)).span) for term in message) for bound in self._bounds
        ]
        before = self._owned
        self._owned = list(itertools.starmap(range, itertools.pairwise(ends)))
        for (source, old), (target, new) in itertools.product(
            enumerate(before), enumerate(self._owned)
        ):
            if source != target and (moved := overlap(old, new)):
                self._move(moved, source, target)
        size = self._piece - self._piece % message[0].layout.block_size
        return [
            [span for term in message for span in pieces(overlap(owned, term.span), size)]
            for owned in self._owned
        ]

    def _move(self, span: range, source: int, target: int) -> None:
        if self._ranks.rank in (source, target):
            for tensor in self._state_of(span):
                self._ranks.move(staged := tensor.cpu(), source, target)
                tensor.copy_(staged)

    def _collect(self, parts: list[Term], message: list[Term]) -> None:
        """Copy each rank's blocks to the message on rank 0."""
        for own, whole in zip(parts, message):
            for owner, owned in enumerate(self._owned):
                data = whole.covering(owned).data
                if owner == self._ranks.rank:
                    data = _to_host(own.covering(owned).data, data if owner == 0 else None)
                self._ranks.move(data, owner, 0)

    def _staged_parts(
        self, span: range, values: torch.Tensor | None
    ) -> Iterator[tuple[int, range, torch.Tensor]]:
        """Yield each owner's part of a range, and its place in host memory.

        On rank 0, that place is within `values`.
        """
        values = (
            torch.empty(len(span), dtype=torch.float32, device="cpu") if values is None else values
        )
        for owner, owned in enumerate(self._owned):
            if common := overlap(span, owned):
                yield owner, common, part(values, span, common)

    def _distribute(self, terms: list[Term]) -> list[Term]:
        """Return this rank's blocks of rank 0's terms, in host memory."""
        ranks = self._ranks
        local = []
        for whole in terms:
            term = whole.covering(self._held[ranks.rank])
            data = term.data if ranks.rank == 0 else torch.empty_like(term.data, device="cpu")
            for owner, held in enumerate(self._held):
                ranks.move(whole.covering(held).data if ranks.rank == 0 else data, 0, owner)
            local.append(dataclasses.replace(term, data=data))
        return local

    def _part(self, vector: torch.Tensor, span: range) -> torch.Tensor:
        return part(vector, self._held[self._ranks.rank], span)

    @contextlib.contextmanager
    def _passing(self) -> Iterator[None]:
        """Run a pass in float32, and note if it fails."""
        was_intact = self._is_intact
        self._is_intact = False
        with (
            torch.inference_mode(False),
            torch.no_grad(),
            torch.autocast(self._device.type, enabled=False),
        ):
            yield
        if self._device.type == "cuda":  # the session may then reuse the messages' memory
            torch.cuda.current_stream(self._device).synchronize()
        self._is_intact = was_intact


def _to_host(tensor: torch.Tensor, out: torch.Tensor | None = None) -> torch.Tensor:
    out = torch.empty_like(tensor, device="cpu") if out is None else out
    _staging.copy(out.view(-1), tensor.view(-1))
    return out
