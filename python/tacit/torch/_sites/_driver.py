"""Runs a job's rounds in the script's optimizer steps, on its training threads."""

import math
from collections.abc import Callable
from typing import Any

from ..._ffi._native import MethodFlag, Role, StepFlag
from ..._session import Session, method_flags
from .._device._stopwatch import Stopwatch
from ._backend_job import BackendJob
from ._batches import Batch, Turn
from ._gradients import GradientCheck
from ._job import Job, Progress, Result, Script
from ._model import BoundModel, Model, SiteModel
from ._preemption import Preemption
from ._random import Order
from ._reports import Reports
from ._site_job import SiteJob


class Driver:
    """Takes one step of the session for each step of the script.

    All ranks of the site call each method together, unless noted. Rank 0 runs the session, and the
    others meanwhile serve its accesses to the model.

    Attributes:
        reads_gradients: Whether the method may replace the gradients.
        precedes_optimizer: Whether the session's step begins before the optimizer's.
    """

    def __init__(self, script: Script) -> None:
        self._script = script
        self._replica = script.replica
        self._loss = math.nan
        self._is_updating = False  # the session awaits the optimizer's step
        self.reports = Reports()
        self.preemption: Preemption | None = None
        self.progress = Progress(script.state["samples"], script.batch_size)
        self.model: Model
        self._job: Job
        method = method_flags(script.method)
        if script.launch.has_backend:
            self.model = BoundModel(script, method)
            self._job = BackendJob(script, self.model)
        else:
            if MethodFlag.LOOKAHEAD in method:
                method &= ~MethodFlag.GRADIENTS  # between sites, `auto` is never synchronous
            self.model = SiteModel(script, method)
            self._job = SiteJob(script, self.model, self.reports, self._leaving_deadline_s)
        self.reads_gradients = MethodFlag.GRADIENTS in method
        self.precedes_optimizer = self.reads_gradients or script.launch.has_backend
        self._gradients = GradientCheck(script, self.reads_gradients)
        self._stopwatch = Stopwatch(self.model.device)

    @property
    def batch_size(self) -> int:
        return self.progress.batch_size

    @property
    def shared_samples(self) -> int:
        """The samples that the shared model has been trained on."""
        if self.model.step is None or self.is_finished:
            return self.progress.samples
        return min(self.progress.samples, self.model.step * self.batch_size)

    @property
    def turn(self) -> Turn:
        """This process's place among those that take whole batches from one order."""
        launch = self._script.launch
        if launch.count > 1 and not launch.has_backend:
            return Turn(launch.world.rank, launch.world.size)
        return self.progress.turn

    @property
    def is_finished(self) -> bool:
        return self.progress.is_finished

    @property
    def backend_session(self) -> Session | None:
        return self._job.session if self._script.launch.has_backend else None

    def start(self) -> None:
        """Join the job, and load its model."""
        if not self._script.launch.is_divided:
            self.preemption = Preemption(self._job.close)
        self._lead(self._job.join)

    def describe_batch(self, batch: Batch) -> None:
        if not self.is_finished:
            self._lead(lambda: self._job.describe_batch(batch))

    def fetch_order(self, own: Order) -> Order | None:
        return None if self.is_finished else self._lead(lambda: self._job.fetch_order(own))

    def before_step(self, loss: float) -> None:
        """Replace the gradients if the method requires it.

        `loss` is NaN if it is unknown, and infinite if it is not finite.
        """
        self._loss = loss
        if not self.precedes_optimizer:
            return
        is_valid = self._gradients.are_usable(self.backend_session) and not math.isinf(loss)
        missing = [p for p in self._replica.parameters.values() if p.grad is None or not is_valid]

        def begin() -> StepFlag | None:
            self._job.begin_step(self._stopwatch.stop())
            return self._job.run(lambda: self._begin_session_step(is_valid))

        flags = self._lead(begin, *[Role.GRADIENTS] if self.reads_gradients else [])
        if flags is None:
            self._replica.drop_gradients()
        elif StepFlag.NEW_GRADIENTS in flags:
            self._gradients.drop_unused()
        else:
            self._replica.drop_gradients(missing)

    def after_step(self) -> None:
        """Apply the round that is due, send the next one, and move to the job's next step."""

        def end() -> StepFlag | None:
            if not self.precedes_optimizer:
                self._job.begin_step(self._stopwatch.stop())
            flags = self._job.run(self._end_session_step)
            self._job.end_step()
            return flags

        self.model.check_replicas()
        self._reset_optimizers(self._lead(end, Role.OPTIMIZER_STATE))

    def agree(self, name: str, value: Any) -> Any:
        return self._lead(lambda: self._job.agree(name, value))

    def load_own_model(self, timeout_s: float) -> None:
        """See `Model.load_own`. The time since the last step does not count as computation."""
        self.model.load_own(timeout_s)
        self._stopwatch.start()

    def stats(self) -> dict[str, float]:
        """See `Site.stats`. Any rank may call this alone."""
        return self._job.stats() if self._script.launch.ranks.rank == 0 else {}

    def state_dict(self) -> dict[str, Any]:
        """See `Job.state_dict`. Any rank may call this alone."""
        return self._job.state_dict()

    def finish(self, ends_job: bool = False) -> None:
        """Contribute the last steps, and receive the final model."""

        def finish() -> StepFlag:
            self._job.finish(ends_job)
            return self._job.session.step_flags

        self._replica.repair_statistics()
        self._reset_optimizers(self._lead(finish) & StepFlag.RESTORED)
        self.model.keep_final()

    def close(self) -> None:
        """Leave the job. Any rank may call this alone."""
        self._job.close()
        self.model.close()
        if self.preemption:
            self.preemption.remove()
            self.preemption = None

    def _begin_session_step(self, is_valid: bool) -> StepFlag | None:
        """Return the step's flags, or None if it is over without an update."""
        session = self._job.session
        self._is_updating = session.begin_step(self._replica.lr, self._loss, valid=is_valid)
        return session.step_flags if self._is_updating else None

    def _end_session_step(self) -> StepFlag:
        if not self.precedes_optimizer:
            self._begin_session_step(is_valid=not math.isinf(self._loss))
        if self._is_updating:
            self._is_updating = False
            self._job.session.end_step()
        return self._job.session.step_flags

    def _reset_optimizers(self, flags: StepFlag | None) -> None:
        if flags and flags & (StepFlag.RESTORED | StepFlag.OPTIMIZER_RESET):
            self._replica.reset_optimizers()

    def _leaving_deadline_s(self) -> float:
        return self.preemption.deadline_s if self.preemption else 0

    def _lead(self, function: Callable[[], Result], *roles: Role) -> Result:
        """Call a function on rank 0, which may access the model and the tensors of `roles`."""
        try:
            result, self.progress = self.model.serve(
                lambda: (function(), self._job.progress()), roles
            )
        except SystemExit:
            if self.preemption:
                self.preemption.disarm()
                self.preemption = None
            raise
        self._stopwatch.start()
        return result
