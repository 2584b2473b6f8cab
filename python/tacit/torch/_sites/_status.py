"""What sites publish about themselves. See "Job status" in docs/reference/file-formats.md."""

import dataclasses
import enum
import json
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple


class State(str, enum.Enum):
    STARTING = "starting"
    TRAINING = "training"
    WAITING = "waiting"
    LEAVING = "leaving"
    FINISHED = "finished"


class Schedule(NamedTuple):
    """The state of a script's schedule at one of the job's steps."""

    step: int
    lrs: Sequence[float]  # the largest of each optimizer; empty before the first step
    counters: Sequence[int]  # the `last_epoch` of each scheduler
    ticks: Sequence[int]  # by which the script advances each in every step, or 0
    since_step: int  # from which the site has missed no step
    is_matching: bool  # whether these are known to be the job's rates


class Reference(NamedTuple):
    """The site whose learning rates are the job's."""

    name: str
    schedule: Schedule


class Epoch(NamedTuple):
    """Identifies the order of a site's current epoch."""

    number: int
    steps: int
    fingerprint: int


class Proposal(NamedTuple):
    """A site's value in one of the two exchanges of `agree`."""

    step: int
    name: str
    ordinal: int  # among the exchanges with that step and name
    value: str  # as text, because a report cannot hold NaN

    def matches(self, other: "Proposal") -> bool:
        return self._replace(value=other.value) == other


@dataclasses.dataclass
class Report:
    """A site's description of itself. Fields that have their defaults are not sent."""

    state: State = State.STARTING
    step: int = 0  # the job's steps that the script has computed or skipped
    planned_steps: int = 0
    model_step: int = 0
    # Since the site has started.
    steps: int = 0
    samples: int = 0
    samples_per_s: float = 0
    waited_s: float = 0
    elapsed_s: float = 0
    # Checksums.
    batches: list[int] = dataclasses.field(default_factory=list)  # the first few
    buffers: str = ""  # those that are not synchronized
    # The script's schedule, data and decisions.
    schedule: Schedule | None = None
    epoch: Epoch | None = None
    has_order: bool = False
    wanted_epoch: int | None = None  # while the site waits for the job's order
    order: tuple[int, Mapping[str, Any]] | None = None  # the answer for such an epoch
    proposals: list[Proposal] = dataclasses.field(default_factory=list)
    revision: int = 0  # changes if the other sites should get the report at once

    def to_json(self) -> str:
        defaults = vars(Report())
        fields = {
            key: round(value, 2) if isinstance(value, float) else value
            for key, value in vars(self).items()
            if value != defaults[key]
        }
        return json.dumps(fields)

    @staticmethod
    def from_json(fields: Mapping[str, Any]) -> "Report":
        known = vars(Report()).keys() & fields.keys()  # a C program may send any fields
        report = Report(**{key: fields[key] for key in known})
        report.schedule = report.schedule and Schedule(*report.schedule)
        report.epoch = report.epoch and Epoch(*report.epoch)
        report.proposals = [Proposal(*proposal) for proposal in report.proposals]
        return report


class Peer(NamedTuple):
    """A present or former site of the job."""

    rank: int = 0  # which does not change with the membership
    name: str = ""
    address: str = ""
    is_member: bool = False
    is_waiting: bool = False
    has_left: bool = False
    sent_bytes: int = 0
    received_bytes: int = 0
    payload_bytes: int = 0
    control_bytes: int = 0
    header_bytes: int = 0
    report: Report = Report()


class Status(NamedTuple):
    """The job as this site's control connection knows it."""

    job_name: str = ""
    rank: int = 0
    coordinator: int = 0
    listener: str = ""
    is_running: bool = False
    has_quorum: bool = True
    downloaded_bytes: int = 0
    missing_bytes: int = 0
    other_jobs: Mapping[str, str] = {}  # a description of each site that has been refused
    sites: Sequence[Peer] = ()

    @property
    def own(self) -> Peer:
        return next((site for site in self.sites if site.rank == self.rank), Peer())

    @property
    def others(self) -> list[Peer]:
        return [site for site in self.sites if site.is_member and site.rank != self.rank]

    @staticmethod
    def from_json(fields: Mapping[str, Any]) -> "Status":
        sites = [
            Peer(**_select(site, Peer._fields))._replace(
                report=Report.from_json(site.get("report") or {})
            )
            for site in fields.get("sites", ())
        ]
        return Status(**_select(fields, Status._fields))._replace(sites=sites)


def _select(fields: Mapping[str, Any], keys: Sequence[str]) -> dict[str, Any]:
    return {key: fields[key] for key in keys if key in fields}
