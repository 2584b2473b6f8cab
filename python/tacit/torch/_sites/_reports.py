"""Compares the sites' scripts through their status reports."""

import json
import zlib
from collections.abc import Callable, Mapping
from typing import Any

from ..._errors import warn
from ._random import Order
from ._status import Peer, Proposal, Reference, Report, State, Status

_KEPT_PROPOSALS = 12  # two for each call of `agree`
_MAX_COMMON_BATCHES = 3


class Reports:
    """What this site publishes about its script, and concludes from the other sites' reports.

    Attributes:
        own: This site's report.
    """

    def __init__(self) -> None:
        self.own = Report()
        self._share_order: Callable[[int], Order] | None = None
        self._reference: Reference | None = None
        self._warned_of: set[str] = set()

    def compose(self, status: Status) -> str:
        """Return this site's report, with any answers to the other sites."""
        own = self.own
        own.order = self._answer(status)
        last_calls = [call for site in status.others for call in site.report.proposals[-1:]]
        urgent = (
            own.state,
            [site.rank for site in status.others],
            own.has_order,
            own.wanted_epoch,
            own.order and own.order[0],
            own.schedule and len(own.schedule.lrs),
            own.proposals,
            [call for call in last_calls if call.step < own.step and not self._has_made(call)],
        )
        own.revision = zlib.crc32(repr(urgent).encode())
        return own.to_json()

    def serve_order(self, share: Callable[[int], Order]) -> None:
        """Answer the requests of sites that join from now on."""
        self._share_order = share
        self.own.has_order = True
        self.own.wanted_epoch = None

    def find_order(self, status: Status) -> Mapping[str, Any] | None:
        """Return another site's answer to this one's request."""
        for site in status.others:
            if site.report.order and site.report.order[0] == self.own.wanted_epoch:
                return site.report.order[1]
        return None

    def awaits_order(self, status: Status) -> bool:
        """Return whether another site has the job's order, or the coordinator may define it."""

        def may_provide(site: Peer) -> bool:
            if site.report.has_order or not site.report.revision:
                return True
            is_starting = not site.report.steps and site.report.state != State.FINISHED
            return is_starting and site.rank == status.coordinator

        return self.find_order(status) is None and any(map(may_provide, status.others))

    def propose(self, name: str, value: Any) -> None:
        own = self.own
        earlier = [one.ordinal for one in own.proposals if (one.step, one.name) == (own.step, name)]
        proposal = Proposal(own.step, name, max(earlier, default=0) + 1, json.dumps(value))
        own.proposals = [*own.proposals, proposal][-_KEPT_PROPOSALS:]

    def awaits_proposals(self, status: Status, is_awaited: bool) -> bool:
        """Return whether another site may still make this one's latest call.

        While this site's batch `is_awaited`, sites that train cannot return from their step.
        """
        own = self.own.proposals[-1]

        def may_follow(report: Report) -> bool:
            if report.step > own.step or report.state in (State.LEAVING, State.FINISHED):
                return False
            if is_awaited and report.steps:
                return False
            calls = [call for call in report.proposals if call.step == own.step]
            return not any(map(own.matches, calls)) and all(map(self._has_made, calls[-1:]))

        return any(may_follow(site.report) for site in status.others)

    def agreed_value(self, status: Status) -> Any:
        """Return the coordinator's value for the latest call, or else that of the lowest rank."""
        own = self.own.proposals[-1]
        values = {status.rank: own.value}
        for site in status.others:
            for proposal in filter(own.matches, site.report.proposals):
                values[site.rank] = proposal.value
        return json.loads(values.get(status.coordinator, values[min(values)]))

    def reference(self, status: Status) -> Reference | None:
        """Return the site that has followed the job's schedule longest, unless it is this one."""
        candidates = {
            site.rank: Reference(site.name, site.report.schedule)
            for site in status.others
            if site.report.schedule
        }
        schedules = {rank: candidate.schedule for rank, candidate in candidates.items()}
        if self.own.schedule:
            schedules[status.rank] = self.own.schedule
        seniority = [(one.since_step, rank) for rank, one in schedules.items() if one.is_matching]
        if seniority:
            self._reference = candidates.get(min(seniority)[-1])
        elif all(site.report.revision for site in status.others):  # all reports have arrived
            self._reference = None
        return self._reference

    def check(self, status: Status) -> None:
        """Warn once of each kind of mismatch between the sites."""
        problems = {text: text for text in status.other_jobs.values()}
        for site in status.others:
            problems |= _mismatches(self.own, site.report, site.name)
        for topic in problems.keys() - self._warned_of:
            self._warned_of.add(topic)
            warn(problems[topic])

    def _has_made(self, call: Proposal) -> bool:
        return any(map(call.matches, self.own.proposals))

    def _answer(self, status: Status) -> tuple[int, dict[str, Any]] | None:
        """Return the order for the first request, unless the coordinator answers it."""
        if self._share_order is None:
            return None
        if any(site.report.has_order and site.rank == status.coordinator for site in status.others):
            return None
        for site in status.others:
            epoch = site.report.wanted_epoch
            if epoch is not None:
                return epoch, self._share_order(epoch).to_json()
        return None


def _mismatches(own: Report, other: Report, name: str) -> dict[str, str]:
    """Return warnings by topic."""
    warnings = {}
    if other.buffers not in ("", own.buffers):
        warnings["buffers"] = (
            f"the model's buffers differ from those of site {name}, and only running statistics "
            "are synchronized; if buffers are random, create the model with the same seed on all "
            "sites"
        )
    if sum(own.batches.count(batch) == 1 for batch in other.batches) > _MAX_COMMON_BATCHES:
        warnings["batches"] = (
            f"this site and site {name} train on the same batches, which wastes most of their "
            "work; call site.shard(loader), or give each site its own data or random seed"
        )
    if len({own.planned_steps, other.planned_steps} - {0}) > 1:
        warnings["length"] = (
            f"this site stops at step {own.planned_steps}, but site {name} at step "
            f"{other.planned_steps}, so their learning rate schedules differ; use the same number "
            "of steps on all sites"
        )
    if own.epoch and other.epoch and own.epoch != other.epoch:
        if own.epoch == other.epoch._replace(fingerprint=own.epoch.fingerprint):
            warnings["order"] = (
                f"this site and site {name} shuffle differently. If they have the same data, each "
                "epoch repeats some samples and omits others; seed the sampler equally on all "
                "sites, and restore its state when you resume"
            )
    return warnings
