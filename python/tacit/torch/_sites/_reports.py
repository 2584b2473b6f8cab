"""The part of the sites' status reports that describes their scripts' data and schedules."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from ..._errors import warn
from ._random import Order

Status = Mapping[str, Any]


class Schedule(NamedTuple):
    """The state of a script's schedule at one of the job's steps."""

    step: int
    lrs: Sequence[float]  # the largest of each optimizer; empty before the first step
    counters: Sequence[int]  # the `last_epoch` of each scheduler
    ticks: Sequence[int]  # by which the script advances each in every step, or 0
    since_step: int  # from which the site has missed no step
    is_matching: bool  # whether these are known to be the job's rates
    batch_size: int  # the samples of a step, which may differ between sites with whole batches

    def in_steps_of(self, batch_size: int) -> "Schedule":
        if batch_size == self.batch_size:
            return self
        return self._replace(
            step=self.step * self.batch_size // batch_size,
            counters=(),
            since_step=self.since_step * self.batch_size // batch_size,
            batch_size=batch_size,
        )


class Reference(NamedTuple):
    """The site whose learning rates are the job's."""

    name: str
    schedule: Schedule


class Epoch(NamedTuple):
    """Identifies the order of a site's current epoch."""

    number: int
    steps: int
    fingerprint: int


class Reports:
    """What this site publishes about its script, and concludes from the other sites' reports.

    The session's thread calls `compose`, and the training thread everything else.

    Attributes:
        schedule: This site's schedule.
        epoch: This site's current epoch, if its order is known.
        stands_by: Whether the other sites should continue without regard to this one.
        wanted_epoch: The script's first epoch, while this site waits for the job's order.
    """

    def __init__(self) -> None:
        self._share_order: Callable[[int], Order] | None = None
        self._reference: Reference | None = None
        self._has_warned = False
        self.schedule: Schedule | None = None
        self.epoch: Epoch | None = None
        self.stands_by = False
        self.wanted_epoch: int | None = None

    def compose(self, status: Status) -> tuple[dict[str, Any], list[object]]:
        """Return this site's report, and a value that changes when it should be sent at once."""
        schedule = self.schedule
        answer = self._answer(status)
        report = {
            "schedule": schedule,
            "epoch": self.epoch,
            "stands_by": self.stands_by or None,
            "has_order": self._share_order is not None,
            "wanted_epoch": self.wanted_epoch,
            "order": answer,
        }
        report = {key: value for key, value in report.items() if value is not None}
        revision: list[object] = [len(report), answer and answer[0], schedule and len(schedule.lrs)]
        return report, revision

    def offer_order(self, share: Callable[[int], Order]) -> None:
        """Answer the requests of sites that join from now on."""
        self._share_order = share
        self.wanted_epoch = None

    def find_order(self, status: Status) -> Order | None:
        """Return another site's answer to this one's request."""
        for site in other_sites(status):
            epoch, order = script_of(site).get("order", (None, None))
            if order and epoch == self.wanted_epoch:
                return Order.from_json(order)
        return None

    def reference(self, status: Status, batch_size: int) -> Reference | None:
        """Return the site that has followed the job's schedule longest, unless it is this one."""
        others = other_sites(status)
        candidates = {
            site["rank"]: Reference(
                site["name"], Schedule(*script_of(site)["schedule"]).in_steps_of(batch_size)
            )
            for site in others
            if "schedule" in script_of(site)
        }
        schedules = {rank: candidate.schedule for rank, candidate in candidates.items()}
        if self.schedule:
            schedules[status.get("rank")] = self.schedule
        seniority = [(one.since_step, rank) for rank, one in schedules.items() if one.is_matching]
        if seniority:
            self._reference = candidates.get(min(seniority)[-1])
        elif all(map(script_of, others)):  # otherwise the reports have yet to arrive
            self._reference = None
        return self._reference

    def check_order(self, status: Status) -> None:
        """Warn once if another site draws an epoch of the same length in another order."""
        own = self.epoch
        for site in other_sites(status):
            if own is None or self._has_warned or "epoch" not in script_of(site):
                continue
            other = Epoch(*script_of(site)["epoch"])
            if other != own and other._replace(fingerprint=own.fingerprint) == own:
                self._has_warned = True
                warn(
                    f"this site and site {site['name']} shuffle differently. If they have the same "
                    "data, each epoch repeats some samples and omits others; seed the sampler "
                    "equally on all sites, and restore its state when you resume"
                )

    def _answer(self, status: Status) -> tuple[int, dict[str, Any]] | None:
        """Return the order for the first request, unless a site of lower rank answers it."""
        others = other_sites(status)
        requests = [script_of(site)["wanted_epoch"] for site in others if wants_order(site)]
        if not requests or self._share_order is None:
            return None
        if any(script_of(one).get("has_order") and one["rank"] < status["rank"] for one in others):
            return None
        return requests[0], self._share_order(requests[0]).to_json()


def expects_order(status: Status) -> bool:
    """Return whether another site has the job's order, or is going to define it."""

    def may_provide(site: Mapping[str, Any]) -> bool:
        if script_of(site).get("has_order", True):  # or it has not reported yet
            return True
        is_starting = not site["report"]["steps"] and site["report"]["state"] != "finished"
        return is_starting and bool(site["rank"] < status["rank"])

    return any(map(may_provide, other_sites(status)))


def wants_order(site: Mapping[str, Any]) -> bool:
    return "wanted_epoch" in script_of(site)


def script_of(site: Mapping[str, Any]) -> Mapping[str, Any]:
    report: Mapping[str, Any] = site.get("report", {}).get("script", {})
    return report


def other_sites(status: Status) -> list[Any]:
    sites = status.get("sites", ())
    return [site for site in sites if site["is_member"] and site["rank"] != status["rank"]]
