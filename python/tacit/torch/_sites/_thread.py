"""The thread that takes part in a job's rounds on behalf of a site, so that the site's training never waits for the network.

The thread owns a copy of the model. In each step of its session it *offers* that copy to the training thread, which may add
its own change and take the other sites'. If the training thread does not arrive in time, the site sits out the round.
"""

from __future__ import annotations

import collections
import contextlib
import ctypes
import dataclasses
import json
import math
import statistics
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch

from ..._errors import Error, PeerLostError, TimeoutError, warn
from ..._ffi import _native
from ..._ffi._native import Role, StepFlag, check, library
from ..._session import Session

_POLL_S = 0.25
_GRACE = 2  # a step of the session waits for this many steps of a typical site
_LONE_OVERHEAD = 0.05  # the fraction of its time that a site on its own spends on exchanges
_FINAL_REJOIN_S = 30  # a site that was dropped while it was finishing looks for its job this long
_MIN_BYTES_PER_S = 10_000  # a transfer at this rate never times out


@dataclasses.dataclass(frozen=True)
class Offer:
    """What the training thread should do with the site's copy of the model."""

    gives: bool = False  # add its change to the copy
    takes: bool = False  # continue from the copy, plus any change that it has not given
    discards: bool = False  # continue from the copy alone
    resets: bool = False  # clear the optimizer's state, because an update was rejected
    is_final: bool = False  # the job has ended


@dataclasses.dataclass(frozen=True)
class Steps:
    """Optimizer steps of the training thread."""

    count: int = 0
    lr_sum: float = 0


@dataclasses.dataclass(frozen=True)
class Settings:
    """See `tacit.torch.Site`."""

    backend: dict[str, Any]  # the arguments of `site(...)`
    make_session: Callable[[str], Session]  # takes the backend's spec
    required: Mapping[str, str]  # settings that must be equal on all sites
    buffer_checksum: str  # of the buffers that are not synchronized
    batch_size: int  # of the whole site
    target_samples: int | None  # at which this site considers the job finished
    min_sites: int
    timeout_s: float
    is_complete: bool  # the model is the final one of a job of at least `target_samples`, so there is nothing to join


class _SharedModel:
    """The last shared model. It outlives the session, so that it can be saved after a failure."""

    def __init__(self, parameters: Mapping[str, torch.Tensor]) -> None:
        sizes = [tensor.numel() for tensor in parameters.values()]
        self._flat = torch.empty(sum(sizes), dtype=torch.float32, device="cpu")
        self._tensors = {name: part.view(parameters[name].shape) for name, part in zip(parameters, self._flat.split(sizes))}
        self._generation = self._samples = 0
        self._lock = threading.Lock()

    def update(self, session: Session, samples: int) -> None:
        """Copy the session's shared model if it has changed. A reader postpones this, because it must not hold up the rounds."""
        if (session.generation, samples) == (self._generation, self._samples) or not self._lock.acquire(blocking=False):
            return
        try:
            session._call(library.tacit_copy_shared_model, self._flat.data_ptr(), len(self._flat))
            self._generation, self._samples = session.generation, samples
        finally:
            self._lock.release()

    def set_final(self, parameters: Mapping[str, torch.Tensor], samples: int) -> None:
        with self._lock:
            self._flat, self._tensors, self._samples = self._flat.new_empty(0), dict(parameters), samples

    @contextlib.contextmanager
    def read(self) -> Iterator[tuple[Mapping[str, torch.Tensor], int]]:
        """Yield the parameters, which are valid within the block, and the samples that they have been trained on."""
        with self._lock:
            yield self._tensors, self._samples


class _TimeoutClock:
    """A clock for timeouts that stands still during a transfer, and runs more slowly if that is below the minimum rate."""

    def __init__(self) -> None:
        self._bytes, self._counted_s, self._stopped_s = 0, time.monotonic(), 0.0

    def now(self) -> float:
        return time.monotonic() - self._stopped_s

    def count(self, total_bytes: int, is_awaited: bool) -> None:
        if is_awaited and total_bytes == self._bytes:
            return
        if is_awaited and total_bytes > self._bytes:
            self._stopped_s += min(time.monotonic() - self._counted_s, (total_bytes - self._bytes) / _MIN_BYTES_PER_S)
        self._bytes, self._counted_s = total_bytes, time.monotonic()


class SiteThread:
    """Runs a site's sessions. It rejoins the job whenever the site has been dropped.

    All methods without an underscore are for the training thread.

    Args:
        tensors: The site's copy of the model, by role.
        samples: The samples that this model has been trained on.
        settings: The site's settings.
    """

    def __init__(self, tensors: Mapping[Role, dict[str, torch.Tensor]], samples: int, settings: Settings) -> None:
        self._tensors, self._settings = tensors, settings
        self._session: Session | None = None
        self._callback = _native.InterruptCallback(lambda _: self._poll())
        self.shared, self.clock = _SharedModel(tensors[Role.PARAMETERS]), _TimeoutClock()
        self._changed = threading.Condition()  # guards the attributes below
        self.samples = samples  # of all sites, in the shared model
        self.returned_at = 0  # `samples` when this site last joined, or recovered from a stall
        self.status: dict[str, Any] = {"job_name": settings.backend["job_name"]}  # of the job
        self.fingerprints: list[int] = []  # of the first batches
        self.lr = 0.0
        self.unsent = self._given = Steps()
        self._offer: Offer | None = None
        self._is_claimed = False
        self._pending = Offer()  # becomes part of the next offer
        self._wants_next_step = self._is_finishing = self._is_closing = False
        self._error: BaseException | None = None
        self._step_times: collections.deque[float] = collections.deque(maxlen=9)
        self._stepped_s = self._active_s = self._started_s = time.monotonic()  # last step of the script and of the session
        self._steps = 0
        self._overhead_s = self._offered_s = self._waited_s = self._polled_s = 0.0
        self._problem = ""  # why the site is not connected
        self._warned_of: set[str] = set()
        self._thread = threading.Thread(target=self._run, name="tacit site", daemon=True)
        self._thread.start()

    def count_step(self, seconds: float, lr: float) -> None:
        with self._changed:
            if self._is_stalled():
                self.returned_at = self.samples
            self._step_times.append(seconds)
            self._stepped_s, self.lr = time.monotonic(), lr
            self._steps += 1
            self.unsent = Steps(self.unsent.count + 1, self.unsent.lr_sum + lr)

    def obstacle(self) -> str:
        """Return why training must pause, or an empty string."""
        sites = self._members()
        if self._problem:
            return self._problem
        if not self.status.get("has_quorum", True):
            return ("the sites that it can reach are not a majority. Check the network, and restart any failed site from its "
                    f"checkpoint or with TACIT_JOB_NAME={self.status['job_name']}")
        if len(sites) < self._settings.min_sites:
            return f"the job has {len(sites)} of the {self._settings.min_sites} sites that min_sites requires"
        # A site that has finished waits for as long as the others train.
        return "a round or a transfer of the model is taking long" if self._is_overdue() and not self._is_finishing else ""

    def claim(self, wait_s: float = 0) -> Offer | None:
        """Return the current offer, if any. The copy of the model then belongs to the caller until `release`."""
        with self._changed:
            self._changed.wait_for(lambda: self._offer or self._error, wait_s)
            if self._error is not None:
                raise self._error
            self._is_claimed = self._offer is not None
            return self._offer

    def release(self, overhead_s: float) -> None:
        with self._changed:
            assert self._offer is not None
            self._given = self.unsent if self._offer.gives else Steps()
            if self._offer.gives or self._offer.discards:
                self.unsent = Steps()
            self._offer, self._is_claimed = None, False
            self._overhead_s += overhead_s
            self._changed.notify_all()

    def count_wait(self, seconds: float) -> None:
        self._waited_s += seconds

    def hurry(self) -> None:
        """End the pause between the rounds of a site on its own, and let `await_step` wait for the current step."""
        with self._changed:
            self._wants_next_step = True
            self._changed.notify_all()

    def await_step(self, wait_s: float, serves_offers: bool) -> bool:
        """Return whether `shared` is as recent as it will get. Otherwise the caller should serve any offer and ask again."""
        def is_ready() -> bool:
            return bool(not self._wants_next_step or self._is_finishing or self._error or self.obstacle())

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

    def site_names(self) -> tuple[str, ...]:
        return tuple(site["name"] for site in self._members())

    def describe_job(self) -> str:
        if self._settings.is_complete:
            return f"job {self.status['job_name']} has already finished at sample {self.samples}; to continue it, increase `steps`"
        own = next(site for site in self.status["sites"] if site["rank"] == self.status["rank"])
        others = [name for name in self.site_names() if name != own["name"]]
        action = f"has joined {', '.join(others)} in" if others else "has started"
        return (f"site {own['name']} {action} job {self.status['job_name']} at sample {self.samples}, and listens on "
                f"{self.status['listener']}")

    def data_share(self) -> tuple[float, float]:
        """Return this site's interval when [0, 1) is divided among the training sites in proportion to their speeds."""
        own = self.status.get("rank")
        speeds = {site["rank"]: site.get("report", {}).get("samples_per_s") for site in self._members()
                  if site["rank"] == own or site.get("report", {}).get("state") not in ("finished", "stalled")}
        typical = statistics.median([speed for speed in speeds.values() if speed] or [1])
        total = sum(speed or typical for speed in speeds.values())
        before = sum(speed or typical for rank, speed in speeds.items() if rank < own)
        return (before / total, (before + (speeds[own] or typical)) / total) if own in speeds else (0.0, 1.0)

    def _members(self) -> list[dict[str, Any]]:
        return [site for site in self.status.get("sites", ()) if site["is_member"]]

    def _run(self) -> None:
        try:
            while not (self._settings.is_complete or self._run_session()):
                pass
            self.shared.set_final(self._tensors[Role.PARAMETERS], self.samples)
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
            warn("this site lost its connection while the job was ending, so its model may be older than the other sites'")
            with self.shared.read() as (values, samples):
                self.samples = samples
                for name, tensor in self._tensors[Role.PARAMETERS].items():
                    tensor.copy_(values[name])
            return True
        try:
            self._make_offer(Offer(takes=True, discards=True), wait_s=0)
            while not (self._is_finishing or self._holds_up_the_end()):
                self._step()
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
        arguments = dict(self._settings.backend)
        if self.status.get("is_running"):  # it must not start a second job
            known = [site["address"] for site in self.status["sites"] if site["rank"] != self.status["rank"] and site["address"]]
            arguments.update(rank=self.status["rank"], job_name=self.status["job_name"],
                             join=",".join(filter(None, [arguments["join"], *known])))
        spec = "site(" + ", ".join(f"{key}={json.dumps(value)}" for key, value in arguments.items()) + ")"
        begin, quiet_until_s, reported = self.clock.now(), time.monotonic() + 2, set()
        while True:
            try:
                self._start_session(spec)
                return True
            except (PeerLostError, TimeoutError) as error:
                self._close_session()
                waited_s, self._problem = self.clock.now() - begin, str(error)
                if self._is_finishing and waited_s > min(_FINAL_REJOIN_S, self._settings.timeout_s):
                    return False
                if self._is_closing or waited_s > self._settings.timeout_s:
                    raise TimeoutError(f"could not join the job within {waited_s:.0f} s: {error}. Check that another site is "
                                       "running, and test the connection with `tacit doctor --sites N`") from None
                if self._problem not in reported and time.monotonic() > quiet_until_s:
                    reported.add(self._problem)
                    warn(f"trying to join the job: {error}")
                time.sleep(_POLL_S)

    def _start_session(self, spec: str) -> None:
        session = self._session = self._settings.make_session(spec)
        own_samples = self.samples
        keys = {"total_samples": str(self.samples)} | {f"require.{key}": text for key, text in self._settings.required.items()}
        for key, value in keys.items():
            check(library.tacit_set(session._handle, key.encode(), value.encode()))
        for role, tensors in self._tensors.items():
            session.bind(role, tensors)
        check(library.tacit_set_interrupt_callback(session._handle, self._callback, None))
        self._problem = "it is joining the job"
        session._call(library.tacit_start)
        self._problem = ""
        self._observe(force=True)
        self.shared.update(session, self.samples)
        self.returned_at = self.samples
        if self.samples == own_samples:
            self._report_missed_model()

    def _report_missed_model(self) -> None:
        for site in self.status["sites"]:
            samples = site.get("report", {}).get("job_samples", 0)
            if not site["is_member"] and samples > self.samples:
                warn(f"site {site['name']} was at sample {samples}, but left before it had sent its model, so the job continues "
                     f"from sample {self.samples}; restart that site from its checkpoint to recover its work")

    def _close_session(self) -> None:
        if self._session is not None:
            self._session.close()
        self._session = None

    def _step(self) -> None:
        session = self._active_session
        self._report_work(Steps())
        generation = session.generation
        if session.begin_step(self.lr):
            has_round = StepFlag.ROUND in session.step_flags
            self._defer(Offer(discards=StepFlag.MODEL_REPLACED in session.step_flags))
            self._observe()
            if has_round and session.size == 1:
                self._sleep(self._overhead_s / _LONE_OVERHEAD)
            has_stepped = self._stepped_s > self._offered_s
            steps = self._make_offer(Offer(gives=has_round), self._typical_step_s() * (_GRACE if has_stepped else 1))
            if has_round:
                self._report_work(steps)
            session.end_step()
            is_rejected = StepFlag.RESTORED in session.step_flags
            self._defer(Offer(takes=has_round, discards=is_rejected, resets=is_rejected))
        self._defer(Offer(takes=session.generation != generation, discards=StepFlag.MODEL_REPLACED in session.step_flags))
        self._observe(force=session.generation != generation)
        if StepFlag.MODEL_REPLACED in session.step_flags:
            warn(f"a joining site has a more advanced model, so the job continues from that, at sample {self.samples}")
        self.shared.update(session, self.samples)
        with self._changed:
            self._wants_next_step = False
            self._changed.notify_all()

    def _end(self) -> None:
        if self._is_finishing:
            self._report_work(self._make_offer(Offer(gives=True)))
        else:
            warn("this site has stalled and all others have finished, so the job ends without its latest steps")
        self._is_finishing = True
        self._observe(force=True)
        self._active_session.end()
        self._defer(Offer(resets=StepFlag.RESTORED in self._active_session.step_flags))
        self._observe(force=True)

    def _holds_up_the_end(self) -> bool:
        others = [site for site in self._members() if site["rank"] != self.status["rank"]]
        return self._is_stalled() and bool(others) and all(site.get("report", {}).get("state") == "finished" for site in others)

    def _is_overdue(self) -> bool:
        return bool(time.monotonic() > self._active_s + self._settings.backend["timeout_s"])

    def _is_stalled(self) -> bool:
        return bool(time.monotonic() > self._stepped_s + self._settings.backend["timeout_s"] + self._own_step_s())

    def _defer(self, offer: Offer) -> None:
        self._pending = Offer(*map(any, zip(dataclasses.astuple(self._pending), dataclasses.astuple(offer))))

    def _make_offer(self, offer: Offer, wait_s: float | None = None) -> Steps:
        """Wait until the training thread has served an offer, or for `wait_s`. Return the steps that it has given."""
        self._defer(dataclasses.replace(offer, gives=False))
        self._offered_s = time.monotonic()

        def is_over() -> bool:
            is_late = wait_s is not None and time.monotonic() >= self._offered_s + wait_s
            return self._offer is None or self._is_closing or (is_late and not self._is_claimed)

        with self._changed:
            self._offer = dataclasses.replace(self._pending, gives=offer.gives and not self._pending.discards)
            self._changed.notify_all()
            while not is_over():
                self._changed.wait(_POLL_S if wait_s is None or self._is_claimed
                                   else min(_POLL_S, self._offered_s + wait_s - time.monotonic()))
                self._observe()
            was_served, self._offer = self._offer is None, None
            if self._is_closing:
                raise Error("the site has been closed")
            if not was_served:
                return Steps()
            self._pending = Offer()
            return self._given

    def _sleep(self, seconds: float) -> None:
        with self._changed:
            self._changed.wait_for(lambda: self._wants_next_step or self._is_finishing or self._is_closing, seconds)

    def _report_work(self, steps: Steps) -> None:
        overhead_s, self._overhead_s = (self._overhead_s, 0.0) if steps.count else (0.0, self._overhead_s)
        work = _native.Work(steps.count, steps.count * self._settings.batch_size, steps.lr_sum, self._typical_step_s(), overhead_s)
        self._active_session._call(library.tacit_report_work, ctypes.byref(work))

    def _own_step_s(self) -> float:
        return statistics.median(self._step_times) if self._step_times else 0.0

    def _typical_step_s(self) -> float:
        """Return the step time that half of the sites achieve, which sets the pace of the rounds."""
        times = [site.get("report", {}).get("step_s") for site in self._members() if site["rank"] != self.status["rank"]]
        known = [seconds for seconds in (*times, self._own_step_s()) if seconds]
        return float(min(statistics.median_low(known or [1]), self._settings.backend["timeout_s"] / (2 * _GRACE)))

    @property
    def _active_session(self) -> Session:
        assert self._session is not None
        return self._session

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

    def _exchange_status(self, force: bool = False) -> None:
        now = time.monotonic()
        if not force and now < self._polled_s + _POLL_S:
            return
        self._polled_s, step_s = now, self._own_step_s()
        states = {"finished": self._is_finishing, "waiting": self.obstacle(), "stalled": self._is_stalled(), "training": True}
        state = next(name for name, holds in states.items() if holds)
        report = {"state": state, "steps": self._steps, "step_s": round(step_s, 6), "job_samples": self.samples,
                  "samples_per_s": float(f"{self._settings.batch_size / step_s:.3g}") if step_s else 0,
                  "waited_s": round(self._waited_s, 1), "elapsed_s": round(now - self._started_s, 1), "batches": self.fingerprints,
                  "buffers": self._settings.buffer_checksum, "target_samples": self._settings.target_samples}
        text = ctypes.c_char_p()
        if library.tacit_exchange_status(self._active_session._handle, json.dumps(report).encode(), ctypes.byref(text)) < 0:
            return
        status = json.loads(text.value or b"{}")
        if status.get("is_running"):
            self.status = status
            self.clock.count(sum(site.get("received_bytes", 0) for site in self._members()),
                             is_awaited=bool(self._problem) or self._is_overdue())
            self._compare_sites()

    def _compare_sites(self) -> None:
        for mismatch in self.status["other_jobs"].values():
            self._warn_once(mismatch, mismatch)
        for site in self._members():
            name, report = site["name"], site.get("report")
            if not report or site["rank"] == self.status["rank"]:
                continue
            if report.get("buffers") not in (None, self._settings.buffer_checksum):
                self._warn_once("buffers", f"the model's buffers differ from those of site {name}, and only running statistics are "
                                "synchronized; if buffers are random, create the model with the same seed on all sites")
            if len(set(report.get("batches", ())) & set(self.fingerprints)) >= 4:
                self._warn_once("batches", f"this site and site {name} train on the same batches, which wastes most of their "
                                "work; call site.shard(loader), or give each site its own data or random seed")
            own, other = self._settings.target_samples, report.get("target_samples")
            if own and other and not math.isclose(own, other, rel_tol=0.05):
                self._warn_once("length", f"this site stops at {own} samples, but site {name} at {other}, so their learning rate "
                                "schedules differ; make steps * batch size * ranks the same on all sites")

    def _warn_once(self, topic: str, message: str) -> None:
        if topic not in self._warned_of:
            self._warned_of.add(topic)
            warn(message)
