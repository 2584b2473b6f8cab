"""The state of `auto` on the training device, divided among a site's ranks."""

import bisect
import collections
import contextlib
import dataclasses
import functools
import itertools
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

import torch

from ..._ffi._callbacks import PassKind
from .._device import _staging
from .._device._kernels import HostKernels, kernels_for
from .._device._terms import Term
from .._device._update import Matrix, Piece, Update
from .._replica._checksums import add_model_checksum
from .._replica._flat import PIECE, FlatView, concatenate
from .._replica._ranks import Ranks
from .._replica._waves import Wave, plan_waves
from ._local import Holding, LocalState
from ._ownership import MAX_SHIFT, Ownership

_RECENT_ROUNDS = 24
_RECURRING = 3  # edits in those rounds
_History = functools.partial(collections.deque[float], maxlen=_RECENT_ROUNDS)


@dataclasses.dataclass
class _Edits:
    """What the script's edits mean for the next round."""

    is_replaced: bool = False  # the mean in flight belongs to an earlier model
    zeroed: torch.Tensor | None = None  # nonzero for the local weights that must not receive it
    prunes_regularly: bool = False  # the previous round had such weights too
    norm: float = 0  # the largest since the last round
    recent_norms: collections.deque[float] = dataclasses.field(default_factory=_History)
    mean_norms: collections.deque[float] = dataclasses.field(default_factory=_History)

    def max_norm(self) -> float:
        """Return the length of the longest projection. A loss spike must not increase it."""
        largest = sorted([*self.recent_norms, *_RECURRING * [0.0]])[-_RECURRING]
        return max(min(self.mean_norms, default=0) / 2, 2 * largest)

    def after_round(self) -> None:
        self.prunes_regularly = self.zeroed is not None
        self.recent_norms.append(self.norm)
        self.norm = 0
        self.is_replaced = False
        self.zeroed = None


class _Plan(NamedTuple):
    inputs: object  # all that the waves depend on
    waves: list[Wave]


class ShardedState:
    """Implements `tacit_storage.run_pass`. All methods are collective.

    Each rank owns segments of the model. It keeps their residual, computes their part of each
    round, and sends the resulting shared model and drift to the ranks that hold those weights. The
    segments follow the model's shards, if any, so ranks then exchange only the ends.

    Args:
        model: The trained weights.
        ranks: The site's ranks.
        on_device: Whether to keep the state with the model, instead of in host memory.
        row_moments: Like `Replica.row_moments`, for the indices of tensors.

    Attributes:
        local: The rest of the state.
        has_committed: Whether synchronous training has ended.
        shows_shared: Whether a round should leave the shared model in the tensors.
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
        self.local = LocalState(model, self._device, self._kernels)
        self.has_committed = False
        self.shows_shared = True
        self._residual = self.local.shared.new_zeros(self._offsets[-1])
        self._edits = _Edits()

    @staticmethod
    def max_bytes(model: FlatView, ranks: Ranks) -> int:
        """Return a rank's largest state: shared model, drift, progress, edits and residual."""
        return (4 + 2 + 4 + 4) * len(model.local.span) + 4 * len(model.span) // ranks.size

    @property
    def overwrites_mean(self) -> bool:
        """Whether the next `TACIT_PASS_SEND` sets `is_overwritten`."""
        edits = self._edits
        return edits.is_replaced or (edits.zeroed is not None and not edits.prunes_regularly)

    def run(self, kind: PassKind, update: Update, model: FlatView) -> torch.Tensor | None:
        """Run a pass. If it measures anything, return its squared norm followed by its samples."""
        if self._edits.is_replaced:
            update = update.without_mean()
        if update.mean:
            self._edits.mean_norms.append(update.mean_norm)
        with self.local.computing():
            if kind == PassKind.MEASURE:
                return self._ranks.sum(_to_host(self._squared_norm(model)))
            if kind == PassKind.SEND:
                with self._keeping_zeros():
                    sums = self._ranks.sum(self._take_update(model, update))
                self._edits.after_round()
                self.local.max_edit_norm = self._edits.max_norm()
                return sums
            if kind == PassKind.APPLY:
                with self._keeping_zeros():
                    self._apply(model, update)
                return None
            if kind == PassKind.COMMIT:
                self.has_committed = True
                self._update_state(model, [], lambda piece: piece.shared.add_(piece.residual))
            self._residual.zero_()
            self.local.clear_offset()
            return None

    def commit_edits(self, model: FlatView, is_load: bool) -> bool:
        """After a step, apply the edits that have preceded it, and return whether there are any.

        Pending updates must not undo an edit. After a projection, such as a clamp, which is small
        or recurs, only the weights that it has set to zero lose their updates. After any other
        edit, such as a rollback, all weights do.

        A load may have restored the shared model itself, and then drops what this site has not
        sent. Other sites need not know of that.
        """
        local = self.local
        has_offset = not local.omits_offset
        square = local.edit_norm**2 / (1 if model.is_sharded else self._ranks.size)
        zeroed = local.commit_edits()
        votes = [square, zeroed is not None, is_load]
        total, prunes, loads = self._ranks.sum(
            torch.tensor(votes, dtype=torch.float64, device="cpu")
        ).tolist()
        norm = math.sqrt(total)
        is_replaced = norm > (0 if loads else local.max_edit_norm)
        self._edits.is_replaced |= is_replaced
        if is_replaced or loads:
            self._residual.zero_()
            if has_offset:
                local.clear_offset()
        elif prunes:
            self._prune(model, torch.zeros_like(local.drift) if zeroed is None else zeroed)
        self._edits.norm = max(self._edits.norm, norm)
        local.max_edit_norm = self._edits.max_norm()
        return norm != 0

    def take_as_shared(self) -> None:
        """Treat the own weights, which must be equal on all ranks, as a new shared model."""
        self.local.max_edit_norm = -1
        self.local.holding = Holding.SHARED

    def checksum(self, model: FlatView, span: range) -> int:
        """Implement `tacit_storage.checksum`. Each rank reads only its own part."""
        total = torch.zeros(1, dtype=torch.int64, device=self._device)
        for piece, values in self._read_owned(model.over(self.local.shared), span):
            add_model_checksum(total, piece, values)
        return int(self._ranks.sum(_to_host(total)))

    def _prune(self, model: FlatView, zeroed: torch.Tensor) -> None:
        for span, mask in self._read_owned(model.over(zeroed), self._span):
            self._part(span).masked_fill_(mask != 0, 0)
        earlier = self._edits.zeroed
        self._edits.zeroed = zeroed if earlier is None else earlier.add_(zeroed)

    @contextlib.contextmanager
    def _keeping_zeros(self) -> Iterator[None]:
        """Keep the mean that was in flight during an edit away from the pruned weights."""
        if self._edits.zeroed is None:
            yield
            return
        mask = self._edits.zeroed.bool().logical_and_(self.local.shared == 0)
        yield
        self.local.shared.masked_fill_(mask, 0)
        self.local.drift.masked_fill_(mask, 0)
        self.local.holding = Holding.NOTHING

    def _apply(self, model: FlatView, update: Update) -> None:
        mean = self._distribute(update.mean)
        own = self._distribute(update.own)
        decays = self._kernels.prepare_decays(update.weight_decays, self._device)

        def apply_piece(piece: Piece) -> None:
            self._kernels.shrink_shared(piece, decays)
            self._kernels.add_all(mean, piece.span, piece.shared)
            self._kernels.add_all(own, piece.span, piece.residual)
            piece.drift.copy_(update.share * piece.residual)

        self.local.put_away(model)
        self._update_state(model, [], apply_piece)

    def _squared_norm(self, model: FlatView) -> torch.Tensor:
        total = self._residual.new_zeros(1)
        for _, values in self._read_owned(model.over(self.local.shared), self._span):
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

        self.local.show_own(model)
        self.local.lift_limits(model)
        written = self.local.written

        def send_piece(piece: Piece) -> None:
            if written.rounds(piece.span):  # the rounding error is not a change
                piece.model.sub_(written.round(piece.span, piece.start())).add_(piece.start())
            send(piece)

        self.local.clear_progress()
        self._update_state(model, update.own, send_piece, takes_model=True)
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

    # Access to the trained model and the local state.

    def _update_state(
        self,
        model: FlatView,
        message: list[Term],
        function: Callable[[Piece], object],
        takes_model: bool = False,
    ) -> None:
        """Let a function change each piece of the state on its owner.

        If it takes the model, it may overwrite that. The tensors then receive the shared model
        while each piece is in the cache.
        """
        shows_shared = takes_model and self.shows_shared
        shared = model.over(self.local.shared, mirror=model if shows_shared else None)
        drift = model.over(self.local.drift)

        def update(span: range, vectors: list[torch.Tensor]) -> Sequence[torch.Tensor]:
            piece = Piece(span, vectors[-1], vectors[0], self._part(span), vectors[1])
            function(piece)
            return piece.shared, piece.drift

        self.local.holding = Holding.NOTHING
        views = [shared, drift, model] if takes_model else [shared, drift]
        for wave in self._waves(model, message):
            inputs = wave.read(views, self._device)
            wave.write([shared, drift], map(update, wave.spans, inputs))
        if shows_shared:
            self.local.holding = Holding.SHARED

    def _read_owned(self, view: FlatView, span: range) -> Iterator[tuple[range, torch.Tensor]]:
        """Yield this rank's pieces of a range."""
        sizes = self._piece, 1, self._kernels.large_tensor
        for wave in plan_waves(view, self._ranks, self._ownership.segments(span), *sizes):
            for piece, (values,) in zip(wave.spans, wave.read([view], self._device)):
                yield piece, values

    def _waves(self, model: FlatView, message: list[Term]) -> list[Wave]:
        """Return the waves of a pass. They are reused, because planning visits every shard."""
        spans = [term.span for term in message] or [self._span]
        block_size = message[0].layout.block_size if message else 1
        inputs = model.exclusive, self._ownership, spans, block_size
        plan = self._plans.get(bool(message))
        if plan is None or plan.inputs != inputs:
            segments = (one for span in spans for one in self._ownership.segments(span))
            sizes = self._piece, block_size, self._kernels.large_tensor
            plan = _Plan(inputs, plan_waves(model, self._ranks, segments, *sizes))
            self._plans[bool(message)] = plan
        return plan.waves

    # Transfers between the ranks' hosts.

    def _change_ownership(self, new: Ownership) -> None:
        """Move the residual of the elements whose blocks have a new owner, after a new format."""
        if new == self._ownership:
            return
        moved: dict[tuple[int, int], list[torch.Tensor]] = collections.defaultdict(list)
        for before, source in self._ownership.segments(self._span):
            for span, target in new.segments(before):
                if source != target and self._ranks.rank in (source, target):
                    moved[source, target].append(self._part(span))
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

    # This rank's state.

    def _owned(self, span: range) -> list[range]:
        return [one.span for one in self._ownership.segments(span) if one.owner == self._ranks.rank]

    def _part(self, span: range) -> torch.Tensor:
        """Return a part of the residual."""
        index = bisect.bisect_right(self._held, span.start, key=lambda held: held.start) - 1
        first = self._offsets[index] + span.start - self._held[index].start
        return self._residual[first : first + len(span)]


def _unpack(packed: torch.Tensor, vectors: list[torch.Tensor]) -> None:
    if vectors:
        torch._foreach_copy_(vectors, packed.split_with_sizes(list(map(len, vectors))))


def _to_host(tensor: torch.Tensor) -> torch.Tensor:
    out = torch.empty_like(tensor, device="cpu")
    _staging.copy(out.view(-1), tensor.view(-1))
    return out
