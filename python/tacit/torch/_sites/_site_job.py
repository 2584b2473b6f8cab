"""A job of sites, which may join, fail and return."""

import contextlib
import math
import threading
from collections.abc import Callable, Iterator
from typing import Any, NoReturn

from ..._errors import ConfigError, Error, PeerLostError, TimeoutError, inform, warn
from ..._ffi import _native
from ..._ffi._native import StepFlag, library
from ..._session import Session
from ._batches import Batch, Portion, Turn
from ._connection import Connection
from ._job import Job, Progress, Result, Script
from ._model import SiteModel
from ._monitor import FINAL_REJOIN_S, Abort, CutOff, Monitor
from ._preemption import EXIT_CODE
from ._random import Order
from ._reports import Reports
from ._stats import Statistics, summarize
from ._status import Reference, Schedule, State, Status

_POLL_S = 0.02  # while the script waits for another site's report
_DROPPED = (PeerLostError, TimeoutError)


class SiteJob(Job):
    """Keeps the script at the step of the coordinator's record.

    The two differ only after a membership change. A site that has received the job's model skips
    to the job's step. One that a failure has left a few steps behind takes those on its own, so
    that it misses no evaluation or checkpoint. One that is ahead takes empty steps.
    """

    def __init__(
        self,
        script: Script,
        model: SiteModel,
        reports: Reports,
        leaving_deadline_s: Callable[[], float],
    ) -> None:
        _check_options(script)
        ranks = script.ranks
        self._script = script
        self._model = model
        self._reports = reports
        self._monitor = Monitor(script, reports, leaving_deadline_s)
        self._connection = Connection(script, model, self._monitor)
        self._reproduce = self._connection.decisions.reproduce
        self._statistics = Statistics(reports.own)
        self._lock = threading.Lock()  # held while the session is in use; see `close`
        self._batch_size = script.batch_size * ranks.size
        self._batch: Batch | None = None
        self._record = _native.Record(ended_by=-1)
        self._generation = 0  # of the record
        self._names: tuple[str, ...] = ()  # by the session's rank

        state = script.state if self._connection.resumes else {"samples": 0}
        samples: int = max(ranks.gather(state.get("script_samples", state["samples"])))
        model.step = state["samples"] // self._batch_size
        self._step = samples // self._batch_size
        self._entry_step = 0  # at which the site has last received the job's model
        self._skipped_steps = 0
        self._step_s = 0.0
        reports.own.planned_steps = script.steps or 0
        reports.own.buffers = script.replica.buffer_checksum()
        if all(ranks.gather(state.get("is_final"))) and self._step >= (script.steps or math.inf):
            reports.own.state = State.FINISHED

    @property
    def session(self) -> Session:
        return self._connection.session

    def progress(self) -> Progress:
        record = self._record
        status = self._monitor.status
        job_name, name, reference = self._reproduce(
            "status", lambda: (status.job_name, status.own.name, self._reports.reference(status))
        )
        return Progress(
            samples=self._step * self._batch_size,
            batch_size=self._batch_size,
            job_name=job_name or self._connection.job_name,
            name=name,
            sites=self._names,
            portion=self._portion(),
            turn=Turn(record.index, max(1, record.training_sites)),
            skipped_steps=self._skipped_steps,
            reference=reference and Reference(reference[0], Schedule(*reference[1])),
            ended_by=self._names[record.ended_by] if record.ended_by >= 0 else "",
            is_finished=self._reports.own.state == State.FINISHED,
        )

    def join(self) -> None:
        if self._reports.own.state == State.FINISHED:
            inform(
                f"job {self._connection.job_name} has already finished at step {self._step}; to "
                "continue it, increase `steps`"
            )
            return
        if self._step:
            inform(f"this site resumes from its checkpoint of step {self._step}")
        with self._using_session():
            self._connect()
            self._follow_job()

    def describe_batch(self, batch: Batch) -> None:
        with self._using_session():
            self._batch = batch
            self._attempt(self._send_batch)
            self._follow_job()

    def begin_step(self, step_s: float) -> None:
        self._reports.own.state = State.TRAINING
        self._reports.own.step = self._step + 1
        own_samples = self._script.batch_size * self._script.ranks.size
        self._statistics.count_step(step_s, own_samples, self._portion(), len(self._names))
        if self._batch is None:
            self._batch = Batch()
            with self._using_session():
                self._attempt(self._send_batch)
        self._step_s = step_s

    def run(self, action: Callable[[], Result]) -> Result | None:
        with self._using_session():
            while self._step >= self._record.step:
                session = self.session
                session._set_step_time(self._step_s)
                result = self._attempt(action)
                if self.session is session:  # otherwise the job may have waited for this site
                    return result
        return None

    def end_step(self) -> None:
        self._step += 1
        with self._using_session():
            if self._is_preempted():
                self._leave()
            self._follow_job()
            self._monitor.refresh(self.session)

    def fetch_order(self, own: Order) -> Order | None:
        self._reports.own.wanted_epoch = own.epoch
        self._wait_while(self._reports.awaits_order)
        order = self._reproduce("order", lambda: self._reports.find_order(self._monitor.status))
        return Order.from_json(order) if order else None

    def agree(self, name: str, value: Any) -> Any:
        if self._reports.own.state == State.FINISHED or self._connection.is_closed:
            return value
        # If the coordinator fails in the first exchange, only some sites may receive its value.
        return self._exchange_value(name, self._exchange_value(name, value))

    def stats(self) -> dict[str, float]:
        if self._names and self.session.active and not self._lock.locked():
            self._statistics.plan = self.session.stats().get("plan", {})
        return self._statistics.collect(self._monitor.status)

    def finish(self, ends_job: bool) -> None:
        stats = self.stats()
        own_step = self._step
        self._reports.own.state = State.FINISHED
        with self._using_session():
            self._end_session(ends_job)
        is_early = not ends_job and own_step < (self._script.steps or math.inf)
        if self._skipped_steps and is_early and self._step > 1.05 * own_step:
            warn(
                f"this site's loop ended at step {own_step}, and the other sites finished "
                "without it. If it has resumed from a checkpoint, save site.state_dict() with that "
                "and pass it as `state`, so that it skips no epoch twice"
            )
        if self._reports.own.steps and len(self._monitor.status.sites) > 1:
            for line in summarize(stats):
                inform(line)

    def close(self) -> None:
        """Leave the job. If a signal handler or a timer interrupts a call, that call does so."""
        self._connection.is_closed = True
        if self._lock.acquire(blocking=False):
            self.session.close()
            self._lock.release()

    @contextlib.contextmanager
    def _using_session(self) -> Iterator[None]:
        if self._lock.locked():
            raise Error("a signal handler cannot use the site; set a flag and act after the step")
        self._monitor.begin_wait()
        begin_s = self._model.idle_clock()
        try:
            with self._lock:
                yield
        except Abort as abort:
            raise abort.error from None
        finally:
            self._statistics.count_wait(max(0, self._model.idle_clock() - begin_s))
            if self._connection.is_closed:
                self.session.close()

    def _attempt(self, action: Callable[[], Result]) -> Result | None:
        """Call the session and read its record. If the site was dropped, rejoin and return None."""
        try:
            result = action()
            self._read_record()
            return result
        except _DROPPED as error:
            warn(f"this site has been dropped and will rejoin: {error}")
        self._connect()
        if self._batch is not None:
            self._attempt(self._send_batch)
        return None

    def _connect(self) -> None:
        own_model_step = self._model.step
        self._names = ()
        self._connection.connect(self._step)
        self._read_record()
        self._model.keep_shared(self._record.model_step)
        self._entry_step = self._record.step
        if self._model.step == own_model_step:
            _report_missed_model(self._monitor.status, own_model_step)

    def _read_record(self) -> None:
        session = self.session
        previous = self._record
        self._record = session._record()
        flags = session.step_flags
        if StepFlag.MODEL_REPLACED in flags and self._names and self._record.step != previous.step:
            self._entry_step = self._record.step
            report = warn if self._reports.own.steps else inform
            report(
                "a joining site has a more advanced model, so the job continues from that, at "
                f"step {self._record.step}"
            )
        is_new_generation = session.generation != self._generation
        self._generation = session.generation
        if is_new_generation:
            self._monitor.expire_status()
        # The flag outlasts its round, and the script may have changed the weights since.
        has_advanced = self._record.step != previous.step or is_new_generation
        if StepFlag.NEW_SHARED_MODEL in flags and has_advanced:
            self._model.keep_shared(self._record.model_step)
        self._reports.own.model_step = self._model.step
        self._names = session._site_names()

    def _send_batch(self) -> None:
        assert self._batch is not None
        own = _native.Batch(
            steps=self._script.steps or 0,
            samples=self._batch_size,
            ranks=self._script.ranks.size,
            **self._batch._asdict(),
        )
        self._monitor.refresh(self.session, force=True)
        self.session._describe_batch(own)
        record = self.session._record()
        _check_batch(own, record.batch, self.session._site_names()[record.coordinator])

    def _portion(self) -> Portion:
        record = self._record
        if self._batch is None or self._batch.parts == 1:
            return Portion()
        return Portion(
            splits=bool(record.splits),
            start=record.first_part,
            stop=record.first_part + record.own_parts,
            total=record.total_parts,
            site=record.index,
            sites=record.training_sites,
            has_unequal_ranks=bool(record.has_unequal_ranks),
        )

    def _follow_job(self) -> None:
        self._reports.own.step = self._step
        self._advance_job()
        if self._entry_step > self._step:
            inform(
                f"this site skips from step {self._step} to step {self._entry_step}, which the "
                "other sites have reached"
            )
            self._skipped_steps += self._entry_step - self._step
            self._step = self._entry_step
            self._reports.own.step = self._step

    def _advance_job(self) -> None:
        """Take empty steps until the job has reached the script's step."""
        while self._batch is not None and self._record.step < self._step:
            self._attempt(self._take_empty_step)

    def _take_empty_step(self) -> None:
        if self.session.begin_step(self._script.replica.lr, valid=False):
            self.session.end_step()

    def _exchange_value(self, name: str, value: Any) -> Any:
        self._reports.propose(name, value)
        self._wait_while(lambda status: self._reports.awaits_proposals(status, self._batch is None))
        return self._reproduce("agree", lambda: self._reports.agreed_value(self._monitor.status))

    def _wait_while(self, is_pending: Callable[[Status], bool]) -> None:
        """Wait for the other sites' reports. The model may hold any weights meanwhile."""
        with self._using_session():
            self._monitor.refresh(self.session, force=True)
            while self._reproduce("wait", lambda: is_pending(self._monitor.status)):
                try:
                    has_changed = bool(self.session._call(library.tacit_wait, _POLL_S))
                except _DROPPED:
                    has_changed = True
                if has_changed or self._is_preempted():
                    with self._model.own_weights():
                        if self._is_preempted():
                            self._leave()
                        self._attempt(lambda: self.session._call(library.tacit_poll))
                        self._advance_job()  # or the others could not reach this call

    def _is_preempted(self) -> bool:
        return bool(self._reproduce("sigterm", lambda: self._monitor.is_preempted))

    def _leave(self) -> NoReturn:
        self._reports.own.state = State.LEAVING
        message = "this site has received SIGTERM, and leaves the job"
        try:
            self._monitor.refresh(self.session, force=True)
            self.session.request_leave()
            self._model.keep_shared(self.session._record().model_step)
        except _DROPPED:
            message += "; its last steps may be lost"
        inform(message)
        raise SystemExit(EXIT_CODE)

    def _end_session(self, ends_job: bool) -> None:
        while True:
            try:
                self._monitor.refresh(self.session, force=True)
                if ends_job:
                    self.session._call(library.tacit_end_job)
                self.session.end()
                record = self.session._record()
                self._step = max(self._step, record.step)
                if record.model_step < 0.95 * self._step:
                    warn(
                        f"the final model contains only {record.model_step} of {self._step} steps, "
                        "because updates were lost or discarded"
                    )
                return self._model.keep_shared(self._step)
            except _DROPPED as error:
                warn(f"this site has been dropped and will rejoin: {error}")
            except CutOff:
                break
            try:
                self._connection.connect(self._step, FINAL_REJOIN_S)
            except (Error, Abort):
                break
        warn(
            "this site lost its connection while the job was ending, so its model may be older "
            "than the other sites'"
        )
        self._model.reset()


def _check_options(script: Script) -> None:
    options = script.options
    if options.output_dir or options.log_every:
        raise ConfigError(
            'output_dir and log_every need a backend, such as backend="tcp"; '
            "see also `tacit status`"
        )


def _check_batch(own: _native.Batch, job: _native.Batch, coordinator: str) -> None:
    """Raise ConfigError unless both sites divide the same batch, or neither divides its own.

    The coordinator gives no part to a site that fails this check; see `without_other_batches`.
    """

    def describe(batch: _native.Batch) -> str:
        if max(batch.micro_batches, batch.groups) == 1:
            return ""
        return (
            f"{batch.steps or 'any number of'} steps of {batch.samples} samples, in micro-batches "
            f"with {batch.groups} parts"
        )

    if describe(own) == describe(job):
        return
    if not describe(job):
        raise ConfigError(
            f"site {coordinator} does not divide its batch; set TACIT_BATCH=grow to join it"
        )
    if not describe(own):
        raise ConfigError(
            f"site {coordinator} divides its batch, but this site does not; pass the data to "
            "site.shard(), and use the same batch and TACIT_BATCH on all sites"
        )
    raise ConfigError(
        f"this script takes {describe(own)}, but that of site {coordinator} takes {describe(job)}. "
        "Use the same settings, with more gradient accumulation on a site with fewer ranks, or set "
        "TACIT_BATCH=grow on all sites"
    )


def _report_missed_model(status: Status, model_step: int) -> None:
    for site in status.sites:
        if not site.is_member and site.report.model_step > model_step:
            warn(
                f"site {site.name} was at step {site.report.model_step}, but left before it had "
                f"sent its model, so the job continues from step {model_step}; restart that site "
                "from its checkpoint to recover its work"
            )
