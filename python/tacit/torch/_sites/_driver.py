"""Runs a job's rounds in the script's optimizer steps, on its training threads."""

import math
from collections.abc import Callable

from ..._ffi._native import Role, StepFlag
from ..._session import Session
from .._device._stopwatch import Stopwatch
from ._gradients import GradientCheck
from ._job import Progress, Result, Script, StepJob
from ._model import BoundModel, Model


class Driver:
    """Takes one step of the session for each step of the script.

    All ranks of the site call each method together, unless noted. Rank 0 runs the session, and the
    others meanwhile serve its accesses to the model.

    Attributes:
        reads_gradients: Whether the method may replace the gradients.
        precedes_optimizer: Whether the session's step begins before the optimizer's.
    """

    def __init__(self, script: Script, model: Model, job: StepJob, reads_gradients: bool) -> None:
        self._replica = script.replica
        self._job = job
        self._loss = math.nan
        self._is_updating = False  # the session awaits the optimizer's step
        self._gradients = GradientCheck(script, reads_gradients)
        self._stopwatch = Stopwatch(model.device)
        self.model = model
        self.progress = Progress(script.state["samples"], script.batch_size)
        self.reads_gradients = reads_gradients
        self.precedes_optimizer = reads_gradients

    @property
    def backend_session(self) -> Session | None:
        """The session, if it works directly on the tensors."""
        return self._job.session if isinstance(self.model, BoundModel) else None

    def start(self) -> None:
        """Join the job, and load its model."""
        self._lead(self._job.join)

    def before_step(self, loss: float) -> StepFlag | None:
        """Replace the gradients if the method requires it. Return None if they are unusable.

        `loss` is NaN if it is unknown, and infinite if it is not finite.
        """
        self._loss = loss
        if not self.precedes_optimizer:
            return StepFlag(0)
        is_valid = self._gradients.are_usable(self.backend_session) and not math.isinf(loss)
        missing = [p for p in self._replica.parameters.values() if p.grad is None or not is_valid]

        def begin() -> StepFlag | None:
            self._job.begin_step(self._stopwatch.stop(self._job.step_correction_s()))
            return self._job.run(lambda: self._begin_session_step(is_valid))

        flags = self._lead(begin, *[Role.GRADIENTS] if self.reads_gradients else [])
        if flags is None:
            self._replica.drop_gradients()
        elif StepFlag.NEW_GRADIENTS in flags:
            self._gradients.drop_unused()
        else:
            self._replica.drop_gradients(missing)
        return flags

    def after_step(self) -> None:
        """Apply the round that is due, send the next one, and move to the job's next step."""

        def end() -> StepFlag | None:
            if not self.precedes_optimizer:
                self._job.begin_step(self._stopwatch.stop(self._job.step_correction_s()))
            flags = self._job.run(lambda: self._end_session_step(weight_decays))
            self._job.end_step()
            return flags

        self.model.check_replicas()
        weight_decays = self.model.weight_decays()
        self._reset_optimizers(self._lead(end, Role.OPTIMIZER_STATE))

    def close(self) -> None:
        """Leave the job. Any rank may call this alone."""
        self._job.close()
        self.model.close()

    def _begin_session_step(self, is_valid: bool) -> StepFlag | None:
        """Return the step's flags, or None if it is over without an update."""
        session = self._job.session
        self._is_updating = session.begin_step(self._replica.lr, self._loss, valid=is_valid)
        return session.step_flags if self._is_updating else None

    def _end_session_step(self, weight_decays: list[float]) -> StepFlag:
        if not self.precedes_optimizer:
            self._begin_session_step(is_valid=not math.isinf(self._loss))
        elif self._is_updating:  # the script may have set it since the backward pass
            self._job.session._set_lr(self._replica.lr)
        if self._is_updating:
            self._is_updating = False
            self._job.session.set_weight_decay(weight_decays)
            self._job.session.end_step()
        return self._job.session.step_flags

    def _reset_optimizers(self, flags: StepFlag | None) -> None:
        if flags and flags & (StepFlag.RESTORED | StepFlag.OPTIMIZER_RESET):
            self._replica.reset_optimizers()

    def _lead(self, function: Callable[[], Result], *roles: Role) -> Result:
        """Call a function on rank 0, which may access the model and the tensors of `roles`."""
        result, self.progress = self.model.serve_job(self._job, function, roles)
        self._stopwatch.start()
        return result
