"""The thread that takes part in a job's rounds on behalf of a site.

The site's training therefore never waits for the network.

In each step of its session, the thread *offers* the site's state to the training thread, which may
add its own change and take the other sites'. If the training thread does not arrive in time, the
site sits out the round.
"""

import collections
import ctypes
import dataclasses
import json
import math
import statistics
import threading
import time
from collections.abc import Callable, Mapping
from typing import Any

from ..._errors import Error, PeerLostError, TimeoutError, inform, warn
from ..._ffi import _native
from ..._ffi._callbacks import Pass, PassKind
from ..._ffi._native import MethodFlag, StepFlag, check, library
from ..._session import Session
from ._division import Division
from ._model import SiteModel
from ._reports import Reports
from ._sharded import ShardedState
from ._state import Offer
from ._stats import job_stats, plan_stats

POLL_S = 0.25
URGENT_POLL_S = 0.02  # while the script waits for a report
_SERVE_S = 0.05  # a joining site waits this long for an idle one
_PROGRESS_S = 10  # between messages about a download
_GRACE = 2  # a step of the session waits for this many steps of a typical site
_TIMED_STEPS = 9
_MAX_LEAD = 16  # in steps, among the sites of one launch
_LONE_OVERHEAD = 0.05  # the fraction of its time that a site on its own spends on exchanges
# The fraction of its time that a site may wait to stay in phase with the others.
_ALIGNMENT_OVERHEAD = 0.03
_QUIET_JOIN_S = 5  # a resumed first site takes three seconds to start its job
_FINAL_REJOIN_S = 30  # a site that was dropped while it was finishing looks for its job this long
_MIN_BYTES_PER_S = 10_000  # a transfer at this rate never times out


@dataclasses.dataclass(frozen=True)
class Steps:
    """Optimizer steps of the training thread."""

    count: int = 0
    lr_sum: float = 0
    samples: int = 0


@dataclasses.dataclass(frozen=True)
class Settings:
    """See `tacit.torch.Site`."""

    backend: dict[str, Any]  # the arguments of `site(...)`
    make_session: Callable[[str], Session]  # takes the backend's spec
    reports: Reports
    method: MethodFlag
    required: Mapping[str, object]  # settings that must be equal on all sites
    buffer_checksum: str  # of the buffers that are not synchronized
    batch_size: int  # of the whole site
    launch_batch_size: int  # of all sites of its launch
    target_samples: int  # at which this site considers the job finished, or 0
    min_sites: int
    timeout_s: float
    shares_launcher: bool  # the sites are one launch, whose scripts take the same steps
    # The model is the final one of a job of at least `target_samples`, so there is nothing to join.
    is_complete: bool


class _TimeoutClock:
    """A clock for timeouts that stands still during a transfer.

    If the transfer is below the minimum rate, the clock only runs more slowly.
    """

    def __init__(self) -> None:
        self._bytes, self._counted_s, self._stopped_s = 0, time.monotonic(), 0.0

    def now(self) -> float:
        return time.monotonic() - self._stopped_s

    def count(self, total_bytes: int, is_awaited: bool) -> None:
        if is_awaited and total_bytes == self._bytes:
            return
        if is_awaited and total_bytes > self._bytes:
            self._stopped_s += min(
                time.monotonic() - self._counted_s, (total_bytes - self._bytes) / _MIN_BYTES_PER_S
            )
        self._bytes, self._counted_s = total_bytes, time.monotonic()


class SiteThread:
    """Runs a site's sessions. It rejoins the job whenever the site has been dropped.

    All methods without an underscore are for the training thread.

    Args:
        model: The site's model, of which this thread uses only the state and the copy of the
            statistics.
        settings: The site's settings.
    """

    def __init__(self, model: SiteModel, settings: Settings) -> None:
        self._model, self._state, self._settings = model, model.state, settings
        self._session: Session | None = None
        self._callback = _native.InterruptCallback(lambda _: self._poll())
        self.clock = _TimeoutClock()
        self._changed = threading.Condition()  # guards the attributes below
        self.samples = model.state.samples  # of all sites, in the shared model
        self.returned_at = 0  # `samples` when this site last joined, or recovered from a stall
        self.status: dict[str, Any] = {"job_name": settings.backend["job_name"]}  # of the job
        # See tacit_exchange_status.
        self.advice: dict[str, Any] = {"step_s": 0, "share": (0, 1), "obstacle": ""}
        self.fingerprints: list[int] = []  # of the first batches
        self.division: Division | None = None
        self._plan, self._plan_read_s, self._urgent_until_s = dict[str, float](), 0.0, 0.0
        self.lr = self.waited_s = self._computed_s = 0.0
        self.unsent = self._given = Steps()
        self._offer: Offer | None = None
        self._is_claimed = self._is_waiting = False  # by the training thread
        self._needs_steps = False  # the offer has no `gives` without them
        self._is_outdated = False  # unsent steps had the learning rate of a much earlier step
        # The size of the session, now and as of the last offer that was served.
        self._size = self._served_size = settings.min_sites
        self._pending = Offer()  # becomes part of the next offer
        self._wants_next_step = self._is_finishing = self._has_ended = self._is_closing = False
        self._error: BaseException | None = None
        self._step_times: collections.deque[float] = collections.deque(maxlen=_TIMED_STEPS)
        # The times of the last step of the script and of the session.
        self._stepped_s = self._active_s = self._started_s = time.monotonic()
        # Speeds are in samples per second.
        self._speeds: collections.deque[float] = collections.deque(maxlen=_TIMED_STEPS)
        self._steps = self._own_samples = self._empty_rounds = 0
        # A leaving site records `samples` before each round that left no unsent steps.
        self._last_rounds: list[int] | None = None
        self._first_step = self._started_s, self.samples  # its start, and the job's samples then
        self._overhead_s = self._exchange_s = self._kernel_s = self._offered_s = self._polled_s = (
            self._credit_s
        ) = 0.0
        self._next_progress_s = self._started_s + 1
        self._problem = ""  # why the site is not connected
        self._warned_of: set[str] = set()
        self._thread = threading.Thread(target=self._run, name="tacit site", daemon=True)
        self._thread.start()

    def count_step(self, seconds: float, lr: float) -> None:
        with self._changed:
            if self._is_stalled():
                self.returned_at = self.samples
            self._step_times.append(seconds)
            self._computed_s += seconds
            self._stepped_s, self.lr = time.monotonic(), lr
            samples = max(
                1,
                round(self._settings.batch_size * (self.division.fraction if self.division else 1)),
            )
            if seconds > 0:
                self._speeds.append(samples / seconds)
            self._steps, self._own_samples = self._steps + 1, self._own_samples + samples
            self.unsent = Steps(
                self.unsent.count + 1, self.unsent.lr_sum + lr, self.unsent.samples + samples
            )
            if self._steps == 1:
                self._first_step = self._stepped_s - seconds, self.samples
                self._changed.notify_all()

    def follow_team(self, step: int) -> int:
        """Update the division of the batch, and return the step at which the script continues."""
        assert self.division is not None
        next_step = self.division.update(self.status, step, self._own_step_s(), self._own_speed())
        self._is_outdated |= self.unsent.count > 0 and step < 0.9 * next_step
        return next_step

    def raise_if_failed(self) -> None:
        if self._error is not None:
            raise self._error

    def poll_often(self) -> None:
        """Exchange reports without delay for a moment."""
        with self._changed:
            self._urgent_until_s = time.monotonic() + POLL_S
            self._changed.notify_all()

    def stats(self) -> dict[str, float]:
        begin_s, samples = self._first_step
        speed = (
            (self.samples - samples) / (max(self._active_s, self._stepped_s) - begin_s or math.inf)
            if self._steps
            else 0
        )
        stats = job_stats(self.status, self._report(), speed)
        return stats | plan_stats(stats, self._plan, self.division is not None)

    def align(self) -> None:
        """Wait briefly for a late round, after a step.

        Sites send at the ends of their steps. If those are out of phase, some site just misses each
        round, so that rounds take an extra step. Among equally fast sites, one wait prevents that
        for many steps.
        """
        step_s, begin = self._own_step_s(), time.monotonic()
        self._credit_s = min(self._credit_s + _ALIGNMENT_OVERHEAD * step_s, 4 * step_s)
        if self._credit_s < step_s or not self.advice.get("has_equal_peers"):
            return
        with self._changed:
            self._changed.wait_for(lambda: self._offer or self._error, step_s)
        waited_s = time.monotonic() - begin
        self._credit_s, self.waited_s = self._credit_s - waited_s, self.waited_s + waited_s

    def obstacle(self) -> str:
        """Return why training must pause, or an empty string."""
        if obstacle := self._problem or self.advice["obstacle"]:
            return str(obstacle)
        if self._served_size < self._settings.min_sites and not self._is_finishing:
            return "a site is joining, and may bring a more advanced model"
        # A site that has finished waits for as long as the others train.
        return (
            "a round or a transfer of the model is taking long"
            if self._is_overdue() and not self._is_finishing
            else ""
        )

    def holds_script(self) -> bool:
        """Return whether the script must wait for the others.

        Sites with the same steps stay near the same learning rate.
        """
        if self.division is not None:
            return self.division.is_ahead and not self._is_finishing
        if not self._settings.shares_launcher or self._is_finishing:
            return False
        lead = self._steps - self.advice.get("slowest_steps", self._steps)
        return bool((lead - _MAX_LEAD) * self._own_step_s() > 3 * POLL_S)  # the age of a report

    def deliver(self) -> bool:
        """Ask for the last rounds of a site that is leaving.

        Return whether the job's model has its steps.
        """
        self._last_rounds = [] if self._last_rounds is None else self._last_rounds
        self.hurry()
        return self._has_delivered(
            sum(min(self._reported("job_samples")) > samples for samples in self._last_rounds)
        )

    def _has_delivered(self, confirmed_rounds: int) -> bool:
        # A pipelined round ends two rounds later.
        is_drained = not self.unsent.count and self._empty_rounds >= 2
        return is_drained or (confirmed_rounds >= 1 and not isinstance(self._state, ShardedState))

    def claim(self, wait_s: float = 0, is_held: bool = False) -> Offer | None:
        """Return the current offer, if any.

        The state then belongs to the caller until `release`.
        """
        with self._changed:
            self._is_waiting = wait_s > 0
            if self._is_waiting:
                self._changed.notify_all()
                self._changed.wait_for(
                    lambda: self._offer or self._error or (is_held and not self.holds_script()),
                    wait_s,
                )
            self._is_waiting, self._is_claimed = False, self._offer is not None
            if self._error is not None:
                raise self._error
            if self._offer is not None:
                self._served_size = self._size
            if self._offer is not None and self._needs_steps and not self.unsent.count:
                self._offer = dataclasses.replace(self._offer, gives=False)
            if self._offer is not None and self._is_outdated:
                self._offer = dataclasses.replace(self._offer, gives=False, discards=True)
                self._is_outdated = False
            return self._offer

    def release(self, overhead_s: float) -> None:
        with self._changed:
            assert self._offer is not None
            self._given = self.unsent if self._offer.gives else Steps()
            if self._given.count:
                self._empty_rounds = 0
            if self._offer.gives or self._offer.discards:
                self.unsent = Steps()
            self._offer, self._is_claimed = None, False
            self._overhead_s, self._exchange_s = self._overhead_s + overhead_s, overhead_s
            self._changed.notify_all()

    def hurry(self) -> None:
        """End a lone site's pause between rounds; let `await_step` wait for the current step."""
        with self._changed:
            self._wants_next_step = True
            self._changed.notify_all()

    def await_step(self, wait_s: float, serves_offers: bool) -> bool:
        """Return whether the shared model is as recent as it will get.

        Otherwise serve any offer and ask again.
        """

        def is_ready() -> bool:
            return bool(
                not self._wants_next_step
                or self._is_finishing
                or self._has_ended
                or self._error
                or self.obstacle()
            )

        with self._changed:
            self._changed.wait_for(lambda: is_ready() or (serves_offers and self._offer), wait_s)
            return is_ready()

    def finish(self) -> None:
        """Report that the script has made its last step. Offers continue until the final one."""
        with self._changed:
            self._is_finishing = True
            self._changed.notify_all()

    def close(self) -> None:
        """Leave the job, unless it has ended."""
        with self._changed:
            self._is_closing = True
            self._changed.notify_all()
        self._thread.join()

    def own_name(self) -> str:
        sites = self.status.get("sites", ())
        return next((site["name"] for site in sites if site["rank"] == self.status["rank"]), "")

    def site_names(self) -> tuple[str, ...]:
        return tuple(site["name"] for site in self._members())

    def describe_job(self) -> str:
        if self._settings.is_complete:
            return (
                f"job {self.status['job_name']} has already finished at sample {self.samples}; "
                "to continue it, increase `steps`"
            )
        others = [name for name in self.site_names() if name != self.own_name()]
        action = f"has joined {', '.join(others)} in" if others else "has started"
        return (
            f"site {self.own_name()} {action} job {self.status['job_name']} at sample "
            f"{self.samples}, and listens on {self.status['listener']}"
        )

    def _members(self) -> list[dict[str, Any]]:
        return [site for site in self.status.get("sites", ()) if site["is_member"]]

    def _reported(self, key: str) -> list[int]:
        return [site.get("report", {}).get(key, -1) for site in self._members()] or [-1]

    def _run(self) -> None:
        try:
            while not (self._settings.is_complete or self._run_session()):
                pass
            self._make_offer(Offer(takes=True, discards=True, is_final=True))
        except BaseException as error:
            with self._changed:
                self._error = error
                self._changed.notify_all()
        finally:
            self._close_session()

    def _run_session(self) -> bool:
        """Join the job and take part in it. Return False if the site has been dropped."""
        if not self._connect():
            warn(
                "this site lost its connection while the job was ending, so its model may be "
                "older than the other sites'"
            )
            self._state.revert()
            self.samples = self._state.samples
            return True
        try:
            self._make_offer(Offer(takes=True, discards=True), wait_s=0)
            while not (self._is_finishing or self._holds_up_the_end()):
                self._step()
            self._finish_uploads()
            self._end()
            return True
        except (PeerLostError, TimeoutError) as error:
            if self._is_closing:
                raise
            self._problem = "it is rejoining the job"
            warn(f"this site has been dropped and will rejoin: {error}")
            self._close_session()
            return False

    def _connect(self) -> bool:
        """Start a session. Return False if the site is finishing and its job cannot be found."""
        arguments, address = dict(self._settings.backend), self._settings.backend["join"]
        if is_rejoining := self.status.get("is_running"):  # it must not start a second job
            arguments.update(rank=self.status["rank"], job_name=self.status["job_name"])
        begin, quiet_until_s, reported = self.clock.now(), time.monotonic() + _QUIET_JOIN_S, set()
        while True:
            # A failed attempt may have learned the addresses of further sites.
            if address or is_rejoining:
                arguments["join"] = ",".join(filter(None, [address, self.advice.get("join")]))
            try:
                self._start_session(
                    "site("
                    + ", ".join(f"{key}={json.dumps(value)}" for key, value in arguments.items())
                    + ")"
                )
                return True
            except (PeerLostError, TimeoutError) as error:
                self._close_session()
                waited_s, self._problem = self.clock.now() - begin, str(error)
                if (self._is_finishing or self._has_ended) and waited_s > min(
                    _FINAL_REJOIN_S, self._settings.timeout_s
                ):
                    return False
                if self._is_closing or waited_s > self._settings.timeout_s:
                    raise TimeoutError(
                        f"could not join the job within {waited_s:.0f} s: {error}. Check that "
                        "another site is running, and test the connection with `tacit doctor "
                        "--sites N`"
                    ) from None
                if self._problem not in reported and (
                    isinstance(error, PeerLostError) or time.monotonic() > quiet_until_s
                ):
                    reported.add(self._problem)
                    if is_rejoining or isinstance(error, PeerLostError):
                        warn(f"trying to join the job: {error}")
                    else:  # sites may start in any order
                        inform(f"waiting for the job to start ({error})")
                time.sleep(POLL_S)
            except Error as error:
                if not (self._is_finishing or self._has_ended):
                    raise
                self._close_session()
                warn(str(error))
                return False

    def _start_session(self, spec: str) -> None:
        session = self._session = self._settings.make_session(spec)
        self._state.revert()
        own_samples = self._state.samples
        session._set({"total_samples": own_samples})
        session._require(self._settings.required)
        if isinstance(self._state, ShardedState):
            self._state.bind(session, self._model.shapes, self._model.statistics, self._run_pass)
        else:
            self._state.bind(session, self._model.shapes, self._model.statistics)
        check(library.tacit_set_interrupt_callback(session._handle, self._callback, None))
        self._problem = "it is joining the job"
        session._call(library.tacit_start)
        self._problem = ""
        self._observe(force=True)
        self._state.publish(session, self.samples)
        self.returned_at, self._size = self.samples, session.size
        if self.samples == own_samples:
            self._report_missed_model()

    def _report_missed_model(self) -> None:
        for site in self.status["sites"]:
            samples = site.get("report", {}).get("job_samples", 0)
            if not site["is_member"] and samples > self.samples:
                warn(
                    f"site {site['name']} was at sample {samples}, but left before it had sent "
                    f"its model, so the job continues from sample {self.samples}; restart that "
                    "site from its checkpoint to recover its work"
                )

    def _close_session(self) -> None:
        if self._session is not None:
            self._session.close()
        self._session = None

    def _step(self) -> None:
        # Rounds that were planned for a guessed step time could span many steps, which does lasting
        # harm in a warm-up.
        self._exchange_status(force=self._steps < _TIMED_STEPS)
        if not (self.advice["step_s"] or self.advice.get("is_ending")):
            self._idle(lambda: self._step_times or self._wants_next_step)
            return
        session = self._active_session
        self._report_work(Steps())
        generation, offered_s = session.generation, self._offered_s
        if session.begin_step(self.lr):
            has_round = StepFlag.ROUND in session.step_flags
            self._observe()
            if has_round and session.size == 1 and not self.holds_script():
                self._pause_alone()
            if has_round and not isinstance(self._state, ShardedState):
                self._report_work(steps := self._make_offer(Offer(gives=True), self._patience_s()))
                self._empty_rounds += not steps.count
                self._defer(Offer(takes=True))
            session.end_step()
        self._after_step(generation)
        if self._active_s > self._plan_read_s + POLL_S:
            self._plan, self._plan_read_s = session.stats().get("plan", {}), self._active_s
        self._check_open()
        if self._offered_s == offered_s and self.samples > max(self._reported("awaits_round_at")):
            self._make_offer(Offer(), self._patience_s())  # only to keep the pace

    def _pause_alone(self) -> None:
        """Space out the rounds of a site on its own, while it serves joining sites."""
        until_s = time.monotonic() + self._exchange_s / _LONE_OVERHEAD
        while (left_s := until_s - time.monotonic()) > 0 and not self._sleep(
            min(left_s, _SERVE_S), lambda: self._wants_next_step
        ):
            self._active_session._call(library.tacit_poll)
            self._observe()

    def _idle(self, is_over: Callable[[], object]) -> None:
        """Wait briefly between two steps of the session, and admit or drop sites."""
        if self._pending != Offer():
            self._make_offer(Offer(), POLL_S)
        self._sleep(min(self._poll_s, _SERVE_S), lambda: is_over() or self._pending != Offer())
        self._check_open()
        generation = self._active_session.generation
        self._active_session._call(library.tacit_poll)
        self._after_step(generation, has_stepped=False)

    def _run_pass(self, source: Pass) -> None:
        """Run a pass of the session.

        The pass runs on the training threads if it sends and they arrive with work, and otherwise
        here.
        """
        assert isinstance(self._state, ShardedState)
        self._state.next_send = source
        if source.kind == PassKind.SEND and (
            not self._is_finishing or self.unsent.count or source.has_unsent_work
        ):
            self._needs_steps = not source.has_unsent_work
            source.work = self._work(self._offer_state(Offer(gives=True), self._patience_s()))
            if source.work.steps:  # otherwise a round would seem to be free
                self._kernel_s = self._state.kernel_fraction * source.work.overhead_s
                source.work.overhead_s -= self._kernel_s
            else:
                self._empty_rounds += 1
            source.codec_s = self._kernel_s
        if self._state.next_send is not None:
            self._state.run(source)
            self._defer(Offer(takes=source.mean_count > 0 and self._size > 1))

    def _after_step(self, generation: int, has_stepped: bool = True) -> None:
        session = self._active_session
        flags, has_changed = session.step_flags, session.generation != generation
        is_rejected, is_replaced = StepFlag.RESTORED in flags, StepFlag.MODEL_REPLACED in flags
        self._defer(
            Offer(takes=has_changed, discards=is_rejected or is_replaced, resets=is_rejected)
        )
        self._size = session.size
        if (
            self._last_rounds is not None
            and has_stepped
            and StepFlag.NEW_SHARED_MODEL in flags
            and not self.unsent.count
        ):
            self._last_rounds.append(self.samples)
        self._observe(force=has_changed)
        if is_replaced:
            self._first_step = time.monotonic(), self.samples
            tell = warn if self._steps else inform  # before the first step, no work is lost
            tell(
                "a joining site has a more advanced model, so the job continues from that, at "
                f"sample {self.samples}"
            )
        if (has_changed or has_stepped) and StepFlag.NEW_SHARED_MODEL in flags:
            self._state.publish(session, self.samples)
        with self._changed:
            self._wants_next_step = False
            self._changed.notify_all()

    def _patience_s(self) -> float | None:
        """Return how long an offer waits for the training thread."""
        if self._is_finishing:
            return None
        return self._typical_step_s() * (_GRACE if self._stepped_s > self._offered_s else 1)

    def _finish_uploads(self) -> None:
        """Give a site that has almost joined the chance to receive the final model."""
        until_s = time.monotonic() + min(_FINAL_REJOIN_S, self._stall_timeout_s() / 2)
        self._observe(force=True)
        while self.advice.get("is_uploading") and time.monotonic() < until_s:
            self._step()
            time.sleep(_SERVE_S if self._size == 1 or self.advice["is_last"] else 0)

    def _end(self) -> None:
        if not self._is_finishing:
            warn(
                "this site has stalled and all others have finished, so the job ends without its "
                "latest steps"
            )
        elif isinstance(self._state, ShardedState):  # the next pass takes the last steps
            self._make_offer(Offer(takes=True))
        else:
            self._report_work(self._make_offer(Offer(gives=True)))
        self._has_ended = True
        self._observe(force=True)
        self._active_session.end()
        self._defer(Offer(resets=StepFlag.RESTORED in self._active_session.step_flags))
        self._observe(force=True)
        self._state.publish(self._active_session, self.samples)

    def _holds_up_the_end(self) -> bool:
        return self._is_stalled() and bool(self.advice.get("is_last"))

    def _is_overdue(self) -> bool:
        return bool(time.monotonic() > self._active_s + self._settings.backend["timeout_s"])

    def _is_out_of_sync(self) -> bool:
        period_s = (
            self._plan.get("period", 1) * self._typical_step_s()
            if isinstance(self._state, ShardedState)
            else math.inf
        )
        return len(self._members()) > 1 and time.monotonic() > self._active_s + 3 * max(period_s, 1)

    def _is_stalled(self) -> bool:
        return time.monotonic() > self._stepped_s + self._stall_timeout_s()

    def _stall_timeout_s(self) -> float:
        return float(self._settings.backend["timeout_s"] + self._own_step_s())

    def _defer(self, offer: Offer) -> None:
        self._pending = Offer(*map(any, zip(vars(self._pending).values(), vars(offer).values())))

    def _make_offer(self, offer: Offer, wait_s: float | None = None) -> Steps:
        """Wait until the training thread has served an offer, or for `wait_s`.

        Return the steps that it has given.
        """
        steps = self._offer_state(offer, wait_s)
        self._check_open()
        return steps

    def _check_open(self) -> None:
        if self._is_closing:
            raise Error("the site has been closed")

    def _offer_state(self, offer: Offer, wait_s: float | None) -> Steps:
        self._defer(
            dataclasses.replace(
                offer, gives=False, discards=offer.discards or self._state.must_discard
            )
        )
        self._offered_s = time.monotonic()

        def is_over() -> bool:
            is_late = wait_s is not None and time.monotonic() >= self._offered_s + wait_s
            return self._offer is None or self._is_closing or (is_late and not self._is_claimed)

        with self._changed:
            self._offer = dataclasses.replace(
                self._pending, gives=offer.gives and not self._pending.discards
            )
            self._changed.notify_all()
            while not is_over():
                self._changed.wait(
                    self._poll_s
                    if wait_s is None or self._is_claimed
                    else min(self._poll_s, self._offered_s + wait_s - time.monotonic())
                )
                self._observe()
            was_served, self._offer = self._offer is None, None
            if not was_served:
                return Steps()
            self._pending = Offer()
            return self._given

    def _sleep(self, seconds: float | None, is_over: Callable[[], object]) -> bool:
        with self._changed:
            return bool(
                self._changed.wait_for(
                    lambda: is_over() or self._is_finishing or self._is_closing, seconds
                )
            )

    def _work(self, steps: Steps) -> _native.Work:
        overhead_s, self._overhead_s = (
            (self._overhead_s, 0.0) if steps.count else (0.0, self._overhead_s)
        )
        job_batch_size = (
            self._settings.launch_batch_size
            if self.division or self._settings.shares_launcher
            else 0
        )
        return _native.Work(
            steps.count,
            steps.samples,
            steps.lr_sum,
            self._typical_step_s(),
            overhead_s,
            job_batch_size,
        )

    def _report_work(self, steps: Steps) -> None:
        if MethodFlag.LOCKSTEP not in self._settings.method:
            self._active_session._call(library.tacit_report_work, ctypes.byref(self._work(steps)))

    def _own_step_s(self) -> float:
        return statistics.median(self._step_times) if self._step_times else 0.0

    def _own_speed(self) -> float:
        return statistics.median(self._speeds) if self._speeds else 0.0

    def _typical_step_s(self) -> float:
        return float(
            min(self.advice["step_s"] or 1, self._settings.backend["timeout_s"] / (2 * _GRACE))
        )

    @property
    def _active_session(self) -> Session:
        assert self._session is not None
        return self._session

    @property
    def _poll_s(self) -> float:
        return URGENT_POLL_S if time.monotonic() < self._urgent_until_s else POLL_S

    def _poll(self) -> int:
        """Serve the library while it waits. Return nonzero to interrupt it."""
        self._exchange_status()
        return int(self._is_closing)

    def _observe(self, force: bool = False) -> None:
        """Note that the session is making progress."""
        self._active_s = time.monotonic()
        if self._session is not None:
            self.samples = library.tacit_total_samples(self._session._handle)
            self._exchange_status(force)

    def _report(self) -> dict[str, Any]:
        states = {
            "finished": self._is_finishing or self._has_ended,
            "waiting": self.obstacle(),
            "stalled": self._is_stalled(),
            "out of sync": self._is_out_of_sync(),
            "training": True,
        }
        report = {
            "state": next(name for name, holds in states.items() if holds),
            "steps": self._steps,
            "samples": self._own_samples,
            "step_s": round(self._own_step_s(), 9),
            "job_samples": self.samples,
            "samples_per_s": float(f"{self._own_speed():.3g}"),
            "waited_s": round(self.waited_s, 1),
            "elapsed_s": round(self._polled_s - self._started_s, 1),
            "batches": self.fingerprints,
            "buffers": self._settings.buffer_checksum,
            "target_samples": self._settings.target_samples,
            "min_sites": self._settings.min_sites,
            "computed_s": round(self._computed_s, 3),
            "revision": int(self._is_finishing),
        }
        if self.division is not None:
            report |= {
                "revision": self.division.revision + self._is_finishing,
                "division": self.division.report,
            }
        if self._last_rounds is not None:  # the other sites end their period early
            is_sent = self._last_rounds and not isinstance(self._state, ShardedState)
            report |= {
                "awaits_round_at": -1 if is_sent else self.samples,
                "revision": -1 - self.samples,
            }
        script, revision = self._settings.reports.compose(self.status)
        return report | {"script": script, "revision": [report["revision"], *revision]}

    def _exchange_status(self, force: bool = False) -> None:
        now = time.monotonic()
        if not force and now < self._polled_s + self._poll_s:
            return
        self._polled_s = now
        report = json.dumps(self._report()).encode()
        text = ctypes.c_char_p()
        if (
            library.tacit_exchange_status(self._active_session._handle, report, ctypes.byref(text))
            < 0
        ):
            return
        status = json.loads(text.value or b"{}")
        if status.get("is_running"):
            self.status, self.advice = status, status["advice"]
            self.clock.count(
                sum(site.get("received_bytes", 0) for site in self._members()),
                is_awaited=bool(self._problem) or self._is_overdue(),
            )
            for topic, text in self.advice["warnings"].items():
                if topic not in self._warned_of:
                    self._warned_of.add(topic)
                    warn(text)
        elif status and self._problem:
            self._show_download(
                status["advice"]["downloaded_bytes"], status["advice"]["missing_bytes"]
            )

    def _show_download(self, received: int, missing: int) -> None:
        self.clock.count(received, is_awaited=True)
        if not missing and received < 1e5:
            self._next_progress_s = self._polled_s + 1
        elif self._polled_s > self._next_progress_s:
            self._next_progress_s = self._polled_s + _PROGRESS_S
            rest = f"{missing / 1e6:,.1f} MB left" if missing else "catching up with its rounds"
            inform(f"downloading the job's model: {received / 1e6:,.1f} MB received, {rest}")
