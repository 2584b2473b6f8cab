"""Runs a session's rounds in the script's optimizer steps, on its training thread."""

import itertools
import math
import re
from collections.abc import Callable
from typing import NamedTuple

import torch

from ..._errors import Error, PeerLostError, TimeoutError, warn
from ..._ffi._native import MethodFlag, StepFlag
from ..._session import Session
from .._dense._operations import OperationRunner
from .._device._kernels import MAX_THREADS
from .._device._stopwatch import Stopwatch
from .._job._collectives import END_OF_PROBE, Collectives
from .._job._network import JobNetwork
from .._replica import _shards
from .._replica._decay import DecayEstimator
from .._replica._optimizers import is_adaptive
from .._replica._ranks import SiteRanks
from .._replica._replica import ModelReplica, find_unused
from ._loads import LoadTracker
from ._model import Lookahead, SiteModel, check_layout
from ._snapshot import WeightSnapshot

# After a round has waited this long, a peer that is in a collective counts as the cause.
_STALL_S = 10
_SHARE_RESOLUTION = 1 << 16


class StartConditions(NamedTuple):
    """What tacit has observed of the script by the time that a session starts."""

    step_s: float  # the time of the preceding step
    needs_equal_weights: bool  # whether the forward pass needs the same weights on all sites
    optimizers_differ: bool  # whether an earlier session has left different optimizer states


class SessionDriver:
    """Takes one step of the session for each step of the script.

    All ranks of the site call each method together, unless noted. The site's first rank runs the
    session, and the other ranks meanwhile serve the session's accesses to the model. The
    constructor connects the sites.

    Args:
        replica: The parameters and their optimizer.
        ranks: The ranks of this site.
        collectives: Runs the collectives between sites. The driver watches them while it waits for
            a round, because a site that is stuck in a collective cannot take its step.
        method: The properties of the job's method.
        conditions: The step time and the needs of the script, with which the session starts.
        loads: Follows the script's calls of `load_state_dict`.

    Attributes:
        session: The library's session, which only the site's first rank starts.
        model: Gives the session access to the script's tensors.
        lookahead: The shared model and the related state, or None if the method never uses a shared
            model. With `auto`, it exists even while the sites average gradients.
        may_average_gradients: Whether the method may still average gradients. If so, the session's
            step begins before the optimizer's. `OptimizerSync` clears this attribute once `auto`
            has ended synchronous training.
        length_ratio: How many times longer the site's gradient is than the mean of all sites'
            gradients. It stays 1 if the method makes no estimate, or if the optimizer ignores the
            length of a gradient.
    """

    def __init__(
        self,
        replica: ModelReplica,
        ranks: SiteRanks,
        collectives: Collectives,
        method: MethodFlag,
        conditions: StartConditions,
        loads: LoadTracker,
    ) -> None:
        settings = collectives.network.settings
        has_adaptive_optimizer = replica.has_moments
        if MethodFlag.LOOKAHEAD in method:  # otherwise a probe is not worth its cost
            has_adaptive_optimizer = _probe_optimizer(replica, collectives)
        self.session = Session(
            settings.method,
            steps=settings.steps,
            steps_per_epoch=settings.steps_per_epoch,
            batch_size=_weight_of_site(collectives.network),
            timeout_s=collectives.timeout_s,
            adaptive_optimizer=has_adaptive_optimizer,
            embeddings=replica.embeddings,
            threads=min(torch.get_num_threads(), MAX_THREADS),
        )
        self.session._set(
            {
                "equal_weights": int(conditions.needs_equal_weights),
                "optimizers_differ": int(conditions.optimizers_differ),
            }
        )
        self.session._warn = lambda message: warn(_in_terms_of_sites(message))
        self.may_average_gradients = MethodFlag.GRADIENTS in method
        self.length_ratio = 1.0
        self._has_adaptive_optimizer = has_adaptive_optimizer
        self._replica = replica
        self._ranks = ranks
        self._collectives = collectives
        check_layout(replica.module, ranks)
        self.lookahead: Lookahead | None = None
        if MethodFlag.LOOKAHEAD in method:
            network = collectives.network
            self.lookahead = Lookahead(
                replica, ranks, loads, len(network.sites), network.machine_settings.state_location
            )
        operations = OperationRunner(replica, ranks, collectives)
        self._is_direct = collectives.network.is_direct and MethodFlag.DENSE in method
        if self._is_direct:
            operations.connect()
        self.model = SiteModel(replica, ranks, self.lookahead, operations)
        self._stopwatch = Stopwatch(self.model.device)
        self._loss = math.nan
        self._is_updating = False  # the session awaits the optimizer's step
        self._unmeasured_s = conditions.step_s
        self._call_begin_s = 0.0
        self._waited_s = 0.0  # the total of all waits at the end of this session's last call
        self._run_on_first_rank(self._start)
        if self.lookahead:
            self.lookahead.edits.refresh_if_stale()
        self._stopwatch.start()

    def submit_gradients(self, loss: float) -> StepFlag | None:
        """Pass the gradients to the session, which replaces them if the method requires it.

        Return the step's flags, or None if the gradients are unusable. `loss` is NaN if it is
        unknown, and infinite if it is not finite.
        """
        self._loss = loss
        if not self.may_average_gradients:
            return StepFlag(0)
        parameters = self._replica.parameters.values()
        is_valid = any(p.grad is not None for p in parameters) and not math.isinf(loss)
        missing = [p for p in parameters if p.grad is None or not is_valid]
        frozen = [p for p in parameters if p.grad is None and not p.requires_grad]
        flags = self._run_on_first_rank(lambda: self._begin_step(is_valid))
        if self.lookahead:
            self.lookahead.edits.refresh_if_stale()
        self._stopwatch.start()
        if flags is None:
            self._replica.drop_gradients()
        elif StepFlag.NEW_GRADIENTS in flags:
            # Even zeros would apply momentum and weight decay.
            self._replica.drop_gradients([*frozen, *self._find_unused()])
        else:
            self._replica.drop_gradients(missing)
        return flags

    def after_step(self) -> bool:
        """Apply the round that is due, and send the next one. Return whether there were edits."""
        self.model.check_replicas()
        weight_decays = self.model.weight_decays()
        self.model.refresh()
        lookahead = self.lookahead
        is_edited = lookahead is not None and lookahead.edits.commit_pending()
        try:
            flags, self.length_ratio = self._run_on_first_rank(
                lambda: (self._end_step(weight_decays), self._estimate_length_ratio())
            )
        finally:  # after a failure, the script may yet save the weights
            self._stopwatch.start()  # so that the plan charges a pass without a round to its step
            if lookahead:
                if lookahead.passes.has_ended_synchronous_training:
                    lookahead.edits.end_synchronous_training()
                lookahead.edits.after_step()
        if StepFlag.RESTORED in flags:
            self._replica.masters.reset_optimizer()
        return is_edited

    def load_average(self) -> None:
        """Replace the weights with their average. The caller must restore them before a step."""
        self._run_on_first_rank(self.session.average_model)
        average = WeightSnapshot(self._replica)
        self._run_on_first_rank(self.session.restore_model)
        average.restore()

    def close(self) -> None:
        """Disconnect. Any rank may call this alone."""
        self.session.close()

    def _find_unused(self) -> list[torch.Tensor]:
        """After an average of the gradients, return the parameters that no site has used."""
        unused = find_unused(
            [_shards.local(gradient) for gradient in self._replica.gradients().values()]
        )
        if self._replica.is_sharded:
            votes = self._ranks.sum(torch.tensor(unused, dtype=torch.int32, device="cpu"))
            unused = (votes == self._ranks.size).tolist()
        return list(itertools.compress(self._replica.parameters.values(), unused))

    def _run_on_first_rank[Result](self, function: Callable[[], Result]) -> Result:
        """Call a function on the site's first rank, and return its result on all."""
        return self.model.run_on_first_rank(lambda: self._call(function))

    # The following methods run only on the site's first rank.

    def _call[Result](self, function: Callable[[], Result]) -> Result:
        """Call a function, count its waits for rounds, and reword its errors in terms of sites."""
        self._call_begin_s = self.model.idle_clock()
        try:
            return function()
        except Error as error:
            if isinstance(error.__cause__, Error):  # from `_on_wait`
                raise error.__cause__ from None
            if isinstance(error, PeerLostError):
                self._collectives.network.await_cause()
            message = _in_terms_of_sites(str(error))
            if isinstance(error, TimeoutError):
                message += ". The limit is the timeout of DDP's process group"
            raise type(error)(message) from error.__cause__
        finally:
            self._collectives.waits.rounds_s += max(0, self.model.idle_clock() - self._call_begin_s)
            self._waited_s = self._collectives.waits.total_s

    def _start(self) -> None:
        network = self._collectives.network
        self.session._set_job(network.job, [ranks[0] for ranks in network.sites])
        self.model.attach(self.session, self._is_direct)
        self.session._start_polling(self._on_wait)

    def _begin_step(self, is_valid: bool) -> StepFlag | None:
        """Return the step's flags, or None if it is over without an update."""
        # Exclude other waits for the link, or larger messages would seem to fit ever better.
        waited_s = self._collectives.waits.total_s - self._waited_s
        self.session._set_step_time(self._stopwatch.stop(self._unmeasured_s - waited_s))
        self._unmeasured_s = 0
        self.session._reserve_link(self._collectives.network.reserved_link)
        self.session._set_timeout(self._collectives.timeout_s)  # the script may have changed it
        self._is_updating = self.session.begin_step(self._replica.lr, self._loss, valid=is_valid)
        return self.session.step_flags if self._is_updating else None

    def _end_step(self, weight_decays: list[float]) -> StepFlag:
        if not self.may_average_gradients:
            self._begin_step(is_valid=not math.isinf(self._loss))
        elif self._is_updating:  # the script may have set it since the backward pass
            self.session._set_lr(self._replica.lr)
        if self._is_updating:
            self._is_updating = False
            self.session.set_weight_decay(weight_decays)
            self.session.end_step()
        self._collectives.check()
        return self.session.step_flags

    def _estimate_length_ratio(self) -> float:
        return 1.0 if self._has_adaptive_optimizer else self.session._length_ratio()

    def _on_wait(self) -> None:
        self.model.keep_alive()
        self._collectives.check(is_stalled=self.model.idle_clock() > self._call_begin_s + _STALL_S)


def _probe_optimizer(replica: ModelReplica, collectives: Collectives) -> bool:
    """Return whether the optimizer is adaptive. Collective across the job.

    An optimizer's step may call collectives, so a probe that fails on only some ranks would leave
    the others waiting. The final collective turns that into a ConfigError. It also covers the
    probe of the weight decay, which is tried here once because training repeats it unchecked.
    """
    has_adaptive_optimizer = is_adaptive(replica)
    DecayEstimator(replica, warns=False).after_step()
    collectives.run(END_OF_PROBE)
    return has_adaptive_optimizer


def _weight_of_site(network: JobNetwork) -> int:
    """Return an integer that is proportional to this site's share of the batch."""
    if network.machine_settings.batch_share is None:
        return len(network.sites[network.site])
    return math.ceil(_SHARE_RESOLUTION * network.batch_shares[network.site])


def _in_terms_of_sites(message: str) -> str:
    """Reword an error or a warning of the session, whose ranks are the sites."""
    return re.sub(r"\brank(s? \d)", r"site\1", message)
