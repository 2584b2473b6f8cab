"""Generates the two results pages from their templates and the stored results."""

import json
import math
import statistics
import subprocess
import sys
from pathlib import Path

import jinja2

from experiments import EXPERIMENTS, ROOT, command, result_file

PAGES = [ROOT / f"docs/results/{name}.md" for name in ("papers", "claims")]
# Of a one-sided t-test at the 5 % level, by the number of seeds.
T_CRITICAL = {3: 2.92, 4: 2.35, 5: 2.13, 8: 1.89, 10: 1.83}


class Sample(tuple):
    """One value per seed.

    Differences are paired, because runs with the same seed share their initial model and batches.
    """

    def __sub__(self, other):
        return Sample(a - b for a, b in zip(self, other, strict=True))

    def __add__(self, offset):
        return Sample(value + offset for value in self)

    def __truediv__(self, divisor):
        return Sample(value / divisor for value in self)

    @property
    def mean(self):
        return statistics.fmean(self)

    @property
    def deviation(self):
        return statistics.stdev(self)

    @property
    def is_positive(self):
        return self.mean > T_CRITICAL[len(self)] * self.deviation / math.sqrt(len(self))

    @property
    def is_negative(self):
        return (self / -1).is_positive


def read(name):
    """Returns the parts of an experiment by name.

    Each maps the names of its rows to their columns.
    """
    parts = {}
    for part in json.loads(result_file(name).read_text()):
        key = part["part"] if "part" in part else f"{part['experiment']}: {part['title']}"
        rows = {row["method"]: row for row in part.get("rows", [])}
        for row in rows.values():
            for metric, scale in (("accuracy", 100), ("loss", 1), ("train_loss", 1)):
                if all(metric in seed for seed in row["seeds"]):
                    row[metric] = Sample(scale * seed[metric] for seed in row["seeds"])
        claims = {claim["claim"]: claim.get("measured") for claim in part["claims"]}
        parts[key] = {
            **rows,
            "rows": rows,
            "claims": claims,
            "by_nodes": parts.get(key, {}).get("by_nodes", {}),
        }
        parts[key]["by_nodes"][part.get("nodes")] = {**rows, "claims": claims}
    return parts


def number(value, digits=1, sign=""):
    """Formats a number, or a sample as its mean and standard deviation."""
    if not isinstance(value, Sample):
        return (
            f"{value:{sign},.{digits}f}".replace("-", "−")
            if round(value, digits)
            else f"{0:.{digits}f}"
        )
    return number(value.mean, digits, sign) + (
        f"&nbsp;±&nbsp;{value.deviation:.{digits}f}" if len(value) > 1 else ""
    )


def expect(condition):
    """Guards a sentence that interprets the results."""
    if not condition:
        raise ValueError("the results contradict the text next to this check")
    return ""


def report_of(benchmark):
    """Returns the table of another benchmark's saved runs."""
    command = [sys.executable, ROOT / "scripts/bench", benchmark, "--report"]
    return subprocess.check_output(command, text=True).strip()


def render(page):
    environment = jinja2.Environment(
        loader=jinja2.FileSystemLoader(Path(__file__).parent),
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        keep_trailing_newline=True,
    )
    environment.filters |= {
        "n": number,
        "signed": lambda value, digits=1: number(value, digits, "+"),
    }
    minutes = {name: experiment[1] for name, experiment in EXPERIMENTS.items()}
    results = {name: read(name) for name in EXPERIMENTS}
    return environment.get_template(f"{page.name}.jinja").render(
        results=results, command=command, minutes=minutes, expect=expect, report_of=report_of
    )


def write():
    import figures  # needs Matplotlib

    for page in PAGES:
        page.write_text(render(page))
        print(f"Wrote {page}")
    figures.draw_all({name: read(name) for name in EXPERIMENTS})
