"""Formats the results as a Markdown table and an SVG chart."""

import math
import statistics

from harness import print_table
from study import Estimate, succeeded, summarize
from workloads import BASELINES

COLORS = {
    "auto": "#d55e00",
    "one-worker": "#222",
    "synchronous": "#8a8a8a",
    "sparseloco": "#0072b2",
    "local": "#009e73",
    "diloco": "#cc79a7",
    "streaming-diloco": "#56b4e9",
    "gossip-pga": "#e69f00",
    "powersgd": "#7b5ea7",
}


def print_summary(studies):
    """Prints the efficiencies of `auto`, of one worker, and of the best other method, if any."""

    def efficiency(row):
        return summarize(row.efficiencies).replace(" ", "&nbsp;")

    table = []
    for name, (one_worker, *rows) in studies:
        for auto in (row for row in rows if row.method == "auto"):
            others = [
                row
                for row in rows
                if row.ratio == auto.ratio and row.method in BASELINES and row.efficiencies
            ]
            cells = [f"`{name}`", auto.ratio, efficiency(auto), efficiency(one_worker)]
            if others:
                best = max(others, key=mean_efficiency)
                cells.append(f"`{best.method}`: {efficiency(best)}")
            table.append(cells)
    header = ["Workload", "R", "`auto`", "One machine", "Best other method"]
    columns = max(map(len, table))
    print_table(header[:columns], [[*cells, "–"][:columns] for cells in table])


def mean_efficiency(row):
    return statistics.fmean(value for value, _ in row.efficiencies)


def print_study(study, rows):
    workload = study.workload
    print(f"\n## {study.name}: {workload.nodes} workers, {workload.steps} steps\n")
    for method, ((lr, *_), tuned) in study.lrs.items():
        edge = (
            " (warning: at the edge of the grid)"
            if lr in (workload.lrs[0], workload.lrs[-1])
            else ""
        )
        print(f"* Learning rate of {method}: " + (f"{lr}{edge}" if tuned else "not tuned yet"))
    reference = (
        f"{run['time_s']:.0f} s: {run['loss']:.3f}" for run in study.references[0] if succeeded(run)
    )
    print("* Reference loss of the first seed:", ", ".join(reference) or "missing")
    print(
        "\n| R | method | seeds | loss | seconds | efficiency | setting |\n| --: | --- | --: | "
        "--: | --: | --: | --- |"
    )
    for row in rows:
        loss, seconds = (
            [Estimate(run[key]) for run in row.runs if succeeded(run)] for key in ("loss", "time_s")
        )
        errors = "".join(f"; **{run['error']}**" for run in row.runs if not succeeded(run))
        print(
            f"| {row.ratio or ''} | {row.method} | {len(row.efficiencies)} | {summarize(loss, 3)} "
            f"| {summarize(seconds, 1)} | {summarize(row.efficiencies)} | "
            f"{f'`{row.flags}`{errors}' if row.runs else 'missing'} |"
        )


def chart(title, rows, ratios):
    """Returns an SVG chart of efficiency against R. Hollow markers are bounds."""
    left, right, top, bottom = 64, 520, 44, 344
    means = [(row, mean_efficiency(row)) for row in rows if row.efficiencies]
    ticks = max([5, *(math.ceil(5 * mean) for _, mean in means)])

    def x(ratio):
        return round(
            left
            + (right - left)
            * math.log(1.5 * ratio / min(ratios))
            / math.log(2.25 * max(ratios) / min(ratios)),
            1,
        )

    def y(efficiency):
        return round(bottom - (bottom - top) * efficiency * 5 / ticks, 1)

    def text(x, y, content, anchor="middle", extra=""):
        return f'<text x="{x}" y="{y}" text-anchor="{anchor}"{extra}>{content}</text>'

    parts = [
        text(left, 26, title, "start", ' font-size="16"'),
        text(-(top + bottom) / 2, 22, "efficiency", extra=' transform="rotate(-90)"'),
        text((left + right) / 2, bottom + 42, "R: all-reduce time / step time"),
        *(text(x(r), bottom + 18, r) for r in ratios),
    ]
    for value in (tick / 5 for tick in range(ticks + 1)):
        parts += [
            f'<path d="M{left} {y(value)}H{right}" stroke="#e4e4e4"/>',
            text(left - 7, y(value) + 4, f"{value:.1f}", "end"),
        ]
    parts.append(f'<path d="M{left} {top}H{right}V{bottom}H{left}Z" fill="none" stroke="#555"/>')
    for k, method in enumerate(dict.fromkeys(row.method for row, _ in means)):
        color, key_y = COLORS[method], top + 10 + 20 * k
        points = [(row, mean) for row, mean in means if row.method == method]
        if method == "one-worker":
            line, dashes, points = f"{left} {y(points[0][1])}H{right}", "5 3", []
        else:
            line, dashes = "L".join(f"{x(row.ratio)} {y(mean)}" for row, mean in points), "none"
        parts += [
            f'<path d="M{line}M{right + 16} {key_y}h24" fill="none" stroke="{color}" '
            f'stroke-width="2" stroke-dasharray="{dashes}"/>',
            text(right + 48, key_y + 4, method, "start"),
        ]
        for row, mean in points:
            fill = "#fff" if any(bound for _, bound in row.efficiencies) else color
            parts.append(
                f'<circle cx="{x(row.ratio)}" cy="{y(mean)}" r="3.5" fill="{fill}" '
                f'stroke="{color}"/>'
            )
    return (
        '<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 700 400" width="700" '
        'height="400" font-family="sans-serif" '
        'font-size="13" fill="#222">\n<rect width="100%" height="100%" fill="#fff"/>\n'
        + "\n".join(parts)
        + "\n</svg>\n"
    )
