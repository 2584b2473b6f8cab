"""The training threads' side of a site whose session runs on a thread of its own."""

import contextlib
import functools
import itertools
import math
import sys
import time
import zlib
from collections.abc import Callable, Mapping
from typing import Any, cast

from ..._errors import ConfigError, TimeoutError, inform, warn
from ..._ffi._callbacks import deferring_signals
from ..._ffi._native import MethodFlag
from ..._session import method_flags
from .._device._stopwatch import Stopwatch
from ._batches import Share
from ._division import Batch, Division, Work
from ._driver import Driver, Progress, Script
from ._lockstep import Arrival, LockstepThread
from ._model import SiteModel, Snapshot
from ._options import reject_options
from ._preemption import EXIT_CODE, Preemption
from ._random import Order
from ._reports import Reports, expects_order
from ._sharded import ShardedState
from ._state import Offer
from ._stats import summarize
from ._thread import URGENT_POLL_S, Settings, SiteThread

_WAIT_S = 0.5  # between messages to the other ranks of the site, while rank 0 waits
_ordinals = itertools.count()


class ThreadedDriver(Driver):
    """Serves the offers of rank 0's `SiteThread`.

    Rounds and joins therefore continue while the script is busy.
    """

    def __init__(self, script: Script) -> None:
        self._script, self._replica, options = script, script.replica, script.options
        if options.output_dir or options.log_every:
            raise ConfigError(
                'output_dir and log_every need a backend, such as backend="tcp"; '
                "see also `tacit status`"
            )
        self._world = script.launch.world
        self._ranks = script.launch.ranks
        self._shares_launcher = script.launch.count > 1
        self.batch_size = script.batch_size * self._world.size
        self._job, samples = self._identify_job(options.job_name, options.join, script.state)
        self._method = method_flags(script.method)
        if MethodFlag.LOCKSTEP not in self._method:
            self._method &= ~MethodFlag.GRADIENTS
        self.in_lockstep = options.lockstep or MethodFlag.LOCKSTEP in self._method
        if self.in_lockstep and self._shares_launcher:
            reject_options(
                options, ["stall_timeout_s"], "sites of one launch in lockstep wait for `timeout_s`"
            )
        self.reads_gradients = MethodFlag.GRADIENTS in self._method
        self._model = SiteModel(
            self._replica, self._ranks, self._method, samples, options.state_location
        )
        samples, self._job["job_name"] = max(self._world.gather((samples, self._job["job_name"])))
        self.progress = Progress(samples)
        self.reports = Reports()
        # The script's own counter, which also includes the steps that had not reached the saved
        # model.
        self._resumed_samples = (
            script.state.get("script_samples", samples) if self._job.get("may_start", True) else 0
        )
        self._loss, self._step_s = math.nan, 0.0
        self._step_watch, self._give_watch, self._take_watch = (
            Stopwatch(self._model.device) for _ in range(3)
        )
        self._has_joined = self._has_stepped = self._is_held = self._is_open = False
        self._thread: SiteThread | None = None

    def start(self) -> None:
        settings = self._thread_settings()
        if self._ranks.rank == 0:
            self._thread = (LockstepThread if self.in_lockstep else SiteThread)(
                self._model, settings
            )
            self.fingerprints = self._thread.fingerprints
        self._serve_offers(
            until=lambda offer: offer.discards and not self._awaits_later_checkpoint()
        )
        self._world.barrier()  # all sites of the launch have joined
        self._is_open = True
        if not self._shares_launcher:
            self.preemption = Preemption(functools.partial(self.close, has_ended=False))
        self._step_watch.start()

    def divide(self, batch: Batch) -> None:
        thread, steps = self._thread, self._script.steps or 0
        self.progress = self.progress._replace(samples=self._resumed_samples)
        if self.is_finished:
            return
        if thread is not None:
            length = (
                f"{steps:,} steps of {self.batch_size} samples, "
                f"{steps * self.batch_size:,} in total"
            )
            inform(
                "the job keeps the script's "
                f"{length if steps else f'batch of {self.batch_size} samples'}"
            )
            thread.division = Division(
                batch,
                Work(steps, self.batch_size, batch.groups),
                self._ranks.size,
                self._resumed_samples // self.batch_size,
                self._script.options.stall_timeout_s,
            )
        self._await_reports(lambda status: self._division.meet(status))
        if thread is not None and len(thread.site_names()) == 1:  # its source may have left
            is_own_model = thread.samples == self._script.state["samples"]
            self.progress = self.progress._replace(
                samples=self._resumed_samples if is_own_model else thread.samples
            )
        self._serve_offers(begins_step=True, may_pause=False)
        self._step_watch.start()

    def fetch_order(self, own: Order) -> Order | None:
        def answer(status: Mapping[str, Any]) -> list[Order | None]:
            order = self.reports.find_order(status)
            is_pending = order is None and expects_order(status) and time.monotonic() < deadline_s
            return [] if is_pending else [order]

        if self.is_finished:
            return None
        deadline_s = time.monotonic() + self._script.options.stall_timeout_s
        self.reports.wanted_epoch = own.epoch
        order: Order | None = self._await_reports(answer)[0]
        self._step_watch.start()
        return order

    def gather(self, topic: str, value: Any) -> list[Any]:
        division = (
            self._thread.division
            if self._thread and self._is_open and not self.is_finished
            else None
        )
        label, value = self._ranks.broadcast((division and division.publish(topic, value), value))
        return (
            list(self._await_reports(lambda status: self._division.collect(status, label)))
            if label
            else [value]
        )

    def stats(self) -> dict[str, float]:
        return self._thread.stats() if self._thread else {}

    def begin_step(self, loss: float) -> None:
        self._loss = loss
        if not self.reads_gradients:
            return
        # The rest of the step includes waiting for the other sites.
        self._step_s = self._step_watch.stop()
        self._model.give_gradients()
        self._arrive(has_updated=False)
        self._serve_offers()
        if self._ranks.on_rank_0(lambda: cast(LockstepThread, self._thread).applies_gradient):
            self._model.take_gradients()
        else:
            self._replica.drop_gradients()

    def end_step(self) -> None:
        if self._thread is not None:
            self._thread.count_step(
                self._step_s if self.reads_gradients else self._step_watch.stop(), self._replica.lr
            )
            if not self.in_lockstep:
                self._thread.align()
        if not self._has_stepped:
            self._has_stepped = True
            self._model.check_replicas()
        self._arrive(has_updated=True)
        self.progress = self.progress._replace(samples=self.progress.samples + self.batch_size)
        self._serve_offers(begins_step=True)
        self._step_watch.start()

    def load_shared_model(self, only_rank_0: bool) -> int:
        # A rank may close alone.
        if self._is_open if only_rank_0 else self._ranks.broadcast(self._is_open):
            self._await_round(only_rank_0)
        self._set_evaluating(True)
        self._own_model, samples = self._model.load_shared(only_rank_0, self.is_finished)
        return samples if only_rank_0 else int(self._ranks.broadcast(samples))

    def load_own_model(self, timeout_s: float) -> None:
        previous, self._own_model = self._own_model, Snapshot([], None)
        if previous.is_collective:
            self._ranks.barrier(timeout_s)
        self._model.restore(previous)
        self._set_evaluating(False)
        self._step_watch.start()

    def finish(self) -> None:
        planned = self._script.steps or math.inf
        is_complete = self.progress.samples >= planned * self.batch_size
        if self._thread is not None:
            self._thread.finish()
        self._serve_offers(until=lambda offer: offer.is_final)
        if (
            is_complete
            and self._thread is not None
            and (steps := self._thread.samples // self.batch_size) < 0.95 * planned
        ):
            warn(
                f"the final model contains only {steps} of {planned} steps, because updates were "
                "lost or discarded; resume it to complete the training"
            )
        if (
            self._thread
            and self.reports.stands_by
            and self._thread.samples > 1.05 * self.progress.samples
        ):
            warn(
                f"this site's loop ended at step {self.progress.samples // self.batch_size}, and "
                "the other sites finished without it. If it has resumed from a checkpoint, save "
                "site.state_dict() with that and pass it as `state`, so that it skips no epoch "
                "twice"
            )
        if self._world.rank == 0 and self._has_stepped and len(self.progress.sites) > 1:
            for line in summarize(self.stats()):
                inform(line)

    def load_final_model(self) -> None:
        self._model.exchange(Offer(discards=True))

    def close(self, has_ended: bool) -> None:
        self._is_open = False
        if self._thread is not None:
            self._thread.close()
        if preemption := self.preemption:
            preemption.remove()
            self.preemption = None
        if has_ended and isinstance(self._model.state, ShardedState):
            self._model.state.followers.stop()

    @property
    def _division(self) -> Division:
        assert self._thread is not None and self._thread.division is not None
        return self._thread.division

    def _awaits_later_checkpoint(self) -> bool:
        """Return whether another site of this launch has yet to bring a more advanced model."""
        return self._shares_launcher and self._ranks.on_rank_0(
            lambda: cast(SiteThread, self._thread).samples < self.progress.samples
        )

    def _thread_settings(self) -> Settings:
        script, options, steps = self._script, self._script.options, self._script.steps
        backend: dict[str, Any] = {
            "name": options.name,
            "streams": options.streams,
            "port": int(options.port or 0),
            "advertise": options.advertise,
            "heartbeat_timeout_s": options.heartbeat_timeout_s,
            "timeout_s": options.stall_timeout_s,
            **self._job,
        }
        if self._shares_launcher:
            backend |= script.launch.connect(backend["port"])
            # The scripts wait for each other in their own collectives too, so none can be dropped.
            if self.in_lockstep:
                backend["timeout_s"] = options.timeout_s
        own_steps = (
            steps if self._shares_launcher or not steps else max(1, steps // options.min_sites)
        )
        required = {
            "the checksum of the frozen parameters": self._replica.frozen_checksum(),
            "lockstep": self.in_lockstep,
            "the sites per launch": script.launch.count,
        }
        target = (steps or 0) * self.batch_size
        return Settings(
            backend,
            lambda spec: script.make_session(backend=spec, steps=own_steps),
            self.reports,
            self._method,
            required,
            self._replica.buffer_checksum(),
            script.batch_size * self._ranks.size,
            self.batch_size,
            target,
            options.min_sites,
            options.timeout_s,
            self._shares_launcher,
            is_complete=all(self._world.gather(script.state.get("is_final")))
            and 0 < target <= self._resumed_samples,
        )

    def _identify_job(
        self, name: str, join: str, state: Mapping[str, Any]
    ) -> tuple[dict[str, Any], int]:
        """Return the backend's arguments that select the job, and a sample count.

        The count is of the samples that the model has been trained on in that job.
        """
        saved_name, samples = state.get("job_name", ""), int(state["samples"])
        arguments = {
            "job_name": name or saved_name,
            "join": join,
            "experiment": f"{zlib.crc32(repr(sys.argv).encode())}.{next(_ordinals)}",
        }
        if name and saved_name not in ("", name):
            problem = (
                f"belongs to job {saved_name}, so this site waits for a running site of job "
                f"{name}, and its weights are replaced. To continue from the checkpoint instead, "
                f"restart with TACIT_JOB_NAME={saved_name}; to start a new job from its weights, "
                "load only those"
            )
        elif samples and join and not saved_name:
            problem = (
                "was not saved by a site, so its weights are replaced with those of "
                f"the job at {join}"
            )
        else:
            return arguments, samples
        if self._ranks.rank == 0:
            warn(f"the checkpoint {problem}")
        return arguments | {"may_start": False}, 0

    def _arrive(self, has_updated: bool) -> None:
        if isinstance(self._thread, LockstepThread):
            self._thread.arrive(
                Arrival(has_updated, self._loss, self._replica.lr, self.progress.samples)
            )

    def _set_evaluating(self, is_evaluating: bool) -> None:
        if self._thread and self._thread.division:
            self._thread.division.set_evaluating(is_evaluating)

    def _await_reports(self, result_of: Callable[[Mapping[str, Any]], Any]) -> Any:
        """Return the first true result for the job's status.

        Serves no offer, so the model may hold any weights.
        """

        def poll() -> Any:
            thread = self._thread
            assert thread is not None
            result = result_of(thread.status)
            thread.poll_often()
            if not result:
                thread.raise_if_failed()
                time.sleep(URGENT_POLL_S)
                thread.waited_s += URGENT_POLL_S
            return result

        while True:
            if result := self._ranks.on_rank_0(poll):
                return result

    def _await_round(self, only_rank_0: bool) -> None:
        """Let the round in flight reach the shared model, unless the site has paused or failed."""

        def poll() -> bool:
            assert self._thread is not None
            return self._thread.await_step(_WAIT_S, serves_offers=not only_rank_0)

        if self._thread is not None:
            self._thread.hurry()
        while not (poll() if only_rank_0 else self._ranks.on_rank_0(poll)):
            if not only_rank_0:
                self._serve_offers()

    def _serve_offers(
        self,
        until: Callable[[Offer], bool] | None = None,
        begins_step: bool = False,
        may_pause: bool = True,
    ) -> None:
        """Serve the current offer, if any.

        Continue while training must pause, and until an offer satisfies `until`. Without
        `may_pause`, wait only for slower sites, and not for missing ones.
        """
        reported, wait_s = set[str](), 0.0
        while True:
            offer, must_wait, progress = self._ranks.on_rank_0(
                functools.partial(self._decide, wait_s, reported, begins_step, may_pause)
            )
            self.progress = progress._replace(
                share=progress.share._replace(rank=self._world.rank, ranks=self._world.size)
            )
            if offer is not None:
                self._serve(offer)
                until = None if until is None or until(offer) else until
            if progress.must_exit:
                preemption, self.preemption = self.preemption, None
                if preemption:
                    preemption.disarm()
                raise SystemExit(EXIT_CODE)
            if self.is_finished or (until is None and not must_wait):
                return
            wait_s = _WAIT_S

    def _decide(
        self, wait_s: float, reported: set[str], begins_step: bool, may_pause: bool
    ) -> tuple[Offer | None, bool, Progress]:
        """On rank 0, return the current offer, whether training must pause, and the progress."""
        thread = self._thread
        assert thread is not None
        before = time.monotonic()
        offer = thread.claim(wait_s, self._is_held)
        samples = self._count_samples(thread, offer, begins_step)
        offer = offer and thread.claim()  # skipping steps may have changed it
        self._is_held = thread.holds_script()
        thread.waited_s += time.monotonic() - before if self._is_open else 0
        obstacle = thread.obstacle() if may_pause else ""
        if not obstacle or wait_s == 0:  # a pause begins with the first wait
            self._unobstructed_s = time.monotonic()
            self._deadline_s = thread.clock.now() + self._script.options.timeout_s
        if (
            obstacle
            and time.monotonic() > self._unobstructed_s + 2
            and obstacle not in reported
            and self._has_joined
        ):
            reported.add(obstacle)
            if self._has_stepped or not thread.status["has_quorum"]:
                warn(f"training is paused, because {obstacle}")
            else:
                inform(f"waiting to start, because {obstacle}")
        if obstacle and self.progress.sites and thread.clock.now() > self._deadline_s:
            raise TimeoutError(
                f"training was paused for {self._script.options.timeout_s:g} s, because {obstacle}"
            )
        if offer is not None and not self._has_joined:  # the first offer brings the job's model
            self._has_joined = True
            inform(thread.describe_job())
        self.reports.check_order(thread.status)
        progress = Progress(
            samples,
            thread.status["job_name"],
            thread.site_names(),
            name=thread.own_name(),
            reference=self.reports.reference(thread.status, self.batch_size),
        )
        if division := thread.division:
            progress = progress._replace(
                portion=division.portion,
                skipped_steps=division.skipped_steps,
                ended_by=division.ended_by,
            )
        elif not self._shares_launcher:
            progress = progress._replace(
                share=Share(*thread.advice["share"])._replace(start=thread.returned_at)
            )
        leaves_s = self.preemption.deadline_s if self.preemption else 0
        is_leaving = begins_step and leaves_s > 0
        has_delivered = is_leaving and thread.deliver()
        is_late = (
            0 < leaves_s < time.monotonic() + (thread.advice["step_s"] if self.in_lockstep else 0)
        )
        if has_delivered or is_late or (is_leaving and obstacle):
            inform(
                "this site has received SIGTERM, and leaves the job"
                + ("" if has_delivered else "; its last steps may be lost")
            )
            progress = progress._replace(must_exit=True)
        return (
            offer,
            bool(obstacle) or self._is_held or (is_leaving and not self.in_lockstep),
            progress,
        )

    def _count_samples(self, thread: SiteThread, offer: Offer | None, begins_step: bool) -> int:
        # The step and the portion must not change within an iteration.
        if thread.division is not None and begins_step:
            return thread.follow_team(self.progress.samples // self.batch_size) * self.batch_size
        if thread.division is not None or self._shares_launcher:
            return self.progress.samples
        if MethodFlag.LOCKSTEP in self._method or (offer is not None and offer.discards):
            return thread.samples
        # This count omits the current round.
        return max(self.progress.samples, thread.samples + thread.unsent.samples)

    def _serve(self, offer: Offer) -> None:
        exchanges = offer.gives or offer.takes or offer.discards
        watch = self._give_watch if offer.gives else self._take_watch
        if exchanges:
            watch.start()
        # A handler may save the shared model.
        with deferring_signals() if exchanges else contextlib.nullcontext():
            if exchanges:
                self._model.exchange(offer)
            self.is_finished = offer.is_final
            if self._thread is not None:
                self._thread.release(watch.stop() if exchanges else 0)
