"""The state of `auto` on the training device, divided among a site's ranks."""

from __future__ import annotations

import bisect
import contextlib
import ctypes
import dataclasses
import itertools
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

import torch

from ..._errors import warn
from ..._ffi import _arrays, _callbacks
from ..._ffi._callbacks import Buffer, Pass, PassKind, Range
from ..._ffi._native import Role
from ..._session import Session
from .._device import _binder, _staging
from .._device._terms import Term
from .._replica._flat import PIECE, FlatView, overlap, part, pieces
from .._replica._ranks import Followers, Ranks
from .._replica._replica import Tensors
from ._state import Offer, State

if TYPE_CHECKING:
    from ctypes import _Pointer as Pointer

_MAX_CHUNK = 1 << 16  # of the codec
_HOST_PIECE = 1 << 18  # fits into the cache
# The offsets are folded into the residual beyond either limit. The second applies from the third round on.
_MAX_MISSED_ROUNDS, _MAX_MISSED_BYTES = 200, 1 << 25


@dataclasses.dataclass(frozen=True)
class _Update:
    """The inputs of a `tacit_pass`."""

    own: list[Term]
    mean: list[Term]
    factor: float
    decay: float
    share: float
    sample_indices: list[int]

    @staticmethod
    def view_of(source: Pass) -> _Update:
        own, mean = source.own[:source.own_count], source.mean[:source.mean_count]
        return _Update(list(map(Term.view_of, own)), list(map(Term.view_of, mean)), source.factor, source.decay, source.share,
                       source.sample_indices[:source.sample_count])


class ShardedState(State):
    """Implements `tacit_storage.run_pass`. Each rank owns a range of the shared model and of the residual.

    The trained model is `shared + share * residual + offsets`, plus the change that training has made since the last exchange.
    The offsets are compressed: this site's message, and the negative of each round that has reached the shared model since. So
    rounds continue while the script is busy, and no copy of the model is needed to find its change.

    Args:
        model: The trained weights.
        ranks: The site's ranks.
        samples: The samples that the model has been trained on.
        on_device: Whether to keep the state with the model, and to compress with tensor operations.

    Attributes:
        next_send: On rank 0, the pass that the next offer with `gives` runs.
    """

    def __init__(self, model: FlatView, ranks: Ranks, samples: int, on_device: bool) -> None:
        super().__init__(ranks, samples)
        self._on_device, self._device = on_device, model.device if on_device else torch.device("cpu")
        # The script's stream may be waiting for a collective, which must not hold up the background.
        self._stream = torch.cuda.Stream(self._device) if self._device.type == "cuda" else None
        self._piece = PIECE if on_device or ranks.size > 1 else _HOST_PIECE
        self._bounds = [len(model.span) * k // ranks.size for k in range(ranks.size + 1)]
        self._owned = list(itertools.starmap(range, itertools.pairwise(self._bounds)))  # by rank
        # A range later grows to the end of a chunk; see _align.
        self._held = [model.span[owned.start:owned.stop + _MAX_CHUNK] for owned in self._owned]
        self._shared = torch.zeros(len(self._held[ranks.rank]), dtype=torch.float32, device=self._device)
        self._residual = torch.zeros_like(self._shared)
        self._has_residual = False  # otherwise that vector only helps to describe the model
        self._received = 0  # elements of a new shared model, which wait in the residual
        self._codec_s = 0.0
        self._describe_model(model, 0, [])
        self.next_send: Pass | None = None
        self._is_intact = True
        with self._passing():
            self._visit(model, self._even_pieces(), lambda span, own: self._part(self._shared, span).copy_(own), writes=False)
        self.followers = Followers(self, ranks)

    def bind(self, session: Session, shapes: Mapping[str, torch.Size], statistics: Mapping[Role, Tensors],
             run_pass: Callable[[Pass], None]) -> None:
        storage = _Storage(self, run_pass)
        session._set_storage(_callbacks.Storage(storage))
        session._bind_tensors(Role.PARAMETERS, [_arrays.make_tensor(*item, "float32", address=1) for item in shapes.items()], 0)
        for role, tensors in statistics.items():
            session.bind(role, tensors)
            storage.views[role, 0] = FlatView(tensors.values(), None)

    def exchange(self, model: FlatView, offer: Offer) -> None:
        with self._passing():
            if offer.discards:
                self._write_shared(model)
                self._residual.zero_()
                self.must_discard = False
                self._describe_model(model, 0, [])
            elif offer.gives:
                self._send(model)
            else:
                self._visit(model, self._even_pieces(), lambda span, own: self._change(span, own).add_(
                    model.round(span, self._part(self._shared, span).clone())))
                self._describe_model(model, 0, [])
        self._ranks.barrier()  # rank 0 may start a pass in the background next

    def load_shared(self, model: FlatView, only_rank_0: bool) -> int:
        with self._lock:
            if not self._is_intact:
                warn("an error has interrupted a round, so the shared model may contain only a part of that round's update")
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
            self.followers.call("_in_background", "_run", source.kind, _Update.view_of(source), results=source)
            self.samples = source.total_samples

    def transfer(self, name: str, first: int, values: torch.Tensor) -> None:
        with self._lock:
            self.followers.call("_in_background", name, range(first, first + len(values)), values=values)

    # Passes over the model, on the training threads.

    def _send(self, model: FlatView) -> None:
        source, self.next_send, self._codec_s = self.next_send, None, 0.0
        update: _Update = self._ranks.broadcast(source and _Update.view_of(source))
        spans = self._align(update.own) if update.own else self._even_pieces()
        mean, held = self._distribute(self._ranks, update.mean), self._held[self._ranks.rank]
        own = [term.covering(held).allocated(self._device, self._offsets) for term in update.own]  # a piece reads these first
        results = torch.zeros(1 + len(update.sample_indices), dtype=torch.float32, device=self._device)
        windows = _runs(update.sample_indices)

        def send_piece(span: range, values: torch.Tensor) -> torch.Tensor:
            change, shared, residual = self._change(span, values), self._part(self._shared, span), self._part(self._residual, span)
            results[0] += change.dot(change)
            for position, window in windows:
                if common := overlap(span, window):
                    part(results[1 + position:], window, common).copy_(part(change, span, common))
            residual.mul_(update.decay if self._has_residual else 0).add_(change, alpha=update.factor)
            self._run_codec(Term.encode, own, span, residual)
            self._run_codec(Term.add_to, mean, span, shared)
            return self._run_codec(Term.add_to, own, span, torch.add(shared, residual, alpha=update.share, out=values))

        self._visit(model, spans, send_piece)
        self._describe_model(model, update.share, own)
        self._has_residual = True
        self._collect(own, update.own)
        results = self._ranks.sum(_to_host(results))
        if source is not None:
            ctypes.memmove(source.samples, results[1:].data_ptr(), results[1:].nbytes)
            # Tensor operations take about as long for a large message as for a small one.
            source.squared_norm, source.codec_s = float(results[0]), 0 if self._on_device else self._codec_s
            self.samples = source.total_samples

    def _change(self, span: range, values: torch.Tensor) -> torch.Tensor:
        """Subtract what the last exchange wrote from a piece of the model."""
        base = torch.add(self._part(self._shared, span), self._part(self._residual, span), alpha=self._share)
        return values.sub_(self._written.round(span, self._run_codec(Term.add_to, self._offsets, span, base)))

    def _describe_model(self, model: FlatView, share: float, offsets: list[Term]) -> None:
        self._written, self._share, self._offsets = model, share, offsets  # the view knows the precision of that write
        self._missed_rounds = self._missed_bytes = 0

    def _write_shared(self, model: FlatView) -> None:
        for owner, spans in enumerate(self._even_pieces()):
            for span in spans:
                model.write(span, owner, self._part(self._shared, span) if owner == self._ranks.rank else None)

    def _visit(self, model: FlatView, spans: list[list[range]], function: Callable[[range, torch.Tensor], torch.Tensor],
               writes: bool = True) -> None:
        """Replace each piece of the model with the result of a function on its owner. The ranks work at the same time."""
        rank = self._ranks.rank
        for wave in itertools.zip_longest(*spans):
            values = {owner: model.read(span, owner) for owner, span in enumerate(wave) if span}
            if (own := values.get(rank)) is not None:
                values[rank] = function(wave[rank], own.to(self._device))
            for owner, result in values.items() if writes else ():
                model.write(wave[owner], owner, result)

    def _even_pieces(self) -> list[list[range]]:
        return [pieces(owned, self._piece) for owned in self._owned]

    def _align(self, message: list[Term]) -> list[list[range]]:
        """Give each chunk of a message one owner, and return each rank's pieces. Chunks move if the message is sliced anew."""
        starts = [start for term in message for start in term.span[::term.layout.size]] + self._bounds[-1:]
        firsts = [bisect.bisect_left(starts, bound) for bound in self._bounds]
        before, self._owned = self._owned, [range(starts[low], starts[high]) for low, high in itertools.pairwise(firsts)]
        for (source, old), (target, new) in itertools.product(enumerate(before), enumerate(self._owned)):
            if source != target and (moved := overlap(old, new)):
                self._move(moved, source, target)
        count = self._piece // _MAX_CHUNK
        return [[range(starts[chunks.start], starts[chunks.stop]) for chunks in pieces(range(*ends), count)]
                for ends in itertools.pairwise(firsts)]

    def _move(self, span: range, source: int, target: int) -> None:
        if self._ranks.rank in (source, target):
            rows = [term.covering(span).rows for term in self._offsets]
            for tensor in (self._part(self._shared, span), self._part(self._residual, span), *rows):
                self._ranks.move(staged := tensor.cpu(), source, target)
                tensor.copy_(staged)

    def _collect(self, parts: list[Term], message: list[Term]) -> None:
        """Copy each rank's chunks to the message on rank 0."""
        for own, whole in zip(parts, message):
            for owner, owned in enumerate(self._owned):
                rows = whole.covering(owned).rows
                if owner == self._ranks.rank:
                    rows = _to_host(own.covering(owned).rows, rows if owner == 0 else None)
                self._ranks.move(rows, owner, 0)

    # Passes over the state alone, on the session's thread and its followers.

    def _in_background(self, ranks: Ranks, name: str, *arguments: object, **local: object) -> None:
        with torch.cuda.stream(self._stream) if self._stream else contextlib.nullcontext(), self._passing():
            getattr(self, name)(ranks, *arguments, **local)

    def _run(self, ranks: Ranks, kind: int, update: _Update, results: Pass | None = None) -> None:
        if update.mean:
            self._add_terms(ranks, update.mean, self._shared, 1)
        if kind == PassKind.ROLL_BACK and self._has_residual:
            self._add_terms(ranks, update.own, self._residual, self._share)
        elif kind == PassKind.COMMIT and self._has_residual:
            self._shared += self._residual
            self._share, self._has_residual = self._share - 1, False
        elif kind == PassKind.REPLACE and self._received == self._bounds[-1]:
            self._shared, self._residual = self._residual, self._shared.sub_(self._residual)
            self._share, self._received = 1, 0
        elif kind == PassKind.MEASURE:
            parts = self._part(self._shared, self._owned[ranks.rank]).split(PIECE)
            total = ranks.sum(_to_host(torch.stack([piece.dot(piece) for piece in parts]).sum()))
            if results is not None:
                results.squared_norm = float(total)

    def _add_terms(self, ranks: Ranks, terms: list[Term], vector: torch.Tensor, share: float) -> None:
        """Add to a vector of which the model contains a `share`, without changing the model."""
        local, spans = self._distribute(ranks, terms), self._even_pieces()[ranks.rank]
        self._missed_rounds += 1
        self._missed_bytes += sum(term.rows.nbytes for term in terms) // ranks.size
        is_large = self._missed_rounds > 2 and self._missed_bytes > max(_MAX_MISSED_BYTES, self._bounds[1] // 4)
        folds = is_large or self._missed_rounds > _MAX_MISSED_ROUNDS
        if not folds:  # the bytes must outlive the pass
            local = [term.uploaded(self._device) for term in local]
        self._offsets = self._offsets + [term.scaled(-share) for term in local]
        for span in spans:
            self._run_codec(Term.add_to, local, span, self._part(vector, span))
        if folds:  # this keeps the model's change, but drops the compression error, which is stale by now
            for span in spans:
                self._run_codec(Term.add_to, self._offsets, span, self._part(self._residual, span).mul_(self._share))
            self._describe_model(self._written, 1, [])
            self._has_residual = False

    def _read(self, ranks: Ranks, span: range, values: torch.Tensor | None = None) -> None:
        for owner, common, staged in self._staged_parts(span, values):
            if owner == ranks.rank:
                _to_host(self._part(self._shared, common), staged)
            ranks.move(staged, owner, 0)

    def _write(self, ranks: Ranks, span: range, values: torch.Tensor | None = None) -> None:
        """Receive a piece of a new shared model. What the model contains of the residual becomes part of its change."""
        self.must_discard |= not self._has_residual and self._share != 0
        self._share, self._has_residual, self._received = 0, False, span.stop
        for owner, common, staged in self._staged_parts(span, values):
            ranks.move(staged, 0, owner)
            if owner == ranks.rank:
                _staging.copy(self._part(self._residual, common), staged)

    def _staged_parts(self, span: range, values: torch.Tensor | None) -> Iterator[tuple[int, range, torch.Tensor]]:
        """Yield each owner's part of a range, and its place in host memory, which is within `values` on rank 0."""
        values = torch.empty(len(span), dtype=torch.float32, device="cpu") if values is None else values
        for owner, owned in enumerate(self._owned):
            if common := overlap(span, owned):
                yield owner, common, part(values, span, common)

    # Helpers of both.

    def _distribute(self, ranks: Ranks, terms: list[Term]) -> list[Term]:
        """Return this rank's chunks of rank 0's terms, in host memory."""
        local = []
        for whole in terms:
            term = whole.covering(self._held[ranks.rank])
            rows = term.rows if ranks.rank == 0 else torch.empty_like(term.rows, device="cpu")
            for owner, held in enumerate(self._held):
                ranks.move(whole.covering(held).rows if ranks.rank == 0 else rows, 0, owner)
            local.append(dataclasses.replace(term, rows=rows))
        return local

    def _run_codec(self, function: Callable[[Term, range, torch.Tensor, bool], None], terms: Sequence[Term], span: range,
                   values: torch.Tensor) -> torch.Tensor:
        begin = time.monotonic()
        for term in terms:
            function(term, span, values, self._on_device)
        self._codec_s += time.monotonic() - begin
        return values

    def _part(self, vector: torch.Tensor, span: range) -> torch.Tensor:
        return part(vector, self._held[self._ranks.rank], span)

    @contextlib.contextmanager
    def _passing(self) -> Iterator[None]:
        """Run a pass in float32, and wait for it, because the next one may use another stream."""
        was_intact, self._is_intact = self._is_intact, False
        with torch.inference_mode(False), torch.no_grad(), torch.autocast(self._device.type, enabled=False):
            yield
        if self._stream is not None:
            torch.cuda.current_stream(self._device).synchronize()
        self._is_intact = was_intact


class _Storage(_binder.Storage):
    """Presents the shared model as the session's parameters."""

    def __init__(self, state: ShardedState, run_pass: Callable[[Pass], None]) -> None:
        super().__init__()
        self._state, self.run_pass = state, lambda pointer: run_pass(pointer[0])

    def read(self, source: Pointer[Range], buffer: Pointer[Buffer]) -> None:
        if source[0].role != Role.PARAMETERS:
            return super().read(source, buffer)
        self._state.transfer("_read", source[0].first, _staging.host_tensor(buffer[0]))

    def write(self, target: Pointer[Range], buffer: Pointer[Buffer]) -> None:
        if target[0].role != Role.PARAMETERS:
            return super().write(target, buffer)
        self._state.transfer("_write", target[0].first, _staging.host_tensor(buffer[0]))


def _to_host(tensor: torch.Tensor, out: torch.Tensor | None = None) -> torch.Tensor:
    out = torch.empty_like(tensor, device="cpu") if out is None else out
    _staging.copy(out.view(-1), tensor.view(-1))
    return out


def _runs(indices: list[int]) -> list[tuple[int, range]]:
    """Return the position and the values of each run of consecutive indices."""
    starts = [k for k, index in enumerate(indices) if k == 0 or index != indices[k - 1] + 1]
    return [(low, range(indices[low], indices[high - 1] + 1)) for low, high in itertools.pairwise([*starts, len(indices)])]
