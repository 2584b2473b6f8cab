"""The figures that show a user whether the sites help."""

import collections
import statistics
import time
from collections.abc import Mapping

from ._batches import Portion
from ._status import Peer, Report, Status

_TIMED_STEPS = 9


class Statistics:
    """Counts a site's work in its report.

    Attributes:
        plan: The latest plan of `auto`, as in `tacit_stats`.
    """

    def __init__(self, report: Report) -> None:
        self._report = report
        self._begin_s = 0.0  # of the first step
        self._speeds: collections.deque[float] = collections.deque(maxlen=_TIMED_STEPS)
        self._job_samples = 0
        self._batches_per_step = 1  # of the script, on all sites together
        self.plan: Mapping[str, float] = {}

    def count_step(self, step_s: float, batch_size: int, portion: Portion, sites: int) -> None:
        report = self._report
        if not report.steps:
            self._begin_s = time.monotonic() - step_s
        samples = max(1, round(batch_size * portion.fraction))
        self._speeds.append(samples / max(step_s, 1e-9))
        self._batches_per_step = 1 if portion.sites > 1 else sites
        self._job_samples += self._batches_per_step * batch_size
        report.steps += 1
        report.samples += samples
        report.samples_per_s = statistics.median(self._speeds)

    def count_wait(self, seconds: float) -> None:
        if self._report.steps:
            self._report.waited_s += seconds
            self._report.elapsed_s = time.monotonic() - self._begin_s

    def collect(self, status: Status) -> dict[str, float]:
        """Return `Site.stats`."""
        own = status.own
        # A site that has returned with another rank is listed twice, and its present entry counts.
        sites = {site.name: site for site in (*status.sites, *status.others)}
        sites[own.name] = own._replace(report=self._report)
        elapsed_s = self._report.elapsed_s or 1
        speed = self._job_samples / elapsed_s
        site_speed = max(site.report.samples_per_s for site in sites.values())
        stats = {
            "sites": 1 + len(status.others),
            "samples_per_s": speed,
            "site_samples_per_s": site_speed,
            "waiting": self._report.waited_s / elapsed_s,
            "sent_mb": own.sent_bytes / 1e6,
            "received_mb": own.received_bytes / 1e6,
            "payload_mb": own.payload_bytes / 1e6,
            "control_mb": own.control_bytes / 1e6,
            "header_mb": own.header_bytes / 1e6,
        }
        parts = {name: self._samples_of(site) for name, site in sites.items() if site.report.steps}
        stats |= {f"share/{name}": parts[name] / sum(parts.values()) for name in sorted(parts)}
        if self.plan.get("bits") and site_speed:
            # This is the same estimate as in `tacit plan`.
            sample_ratio = self.plan["step_ratio"] * self._batches_per_step ** (1 / 3)
            stats["period"] = self.plan["period"]
            stats["bits_per_parameter"] = self.plan["bits"]
            stats["estimated_speedup"] = speed / site_speed / sample_ratio
        return stats

    def _samples_of(self, site: Peer) -> float:
        """Return a site's samples so far. A member's report may be some steps old."""
        report = site.report
        later_steps = max(0, self._report.step - report.step) if site.is_member else 0
        return report.samples * (1 + later_steps / report.steps)


def summarize(stats: Mapping[str, float]) -> list[str]:
    """Return the lines with which a run ends."""
    shares = ", ".join(
        f"{key.removeprefix('share/')}: {value:.0%}" for key, value in stats.items() if "/" in key
    )
    lines = [
        f"measured: the job trained on {_rounded(stats['samples_per_s'])} samples/s ({shares}). "
        f"This site waited {stats['waiting']:.0%} of the time and sent "
        f"{_rounded(stats['sent_mb'])} MB"
    ]
    if "estimated_speedup" in stats:
        lines.append(
            f"estimated: a typical model reaches its loss {stats['estimated_speedup']:.1f} times "
            "as fast this way as on the fastest site alone, at "
            f"{_rounded(stats['site_samples_per_s'])} samples/s. Whole batches are often faster, "
            "and some models need more steps, so compare the time and the loss with the script's"
        )
    return lines


def _rounded(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"
