"""Finds a site's job, and finds it again after the site has been dropped."""

import dataclasses
import itertools
import sys
import time
import zlib

from ..._errors import Error, PeerLostError, TimeoutError, inform, warn
from ._decisions import DecisionLog, open_decision_log
from ._job import Script
from ._model import SiteModel
from ._monitor import Abort, Monitor

_RETRY_S = 0.25
_QUIET_JOIN_S = 5  # a resumed first site takes three seconds to start its job
_NEVER_S = 1e7
_SEARCH_HEARTBEAT_TIMEOUTS = 3  # for which a site that has stalled looks for its job
_ordinals = itertools.count()


@dataclasses.dataclass(frozen=True)
class _Spec:
    """The arguments of the backend `site`."""

    name: str
    job_name: str
    join: str
    port: int
    advertise: str
    streams: int
    heartbeat_timeout_s: float
    timeout_s: float
    may_start: bool
    experiment: str
    rank: int = -1


class Connection:
    """Starts a site's sessions. The constructor is collective.

    Attributes:
        resumes: Whether the script's checkpoint, if any, counts as progress in this job.
        job_name: The job that the site looks for, or an empty string for any.
        session: The latest session.
    """

    def __init__(self, script: Script, model: SiteModel, monitor: Monitor) -> None:
        options = script.options
        self._script = script
        self._model = model
        self._monitor = monitor
        self.resumes = _belongs_to_job(script)
        own_name: str = options.job_name or script.state.get("job_name", "")
        self.job_name: str = max(script.ranks.gather((script.state["samples"], own_name)))[1]
        self._spec = _Spec(
            name=options.name,
            job_name=self.job_name,
            join=options.join,
            port=int(options.port or 0),
            advertise=options.advertise,
            streams=options.streams,
            heartbeat_timeout_s=options.heartbeat_timeout_s,
            timeout_s=options.stall_timeout_s,
            may_start=self.resumes,
            experiment=f"{zlib.crc32(repr(sys.argv).encode())}.{next(_ordinals)}",
        )
        self._required = {
            "the checksum of the frozen parameters": script.replica.frozen_checksum(),
        }
        self.session = script.make_session()
        self.is_closed = False
        self.decisions = DecisionLog()
        if script.ranks.rank == 0:
            self.decisions = open_decision_log(options, lambda: self.session.close())

    def connect(self, step: int, patience_s: float = _NEVER_S) -> None:
        """Start a new session, for a script that has completed `step`.

        Raise the last attempt's error after `patience_s` without progress.
        """
        is_rejoining = self._monitor.status.is_running
        has_stalled = is_rejoining and self._monitor.has_left(self.session)
        reported = set()
        self._monitor.begin_wait()
        self._monitor.join_error = "it has not been admitted yet"
        while True:
            try:
                return self._start_session(step, is_rejoining)
            except (PeerLostError, TimeoutError) as error:
                if self._monitor.idle_s > patience_s:
                    raise
                self._monitor.join_error = str(error)
                is_lost = isinstance(error, PeerLostError)
                if has_stalled and not is_lost:
                    self._limit_search(error)
                if str(error) not in reported and (is_lost or self._monitor.idle_s > _QUIET_JOIN_S):
                    reported.add(str(error))
                    if is_rejoining or is_lost:
                        warn(f"trying to join the job: {error}")
                    else:  # sites may start in any order
                        inform(f"waiting for the job to start ({error})")
            self.session.close()
            self._keep_waiting()
            time.sleep(_RETRY_S)

    def _limit_search(self, error: Error) -> None:
        """Give up early after a stall, since the job neither needs this site nor waits for it."""
        if self._monitor.idle_s > _SEARCH_HEARTBEAT_TIMEOUTS * self._spec.heartbeat_timeout_s:
            message = (
                "the job has continued without this site, and has probably finished, because no "
                f"other site answers ({error}). Use their model, or restart this site if they are "
                "still running. To make them wait longer, increase stall_timeout_s"
            )
            raise Abort(PeerLostError(message))

    def _start_session(self, step: int, is_rejoining: bool) -> None:
        spec = self._spec
        status = self._monitor.status  # even a failed attempt may have learned further addresses
        if is_rejoining:  # it must not start a second job
            spec = dataclasses.replace(spec, rank=status.rank, job_name=status.job_name)
        if is_rejoining or spec.join:
            known = [site.address for site in status.sites if site.rank != status.rank]
            spec = dataclasses.replace(spec, join=",".join(filter(None, [spec.join, *known])))
        self.session.close()
        backend = self.decisions.backend(vars(spec))
        self.session = self._script.make_session(backend=backend, resumed_step=step)
        self._model.attach(self.session)
        self.session._set(
            {"model_step": self._model.step, "min_sites": self._script.options.min_sites}
        )
        self.session._require(self._required)
        self.session._start_site(self._on_wait)
        self._monitor.refresh(self.session, force=True)

    def _on_wait(self) -> None:
        self._monitor.refresh(self.session, force=True)
        self._keep_waiting()

    def _keep_waiting(self) -> None:
        if self.is_closed:
            raise Abort(Error("the site has been closed"))
        self._model.keep_alive()
        self._monitor.check()


def _belongs_to_job(script: Script) -> bool:
    """Return whether the script's checkpoint is of the job that it joins, and warn if not."""
    name = script.options.job_name
    saved_name = script.state.get("job_name", "")
    if name and saved_name not in ("", name):
        problem = (
            f"belongs to job {saved_name}, so this site waits for a running site of job "
            f"{name}, and its weights are replaced. To continue from the checkpoint instead, "
            f"restart with TACIT_JOB_NAME={saved_name}; to start a new job from its weights, "
            "load only those"
        )
    elif script.state["samples"] and script.options.join and not saved_name:
        problem = (
            "was not saved by a site, so its weights are replaced with those of "
            f"the job at {script.options.join}"
        )
    else:
        return True
    if script.ranks.rank == 0:
        warn(f"the checkpoint {problem}")
    return False
