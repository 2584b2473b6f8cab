"""Adds to the driver what the methods of a `Site` need."""

from collections.abc import Callable
from typing import Any

from ..._ffi._native import MethodFlag, Role, StepFlag
from ..._session import method_flags
from ._backend_job import BackendJob
from ._batches import Batch
from ._driver import Driver
from ._job import Job, Result, Script
from ._launch import Launch
from ._model import BoundModel, Model, SiteModel
from ._preemption import Preemption
from ._random import Order
from ._reports import Reports
from ._site_job import SiteJob


class SiteDriver(Driver):
    """The driver of an independent site, or of a process with a backend."""

    _job: Job

    def __init__(self, script: Script, launch: Launch) -> None:
        self._ranks = script.ranks
        self.launch = launch
        self.reports = Reports()
        self.preemption: Preemption | None = None
        model: Model
        job: Job
        method = method_flags(script.method)
        if launch.has_backend:
            model = BoundModel(script, method)
            job = BackendJob(script, model, launch.world.size)
        else:
            if MethodFlag.LOOKAHEAD in method:
                # Between independent sites, `auto` is never synchronous.
                method &= ~MethodFlag.GRADIENTS
            model = SiteModel(script, method)
            job = SiteJob(script, model, self.reports, self._leaving_deadline_s)
        super().__init__(script, model, job, MethodFlag.GRADIENTS in method)
        self.precedes_optimizer |= launch.has_backend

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
    def is_finished(self) -> bool:
        return self.progress.is_finished

    def start(self) -> None:
        if not self.launch.has_backend:
            self.preemption = Preemption(self._job.close)
        super().start()

    def describe_batch(self, batch: Batch) -> None:
        if not self.is_finished:
            self._lead(lambda: self._job.describe_batch(batch))

    def fetch_order(self, own: Order) -> Order | None:
        return None if self.is_finished else self._lead(lambda: self._job.fetch_order(own))

    def agree(self, name: str, value: Any) -> Any:
        return self._lead(lambda: self._job.agree(name, value))

    def load_own_model(self, timeout_s: float) -> None:
        """See `Model.load_own`. The time since the last step does not count as computation."""
        self.model.load_own(timeout_s)
        self._stopwatch.start()

    def stats(self) -> dict[str, float]:
        """See `Site.stats`. Any rank may call this alone."""
        return self._job.stats() if self._ranks.rank == 0 else {}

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
        super().close()
        if self.preemption:
            self.preemption.remove()
            self.preemption = None

    def _leaving_deadline_s(self) -> float:
        return self.preemption.deadline_s if self.preemption else 0

    def _lead(self, function: Callable[[], Result], *roles: Role) -> Result:
        try:
            return super()._lead(function, *roles)
        except SystemExit:
            if self.preemption:
                self.preemption.disarm()
                self.preemption = None
            raise
