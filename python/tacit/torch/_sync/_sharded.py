"""The state of `auto` on the training device, divided among a site's ranks."""

from __future__ import annotations

import bisect
import collections
import contextlib
import dataclasses
import itertools
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

import torch

from ..._ffi._callbacks import PassKind
from .._device import _staging
from .._device._kernels import HostKernels, kernels_for
from .._device._terms import Term
from .._device._update import Matrix, Piece, Update
from .._replica._checksums import add_model_checksum
from .._replica._flat import PIECE, FlatView, concatenate, part, pieces
from .._replica._ranks import Ranks
from .._replica._waves import Wave, plan_waves
from ._ownership import MAX_SHIFT, Ownership


class _Plan(NamedTuple):
    inputs: object  # all that the waves depend on
    waves: list[Wave]


class ShardedState:
    """Implements `tacit_storage.run_pass`. All methods are collective.

    Each rank owns segments of the shared model, of the residual and of the drift. The trained model
    is `shared + drift`, plus the change that training has made since the last pass. The segments
    follow the model's shards, if any, so ranks exchange only the weights at their ends.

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
        self._span = model.span
        self._unaligned = Ownership.of(model, ranks.size)
        self._ownership = self._unaligned
        self._plans: dict[bool, _Plan] = {}  # by whether the pass encodes a message
        # A segment may grow at both ends when it is aligned with the blocks of a message.
        # A rank's segments are far enough apart that these ranges do not overlap.
        self._held = [
            model.span[max(0, owned.start - MAX_SHIFT) : owned.stop + MAX_SHIFT]
            for owned in self._owned(model.span)
        ]
        self._offsets = [0, *itertools.accumulate(map(len, self._held))]
        self._shared = torch.zeros(self._offsets[-1], dtype=torch.float32, device=self._device)
        self._residual = torch.zeros_like(self._shared)
        self._drift = torch.zeros_like(self._shared, dtype=torch.bfloat16)
        self._written = model  # knows the precision with which the last pass has written
        with self._passing():
            for wave in self._waves(model, []):
                for span, values in zip(wave.spans, wave.read(model, self._device)):
                    self._part(self._shared, span).copy_(values)

    def run(self, kind: PassKind, update: Update, model: FlatView) -> torch.Tensor | None:
        """Run a pass. If it measures anything, return its squared norm followed by its samples."""
        with self._passing():
            if kind == PassKind.SEND:
                return self._ranks.sum(self._take_update(model, update))
            if kind == PassKind.MEASURE:
                return self._ranks.sum(_to_host(self._squared_norm()))
            if kind == PassKind.APPLY:
                self._apply(model, update)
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
        self._write_shared(model)

    def checksum(self, span: range) -> int:
        """Implement `tacit_storage.checksum`. Each rank reads only its own part."""
        total = torch.zeros(1, dtype=torch.int64, device=self._device)
        for owned in self._owned(span):
            add_model_checksum(total, owned, self._part(self._shared, owned))
        return int(self._ranks.sum(_to_host(total)))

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

        def apply_piece(piece: Piece) -> None:
            span = piece.span
            piece.model.sub_(self._written.round(span, piece.start()))
            self._kernels.add_all(mean, span, piece.shared)
            self._kernels.add_all(own, span, piece.residual)
            piece.drift.copy_(update.share * piece.residual)
            piece.model.add_(model.round(span, piece.start()))

        self._update_model(model, [], apply_piece)

    def _squared_norm(self) -> torch.Tensor:
        total = self._shared.new_zeros(1)
        for span in self._own_pieces():
            values = self._part(self._shared, span)
            total += values.dot(values)
        return total

    def _take_update(self, model: FlatView, update: Update) -> torch.Tensor:
        """Run `TACIT_PASS_SEND`.

        Return this rank's part of the change's squared norm, followed by that of its samples.
        """
        if update.own:
            self._change_ownership(self._unaligned.aligned(update.own))
        mean = self._distribute(update.mean)
        blocks = self._blocks_by_owner(update.own)
        # One buffer has all outputs, so that the host waits for the device only after the pass.
        block_sizes = [len(term.data) for term in blocks[self._ranks.rank]]
        sizes = [
            4 * (1 + len(update.sampled)),
            sum(matrix.own.nbytes for matrix in update.matrices),
            sum(block_sizes),
        ]
        output = torch.empty(sum(sizes), dtype=torch.uint8, device=self._device)
        results, moments, message = output.split_with_sizes(sizes)
        buffers = message.split_with_sizes(block_sizes)
        on_device = dataclasses.replace(
            update,
            own=list(map(Term.stored_in, blocks[self._ranks.rank], buffers)),
            mean=mean,
            matrices=self._measure_rows(update.matrices, moments.view(torch.float32)),
        )
        send = self._kernels.sender(on_device, results.view(torch.float32).zero_())

        def send_piece(piece: Piece) -> None:
            if self._written.rounds(piece.span):  # the rounding error is not a change
                piece.model.sub_(self._written.round(piece.span, piece.start())).add_(piece.start())
            send(piece)

        self._update_model(model, update.own, send_piece)
        results, moments, message = _to_host(output).split_with_sizes(sizes)
        _unpack(moments.view(torch.float32), [matrix.own for matrix in update.matrices])
        self._collect(message, blocks)
        return results.view(torch.float32)

    def _measure_rows(self, matrices: list[Matrix], moments: torch.Tensor) -> list[Matrix]:
        """Store the rows' relative second moments, and return matrices that refer to them."""
        if not matrices:
            return []
        self._ranks.sum(moments.copy_(self._row_moments(matrix.index for matrix in matrices)))
        parts = moments.split_with_sizes([len(matrix.own) for matrix in matrices])
        return [
            dataclasses.replace(matrix, own=own.div_(own.mean()))
            for matrix, own in zip(matrices, parts)
        ]

    # Access to the trained model.

    def _update_model(
        self, model: FlatView, message: list[Term], function: Callable[[Piece], None]
    ) -> None:
        """Let a function change each piece of the model on its owner."""

        def update(span: range, values: torch.Tensor) -> torch.Tensor:
            piece = Piece(span, values, *self._state_of(span))
            try:
                function(piece)
            except BaseException:
                # The parameters may hold an intermediate result, and the script may yet save them.
                values.copy_(piece.shared)
                raise
            return values

        for wave in self._waves(model, message):
            wave.write(model, map(update, wave.spans, wave.read(model, self._device)))
        self._written = model

    def _write_shared(self, model: FlatView) -> None:
        for wave in self._waves(model, []):
            wave.write(model, (self._part(self._shared, span) for span in wave.spans))

    def _waves(self, model: FlatView, message: list[Term]) -> list[Wave]:
        """Return the waves of a pass. They are reused, because planning visits every shard."""
        spans = [term.span for term in message] or [self._span]
        block_size = message[0].layout.block_size if message else 1
        inputs = model.exclusive, self._ownership, spans, block_size
        plan = self._plans.get(bool(message))
        if plan is None or plan.inputs != inputs:
            segments = (one for span in spans for one in self._ownership.segments(span))
            plan = _Plan(inputs, plan_waves(model, self._ranks, segments, self._piece, block_size))
            self._plans[bool(message)] = plan
        return plan.waves

    # Transfers between the ranks' hosts.

    def _change_ownership(self, new: Ownership) -> None:
        """Move the state of the elements whose blocks have a new owner, after a new format."""
        if new == self._ownership:
            return
        moved: dict[tuple[int, int], list[torch.Tensor]] = collections.defaultdict(list)
        for before, source in self._ownership.segments(self._span):
            for span, target in new.segments(before):
                if source != target and self._ranks.rank in (source, target):
                    moved[source, target] += self._state_of(span)
        for source, target in sorted(moved):
            self._move(moved[source, target], source, target)
        self._ownership = new

    def _distribute(self, terms: list[Term]) -> list[Term]:
        """Return rank 0's terms in host memory. Other ranks receive only their own blocks."""
        if self._ranks.rank > 0:
            terms = [
                dataclasses.replace(term, data=torch.empty_like(term.data, device="cpu"))
                for term in terms
            ]
        for owner, blocks in self._blocks_by_owner(terms).items():
            self._move([term.data for term in blocks], 0, owner)
        return terms

    def _collect(self, own: torch.Tensor, blocks: dict[int, list[Term]]) -> None:
        """Copy the bytes of each rank's blocks to their places in the message on rank 0."""
        if self._ranks.rank > 0:
            self._ranks.move(own, self._ranks.rank, 0)
            return
        _unpack(own, [term.data for term in blocks[0]])
        for owner, terms in blocks.items():
            self._move([term.data for term in terms], owner, 0)

    def _blocks_by_owner(self, terms: list[Term]) -> dict[int, list[Term]]:
        """Return the blocks that overlap this rank's segments, or on rank 0 each rank's."""
        owners = range(self._ranks.size) if self._ranks.rank == 0 else [self._ranks.rank]
        blocks: dict[int, list[Term]] = {owner: [] for owner in owners}
        for term in terms:
            for span, owner in self._ownership.segments(term.span):
                if owner in blocks:
                    blocks[owner].append(term.covering(span))
        return blocks

    def _move(self, vectors: list[torch.Tensor], source: int, target: int) -> None:
        """Copy vectors from one rank to another in one transfer. Only these two may call it."""
        if source == target or not vectors:
            return
        parts = [vector.view(torch.uint8) for vector in vectors]
        if self._ranks.rank == source:
            self._ranks.move(concatenate(parts).cpu(), source, target)
        else:
            packed = torch.empty(sum(map(len, parts)), dtype=torch.uint8, device="cpu")
            self._ranks.move(packed, source, target)
            _unpack(packed.to(parts[0].device), parts)

    def _staged_parts(
        self, span: range, values: torch.Tensor | None
    ) -> Iterator[tuple[int, range, torch.Tensor]]:
        """Yield each owner's part of a range, and its place in host memory.

        On rank 0, that place is within `values`.
        """
        values = (
            torch.empty(len(span), dtype=torch.float32, device="cpu") if values is None else values
        )
        for common, owner in self._ownership.segments(span):
            yield owner, common, part(values, span, common)

    # This rank's state.

    def _owned(self, span: range) -> list[range]:
        return [one.span for one in self._ownership.segments(span) if one.owner == self._ranks.rank]

    def _own_pieces(self) -> list[range]:
        return [span for owned in self._owned(self._span) for span in pieces(owned, self._piece)]

    def _state_of(self, span: range) -> list[torch.Tensor]:
        return [self._part(vector, span) for vector in (self._shared, self._residual, self._drift)]

    def _part(self, vector: torch.Tensor, span: range) -> torch.Tensor:
        index = bisect.bisect_right(self._held, span.start, key=lambda held: held.start) - 1
        first = self._offsets[index] + span.start - self._held[index].start
        return vector[first : first + len(span)]

    @contextlib.contextmanager
    def _passing(self) -> Iterator[None]:
        """Run a pass in float32."""
        with (
            torch.inference_mode(False),
            torch.no_grad(),
            torch.autocast(self._device.type, enabled=False),
        ):
            yield


def _unpack(packed: torch.Tensor, vectors: list[torch.Tensor]) -> None:
    if vectors:
        torch._foreach_copy_(vectors, packed.split_with_sizes(list(map(len, vectors))))


def _to_host(tensor: torch.Tensor, out: torch.Tensor | None = None) -> torch.Tensor:
    out = torch.empty_like(tensor, device="cpu") if out is None else out
    _staging.copy(out.view(-1), tensor.view(-1))
    return out
