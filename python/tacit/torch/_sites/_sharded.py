"""The state of `auto` on the training device, divided among a site's ranks."""

from __future__ import annotations

import contextlib
import ctypes
import dataclasses
import functools
import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping
from ctypes import _Pointer as Pointer

import torch

from ..._errors import warn
from ..._ffi import _arrays, _callbacks
from ..._ffi._callbacks import Buffer, Pass, PassKind, Range
from ..._ffi._native import Role
from ..._session import Session
from .._device import _binder, _staging
from .._device._kernels import HostKernels, kernels_for
from .._device._terms import MAX_BLOCK_SIZE, Term
from .._device._update import Piece, Update
from .._replica._checksums import model_checksum
from .._replica._flat import PIECE, FlatView, overlap, part, pieces
from .._replica._ranks import Followers, Ranks
from .._replica._replica import Tensors
from ._state import Offer, State

# The offsets are folded into the residual beyond either limit. The second applies from the third
# round on.
_MAX_MISSED_ROUNDS, _MAX_MISSED_BYTES = 200, 1 << 25


class ShardedState(State):
    """Implements `tacit_storage.run_pass`.

    Each rank owns a range of the shared model and of the residual.

    The trained model is `shared + share * residual + offsets`, plus the change that training has
    made since the last exchange. The offsets are compressed: this site's message, and the negative
    of each round that has reached the shared model since. So rounds continue while the script is
    busy, and no copy of the model is needed to find its change.

    Args:
        model: The trained weights.
        ranks: The site's ranks.
        samples: The samples that the model has been trained on.
        on_device: Whether to keep the state with the model, instead of in host memory.
        row_moments: Like `Replica.row_moments`, for the indices of tensors.

    Attributes:
        next_send: On rank 0, the pass that the next offer with `gives` runs.
        kernel_fraction: The estimated part of an exchange that is spent in kernels, and not on
            calling them.
    """

    def __init__(
        self,
        model: FlatView,
        ranks: Ranks,
        samples: int,
        on_device: bool,
        row_moments: Callable[[Iterable[int]], torch.Tensor],
    ) -> None:
        super().__init__(ranks, samples)
        self._row_moments = row_moments
        self._device = model.device if on_device else torch.device("cpu")
        # The script's stream may be waiting for a collective, which must not hold up the
        # background.
        self._stream = torch.cuda.Stream(self._device) if self._device.type == "cuda" else None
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
        self._has_residual = False  # otherwise that vector only helps to describe the model
        self._received = 0  # elements of a new shared model, which wait in the residual
        self.kernel_fraction = self._bounds[1] / (self._bounds[1] + self._piece)
        self._describe_model(model, 0, [])
        self.next_send: Pass | None = None
        self._is_intact = True
        with self._passing():
            self._visit(
                model,
                self._even_pieces(),
                lambda span, own: self._part(self._shared, span).copy_(own),
                writes=False,
            )
        self.followers = Followers(self, ranks)

    def bind(
        self,
        session: Session,
        shapes: Mapping[str, torch.Size],
        statistics: Mapping[Role, Tensors],
        run_pass: Callable[[Pass], None],
    ) -> None:
        storage = _Storage(self, run_pass)
        session._set_storage(_callbacks.Storage(storage))
        session._bind_tensors(
            Role.PARAMETERS,
            [_arrays.make_tensor(*item, "float32", address=1) for item in shapes.items()],
            0,
        )
        for role, tensors in statistics.items():
            session.bind(role, tensors)
            storage.views[role, 0] = FlatView(tensors.values(), None)

    def exchange(self, model: FlatView, offer: Offer) -> None:
        if offer.discards:
            with self._passing():
                self._write_shared(model)
                self._residual.zero_()
                self.must_discard = False
                self._describe_model(model, 0, [])
        elif offer.gives:
            self._send(model)
        else:
            with self._passing():
                self._visit(
                    model,
                    self._even_pieces(),
                    lambda span, own: own.sub_(self._last_written(span)).add_(
                        model.round(span, self._part(self._shared, span).clone())
                    ),
                )
                self._describe_model(model, 0, [])
        self._ranks.barrier()  # rank 0 may start a pass in the background next

    def load_shared(self, model: FlatView, only_rank_0: bool) -> int:
        with self._lock:
            if not self._is_intact:
                warn(
                    "an error has interrupted a round, so the shared model may contain only a "
                    "part of that round's update"
                )
            if only_rank_0 and self._ranks.size > 1:
                for span in pieces(model.span):
                    values = torch.empty(len(span), dtype=torch.float32, device="cpu")
                    self.followers.call("_in_background", "_read", span, values=values)
                    model.write(span, 0, values)
            else:
                self._ranks.barrier()  # the lock of rank 0 protects all parts
                with self._passing():
                    self._write_shared(model)
                self._ranks.barrier()
            return self.samples

    def publish(self, session: Session, samples: int) -> None:
        if not session.active:  # each pass has published its result
            self.run(Pass(PassKind.REPLACE, total_samples=samples))

    def revert(self) -> None:
        """Do nothing, because a session has no other model."""

    def run(self, source: Pass) -> None:
        """Run a pass without the training threads."""
        with self._lock:
            self.followers.call(
                "_in_background", "_run", source.kind, Update.view_of(source), results=source
            )
            self.samples = source.total_samples

    def transfer(self, name: str, first: int, values: torch.Tensor) -> None:
        with self._lock:
            self.followers.call(
                "_in_background", name, range(first, first + len(values)), values=values
            )

    def checksum(self, span: range) -> int:
        """Return the checksum of a range of the shared model. Each rank reads only its own part."""
        result = torch.zeros(1, dtype=torch.int64, device="cpu")
        with self._lock:
            self.followers.call("_in_background", "_checksum", span, result=result)
        return int(result)

    # Passes over the model, on the training threads.

    def _send(self, model: FlatView) -> None:
        source, self.next_send = self.next_send, None
        with self._passing():
            update: Update = self._ranks.broadcast(source and Update.view_of(source))
            results = self._take_update(model, update).to(
                "cpu", non_blocking=self._stream is not None
            )
        results = self._ranks.sum(results)
        if source is not None:
            ctypes.memmove(source.samples, results[1:].data_ptr(), results[1:].nbytes)
            source.squared_norm, self.samples = float(results[0]), source.total_samples

    def _take_update(self, model: FlatView, update: Update) -> torch.Tensor:
        """Run `TACIT_PASS_SEND`.

        Return this rank's part of the change's squared norm, followed by that of its samples.
        """
        spans = self._align(update.own) if update.own else self._even_pieces()
        mean, held = self._distribute(self._ranks, update.mean), self._held[self._ranks.rank]
        # A piece reads these first.
        own = [term.covering(held).allocated(self._device, self._offsets) for term in update.own]
        results = torch.zeros(
            1 + len(update.sample_indices), dtype=torch.float32, device=self._device
        )
        if update.matrices:
            self._measure_rows(update)
        local = dataclasses.replace(
            update, own=own, mean=mean, decay=update.decay if self._has_residual else 0
        )
        send = self._kernels.sender(
            local, [term.scaled(-1) for term in self._offsets], self._share, results
        )

        def send_piece(span: range, values: torch.Tensor) -> torch.Tensor:
            rounded = self._last_written(span) if self._written.rounds(span) else None
            send(
                Piece(
                    span,
                    values,
                    self._part(self._shared, span),
                    self._part(self._residual, span),
                    rounded,
                )
            )
            return values

        self._visit(model, spans, send_piece)
        self._describe_model(model, update.share, own)
        self._has_residual = True
        self._collect(own, update.own)
        return results

    def _measure_rows(self, update: Update) -> None:
        moments = self._ranks.sum(self._row_moments(matrix.index for matrix in update.matrices))
        for matrix, own in zip(
            update.matrices, moments.split([len(matrix.own) for matrix in update.matrices])
        ):
            torch.div(own, own.mean(), out=matrix.own)

    def _last_written(self, span: range) -> torch.Tensor:
        """Return what the last exchange wrote to a piece of the model."""
        base = (self._share * self._part(self._residual, span)).add_(self._part(self._shared, span))
        return self._written.round(span, self._kernels.add_all(self._offsets, span, base))

    def _describe_model(self, model: FlatView, share: float, offsets: list[Term]) -> None:
        # The view knows the precision of that write.
        self._written, self._share, self._offsets = model, share, offsets
        self._missed_rounds = self._missed_bytes = 0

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
        before, self._owned = self._owned, list(itertools.starmap(range, itertools.pairwise(ends)))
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
            data = [term.covering(span).data for term in self._offsets]
            for tensor in (self._part(self._shared, span), self._part(self._residual, span), *data):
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

    # Passes over the state alone, on the session's thread and its followers.

    def _in_background(self, ranks: Ranks, name: str, *arguments: object, **local: object) -> None:
        with (
            torch.cuda.stream(self._stream) if self._stream else contextlib.nullcontext(),
            self._passing(),
        ):
            getattr(self, name)(ranks, *arguments, **local)

    def _run(self, ranks: Ranks, kind: int, update: Update, results: Pass | None = None) -> None:
        if update.mean:
            self._add_terms(ranks, update.mean, self._shared, 1)
        if kind == PassKind.ROLL_BACK and self._has_residual:
            self._add_terms(ranks, update.own, self._residual, self._share)
        elif kind == PassKind.COMMIT and self._has_residual:
            self._shared += self._residual
            self._share, self._has_residual = self._share - 1, False
        elif kind == PassKind.REPLACE and update.mean:
            self._has_residual = False
        elif kind == PassKind.REPLACE and self._received == self._bounds[-1]:
            self._shared, self._residual = self._residual, self._shared.sub_(self._residual)
            self._share, self._received = 1, 0
        elif kind == PassKind.MEASURE:
            parts = self._part(self._shared, self._owned[ranks.rank]).split(self._piece)
            total = ranks.sum(_to_host(torch.stack([piece.dot(piece) for piece in parts]).sum()))
            if results is not None:
                results.squared_norm = float(total)

    def _add_terms(
        self, ranks: Ranks, terms: list[Term], vector: torch.Tensor, share: float
    ) -> None:
        """Add to a vector of which the model contains a `share`, without changing the model."""
        local, spans = self._distribute(ranks, terms), self._even_pieces()[ranks.rank]
        self._missed_rounds += 1
        self._missed_bytes += sum(term.data.nbytes for term in terms) // ranks.size
        is_large = self._missed_rounds > 2 and self._missed_bytes > max(
            _MAX_MISSED_BYTES, self._bounds[1] // 4
        )
        folds = is_large or self._missed_rounds > _MAX_MISSED_ROUNDS
        if not folds:  # the bytes must outlive the pass
            local = [term.uploaded(self._device) for term in local]
        self._offsets = self._offsets + [term.scaled(-share) for term in local]
        for span in spans:
            self._kernels.add_all(local, span, self._part(vector, span))
        # This keeps the model's change, but drops the compression error, which is stale by now.
        if folds:
            for span in spans:
                self._kernels.add_all(
                    self._offsets, span, self._part(self._residual, span).mul_(self._share)
                )
            self._describe_model(self._written, 1, [])
            self._has_residual = False

    def _checksum(self, ranks: Ranks, span: range, result: torch.Tensor | None = None) -> None:
        owned = overlap(span, self._owned[ranks.rank])
        total = model_checksum(owned, self._part(self._shared, owned))
        ranks.sum(_to_host(total, result))

    def _read(self, ranks: Ranks, span: range, values: torch.Tensor | None = None) -> None:
        for owner, common, staged in self._staged_parts(span, values):
            if owner == ranks.rank:
                _to_host(self._part(self._shared, common), staged)
            ranks.move(staged, owner, 0)

    def _write(self, ranks: Ranks, span: range, values: torch.Tensor | None = None) -> None:
        """Receive a piece of a new shared model.

        What the model contains of the residual becomes part of its change.
        """
        self.must_discard |= not self._has_residual and self._share != 0
        self._share, self._has_residual, self._received = 0, False, span.stop
        for owner, common, staged in self._staged_parts(span, values):
            ranks.move(staged, 0, owner)
            if owner == ranks.rank:
                _staging.copy(self._part(self._residual, common), staged)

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

    # Helpers of both.

    def _distribute(self, ranks: Ranks, terms: list[Term]) -> list[Term]:
        """Return this rank's blocks of rank 0's terms, in host memory."""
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
        """Run a pass in float32, and wait for it, because the next one may use another stream."""
        was_intact, self._is_intact = self._is_intact, False
        _in_use = self._offsets  # once freed, their memory returns to the stream that allocated it
        with (
            torch.inference_mode(False),
            torch.no_grad(),
            torch.autocast(self._device.type, enabled=False),
        ):
            yield
        if self._stream is not None:
            torch.cuda.current_stream(self._device).synchronize()
        self._is_intact = was_intact


class _Storage(_binder.Storage):
    """Presents the shared model as the session's parameters."""

    def __init__(self, state: ShardedState, run_pass: Callable[[Pass], None]) -> None:
        super().__init__()
        self._state, self.run_pass = state, lambda pointer: run_pass(pointer[0])
        self.checksum = functools.partial(_store_checksum, state)

    def read(self, source: Pointer[Range], buffer: Pointer[Buffer]) -> None:
        if source[0].role != Role.PARAMETERS:
            return super().read(source, buffer)
        self._state.transfer("_read", source[0].first, _staging.host_tensor(buffer[0]))

    def write(self, target: Pointer[Range], buffer: Pointer[Buffer]) -> None:
        if target[0].role != Role.PARAMETERS:
            return super().write(target, buffer)
        self._state.transfer("_write", target[0].first, _staging.host_tensor(buffer[0]))


def _store_checksum(
    state: ShardedState, first: int, size: int, result: Pointer[ctypes.c_ulonglong]
) -> None:
    result[0] = state.checksum(range(first, first + size))


def _to_host(tensor: torch.Tensor, out: torch.Tensor | None = None) -> torch.Tensor:
    out = torch.empty_like(tensor, device="cpu") if out is None else out
    _staging.copy(out.view(-1), tensor.view(-1))
    return out
