"""Synchronizes the parameters of one optimizer between the sites."""

import contextlib
import enum
import math
from collections.abc import Collection, Iterator

import torch

from ..._errors import ConfigError, warn
from ..._ffi._native import MethodFlag, StepFlag
from ..._session import method_flags
from .._job._collectives import Collectives
from .._replica._ranks import SiteRanks
from .._replica._replica import ModelReplica
from ._comparison import SiteComparison, compare_final_weights
from ._driver import SessionDriver, StartConditions
from ._edits import EditState, EditTracker
from ._loads import LoadTracker
from ._reports import INTERVAL
from ._sampler import WeightSampler
from ._snapshot import WeightSnapshot

UNSEEN_BACKWARD = (
    "an optimizer has taken a step with gradients from a backward pass that tacit has not seen, so "
    "it cannot synchronize the sites. Compute them with backward(), outside of CUDA graphs"
)
_BACKWARD_FRACTION = 2 / 3  # the part of a step in which DDP hides its all-reduce
_MAX_LAG = 0.5  # unsent updates above this share of the shared model's movement get a warning
_MIN_JUDGED_STEPS = 20  # a shorter run is a test, or a fraction of a longer one
_SAME_DIRECTION = 0.7  # a cosine; optimizers may change the gradients in place


class StepStage(enum.Enum):
    """How far the current optimizer step has progressed."""

    IDLE = enum.auto()  # no gradients since the last step, so a further one does not count
    COMPUTED = enum.auto()  # a backward pass has computed gradients
    BEGUN = enum.auto()  # the session's step has begun, and has left the gradients alone
    AVERAGED = enum.auto()  # the session has replaced the gradients with their average


class OptimizerSync:
    """Synchronizes the parameters that one optimizer trains between the sites.

    Each instance has its own session, so that a round never changes weights that another
    optimizer's loss still needs.

    If the method has a shared model, the parameters are the site's own only from a forward pass in
    training until the optimizer's step; see `EditTracker`.

    All ranks of the job call each method together, unless noted.

    Attributes:
        replica: The parameters and their optimizer.
        ids: The identities of the parameters.
        stage: How far the current step has progressed.
        steps: The number of completed steps.
        reductions: The number of backward passes since the last step in which the site has averaged
            its gradients.
        method: The properties of the job's method.
        has_equal_weights: Whether the sites are certain to compute gradients at the same weights.
    """

    def __init__(
        self,
        replica: ModelReplica,
        ranks: SiteRanks,
        collectives: Collectives,
        conditions: StartConditions,
    ) -> None:
        settings = collectives.network.settings
        self.replica = replica
        self.ids = set(map(id, replica.parameters.values()))
        self.stage = StepStage.COMPUTED
        self.steps = 0
        self.reductions = 0
        self.method = method_flags(settings.method, settings.steps_per_epoch)
        self.has_equal_weights = conditions.needs_equal_weights or (
            MethodFlag.EQUAL_WEIGHTS in self.method and MethodFlag.LOOKAHEAD not in self.method
        )
        self._ranks = ranks
        self._collectives = collectives
        self._losses: list[torch.Tensor] = []
        self._sampler = WeightSampler(list(replica.parameters.values()))
        self._loads = LoadTracker(self._sampler)
        self._gradients = self._sampler.gradients()  # samples of the latest step's gradients
        self._driver = SessionDriver(
            replica, ranks, collectives, self.method, conditions, self._loads
        )
        self._saved_step = 0
        self._may_warn_of_lag = collectives.network.rank == 0
        self._is_updating = False  # within the optimizer's step
        self._comparison: SiteComparison | None = None
        if ranks.rank == 0:
            state = self._driver.lookahead.state if self._driver.lookahead else None
            self._comparison = SiteComparison(collectives, replica, self._sampler, state)
        if not self._driver.may_average_gradients:
            self._end_synchronous_training()

    @property
    def uses_shared_model(self) -> bool:
        """Whether the sites take their own steps, and return to a shared model after each.

        This is False while `auto` averages gradients, so it may change during a run.
        """
        return self._edits is not None

    @property
    def _edits(self) -> EditTracker | None:
        lookahead = self._driver.lookahead
        is_active = lookahead is not None and lookahead.edits.edit_state != EditState.SYNCHRONOUS
        return lookahead.edits if lookahead and is_active else None

    @property
    def has_own_gradients(self) -> bool:
        """Whether there are gradients for a step, which the other sites do not have."""
        return self.stage in (StepStage.COMPUTED, StepStage.BEGUN)

    @property
    def may_average_gradients(self) -> bool:
        """Whether the method may read or replace the gradients before the optimizer's step."""
        return self._driver.may_average_gradients

    @property
    def length_ratio(self) -> float:
        """See `SessionDriver.length_ratio`."""
        return self._driver.length_ratio

    def before_forward(self, module: torch.nn.Module) -> None:
        """Write the weights that a forward pass needs to the parameters.

        Any rank may call this alone, as well as `before_backward`, `before_access` and `loading`.
        """
        if self._edits:
            self._edits.before_forward(module)

    def before_backward(self) -> None:
        if self._edits:
            self._edits.before_backward()

    def before_access(self) -> None:
        """Write the shared model to the parameters, if there is one."""
        if self._edits:
            self._edits.switch_to_shared()

    @contextlib.contextmanager
    def loading(self) -> Iterator[None]:
        self.before_access()
        self._loads.before_load()
        versions = [parameter._version for parameter in self.replica.parameters.values()]
        with contextlib.ExitStack() as stack:
            if self._edits:
                stack.enter_context(
                    self._edits.ignoring_operations(lambda: self._loads.changed_nothing)
                )
            yield
            self._loads.after_load(
                has_written=versions != [p._version for p in self.replica.parameters.values()]
            )

    def freeze(self, ids: Collection[int]) -> None:
        """Drop the pending updates of parameters that are no longer trained."""
        if self._edits:
            parameters = enumerate(self.replica.parameters.values())
            self._edits.freeze(index for index, parameter in parameters if id(parameter) in ids)

    def take_unsent_updates(self) -> dict[int, torch.Tensor]:
        """Apply any pending edits, and return the updates that remain, by the parameters' ids."""
        lookahead = self._driver.lookahead
        if lookahead is None or not self.uses_shared_model:
            return {}
        lookahead.edits.before_step()
        lookahead.edits.commit_pending()
        lookahead.edits.cancel_step()
        lookahead.edits.switch_to_shared()
        return lookahead.state.unsent_updates()

    def add_unsent_updates(self, updates: dict[int, torch.Tensor]) -> None:
        """Let the rounds send the updates of an earlier sync that this sync replaces."""
        if self._driver.lookahead:
            self._driver.lookahead.state.add_unsent_updates(updates)

    def after_backward(self, loss: torch.Tensor | None, is_reduced: bool) -> None:
        """Average the gradients if the site has just done so, and the method requires it."""
        if loss is not None and MethodFlag.LOSS in self.method:
            self._losses.append(loss)
        self.reductions += is_reduced
        if self.stage == StepStage.IDLE:
            self.stage = StepStage.COMPUTED
        if is_reduced and self._driver.may_average_gradients and self.stage != StepStage.BEGUN:
            self._begin_step()
        if self._edits:
            self._edits.after_backward(is_reduced)

    def before_step(self, may_be_overwritten: bool = False) -> None:
        self._is_updating = True
        if self._edits:
            self._edits.before_step(may_be_overwritten)

    def note_skip(self) -> None:
        """Note that the next step stands for one that the script has skipped."""
        if self._comparison:
            self._comparison.note_skip()

    def cancel_step(self) -> None:
        self._is_updating = False
        if self._edits:
            self._edits.cancel_step()

    def after_step(self, optimizer: torch.optim.Optimizer) -> None:
        self._gradients = self._sampler.gradients()
        self._collectives.sync_points += 1
        self.replica.follow(optimizer)
        if self.stage == StepStage.COMPUTED:
            self._driver.submit_gradients(self._take_loss())
        self._is_updating = False
        used_shared_model = self.uses_shared_model
        is_edited = self._driver.after_step()
        if used_shared_model:  # `auto` never returns to synchronous training
            self._driver.may_average_gradients = False
        self.stage = StepStage.IDLE
        self.steps += 1
        self.reductions = 0
        may_lack_edit = self._comparison and self._comparison.after_step(self.steps, is_edited)
        if self._edits and self.steps % INTERVAL == 0 and any(self._ranks.gather(may_lack_edit)):
            self._edits.follow_first_site(self._collectives)
            if self._ranks.rank == 0:
                self._driver.session._forget_checksums()
        self._loads.after_step()

    def after_idle_step(self, is_wrapped: bool) -> None:
        """Accept a step without new gradients, such as an outer optimizer's. Does not communicate.

        If the script has dropped the DDP wrapper, its steps are not checked or synchronized, as
        with DDP.
        """
        self._is_updating = False
        if self._edits and is_wrapped:
            self._edits.after_idle_step()
        new = self._sampler.gradients().float()
        if not new.any():
            return
        old = self._gradients.to(new)
        if is_wrapped and new @ old <= _SAME_DIRECTION * new.norm() * old.norm():
            raise ConfigError(UNSEEN_BACKWARD)
        self._loads.accept_as_trained()

    @contextlib.contextmanager
    def averaged(self) -> Iterator[None]:
        """Replace the parameters with their average over the sites for the duration of a block."""
        if self.stage == StepStage.AVERAGED:
            # All sites may have skipped the step, as on an overflow.
            self._driver.after_step()
        elif self.stage == StepStage.BEGUN:
            raise ConfigError("averaged_model() cannot begin between backward() and its step")
        self.before_access()
        with contextlib.ExitStack() as stack:
            if self._edits:
                stack.enter_context(self._edits.ignoring_operations())
            stack.callback(WeightSnapshot(self.replica).restore)
            stack.callback(self.before_access)  # after a pass in the block
            if MethodFlag.LOOKAHEAD not in self.method:
                self._driver.load_average()
            with self._loads.ignored():
                yield

    def finish(self) -> float:
        """Return how far the sites' final weights are apart, as `compare_final_weights` does."""
        self.cancel_step()  # the script may have caught an exception of its optimizer
        self.before_access()
        self._warn_if_lagging()
        distance = compare_final_weights(self._collectives, self._loads.final_samples())
        if self._comparison:
            self._comparison.finish(distance)
        return distance

    def was_replaced(self) -> bool:
        """Return whether a load has made the method's state obsolete. Does not communicate."""
        return not self.uses_shared_model and self._loads.have_replaced_weights()

    def before_save(self) -> None:
        """Write any shared model to the parameters. Warn if they lack much of the sites' training.

        Any rank may call this alone.
        """
        if self._edits:
            self._edits.switch_to_shared()
            if self.steps > self._saved_step + 1:  # otherwise it is a moving average
                self._warn_if_lagging()
            self._saved_step = self.steps
        elif self._comparison:
            self._comparison.warn_if_far()

    def describe_plan(self) -> str:
        """On the first rank of a site, return what the method currently does."""
        name = self._collectives.network.settings.method.partition("(")[0]
        plan = self._driver.session.stats().get("plan", {})
        period = plan.get("period") or self.progress()["period"]
        interval = "in every step" if period <= 1 else f"every {period:,.0f} steps"
        keeps_up = 0 < (plan.get("all_reduce_steps") or 0) < _BACKWARD_FRACTION
        note = ", although plain DDP would keep up on this link" if keeps_up else ""
        if plan.get("bits"):
            return f"{name} sends {plan['bits']:.2g} bits per parameter {interval}{note}"
        if plan or (
            MethodFlag.EQUAL_WEIGHTS in self.method and MethodFlag.GRADIENTS in self.method
        ):
            return f"{name} averages gradients in every step{note}"
        return (
            f"{name} averages the sites {interval}" if period else f"{name} has no global average"
        )

    def progress(self) -> dict[str, float]:
        """On the first rank of a site, return the session's counters."""
        counters = self._driver.session.progress()
        return counters | {"bytes": counters["bytes"] + self._driver.model.operations.sent_bytes}

    def close(self) -> None:
        """Disconnect. Any rank may call this alone."""
        self._driver.close()
        if self._comparison:
            self._comparison.close()

    def _warn_if_lagging(self) -> None:
        """Warn once if the shared model lacks a large part of the sites' updates.

        The estimate assumes that the sites' unsent updates are independent, which makes their mean
        shortest.
        """
        lookahead = self._driver.lookahead
        if lookahead is None or not self._may_warn_of_lag or self.steps < _MIN_JUDGED_STEPS:
            return
        if lookahead.state.lag() / math.sqrt(len(self._collectives.network.sites)) > _MAX_LAG:
            self._may_warn_of_lag = False
            warn(
                f"after {self.steps} steps, a large part of the updates has not been sent, so a "
                "model that is saved now may be much worse than the logged loss says. The gap "
                "closes with more steps, a learning rate that decays to zero, or a faster link"
            )

    def _begin_step(self) -> None:
        self._collectives.sync_points += 1
        if self.stage == StepStage.AVERAGED:  # the script accumulates, or has skipped its step
            self._driver.after_step()
            self._collectives.sync_points += 1
        flags = self._driver.submit_gradients(self._take_loss())
        if flags is None or StepFlag.GRADIENT_EXCLUDED in flags:
            for gradient in self.replica.gradients().values():
                gradient.fill_(math.nan)  # as with DDP, so that all sites skip the step
            self.reductions = 0  # the next step does not accumulate these passes
        is_averaged = flags is None or StepFlag.NEW_GRADIENTS in flags
        self.stage = StepStage.AVERAGED if is_averaged else StepStage.BEGUN
        if self.stage == StepStage.BEGUN:
            self._end_synchronous_training()

    def _end_synchronous_training(self) -> None:
        if self._driver.lookahead:
            self._driver.lookahead.edits.end_synchronous_training()
            if self._is_updating:  # the backward pass is that of a closure
                self.before_step()

    def _take_loss(self) -> float:
        """Return the site's mean loss: NaN if it is not needed, and infinity if not finite."""
        if not self._losses:
            return math.nan
        total = torch.tensor([sum(map(float, self._losses))], dtype=torch.float64, device="cpu")
        self._losses = []
        loss = float(self._ranks.sum(total)) / self._ranks.size
        return loss if math.isfinite(loss) else math.inf
