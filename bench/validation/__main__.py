"""Compares `auto` with DDP on workloads that it has not been tuned on.

Real sites divide a fixed batch over links with R = 30. The result is the share that they close of
the gap between DDP with half of the steps and DDP with all of them.
"""

import argparse
import math
import os
import statistics
import sys
from pathlib import Path

from harness import download, on_hosts, output_of, parse_with_cache, slow_link
from suite import PRETRAINED, RATIO, SEEDS, SITES, WORKLOADS

SCRIPT = Path(__file__).with_name("train.py")


class Study:
    """The runs of one workload. Unless `trains` is set, a missing one has a loss of NaN."""

    def __init__(self, name, cache, trains):
        self.name = name
        self.workload = WORKLOADS[name]
        self.cache = cache
        self.trains = trains
        self.lr = min(self.workload.lrs, key=lambda lr: self.ddp(lr=lr)["loss"])

    def ddp(self, ranks=SITES[0], *, length=1, lr=None, seed=SEEDS[0]):
        ranks = ranks if self.workload.has_batch_norm else 1
        steps = round(length * self.workload.steps)
        arguments = "ddp", self.name, ranks, steps, lr or self.lr, seed
        return self._cached(arguments, lambda: output_of(sys.executable, "-B", SCRIPT, *arguments))

    def auto(self, sites):
        arguments = "auto", self.name, sites, self.workload.steps, self.lr, SEEDS[0]

        def train():
            all_reduce_bits = 1.5 * 32 * self.ddp()["parameters"]
            link = slow_link(all_reduce_bits / (RATIO * self.workload.step_s))
            return on_hosts(sites, link, SCRIPT, *arguments)

        return self._cached(arguments, train)

    def gap_closed(self, sites):
        half = self.ddp(sites, length=0.5)["loss"]
        return (half - self.auto(sites)["loss"]) / (half - self.ddp(sites)["loss"])

    def _cached(self, arguments, train):
        key = " ".join(map(str, arguments))
        if self.trains and key not in self.cache.results:
            print(key, file=sys.stderr)
            self.cache.add(key, train())
        return self.cache.results.get(key, {"loss": math.nan})


def print_row(*cells):
    cells = ("–" if cell.startswith("nan") else cell for cell in cells)
    print(f"| {' | '.join(cells)} |", flush=True)


def print_calibration(studies):
    print_row("Workload", "Steps", "lr", "DDP", "Half the steps", "Gap, standard deviations")
    print_row("---", *5 * ["--:"])
    for study in studies:
        losses = [study.ddp(seed=seed)["loss"] for seed in SEEDS]
        full = statistics.fmean(losses)
        half = statistics.fmean(study.ddp(length=0.5, seed=seed)["loss"] for seed in SEEDS)
        deviation = math.nan if math.isnan(full) else statistics.stdev(losses)
        print_row(
            study.workload.description,
            f"{study.workload.steps:,}",
            f"{study.lr:g}",
            f"{full:#.4g}",
            f"{half:#.4g}",
            f"{(half - full) / deviation:.1f}",
        )


def print_comparison(studies, site_counts):
    print_row("Gap closed", *(f"{sites} sites" for sites in site_counts))
    print_row("---", *len(site_counts) * ["--:"])
    for study in studies:
        shares = map(study.gap_closed, site_counts)
        print_row(study.workload.description, *(f"{share:.0%}" for share in shares))
    means = (
        statistics.fmean(min(study.gap_closed(sites), 1) for study in studies)
        for sites in site_counts
    )
    print_row("Mean, counting at most 100%", *(f"{mean:.0%}" for mean in means))


def main():
    parser = argparse.ArgumentParser("scripts/bench validation", description=__doc__)
    parser.add_argument(
        "names", nargs="*", metavar="WORKLOAD", help=f"{', '.join(WORKLOADS)} (default: all)"
    )
    parser.add_argument(
        "--sites",
        type=int,
        nargs="*",
        default=SITES,
        help="numbers of sites; without any, only DDP runs (default: 2 4 8)",
    )
    parser.add_argument("--report", action="store_true", help="only print the cached results")
    arguments, cache = parse_with_cache(parser, "validation")
    names = arguments.names or list(WORKLOADS)
    if unknown := set(names) - set(WORKLOADS):
        parser.error(f"unknown workload {unknown.pop()}")
    if not arguments.report:
        if "TACIT_DATA" not in os.environ:
            parser.error("TACIT_DATA must contain cifar10/, mnist/, warandpeace/ and wikitext-2/")
        if "lora" in names:
            os.environ["PRETRAINED"] = download(PRETRAINED)
    if arguments.rerun:
        cache.expire(arguments.rerun)

    studies = [Study(name, cache, trains=not arguments.report) for name in names]
    print_calibration(studies)
    if arguments.sites:
        print()
        print_comparison(studies, arguments.sites)


if __name__ == "__main__":
    main()
