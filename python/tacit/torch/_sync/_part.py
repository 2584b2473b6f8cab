"""Synchronizes the parameters of one optimizer between the sites."""

import contextlib
import enum
import math
from collections.abc import Iterable, Iterator

import torch

from ..._errors import ConfigError
from ..._ffi._native import MethodFlag, StepFlag
from ..._session import method_flags
from .._job._collectives import Collectives
from .._job._copies import copy_weights
from .._replica import _shards
from .._replica._ranks import Ranks
from .._replica._replica import Replica
from ._comparison import Comparison, compare_final_weights
from ._driver import Driver
from ._snapshot import Snapshot

UNSEEN_BACKWARD = (
    "an optimizer has taken a step with gradients from a backward pass that tacit has not seen, so "
    "it cannot synchronize the sites. Compute them with backward(), outside of CUDA graphs"
)
_SAMPLED_TENSORS = 8
_SAMPLED_ELEMENTS = 128  # of each
_SAME_DIRECTION = 0.7  # a cosine; optimizers may change the gradients in place


class Stage(enum.Enum):
    """The progress of a step."""

    IDLE = enum.auto()  # no gradients since the last step, so a further one does not count
    COMPUTED = enum.auto()
    BEGUN = enum.auto()  # the session's step has begun, and has left the gradients alone
    AVERAGED = enum.auto()  # it has replaced them


class _Load(enum.Enum):
    """What `load_state_dict` has overwritten last, since the previous step."""

    NOTHING = enum.auto()
    TRAINED_WEIGHTS = enum.auto()
    OTHER_WEIGHTS = enum.auto()  # such as a moving average that the script has evaluated


class Part:
    """Has its own session, so that a round never changes weights that another loss still needs.

    All ranks of the job call each method together, unless noted.

    Attributes:
        replica: The parameters and their optimizer.
        ids: The identities of the parameters.
        stage: That of the current step.
        steps: The completed steps.
    """

    def __init__(
        self, replica: Replica, ranks: Ranks, collectives: Collectives, first_step_s: float
    ) -> None:
        settings = collectives.network.settings
        self.replica = replica
        self.ids = set(map(id, replica.parameters.values()))
        self.stage = Stage.COMPUTED
        self.steps = 0
        self._ranks = ranks
        self._collectives = collectives
        self._method = method_flags(settings.method, settings.steps_per_epoch)
        self._losses: list[torch.Tensor] = []
        self._load = _Load.NOTHING
        parameters = list(replica.parameters.values())
        self._sampled = parameters[:: -math.ceil(len(parameters) / _SAMPLED_TENSORS)]
        self._initial = self._fingerprint()
        self._trained = self._initial
        self._replaced = self._initial  # by the first load since the latest step
        self._gradients = self._sample_gradients()  # of the latest step
        self._comparison = Comparison(collectives, replica) if ranks.rank == 0 else None
        self._driver = Driver(replica, ranks, collectives, self._method, first_step_s)

    def after_backward(self, loss: torch.Tensor | None, is_reduced: bool) -> None:
        """Average the gradients if the site has just done so, and the method requires it."""
        if loss is not None and MethodFlag.LOSS in self._method:
            self._losses.append(loss)
        if self.stage == Stage.IDLE:
            self.stage = Stage.COMPUTED
        if not (is_reduced and self._driver.precedes_optimizer) or self.stage == Stage.BEGUN:
            return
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

    def after_step(self, optimizer: torch.optim.Optimizer) -> None:
        self._gradients = self._sample_gradients()
        self._collectives.clock += 1
        self.replica.follow(optimizer)
        if self.stage == Stage.COMPUTED:
            self._driver.before_step(self._take_loss())
        self._driver.after_step()
        if self.stage == Stage.BEGUN and MethodFlag.LOOKAHEAD in self._method:
            self._driver.precedes_optimizer = False  # `auto` never returns to synchronous training
        self.stage = Stage.IDLE
        self.steps += 1
        self._load = _Load.NOTHING
        self._trained = self._fingerprint()
        if self._comparison:
            self._comparison.after_step(self.steps)

    def after_idle_step(self, is_wrapped: bool) -> None:
        """Accept a step without new gradients, such as an outer optimizer's. Does not communicate.

        If the script has dropped the DDP wrapper, any step is its own business, as with DDP.
        """
        new = self._sample_gradients().float()
        if not new.any():
            return
        old = self._gradients.to(new)
        if is_wrapped and new @ old <= _SAME_DIRECTION * new.norm() * old.norm():
            raise ConfigError(UNSEEN_BACKWARD)
        self._trained = self._fingerprint()

    @contextlib.contextmanager
    def averaged(self) -> Iterator[None]:
        """Replace the parameters with their average over the sites for the duration of a block."""
        if self.stage == Stage.AVERAGED:  # all sites may have skipped the step, as on an overflow
            self._driver.after_step()
        elif self.stage == Stage.BEGUN:
            raise ConfigError("averaged_model() cannot begin between backward() and its step")
        load = self._load
        own = Snapshot(self.replica)
        try:
            if MethodFlag.LOOKAHEAD in self._method and self._was_edited_anywhere():
                with torch.no_grad():  # the shared model lacks the script's change
                    copy_weights(self._collectives, list(self.replica.parameters.values()))
            else:
                self._driver.load_average()
            yield
        finally:
            own.restore()
            self._load = load  # the end of the block has undone its loads

    def finish(self) -> float:
        """Return how far the sites' final weights are apart, as `compare_final_weights` does."""
        final = self._fingerprint() if self._load == _Load.NOTHING else self._replaced
        if final.is_meta or final.shape != self._trained.shape:
            final = self._trained  # the script has freed or resized them
        samples = [self._initial, self._trained, final]
        distance = compare_final_weights(self._collectives, samples)
        if self._comparison:
            self._comparison.finish(distance, self.steps, MethodFlag.LOOKAHEAD in self._method)
        return distance

    def before_load(self) -> None:
        """Note that the script loads weights. Any rank may call this alone."""
        if self._load == _Load.NOTHING:
            self._replaced = self._fingerprint()
        self._load = _Load.TRAINED_WEIGHTS if self._is_as_trained() else _Load.OTHER_WEIGHTS

    def was_replaced(self) -> bool:
        """Return whether the script continues from loaded weights. Does not communicate."""
        if self._load == _Load.OTHER_WEIGHTS:
            return not self._is_as_trained()
        return self._load == _Load.TRAINED_WEIGHTS

    def before_save(self) -> None:
        """Warn if the weights are unlike the other sites'. Any rank may call this alone."""
        if self._comparison:
            self._comparison.warn_if_far()

    def describe_plan(self) -> str:
        """On the first rank of a site, return the latest choice of `auto`, if any."""
        plan = self._driver.session.stats().get("plan")
        if not plan:
            return ""
        if not plan["bits"]:
            return "averaged gradients"
        return f"{plan['bits']:.2g} bits per parameter with a period of {plan['period']}"

    def close(self) -> None:
        """Disconnect. Each site keeps its weights. Any rank may call this alone."""
        self._driver.close()
        if self._comparison:
            self._comparison.close()

    def _was_edited_anywhere(self) -> bool:
        """Return whether any rank has changed its weights since the latest step."""
        was_edited = self.was_replaced() or not self._is_as_trained()
        return any(self._collectives.gather("a check for changed weights", was_edited))

    def _take_loss(self) -> float:
        """Return the site's mean loss: NaN if it is not needed, and infinity if not finite."""
        if not self._losses:
            return math.nan
        own = torch.tensor([sum(map(float, self._losses))], dtype=torch.float64, device="cpu")
        self._losses = []
        loss = float(self._ranks.sum(own)) / self._ranks.size
        return loss if math.isfinite(loss) else math.inf

    def _fingerprint(self) -> torch.Tensor:
        return _join([_first_elements(parameter) for parameter in self._sampled])

    def _sample_gradients(self) -> torch.Tensor:
        return _join(
            torch.zeros_like(_first_elements(parameter))
            if parameter.grad is None or parameter.grad.is_sparse
            else _first_elements(parameter.grad)
            for parameter in self._sampled
        )

    def _is_as_trained(self) -> bool:
        return torch.equal(self._fingerprint().to(self._trained), self._trained)


def _first_elements(tensor: torch.Tensor) -> torch.Tensor:
    return _shards.local(tensor).detach().reshape(-1)[:_SAMPLED_ELEMENTS]


def _join(tensors: Iterable[torch.Tensor]) -> torch.Tensor:
    first, *others = tensors
    return torch.cat([first, *(one.to(first.device) for one in others)])
