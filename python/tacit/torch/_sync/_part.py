"""Synchronizes the parameters of one optimizer between the sites."""

import contextlib
import enum
import math
from collections.abc import Iterator

import torch

from ..._errors import ConfigError
from ..._ffi._native import MethodFlag, StepFlag
from ..._session import method_flags
from .._job._collectives import Collectives
from .._replica._ranks import Ranks
from .._replica._replica import Replica
from ._comparison import Comparison, compare_final_weights
from ._driver import Circumstances, Driver
from ._exchange import Exchange
from ._loads import Loads
from ._reports import INTERVAL
from ._sampler import Sampler
from ._snapshot import Snapshot

UNSEEN_BACKWARD = (
    "an optimizer has taken a step with gradients from a backward pass that tacit has not seen, so "
    "it cannot synchronize the sites. Compute them with backward(), outside of CUDA graphs"
)
_SAME_DIRECTION = 0.7  # a cosine; optimizers may change the gradients in place


class Stage(enum.Enum):
    """The progress of a step."""

    IDLE = enum.auto()  # no gradients since the last step, so a further one does not count
    COMPUTED = enum.auto()
    BEGUN = enum.auto()  # the session's step has begun, and has left the gradients alone
    AVERAGED = enum.auto()  # it has replaced them


class Part:
    """Has its own session, so that a round never changes weights that another loss still needs.

    If the method has a shared model, the parameters are the site's own only from a training pass
    until the optimizer's step. If any site keeps its state in host memory, that exchange would take
    too long, and they become the shared model only when the script evaluates, saves or loads,
    unless it turns out to edit them.

    All ranks of the job call each method together, unless noted.

    Attributes:
        replica: The parameters and their optimizer.
        ids: The identities of the parameters.
        stage: That of the current step.
        steps: The completed steps.
        method: The properties of the job's method.
        has_equal_weights: Whether the sites are certain to compute gradients at the same weights.
    """

    def __init__(
        self, replica: Replica, ranks: Ranks, collectives: Collectives, circumstances: Circumstances
    ) -> None:
        settings = collectives.network.settings
        self.replica = replica
        self.ids = set(map(id, replica.parameters.values()))
        self.stage = Stage.COMPUTED
        self.steps = 0
        self.method = method_flags(settings.method, settings.steps_per_epoch)
        self.has_equal_weights = circumstances.needs_equal_weights or (
            MethodFlag.EQUAL_WEIGHTS in self.method and MethodFlag.LOOKAHEAD not in self.method
        )
        self._ranks = ranks
        self._collectives = collectives
        self._losses: list[torch.Tensor] = []
        self._sampler = Sampler(list(replica.parameters.values()))
        self._loads = Loads(self._sampler)
        self._gradients = self._sampler.gradients()  # of the latest step
        self._driver = Driver(replica, ranks, collectives, self.method, circumstances)
        self._exchange: Exchange | None = None  # not while `auto` averages gradients
        self._comparison: Comparison | None = None
        if ranks.rank == 0:
            self._comparison = Comparison(collectives, replica, self._driver.model.checksums)
        if not self._driver.precedes_optimizer:
            self._begin_exchange()

    @property
    def has_shared_model(self) -> bool:
        """Whether the sites take their own steps, and return to a shared model after each."""
        return self._exchange is not None

    @property
    def needs_gradients(self) -> bool:
        """Whether the method may read or replace them before the optimizer's step."""
        return self._driver.precedes_optimizer

    def before_forward(self, module: torch.nn.Module) -> None:
        """Any rank may call this alone, like the next three."""
        if self._exchange:
            self._exchange.before_forward(module)

    def before_backward(self) -> None:
        if self._exchange:
            self._exchange.before_backward()

    def before_access(self) -> None:
        """Show the shared model, if there is one."""
        if self._exchange:
            self._exchange.show_shared()

    def before_load(self) -> None:
        self._loads.before_load(self.before_access)

    def after_backward(self, loss: torch.Tensor | None, is_reduced: bool) -> None:
        """Average the gradients if the site has just done so, and the method requires it."""
        if loss is not None and MethodFlag.LOSS in self.method:
            self._losses.append(loss)
        if self.stage == Stage.IDLE:
            self.stage = Stage.COMPUTED
        if is_reduced and self._driver.precedes_optimizer and self.stage != Stage.BEGUN:
            self._begin_step()
        if self._exchange:
            self._exchange.after_backward(is_reduced)

    def before_step(self) -> None:
        if self._exchange:
            self._exchange.before_step()

    def cancel_step(self) -> None:
        if self._exchange:
            self._exchange.cancel_step()

    def after_step(self, optimizer: torch.optim.Optimizer) -> None:
        self._gradients = self._sampler.gradients()
        self._collectives.clock += 1
        self.replica.follow(optimizer)
        if self.stage == Stage.COMPUTED:
            self._driver.before_step(self._take_loss())
        model = self._driver.model
        if self._exchange is None:
            self._driver.after_step()
            if model.state and model.state.has_committed:
                self._begin_exchange()
        else:
            if model.commit_edits(self._loads.take_rollback(self.steps)) and self._comparison:
                self._comparison.is_edited = True
            self._driver.after_step(shows_shared=self._exchange.is_eager)
            self._driver.precedes_optimizer = False  # `auto` never returns to synchronous training
        self.stage = Stage.IDLE
        self.steps += 1
        self._compare_sites()
        if self._exchange:
            self._exchange.after_step()
        self._loads.after_step()

    def after_idle_step(self, is_wrapped: bool) -> None:
        """Accept a step without new gradients, such as an outer optimizer's. Does not communicate.

        If the script has dropped the DDP wrapper, any step is its own business, as with DDP.
        """
        if self._exchange and is_wrapped:
            self._exchange.after_step()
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
        if self.stage == Stage.AVERAGED:  # all sites may have skipped the step, as on an overflow
            self._driver.after_step()
        elif self.stage == Stage.BEGUN:
            raise ConfigError("averaged_model() cannot begin between backward() and its step")
        self.before_access()
        own = Snapshot(self.replica)
        try:
            if MethodFlag.LOOKAHEAD not in self.method:
                self._driver.load_average()
            with self._loads.ignored():
                yield
        finally:
            self.before_access()  # after a pass in the block
            own.restore()

    def finish(self) -> float:
        """Return how far the sites' final weights are apart, as `compare_final_weights` does."""
        self.before_access()
        distance = compare_final_weights(self._collectives, self._loads.final_samples())
        if self._comparison:
            self._comparison.finish(distance)
        return distance

    def was_replaced(self) -> bool:
        """Return whether a load has made the method's state obsolete. Does not communicate."""
        is_edit = self._exchange is not None
        return not is_edit and self._loads.have_replaced_weights()

    def before_save(self) -> None:
        """Show the shared model, or else warn if the weights are unlike the other sites'.

        Any rank may call this alone.
        """
        if self._exchange:
            self._exchange.show_shared()
        elif self._comparison:
            self._comparison.warn_if_far()

    def describe_plan(self) -> str:
        """On the first rank of a site, return what the method currently does."""
        name = self._collectives.network.settings.method.partition("(")[0]
        plan = self._driver.session.stats().get("plan", {})
        period = plan.get("period") or self.progress()["period"]
        interval = "in every step" if period <= 1 else f"every {period:,.0f} steps"
        if plan.get("bits"):
            return f"{name} sends {plan['bits']:.2g} bits per parameter {interval}"
        if plan or (
            MethodFlag.EQUAL_WEIGHTS in self.method and MethodFlag.GRADIENTS in self.method
        ):
            return f"{name} averages gradients in every step"
        return (
            f"{name} averages the sites {interval}" if period else f"{name} has no global average"
        )

    def progress(self) -> dict[str, float]:
        """On the first rank of a site, return the session's counters."""
        return self._driver.session.progress()

    def close(self) -> None:
        """Disconnect. Any rank may call this alone."""
        self._driver.close()
        if self._comparison:
            self._comparison.close()

    def _compare_sites(self) -> None:
        """After a step, exchange any reports, and make edits exact if a site has missed one."""
        exchange, comparison = self._exchange, self._comparison
        if comparison:
            comparison.after_step(self.steps, bool(exchange and exchange.has_missed_edit))
        if exchange and not exchange.is_eager and self.steps % INTERVAL == 0:
            exchange.is_eager = any(self._ranks.gather(comparison and comparison.has_missed_edit))

    def _begin_step(self) -> None:
        self._collectives.clock += 1
        if self.stage == Stage.AVERAGED:  # the script accumulates, or has skipped its step
            self._driver.after_step()
            self._collectives.clock += 1
        flags = self._driver.before_step(self._take_loss())
        if flags is None or StepFlag.GRADIENT_EXCLUDED in flags:
            for gradient in self.replica.gradients().values():
                gradient.fill_(math.nan)  # as with DDP, so that all sites skip the step
        is_averaged = flags is None or StepFlag.NEW_GRADIENTS in flags
        self.stage = Stage.AVERAGED if is_averaged else Stage.BEGUN
        if self.stage == Stage.BEGUN:
            self._begin_exchange()

    def _begin_exchange(self) -> None:
        if MethodFlag.LOOKAHEAD in self.method and self._exchange is None:
            self._exchange = Exchange(
                self.replica, self._driver.model, self._collectives, self._sampler
            )

    def _take_loss(self) -> float:
        """Return the site's mean loss: NaN if it is not needed, and infinity if not finite."""
        if not self._losses:
            return math.nan
        own = torch.tensor([sum(map(float, self._losses))], dtype=torch.float64, device="cpu")
        self._losses = []
        loss = float(self._ranks.sum(own)) / self._ranks.size
        return loss if math.isfinite(loss) else math.inf
