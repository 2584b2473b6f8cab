"""Measures training efficiency against R, the time of a float32 all-reduce divided by the time of a
step.

Efficiency is the time that synchronous training on an infinitely fast network needs to reach a
run's final loss, divided by the run's time. Results are cached by command line, so an interrupted
benchmark resumes. See docs/results/benchmarks.md.
"""

import argparse
import collections
import os
import sys

import corpora
from harness import ROOT, parse_with_cache
from report import COLORS, chart, print_study, print_summary
from runs import complete, estimate, execute
from study import Study, dry_run
from workloads import WORKLOADS


def parse_arguments():
    parser = argparse.ArgumentParser("scripts/bench efficiency", description=__doc__)
    parser.add_argument(
        "workloads", nargs="*", metavar="WORKLOAD", help=f"{', '.join(WORKLOADS)} (default: all)"
    )
    parser.add_argument(
        "--only",
        action="append",
        choices=["reference", *COLORS],
        metavar="NAME",
        help="run only the reference and this method; repeatable: %(choices)s",
    )
    parser.add_argument(
        "--ratios", type=int, nargs="+", metavar="R", help="run only these of the workloads' ratios"
    )
    parser.add_argument(
        "--jobs",
        type=int,
        default=os.cpu_count(),
        metavar="N",
        help="parallel runs (default: %(default)s)",
    )
    parser.add_argument(
        "--summary", action="store_true", help="print one table of all efficiencies, and no charts"
    )
    arguments, cache = parse_with_cache(parser, "efficiency")
    if unknown := set(arguments.workloads) - set(WORKLOADS):
        parser.error(f"unknown workload {unknown.pop()}; choose from {', '.join(WORKLOADS)}")
    return arguments, cache


def count_parameters(names, cache):
    """Records the model sizes.

    Exits if data or LibTorch is missing, so that this is never cached as a rejected run.
    """
    if not os.path.isdir(os.environ.get("TACIT_DATA", "")):
        sys.exit(
            "Set TACIT_DATA to the directory that contains tinyshakespeare/, wikitext-2/, "
            "warandpeace/ and cifar10/."
        )
    if any("corpora/" in WORKLOADS[name].task for name in names):
        corpora.prepare()
    for name, workload in WORKLOADS.items():
        if any(name in (selected, WORKLOADS[selected].baselines) for selected in names):
            result = execute(dry_run(workload))
            if "error" in result:
                sys.exit(
                    f"Cannot run {name} with data/ = {os.environ['TACIT_DATA']}: {result['error']}"
                )
            if cache.results.get(dry_run(workload)) != result:
                cache.add(dry_run(workload), result)


def main():
    arguments, cache = parse_arguments()
    names = arguments.workloads or list(WORKLOADS)
    os.environ.setdefault("TACIT_PROGRAM", str(ROOT / "build/release/tacit"))

    def evaluate():
        for name in names:
            study = Study(name, WORKLOADS, cache)
            ratios = [
                ratio for ratio in study.workload.ratios if ratio in (arguments.ratios or [ratio])
            ]
            if ratios:
                yield study, ratios, study.rows(ratios)

    def plan():
        cache.missing.clear()
        list(evaluate())
        return {
            command: request
            for command, request in cache.missing.items()
            if not arguments.only or request.method in ("reference", *arguments.only)
        }

    if not arguments.report:
        count_parameters(names, cache)
        print(f"To do: {estimate(plan(), arguments.jobs)}", flush=True)
        complete(cache, plan, arguments.jobs)

    if arguments.summary:
        return print_summary((study.name, rows) for study, _, rows in evaluate())
    charts = ROOT / "build/efficiency"
    charts.mkdir(parents=True, exist_ok=True)
    for study, ratios, rows in evaluate():
        print_study(study, rows)
        (charts / f"{study.name}.svg").write_text(
            chart(f"{study.name}, {study.workload.nodes} workers", rows, ratios)
        )
    print(f"\nCharts are in {charts}.")
    if missing := plan():
        print(
            f"Missing: {estimate(missing, arguments.jobs)}. Settings and rankings that depend on "
            "them are provisional."
        )
        for name in dict.fromkeys(request.workload for request in missing.values()):
            counts = collections.Counter(
                request.method for request in missing.values() if request.workload == name
            )
            print(f"  {name}:", ", ".join(f"{method} {count}" for method, count in counts.items()))


if __name__ == "__main__":
    try:
        main()
    except (KeyboardInterrupt, RuntimeError) as error:
        sys.exit(f"{error}\nFinished runs are cached; repeat the command to resume.")
