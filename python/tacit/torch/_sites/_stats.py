"""The figures that show a user whether the sites help."""

from collections.abc import Mapping
from typing import Any


def job_stats(
    status: Mapping[str, Any], report: Mapping[str, Any], job_speed: float
) -> dict[str, float]:
    """Return `Site.stats` from the job's status and samples per second, and this site's report.

    The report is the site's latest.
    """
    members = [site for site in status.get("sites", ()) if site["is_member"]]
    own: Mapping[str, Any] = next((site for site in members if site["rank"] == status["rank"]), {})
    reports = {site["name"]: report if site is own else site.get("report", {}) for site in members}
    total = sum(one.get("samples", 0) for one in reports.values())
    speeds = [
        one["samples"] / one["computed_s"] for one in reports.values() if one.get("computed_s")
    ]
    stats = {
        "sites": len(members),
        "samples_per_s": job_speed,
        "site_samples_per_s": max(speeds, default=0),
        "waiting": report["waited_s"] / max(report["elapsed_s"], 0.1),
        "sent_mb": own.get("sent_bytes", 0) / 1e6,
        "received_mb": own.get("received_bytes", 0) / 1e6,
    }
    return stats | {
        f"share/{name}": one.get("samples", 0) / total for name, one in reports.items() if total
    }


def plan_stats(
    stats: Mapping[str, float], plan: Mapping[str, float], divides_batch: bool
) -> dict[str, float]:
    """Return the plan of `auto`, and the speedup that it predicts."""
    if not (plan.get("bits") and stats["site_samples_per_s"]):
        return {}
    # This is the same estimate as in `tacit plan`.
    sample_ratio = plan["step_ratio"] * (1 if divides_batch else stats["sites"] ** (1 / 3))
    return {
        "period": plan["period"],
        "bits_per_parameter": plan["bits"],
        "estimated_speedup": stats["samples_per_s"] / stats["site_samples_per_s"] / sample_ratio,
    }


def summarize(stats: Mapping[str, float]) -> list[str]:
    """Return the lines with which a run ends."""
    shares = ", ".join(
        f"{key.removeprefix('share/')}: {value:.0%}" for key, value in stats.items() if "/" in key
    )
    lines = [
        f"measured: the job trained on {_rounded(stats['samples_per_s'])} samples/s ({shares}, "
        f"since each site started). This site waited {stats['waiting']:.0%} of the time and sent "
        f"{_rounded(stats['sent_mb'])} MB"
    ]
    if "estimated_speedup" in stats:
        lines.append(
            f"estimated: the job reached its loss {stats['estimated_speedup']:.1f} times as fast "
            "as its fastest site would alone, assuming that it would still compute "
            f"{_rounded(stats['site_samples_per_s'])} samples/s. Whole batches and unshared "
            "hardware are often faster, so also time the script alone"
        )
    return lines


def _rounded(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"
