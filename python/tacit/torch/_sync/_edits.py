"""Decides which weights the script sees, and what its changes of them mean.

docs/concepts/edits.md has the table of states that `EditTracker` implements.
"""

import collections
import contextlib
import enum
import itertools
import math
import threading
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Any, NamedTuple

import torch

from .._device._table import rounded
from .._job._collectives import Collectives
from .._job._copies import copy_weights
from .._replica._ranks import SiteRanks
from .._replica._replica import ModelReplica
from ._limits import WeightLimits
from ._loads import LoadKind, LoadTracker
from ._state import LookaheadState, TensorContents

_RECENT_ROUNDS = 64
_RECURRING = 3  # edits in those rounds
_USUAL_LOAD_STEPS = 8  # a more frequent load is a part of the training rule
# In these steps, compare the parameters with the own weights, to find changes that the script makes
# in every step. The comparison is costly, so other steps make it only if they suspect an overwrite.
_PROBE_STEPS = 1, 2, 4, 32
# Before any mean has arrived, an overwrite is large above this share of the model's norm.
_LARGE_FRACTION = 0.05
_TILE = 1024


class EditState(enum.Enum):
    SYNCHRONOUS = enum.auto()  # `auto` averages gradients, so the weights belong to the script
    SHARED = enum.auto()  # between steps
    OWN = enum.auto()  # from a forward pass in training until the optimizer's step
    UPDATING = enum.auto()  # within that step
    SUSPENDED = enum.auto()  # the script has left a step unfinished, to evaluate, save or load


class CommittedEdits:
    """Records the effects of the edits since the last round, and the norms of recent edits.

    The *mean in flight* is the sites' averaged update. It was computed before the edits since the
    last round, and must not undo them. All sites keep the same record.

    Attributes:
        is_rollback: Whether the mean in flight belongs to an abandoned model.
        masks: The elements that must not receive the mean in flight, by segment.
        has_masks: Whether any rank of the site has such masks.
        frozen: The tensors that must not receive the round's weight decay.
    """

    def __init__(self, state: LookaheadState) -> None:
        self.is_rollback = False
        self.masks: dict[int, torch.Tensor] = {}
        self.has_masks = False
        self.frozen: set[int] = set()
        self._state = state
        self._had_masks = False  # the value of `has_masks` in the previous round
        self._norm = 0.0  # the norm of the largest edit since that round
        self._recent_norms = collections.deque([0.0] * _RECURRING, maxlen=_RECENT_ROUNDS)
        self._mean_norms = collections.deque[float](maxlen=_RECENT_ROUNDS)

    @property
    def has_new_masks(self) -> bool:
        """Whether this round has masks, and the previous round had none.

        If an edit recurs in every round, the script itself undoes any pending updates that arrive.
        """
        return self.has_masks and not self._had_masks

    @property
    def large_edit_threshold(self) -> float:
        """The norm above which an edit counts as large.

        Edits that recur raise this limit, but a single spike does not.
        """
        recurring = sorted(self._recent_norms)[-_RECURRING]
        return max(min(self._mean_norms, default=0) / 2, 2 * recurring)

    def note_edit(self, norm: float) -> None:
        self._norm = max(self._norm, norm)

    def note_mean(self, norm: float) -> None:
        if norm:
            self._mean_norms.append(norm)

    def history(self) -> dict[str, Any]:
        """Return what later decisions depend on, apart from the masks, in types that JSON has."""
        return {
            "flags": [self.is_rollback, self.has_masks, self._had_masks],
            "norm": self._norm,
            "recent_norms": list(self._recent_norms),
            "mean_norms": list(self._mean_norms),
        }

    def adopt(self, history: dict[str, Any]) -> None:
        self.is_rollback, self.has_masks, self._had_masks = history["flags"]
        self._norm = history["norm"]
        self._recent_norms = collections.deque(history["recent_norms"], _RECENT_ROUNDS)
        self._mean_norms = collections.deque(history["mean_norms"], _RECENT_ROUNDS)

    def protect(self, index: int, mask: torch.Tensor) -> None:
        self.masks[index] = mask | self.masks[index] if index in self.masks else mask

    @contextlib.contextmanager
    def protecting(self) -> Iterator[None]:
        """Undo a kernel's changes of the shared model within the masks."""
        state = self._state
        before = {index: state.placement.keep(state.shared(index).clone()) for index in self.masks}
        yield
        for index, mask in self.masks.items():
            shared = state.shared(index)
            shared.copy_(torch.where(mask, before.pop(index).to(state.device), shared))
            state.vectors.drift[state.table.segments[index].state].masked_fill_(mask, 0)
            if state.contents == TensorContents.SHARED:
                state.set_weights(index, shared)

    def after_round(self) -> None:
        self._recent_norms.append(self._norm)
        self._norm = 0
        self._had_masks = self.has_masks
        self.is_rollback = False
        self.masks = {}
        self.has_masks = False


class _SegmentDifference(NamedTuple):
    """Describes how a segment differs from what tacit has written to it."""

    square: float  # the squared norm of the difference
    has_zeros: bool  # whether any weight has become zero
    has_nonzeros: bool  # whether any weight has a new value other than zero


class EditTracker:
    """Switches the script's tensors between the shared and the own weights, and finds edits.

    Any rank may call a method alone, unless the method is marked as collective.

    An *edit* is a difference between the tensors and the shared model that they were given. It
    remains pending until a step follows, because the script may undo it, as after evaluating a
    moving average. The kernels handle all ordinary segments at once, and this class handles the
    special segments, such as those with an edit.

    Attributes:
        edit_state: The current state in the table of docs/concepts/edits.md.
        committed: The effects of the committed edits, which `PassRunner` applies.
    """

    def __init__(
        self, state: LookaheadState, replica: ModelReplica, ranks: SiteRanks, loads: LoadTracker
    ) -> None:
        self.edit_state = EditState.SYNCHRONOUS
        self.committed = CommittedEdits(state)
        self._state = state
        self._replica = replica
        self._ranks = ranks
        self._loads = loads
        self._thread = threading.current_thread()
        self._limits = WeightLimits(state.table.segments)
        self._steps = 0
        self._forwards = 0  # the forward passes in training since the last step
        self._trains_in_eval_mode = not any(module.training for module in replica.module)
        self._versions = self._read_versions()
        # The latest step with each kind of load.
        self._load_steps = dict.fromkeys(LoadKind, -math.inf)
        self._newly_frozen: set[int] = set()
        # The norm of the last edit that the script has undone after its backward pass.
        self._perturbation_norm = 0.0
        self._restores_shared = False  # the script copies the shared model back before each step
        # The following lists and dictionaries refer to segments by their indices.
        # The types in which the own weights were last written.
        self._dtypes = [weights.dtype for weights in state.table.weights]
        self._pending: dict[int, torch.Tensor] = {}  # replacements for parts of the shared model
        self._differences: dict[int, _SegmentDifference] = {}  # how those replacements differ
        # Whether the pending edits will probably be a rollback. If so, the own weights are the
        # edited shared model, without drift or progress.
        self._expects_rollback = False
        # The segments that hold the shared model although the state is OWN.
        self._segments_holding_shared: list[int] = []
        # The script's changes of the own weights, saved while the parameters hold the shared model.
        self._changes: dict[int, torch.Tensor] = {}
        # For each segment that the forward pass modifies, the elements that are zero afterward.
        self._forward_zeros: dict[int, torch.Tensor] = {}

    # The script's events.

    def end_synchronous_training(self) -> None:
        """Begin to keep two sets of weights. Later calls do nothing."""
        if self.edit_state == EditState.SYNCHRONOUS:
            self.edit_state = EditState.OWN

    def before_forward(self, module: torch.nn.Module) -> None:
        if self.edit_state == EditState.SYNCHRONOUS:
            return
        parameters = self._replica.parameters.values()
        if not (module.training or self._trains_in_eval_mode):
            if self.edit_state == EditState.OWN:
                self.switch_to_shared()
        elif torch.is_grad_enabled() and any(p.requires_grad for p in parameters):
            self._forwards += 1
            self._switch_to_own()
        elif self.edit_state == EditState.SUSPENDED and module.training:
            self._switch_to_own()  # the forward pass computes a target for the step

    def before_backward(self) -> None:
        if self.edit_state in (EditState.OWN, EditState.SUSPENDED):
            self._switch_to_own()
        is_first_pass = (
            self.edit_state in (EditState.OWN, EditState.UPDATING) and self._forwards == 1
        )
        if is_first_pass and self._steps in _PROBE_STEPS:
            with self._state.access():
                for index in self._compare_with_own():
                    self._forward_zeros[index] = self._state.weights(index) == 0

    def after_backward(self, is_reduced: bool) -> None:
        """Write the edited shared model to the tensors that have a pending edit.

        The edit may be a perturbation, which the script undoes after the backward pass.
        """
        if is_reduced and self.edit_state == EditState.SHARED:
            self._trains_in_eval_mode |= not all(module.training for module in self._replica.module)
        if self.edit_state == EditState.OWN and self._pending and not self._segments_holding_shared:
            with self._state.access():
                segments = self._state.table.segments
                tensors = {segments[index].tensor for index in self._pending}
                self._segments_holding_shared = [
                    index
                    for index, segment in enumerate(segments)
                    if self._expects_rollback or segment.tensor in tensors
                ]
                for index in self._segments_holding_shared:
                    self._changes[index] = self._keep(self._change_of(index))
                    self._state.set_weights(index, self._shared_with_edits(index))

    def before_step(self, may_be_overwritten: bool = False) -> None:
        """Look for overwrites of the own weights if there is a reason to suspect one."""
        if self.edit_state in (EditState.SYNCHRONOUS, EditState.UPDATING):
            return
        was_own = self.edit_state == EditState.OWN
        earlier_norm = _norm_of(self._differences.values())
        self._switch_to_own()
        is_undone = was_own and _norm_of(self._differences.values()) < earlier_norm / 2
        if is_undone:
            self._perturbation_norm = earlier_norm
        suspects_overwrite = (
            may_be_overwritten or self._forwards > 1 or is_undone or self._restores_shared
        )
        if was_own and (suspects_overwrite or self._steps in _PROBE_STEPS):
            with self._state.access(follows_parameters=True):
                differences = self._compare_with_own()
                if overwritten := self._find_overwritten(differences, suspects_overwrite):
                    self._restores_shared |= not suspects_overwrite
                    self._suspend_step(differences, overwritten)
                    self._switch_to_own()
        self.edit_state = EditState.UPDATING

    def cancel_step(self) -> None:
        if self.edit_state == EditState.UPDATING:
            self.edit_state = EditState.OWN

    def after_idle_step(self) -> None:
        """Keep the changes of a step without gradients for the next one."""
        if self.edit_state == EditState.UPDATING:
            with self._state.access():
                self._suspend_step(self._compare_with_own(), ())
            self._end_step()
        self._versions = self._read_versions()

    def after_step(self) -> None:
        """After the session's step, leave the shared model in the script's tensors.

        In synchronous training, the tensors keep the own weights instead.
        """
        if (
            self._state.contents != TensorContents.SHARED
            and self.edit_state != EditState.SYNCHRONOUS
        ):
            with self._state.access():
                self._state.save_progress_and_write_shared()
        if self.edit_state == EditState.SYNCHRONOUS:
            self.refresh_if_stale()
        else:
            self._end_step()
            self._versions = self._read_versions()

    def refresh_if_stale(self) -> None:
        """Write the own weights again if the session has changed the vectors that define them."""
        if self._state.contents == TensorContents.STALE:
            with self._state.access():
                self._state.write_own_and_find_edits()
                self._write_own(self._special_segments())

    def switch_to_shared(self) -> None:
        """Write the shared model to the script's tensors, for an evaluation, a save or a load.

        Do nothing on a thread other than the training thread, because that thread may be saving a
        copy while training continues.
        """
        if self.edit_state not in (EditState.OWN, EditState.SUSPENDED):
            return
        if threading.current_thread() is not self._thread or not self._state.is_available():
            return
        with self._state.access(follows_parameters=True):
            if self.edit_state == EditState.SUSPENDED:
                # The script may have restored a copy of the own weights.
                for index in self._all():
                    self._state.set_weights(index, self._without_own(index))
            else:
                self._switch_to_own()
                differences = self._compare_with_own()
                self._suspend_step(differences, self._find_overwritten(differences))

    @contextlib.contextmanager
    def ignoring_operations(self, is_harmless: Callable[[], bool] = lambda: True) -> Iterator[None]:
        """Keep a block's in-place operations from counting as a sign of a clamp or mask.

        Use this for a block that changes nothing in the end. `is_harmless` confirms that
        afterwards.
        """
        before = self._read_versions()
        try:
            yield
        finally:
            if is_harmless():
                for tensor, (old, new) in enumerate(zip(before, self._read_versions())):
                    self._versions[tensor] += new - old

    def freeze(self, tensors: Iterable[int]) -> None:
        """Let the next step drop the pending updates of tensors that are no longer trained."""
        self._newly_frozen.update(tensors)

    def follow_first_site(self, collectives: Collectives) -> None:
        """After a step, adopt the first site's shared model and its history of edits.

        Only the pieces of the model that differ are sent. Collective across the job.
        """
        state = self._state
        own_history = self.committed.history(), list(self._load_steps.values())
        history, load_steps = collectives.gather("a copy of the history of edits", own_history)[0]
        self.committed.adopt(history)
        self._load_steps = dict(zip(LoadKind, load_steps))
        if copy_weights(collectives, list(map(state.shared, self._all())), state.layout.is_sharded):
            state.contents = TensorContents.STALE
            self.after_step()

    def commit_pending(self) -> bool:
        """After the optimizer's step, apply the pending edits. Return whether there are any.

        Pending updates must not undo an edit. A rollback drops all pending updates. Any other large
        edit drops the updates of the weights that it has changed. A usual edit, such as a clamp,
        drops only the updates of the weights that it has set to zero.

        Collective within the site. Edits are not sent to the other sites.
        """
        if self.edit_state == EditState.SYNCHRONOUS:
            return False
        state = self._state
        committed = self.committed
        self._steps += 1
        norm, has_zeros, tensors, load = self._sum_edits_within_site()
        is_large = norm > committed.large_edit_threshold
        is_rollback = self._is_rollback(norm, tensors, load)
        is_reload = load == LoadKind.SAME_WEIGHTS and self._is_infrequent_load(load)
        self._load_steps[load] = self._steps
        committed.note_edit(norm)
        committed.is_rollback |= is_rollback
        committed.has_masks |= not is_rollback and bool(is_large or has_zeros or self._newly_frozen)
        self._update_frozen()
        affected = self._special_segments() if state.is_available() else ()
        if affected or is_rollback:
            with state.access():
                for index in self._all() if is_rollback else affected:
                    self._commit_segment(index, is_rollback, is_large)
        if is_reload and state.vectors.progress is not None:
            # The script may have reloaded to undo a loss spike, so discard all steps since the last
            # round, including this one.
            state.drop_progress()
        self._limits.constrained.update(
            state.table.segments[index].tensor
            for index, difference in self._differences.items()
            if difference.has_zeros or not is_large
        )
        self._pending = {}
        self._differences = {}
        self._expects_rollback = False
        self._newly_frozen = set()
        return norm > 0

    # The transitions.

    def _switch_to_own(self) -> None:
        """Record any differences from the shared model as pending edits. Write the own weights."""
        if self.edit_state == EditState.UPDATING or (
            self.edit_state == EditState.OWN and not self._segments_holding_shared
        ):
            return
        state = self._state
        with self._state.access(follows_parameters=True):
            if self.edit_state == EditState.SHARED and not self._loads.has_unpaired_load:
                # An odd number of in-place operations suggests a clamp or mask. An even number may
                # be a swap that the script has undone. A single load may be one half of a swap
                # whose other half bypasses the counters, so it leaves the suspects as they are.
                pairs = enumerate(zip(self._versions, self._read_versions()))
                self._limits.suspected = {tensor for tensor, (old, new) in pairs if (new - old) % 2}
            if self.edit_state != EditState.OWN:
                self._loads.resolve()
            changed = (
                self._segments_holding_shared
                if self.edit_state == EditState.OWN
                else state.write_own_and_find_edits()
            )
            expected_rollback = self._expects_rollback
            self._find_edits(changed)
            self._dtypes = [weights.dtype for weights in state.table.weights]
            edited = (state.table.segments[index].tensor for index in self._pending)
            self._limits.measure(edited, self._shared_with_edits)
            if self.edit_state == EditState.OWN and expected_rollback == self._expects_rollback:
                self._write_own(changed)
            else:
                self._write_own({*changed, *self._special_segments(), *self._changes})
            self._segments_holding_shared = []
            self.edit_state = EditState.OWN

    def _suspend_step(self, differences: Collection[int], overwritten: Collection[int]) -> None:
        """Write the shared model, with the pending edits and the script's new values."""
        state = self._state
        for index in set(differences).difference(overwritten):
            self._changes[index] = self._keep(self._change_of(index))
        if overwritten:
            for index in self._all():
                values = (
                    self._without_own(index)
                    if index in overwritten
                    else self._shared_with_edits(index)
                )
                state.set_weights(index, values)
            state.note_write(TensorContents.SHARED)
        else:
            state.write_shared()
            for index in self._pending:
                state.set_weights(index, self._shared_with_edits(index))
        self.edit_state = EditState.SUSPENDED

    def _end_step(self) -> None:
        self.edit_state = EditState.SHARED
        self._forwards = 0

    def _commit_segment(self, index: int, is_rollback: bool, is_large: bool) -> None:
        """Copy a segment's edit to the shared model.

        Shift the parameters by the resulting change of the own weights, which preserves the
        optimizer's update.
        """
        state = self._state
        before = self._own(index)
        edited = self._shared_with_edits(index)
        shared = state.shared(index)
        is_frozen = state.table.segments[index].tensor in self._newly_frozen
        mask = None
        if is_rollback or is_frozen:
            mask = torch.ones_like(shared, dtype=torch.bool)
        elif index in self._pending and is_large:
            mask = edited != shared
        elif index in self._pending and self._differences[index].has_zeros:
            mask = (edited == 0) & (shared != 0)
        shared.copy_(edited)
        if mask is not None:
            state.drop_updates_of(index, mask)
            if not is_rollback:
                self.committed.protect(index, mask)
        self._dtypes[index] = state.table.weights[index].dtype
        after = state.vectors.own(index, self._dtypes[index], shared)
        weights = state.weights(index)
        state.set_weights(index, torch.where(after == before, weights, after + (weights - before)))

    # Comparisons.

    def _find_edits(self, changed: Collection[int]) -> None:
        """Replace the pending edits with the edits in `changed`, which show the shared model."""
        state = self._state
        pending = {}
        measures = []
        for index in changed:
            shared = state.shared(index)
            dtype = state.table.weights[index].dtype
            values = (
                self._without_own(index)
                if self.edit_state == EditState.SUSPENDED
                else state.weights(index)
            )
            shown = rounded(shared, dtype)
            is_edited = rounded(values, dtype) != shown
            if index in self._pending:  # undoing an edit may leave its rounding error
                earlier = rounded(self._shared_with_edits(index), dtype)
                error = torch.finfo(dtype).eps * (earlier.abs() + shown.abs())
                is_edited &= (values == earlier) | ~((values - shown).abs() <= error)
            if index in self._forward_zeros:  # an evaluation has done what training repeats
                is_edited &= ~(self._forward_zeros[index] & (values == 0))
            edited = torch.where(is_edited, values, shared)  # keeps the precision
            measures.append(_measure(edited, shared))
            pending[index] = self._keep(edited)
        self._differences = _nonzero(changed, measures)
        self._pending = {index: pending[index] for index in self._differences}
        norm = _norm_of(self._differences.values())
        is_perturbation = (
            norm < 2 * self._perturbation_norm and self._loads.kind != LoadKind.OTHER_WEIGHTS
        )
        is_rollback = self._is_rollback(norm, len(self._rewritten()), self._loads.kind)
        self._expects_rollback = is_rollback and not is_perturbation

    def _compare_with_own(self) -> dict[int, _SegmentDifference]:
        state = self._state
        suspects = sorted({*state.kernels.compare_own(state.vectors), *self._special_segments()})
        return _nonzero(suspects, [_measure(state.weights(k), self._own(k)) for k in suspects])

    def _find_overwritten(
        self, differences: dict[int, _SegmentDifference], suspects_overwrite: bool = True
    ) -> list[int]:
        """Return the segments whose change is not a part of the site's update."""
        candidates = {
            k: difference for k, difference in differences.items() if k not in self._forward_zeros
        }
        if not candidates:
            return []
        is_shared = [
            (self._state.weights(k) == rounded(self._shared_with_edits(k), self._dtypes[k])).all()
            for k in candidates
        ]
        restored = list(itertools.compress(candidates, torch.stack(is_shared).tolist()))
        if not suspects_overwrite:
            return restored
        candidates = {k: difference for k, difference in candidates.items() if k not in restored}
        limit = self.committed.large_edit_threshold
        if not limit:  # no mean has arrived yet
            limit = _LARGE_FRACTION * float(self._state.vectors.shared.norm())
        if _norm_of(candidates.values()) > limit and not self._are_scaled_own_weights(candidates):
            return list(differences)
        return restored + [k for k, difference in candidates.items() if not difference.has_nonzeros]

    def _are_scaled_own_weights(self, indices: Iterable[int]) -> bool:
        """Return whether segments hold the own weights, apart from a factor and a clamp.

        Such values differ between the sites, so they must not enter the shared model.

        The own weights are scaled to fit the values that are neither zero nor at a bound. The error
        of the fit must be below half of the distance between the own weights and the shared model,
        and at most a tenth of the values' norm.
        """
        squares = []
        for index in indices:
            values = self._state.weights(index)
            own_weights = self._own(index)
            low, high = values.aminmax()
            is_inside = (low < values) & (values < high) & (values != 0)
            offset = (own_weights - self._shared_with_edits(index)) * is_inside
            values = values * is_inside
            own_weights = own_weights * is_inside
            factor = values.dot(own_weights) / own_weights.dot(own_weights).clamp(
                min=torch.finfo(own_weights.dtype).tiny
            )
            squares.append(
                torch.stack(
                    [part.dot(part) for part in (values - factor * own_weights, offset, values)]
                )
            )
        unexplained, offset_square, square = torch.stack(squares).sum(0).tolist()
        return bool(unexplained < offset_square / 4 and unexplained <= square / 100)

    def _without_own(self, index: int) -> torch.Tensor:
        """Return a segment's values, with the shared model in place of any own weights.

        A new value may equal the own weight by chance, and on only one site. So all elements of a
        block of `_TILE` elements count as new if more than half of them have new nonzero values.
        For 16-bit types, one such element suffices.
        """
        values = self._state.weights(index)
        own_weights = self._own(index)
        if index in self._changes:
            own_weights = rounded(
                own_weights + self._changes[index].to(own_weights), self._dtypes[index]
            )
        is_new = values != own_weights
        padding = -len(values) % _TILE
        counts, sizes = (
            torch.nn.functional.pad(flags, (0, padding)).view(-1, _TILE).sum(1, keepdim=True)
            for flags in (is_new & (values != 0), torch.ones_like(is_new))
        )
        is_whole = counts > (sizes // 2 if self._dtypes[index] == torch.float32 else 0)
        is_new |= is_whole.expand(-1, _TILE).flatten()[: len(values)]
        return torch.where(is_new, values, self._shared_with_edits(index))

    def _sum_edits_within_site(self) -> tuple[float, bool, int, LoadKind]:
        """Combine the pending edits of the site's ranks. Collective within the site.

        Return the norm of the edits, whether they set any weight to zero, the number of rewritten
        tensors, and the kind of load.
        """
        segments = self._state.table.segments
        differences = self._differences
        square = sum(
            difference.square for k, difference in differences.items() if segments[k].is_encoded
        )
        has_zeros = any(difference.has_zeros for difference in differences.values())
        summary = torch.zeros(
            2 + len(LoadKind) + len(self._versions), dtype=torch.float64, device="cpu"
        )
        totals, loads, tensors = summary.split_with_sizes([2, len(LoadKind), len(self._versions)])
        if differences or self._loads.kind:
            totals.copy_(torch.tensor([square, has_zeros], dtype=torch.float64, device="cpu"))
            loads[self._loads.kind] = 1
            tensors[sorted(self._rewritten())] = 1
        self._ranks.sum(summary)
        load = LoadKind.OTHER_WEIGHTS if loads[LoadKind.OTHER_WEIGHTS] else LoadKind.NONE
        if loads[LoadKind.SAME_WEIGHTS] == self._ranks.size:  # a load may change only some shards
            load = LoadKind.SAME_WEIGHTS
        square, zeros = totals.tolist()
        return math.sqrt(square), zeros > 0, int(tensors.count_nonzero()), load

    def _is_rollback(self, norm: float, tensors: int, load: LoadKind) -> bool:
        if load == LoadKind.OTHER_WEIGHTS and self._is_infrequent_load(load):
            return norm > 0
        return norm > self.committed.large_edit_threshold and 2 * tensors >= len(self._versions)

    def _is_infrequent_load(self, load: LoadKind) -> bool:
        return self._steps > self._load_steps[load] + _USUAL_LOAD_STEPS

    def _rewritten(self) -> set[int]:
        """Return the tensors whose pending edits do more than to set weights to zero."""
        segments = self._state.table.segments
        return {
            segments[k].tensor
            for k, difference in self._differences.items()
            if difference.has_nonzeros
        }

    def _update_frozen(self) -> None:
        if frozen := self.committed.frozen | self._newly_frozen:
            parameters = list(self._replica.parameters.values())
            self.committed.frozen = {k for k in frozen if not parameters[k].requires_grad}

    def _read_versions(self) -> list[int]:
        return [tensor._version for tensor in self._replica.weights().values()]

    # Single segments.

    def _all(self) -> range:
        return range(len(self._state.table.segments))

    def _special_segments(self) -> Collection[int]:
        """Return the segments whose own weights this class must compute, instead of the kernels."""
        table = self._state.table
        if self._expects_rollback:
            return self._all()
        tensors = self._limits.ranges.keys() | self._newly_frozen
        return [
            index
            for index, (segment, weights) in enumerate(zip(table.segments, table.weights))
            if index in self._pending
            or segment.tensor in tensors
            or weights.dtype != self._dtypes[index]  # the optimizer has created master weights
        ]

    def _shared_with_edits(self, index: int) -> torch.Tensor:
        """Return a segment of the shared model, with any pending edit."""
        if index in self._pending:
            return self._pending[index].to(self._state.device)
        return self._state.shared(index)

    def _own(self, index: int) -> torch.Tensor:
        """Return the own weights, with the pending edits and within the limits."""
        edited = self._shared_with_edits(index)
        dtype = self._dtypes[index]
        if self._expects_rollback:
            return rounded(edited, dtype).clone()
        own_weights = self._state.vectors.own(index, dtype, edited)
        return rounded(self._limits.apply(index, own_weights, edited), dtype)

    def _change_of(self, index: int) -> torch.Tensor:
        return self._state.weights(index) - self._own(index)

    def _write_own(self, indices: Iterable[int]) -> None:
        for index in list(indices):
            own_weights = self._own(index)
            change = self._changes.pop(index, None)
            if change is not None and not self._expects_rollback:
                own_weights = own_weights + change.to(own_weights)
            self._state.set_weights(index, own_weights)

    def _keep(self, values: torch.Tensor) -> torch.Tensor:
        return self._state.placement.keep(values)


def _norm_of(differences: Iterable[_SegmentDifference]) -> float:
    return math.sqrt(sum(difference.square for difference in differences))


def _measure(actual: torch.Tensor, expected: torch.Tensor) -> torch.Tensor:
    """Return the fields of a `_SegmentDifference`."""
    is_new = actual != expected
    is_zero = actual == 0
    change = torch.where(is_new, actual - expected, 0)  # a weight may be infinite
    return torch.stack([change.dot(change), (is_new & is_zero).any(), (is_new & ~is_zero).any()])


def _nonzero(indices: Iterable[int], measures: list[torch.Tensor]) -> dict[int, _SegmentDifference]:
    """Return the differences of the segments that have any. Waits for the device once."""
    rows = torch.stack(measures).tolist() if measures else []
    return {
        index: _SegmentDifference(square, bool(zeros), bool(nonzeros))
        for index, (square, zeros, nonzeros) in zip(indices, rows)
        if zeros or nonzeros
    }
