"""Divides each step among independent sites, so that the job keeps the script's batch and steps.

Every site takes every step, on a *portion* of the batch that fits its speed. The sites coordinate
through their status reports, which are up to `_REPORT_AGE_S` old. New portions are therefore
announced some steps ahead. Only when a site joins or leaves do they change at once, so that a few
samples may be repeated or left out.
"""

import dataclasses
import json
import math
import secrets
import time
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from ..._errors import ConfigError, inform, warn
from ._reports import other_sites, script_of, wants_order

_REPORT_AGE_S = 2
_MAX_LEAD = 4  # steps, beyond the age of a report
_MIN_GAIN = 1.15  # in step time, that justifies smaller micro-batches
_MAX_IMBALANCE = 1.3  # between the step times of two sites
# Steps for which an imbalance must last. That doubles with each change, because new shapes may make
# the script recompile.
_MIN_PATIENCE, _MAX_PATIENCE = 12, 200
_EVALUATION_TIMEOUTS = 10  # every site evaluates all of the data, however slow it is
_KEPT_VALUES = 6


class Batch(NamedTuple):
    """The parts into which one rank's batch can be divided."""

    micro_batches: int  # 1 if the script cannot leave any out
    groups: int  # of samples that must stay together, per micro-batch
    prefers_pairs: bool = False  # of groups, because mixup needs an even number of samples

    @property
    def parts(self) -> int:
        return max(self.micro_batches, self.groups)


class Work(NamedTuple):
    """The settings that must be equal on sites that divide a batch."""

    steps: int  # or 0
    samples: int  # per step
    groups: int

    def __str__(self) -> str:
        return (
            f"{self.steps or 'any number of'} steps of {self.samples} samples, in micro-batches "
            f"with {self.groups} parts"
        )


class Portion(NamedTuple):
    """An interval of the micro-batches of a step, or of the samples of each one.

    It consists of the parts from `start` to `stop` out of `total`, and is that of the site at
    the index `site` among `sites`.
    """

    splits: bool = False  # micro-batches
    start: int = 0
    stop: int = 1
    total: int = 1
    site: int = 0
    sites: int = 1
    has_unequal_ranks: bool = False  # whether the sites differ in their number of ranks

    def micro_batches(self, count: int) -> range:
        return range(count) if self.splits else self._select(count)

    def groups(self, count: int) -> range:
        return self._select(count) if self.splits else range(count)

    def _select(self, count: int) -> range:
        """Return at least one item. The sites' items are disjoint if there are enough."""
        if count < self.sites:
            return range(self.site % count, self.site % count + 1)
        # In a short batch, each site first gets one item.
        reserved = 1 if count < self.total else 0
        rest = count - reserved * self.sites
        return range(
            reserved * self.site + rest * self.start // self.total,
            reserved * (self.site + 1) + rest * self.stop // self.total,
        )


class Plan(NamedTuple):
    """The portions of all sites."""

    splits: bool
    parts: list[int]  # micro-batches or groups, by site

    def step_time(self, speeds: Sequence[float]) -> float:
        return max(parts / speed for parts, speed in zip(self.parts, speeds)) / sum(self.parts)

    def portion(self, index: int) -> Portion:
        start = sum(self.parts[:index])
        stop = start + self.parts[index]
        return Portion(self.splits, start, stop, sum(self.parts), index, len(self.parts))


def best_plan(batch: Batch, speeds: Sequence[float]) -> Plan:
    """Return a plan with short steps, which keeps the micro-batches whole if that costs little.

    Every site gets a part.
    """

    def apportion(total: int) -> list[int]:
        parts = [max(1, int((total - len(speeds)) * speed / sum(speeds))) for speed in speeds]
        while sum(parts) < total:
            parts[min(range(len(parts)), key=lambda k: (parts[k] + 1) / speeds[k])] += 1
        return parts

    has_pairs = batch.prefers_pairs and batch.groups >= 2 * len(speeds)
    whole = Plan(False, apportion(batch.micro_batches))
    split = Plan(True, apportion(batch.groups // 2 if has_pairs else batch.groups))
    if min(batch.micro_batches, batch.groups) < len(speeds):
        return split if batch.groups > batch.micro_batches else whole
    return split if whole.step_time(speeds) > _MIN_GAIN * split.step_time(speeds) else whole


def better_plan(plan: Plan, batch: Batch, speeds: Sequence[float]) -> Plan | None:
    """Return a faster plan if the step times are unequal.

    Even a small gain counts, because a site with a small part seems slow.
    """
    times = [parts / speed for parts, speed in zip(plan.parts, speeds)]
    best = best_plan(batch, speeds)
    is_unequal = max(times) > _MAX_IMBALANCE * min(times)
    return best if is_unequal and best.step_time(speeds) < 0.98 * plan.step_time(speeds) else None


@dataclasses.dataclass
class _Member:
    """What a site publishes."""

    key: str  # differs after a restart
    work: Work
    ranks: int
    micro_batches: int
    step: int
    first_step: int
    team: list[str]  # the keys of the sites among which it divides the batch
    plan: Plan
    next_plan: Plan
    next_plan_step: int  # from which that applies
    is_evaluating: bool = False
    last_label: str = ""
    # As text, because a report cannot hold NaN.
    values: dict[str, str] = dataclasses.field(default_factory=dict)


class Division:
    """A site's view of the *team*: the sites at about the same step, which divide the batch.

    The site that has trained longest leads the team and chooses the plan. A site outside of a more
    advanced team skips ahead. Only `report` and `revision` may be read by another thread.

    Args:
        batch: How this site can divide its batch.
        work: The whole job.
        ranks: This site's number of ranks.
        step: The step from which the script starts.
        timeout_s: The time for which the team waits for a site.

    Attributes:
        report: This site's part of the status.
        revision: Increases when the other sites should get the report at once.
        is_ahead: Whether this site must wait for the team.
        ended_by: The name of a site that has ended the job before this step, if any.
    """

    def __init__(self, batch: Batch, work: Work, ranks: int, step: int, timeout_s: float) -> None:
        key = secrets.token_hex(4)
        self._batch, self._timeout_s = batch, timeout_s  # later the parts that the whole team has
        whole = best_plan(batch, [1])
        self._own = _Member(
            key, work, ranks, batch.micro_batches, step, step, [key], whole, whole, step
        )
        self._members = {key: self._own}
        self._sites: dict[str, Mapping[str, Any]] = {}  # their entries in the status
        self._stalled: dict[str, int] = {}  # the step at which a site was removed from the team
        self._unblocked_s = time.monotonic()
        self._labels: list[str] = []  # published at this step
        self._awaited: object = None
        self._balanced_step, self._patience = step, _MIN_PATIENCE
        self._has_split = False
        self.skipped_steps = 0
        self.portion = whole.portion(0)
        self.report = vars(self._own).copy()
        self.revision = 1
        self.is_ahead = False
        self.ended_by = ""

    @property
    def fraction(self) -> float:
        return (self.portion.stop - self.portion.start) / self.portion.total

    def meet(self, status: Mapping[str, Any]) -> bool:
        """Return whether all other sites divide their batches too, or time is up.

        Raise ConfigError if one differs.
        """
        others = other_sites(status)
        for site in others:
            division = site.get("report", {}).get("division")
            if division and Work(*division["work"]) != self._own.work:
                raise ConfigError(
                    f"this script takes {self._own.work}, but that of site {site['name']} takes "
                    f"{Work(*division['work'])}. Use the same settings, with more gradient "
                    "accumulation on a site with fewer ranks, or set TACIT_BATCH=grow on all "
                    "sites"
                )
            if not division and site.get("report", {}).get("steps"):
                raise ConfigError(
                    f"site {site['name']} does not divide its batch; set TACIT_BATCH=grow to join "
                    "it"
                )
        if any(map(wants_order, others)):  # that site is about to divide its batch
            self._unblocked_s = time.monotonic()
        is_late = time.monotonic() > self._unblocked_s + 2 * _REPORT_AGE_S
        return is_late or all("division" in site.get("report", {}) for site in others)

    def update(self, status: Mapping[str, Any], step: int, step_s: float, speed: float) -> int:
        """Take the latest status and this site's progress. Return the step at which it continues.

        Args:
            status: The job's status.
            step: The script's step.
            step_s: The duration of a step, or 0 before the first.
            speed: The samples per second.
        """
        own = self._own
        self._read(status)
        ahead = max(
            (one for one in self._members.values() if own.key not in one.team),
            key=lambda one: one.step,
            default=own,
        )
        known = own.team
        if ahead.step > step + (_MAX_LEAD if step_s else 0) and ahead is not own:
            inform(
                f"this site skips from step {step} to step {ahead.step}, which the other sites "
                "have reached"
            )
            self.skipped_steps += ahead.step - step
            known = own.team + ahead.team
            step = own.first_step = ahead.step
            self.revision += 1
        if step != own.step:
            own.step, self._labels = step, []
        lead = _MAX_LEAD + (_REPORT_AGE_S / step_s if step_s else 0)
        self._follow_leader(
            [
                key
                for key, one in self._members.items()
                if not self._is_absent(one) and (key in known or self._may_join(one, lead))
            ]
        )
        if own.team[0] == own.key and len(own.team) > 1:
            self._rebalance(step_s, speed)
        others = [self._members[key] for key in own.team if key != own.key]
        self.ended_by = next(
            (
                self._sites[one.key]["name"]
                for one in others
                if self._has_ended(one) and one.step < step
            ),
            "",
        )
        self.is_ahead = self._waits_for([one for one in others if one.step < step - lead])
        self.report = vars(own).copy()
        return step

    def set_evaluating(self, is_evaluating: bool) -> None:
        self._own.is_evaluating = is_evaluating
        self.report = vars(self._own).copy()

    def publish(self, topic: str, value: Any) -> str:
        """Send a small JSON value to the team, and return its label for `collect`."""
        own = self._own
        prefix = f"{own.step}/{topic}/"
        label = prefix + str(sum(earlier.startswith(prefix) for earlier in self._labels))
        self._labels.append(label)
        own.values = dict([*own.values.items(), (label, json.dumps(value))][-_KEPT_VALUES:])
        own.last_label = label
        self.report = vars(own).copy()
        self.revision += 1
        return label

    def collect(self, status: Mapping[str, Any], label: str) -> list[Any] | None:
        """Return the team's values, the leader's first, or None while more may arrive."""
        self._read(status)
        team = [self._members[key] for key in self._own.team if key in self._members]
        if self._waits_for(
            [one for one in team if label not in one.values and self._is_following(one)]
        ):
            return None
        return [json.loads(one.values[label]) for one in team if label in one.values]

    def _read(self, status: Mapping[str, Any]) -> None:
        self._members = {self._own.key: self._own}
        self._sites = {self._own.key: {"rank": status.get("rank", 0)}}
        for site in other_sites(status):
            fields = site.get("report", {}).get("division")
            if fields and Work(*fields["work"]) == self._own.work:
                self._members[fields["key"]] = _Member(
                    **fields | {name: Plan(*fields[name]) for name in ("plan", "next_plan")}
                )
                self._sites[fields["key"]] = site

    def _is_following(self, member: _Member) -> bool:
        """Return whether a site may still make this site's latest call.

        That is the case if it has neither passed this step nor made another call.
        """
        has_diverged = (
            member.last_label.startswith(f"{self._own.step}/")
            and member.last_label not in self._labels
        )
        return member.step <= self._own.step and not has_diverged

    def _may_join(self, member: _Member, lead: float) -> bool:
        """Return whether a site has taken its first step, which may include compilation.

        Sites that start together do not need one.
        """
        own = self._own
        has_started = member.step > member.first_step or member.first_step == own.first_step
        return has_started and member.step >= own.step - lead

    def _is_absent(self, member: _Member) -> bool:
        """Return whether a site has stalled, or has asked the others not to wait for it."""
        stands_by = "stands_by" in script_of(self._sites[member.key])
        has_stalled = self._stalled.get(member.key) == member.step
        return has_stalled or (stands_by and member.step <= self._own.step)

    def _has_ended(self, member: _Member) -> bool:
        return bool(self._sites[member.key]["report"]["state"] == "finished")

    def _waits_for(self, members: list[_Member]) -> bool:
        members = [
            one
            for one in members
            if not self._has_ended(one) and self._stalled.get(one.key) != one.step
        ]
        awaited = [(one.key, one.step, one.last_label, one.is_evaluating) for one in members]
        if awaited != self._awaited:
            self._awaited, self._unblocked_s = awaited, time.monotonic()
        for member in members:
            site = self._sites[member.key]
            timeout_s = self._timeout_s * (_EVALUATION_TIMEOUTS if member.is_evaluating else 1)
            if time.monotonic() > self._unblocked_s + timeout_s + 2 * site["report"]["step_s"]:
                self._stalled[member.key] = member.step
                warn(
                    f"site {site['name']} has stalled at step {member.step}, so the others take "
                    "over its part of the batch"
                )
        return bool(members)

    def _follow_leader(self, team: list[str]) -> None:
        own = self._own
        team.sort(key=lambda key: (self._members[key].first_step, self._sites[key]["rank"]))
        leader = self._members[team[0]]
        self._batch = self._batch._replace(
            micro_batches=math.gcd(*(self._members[key].micro_batches for key in team))
        )
        if leader.team == team:
            own.plan = leader.plan
            own.next_plan = leader.next_plan
            own.next_plan_step = leader.next_plan_step
        elif own.team != team:
            own.plan = own.next_plan = best_plan(self._batch, [1] * len(team))
            own.next_plan_step, self._patience = own.step, _MIN_PATIENCE
        plan = own.plan if own.step < own.next_plan_step else own.next_plan
        portion = plan.portion(team.index(own.key))._replace(
            has_unequal_ranks=any(self._members[key].ranks != own.ranks for key in team)
        )
        if (team, portion) != (own.team, self.portion):
            own.team, self.portion = team, portion
            self.revision += 1
            self._announce()

    def _rebalance(self, step_s: float, speed: float) -> None:
        """On the leader, schedule a better plan for a step at which all sites have the report."""
        own, steps = self._own, [self._members[key].step for key in self._own.team]
        reports = [
            {"step_s": step_s, "samples_per_s": speed},
            *(self._sites[key]["report"] for key in own.team[1:]),
        ]
        speeds = [report["samples_per_s"] for report in reports]
        best = (
            better_plan(own.next_plan, self._batch, speeds)
            if all(speeds) and min(steps) > own.next_plan_step
            else None
        )
        if best is None:
            self._balanced_step = min(steps)  # a site that pauses keeps reporting its last speed
        elif min(steps) >= self._balanced_step + self._patience:
            self._patience = min(2 * self._patience, _MAX_PATIENCE)
            delay = math.ceil(_REPORT_AGE_S / (min(report["step_s"] for report in reports) or 1))
            own.plan = own.next_plan
            own.next_plan = best
            own.next_plan_step = max(steps) + delay + 1
            self.revision += 1

    def _announce(self) -> None:
        own, size = self._own, self._own.work.samples
        part = round(self.fraction * size)
        text = f"from step {own.step}, this site computes {part} of each step's {size} samples"
        if len(own.team) > 1:
            text += (
                ", in smaller micro-batches" if self.portion.splits else ", in fewer micro-batches"
            )
        inform(text)
        if self.portion.splits and len(own.team) > 1 and not self._has_split:
            self._has_split = True
            inform(
                "smaller micro-batches affect batch normalization and in-batch negatives; to "
                "forbid them, set TACIT_BATCH=keep-micro-batch"
            )
        if len(own.team) > self._batch.parts:
            warn(
                f"the batch has only {self._batch.parts} parts for {len(own.team)} sites, so some "
                "repeat the work of others; use a larger batch, or set TACIT_BATCH=grow on all "
                "sites"
            )
