"""Watches the job while a site waits for it."""

import time
from collections.abc import Callable

from ..._errors import Error, PeerLostError, TimeoutError, inform, warn
from ..._session import Session
from ._job import Script
from ._preemption import EXIT_CODE
from ._reports import Reports
from ._status import State, Status

FINAL_REJOIN_S = 30  # a site that loses its job while it is finishing looks for it this long
_STATUS_INTERVAL_S = 0.25
_QUIET_PAUSE_S = 2
_QUIET_WAIT_S = 10  # for a site that is merely busy
_PROGRESS_INTERVAL_S = 10  # between messages about a download
_MIN_BYTES_PER_S = 10_000  # a transfer at this rate never times out


class Abort(BaseException):
    """Carries an error that rejoining the job would not fix, through the session and any retry."""

    def __init__(self, error: Error) -> None:
        self.error = error


class CutOff(Abort):
    """Ends the wait of a finishing site, because the others may have finished without it."""


class Monitor:
    """Exchanges status reports, explains pauses, and ends a wait that has lasted too long.

    Args:
        script: The site's arguments.
        reports: The site's reports.
        leaving_deadline_s: Returns the time by which the site must exit, or 0 before SIGTERM.

    Attributes:
        status: The latest status while the site was a member.
        join_error: While the site looks for its job, why it has not joined yet.
    """

    def __init__(
        self, script: Script, reports: Reports, leaving_deadline_s: Callable[[], float]
    ) -> None:
        self._script = script
        self._reports = reports
        self._leaving_deadline_s = leaving_deadline_s
        self.status = Status()
        self.join_error = ""
        self._refreshed_s = 0.0
        self._received_bytes = 0
        self._explanations: set[str] = set()  # of waits for other sites, once reported
        self.begin_wait()

    @property
    def idle_s(self) -> float:
        """The part of the current wait in which the job has made no progress."""
        return time.monotonic() - self._idle_since_s

    @property
    def is_preempted(self) -> bool:
        return self._leaving_deadline_s() > 0

    def begin_wait(self) -> None:
        self._begin_s = time.monotonic()
        self._idle_since_s = self._begin_s
        self._unobstructed_s = self._idle_since_s
        self._next_progress_s = self._idle_since_s + 1
        self._obstacle = ""  # that has been reported

    def expire_status(self) -> None:
        """Make the next `refresh` read the status, however recent the previous one is."""
        self._refreshed_s = 0.0

    def refresh(self, session: Session, force: bool = False) -> None:
        """Publish this site's report, and read the others'. Does not wait for the network."""
        now_s = time.monotonic()
        if not force and now_s < self._refreshed_s + _STATUS_INTERVAL_S:
            return
        self._refreshed_s = now_s
        status = self._exchange(session)
        if not status.is_running:
            self._count_bytes(status.downloaded_bytes)
            self._show_download(status)
            return
        if _latest_step(status) != _latest_step(self.status):
            self._idle_since_s = now_s
        self._count_bytes(sum(site.received_bytes for site in (status.own, *status.others)))
        if self.join_error and status.own.is_member:
            inform(_describe_entry(status))
        self.status = status
        self.join_error = ""
        self._reports.check(status)

    def has_left(self, session: Session) -> bool:
        """Return whether the session has given up its place in the job, as after a stall."""
        return self._exchange(session).own.has_left

    def check(self) -> None:
        """Raise Abort or SystemExit if the site must stop waiting."""
        obstacle = self._find_obstacle()
        if self.is_preempted and (obstacle or time.monotonic() > self._leaving_deadline_s()):
            inform("this site has received SIGTERM, and leaves the job; its last steps may be lost")
            raise SystemExit(EXIT_CODE)
        if self._reports.own.state == State.FINISHED and not self.status.has_quorum:
            if time.monotonic() > self._unobstructed_s + FINAL_REJOIN_S:
                raise CutOff(PeerLostError(obstacle))
        self._explain(obstacle)
        timeout_s = self._script.options.timeout_s
        if self.idle_s <= timeout_s:
            return
        if self._script.options.replay:
            message = f"the replay has waited {timeout_s:g} s for a site; start all logged sites"
        elif self.join_error:
            message = (
                f"could not join the job within {timeout_s:g} s: {self.join_error}. Check that "
                "another site is running, and test the connection with `tacit doctor --sites N`"
            )
        else:
            reason = obstacle or "another site or the network is not making progress"
            message = f"training was paused for {timeout_s:g} s, because {reason}"
        raise Abort(TimeoutError(message))

    def _exchange(self, session: Session) -> Status:
        return Status.from_json(session._exchange_status(self._reports.compose(self.status)))

    def _find_obstacle(self) -> str:
        """Return why no site can train, or an empty string."""
        if self.join_error:
            return self.join_error
        if not self.status.has_quorum:
            return (
                "the sites that it can reach, directly or through another one, are not a majority. "
                "Check the network, and restart any failed site from its checkpoint or with "
                f"TACIT_JOB_NAME={self.status.job_name}"
            )
        sites = 1 + len(self.status.others)
        has_stopped = self._reports.own.state in (State.LEAVING, State.FINISHED)
        min_sites = self._script.options.min_sites
        if sites < min_sites and not has_stopped:
            return f"the job has {sites} of the {min_sites} sites that min_sites requires"
        return ""

    def _explain(self, obstacle: str) -> None:
        own = self._reports.own
        if self.idle_s > _QUIET_PAUSE_S and own.state == State.TRAINING:
            own.state = State.WAITING
        if self.join_error or not obstacle:
            self._unobstructed_s = time.monotonic()
        elif (
            obstacle != self._obstacle and time.monotonic() > self._unobstructed_s + _QUIET_PAUSE_S
        ):
            self._obstacle = obstacle
            if own.steps or not self.status.has_quorum:
                warn(f"training is paused, because {obstacle}")
            else:
                inform(f"waiting to start, because {obstacle}")
        if not obstacle:
            self._name_awaited_sites()

    def _name_awaited_sites(self) -> None:
        has_paused = self._reports.own.steps and time.monotonic() > self._begin_s + _QUIET_PAUSE_S
        for site in self.status.others:
            if has_paused and site.report.state == State.STARTING:
                message = f"waiting for site {site.name} to load the model and take its first step"
            elif self.idle_s > _QUIET_WAIT_S and not site.is_waiting:
                message = f"waiting for site {site.name}, because all sites take every step"
            else:
                continue
            if message not in self._explanations:
                self._explanations.add(message)
                inform(message)

    def _count_bytes(self, total: int) -> None:
        earned_s = max(0, total - self._received_bytes) / _MIN_BYTES_PER_S
        self._idle_since_s = min(time.monotonic(), self._idle_since_s + earned_s)
        self._received_bytes = total

    def _show_download(self, status: Status) -> None:
        received_mb = status.downloaded_bytes / 1e6
        missing_mb = status.missing_bytes / 1e6
        if not self.join_error or (not missing_mb and received_mb < 0.1):
            self._next_progress_s = self._refreshed_s + 1
        elif self._refreshed_s > self._next_progress_s:
            self._next_progress_s = self._refreshed_s + _PROGRESS_INTERVAL_S
            rest = f"{missing_mb:,.1f} MB left" if missing_mb else "catching up with its rounds"
            inform(f"downloading the job's model: {received_mb:,.1f} MB received, {rest}")


def _describe_entry(status: Status) -> str:
    action = "has started" if status.rank == status.coordinator else "is joining"
    return (
        f"site {status.own.name} {action} job {status.job_name}, and listens on {status.listener}"
    )


def _latest_step(status: Status) -> int:
    return max((site.report.step for site in status.others), default=0)
