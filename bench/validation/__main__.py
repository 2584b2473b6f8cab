"""Compares `auto` with DDP on workloads that it has not been tuned on, apart from `long`.

Sites divide a fixed batch over links with R = 30. The result is the share that they close of the
gap between DDP with half of the steps and DDP with all of them.
"""

import argparse
import os
import statistics
import sys
from pathlib import Path

from harness import (
    download,
    launch,
    link_for,
    output_of,
    parse_with_cache,
    print_table,
    require_data,
)
from suite import PRETRAINED, RATIO, SEEDS, SITES, WORKLOADS

SCRIPT = Path(__file__).with_name("train.py")


def key_of(arguments):
    return " ".join(map(str, arguments))


class Study:
    """The runs of one workload."""

    def __init__(self, name, cache):
        self.name = name
        self.workload = WORKLOADS[name]
        self.cache = cache
        self.lr = min(self.workload.lrs, key=lambda lr: self.ddp(lr=lr)["loss"])

    def ddp(self, ranks=SITES[0], *, length=1, lr=None, seed=SEEDS[0]):
        ranks = ranks if self.workload.has_batch_norm else 1
        steps = round(length * self.workload.steps)
        arguments = "ddp", self.name, ranks, steps, lr or self.lr, seed
        return self._cached(arguments, lambda: output_of(sys.executable, "-B", SCRIPT, *arguments))

    def auto(self, sites):
        arguments = self._auto_arguments(sites)

        def train():
            link = link_for(RATIO, self.ddp()["parameters"], self.workload.step_s)
            return launch(sites, link, SCRIPT, *arguments)

        return self._cached(arguments, train)

    def gap_closed(self, sites):
        half = self.ddp(sites, length=0.5)["loss"]
        return (half - self.auto(sites)["loss"]) / (half - self.ddp(sites)["loss"])

    def source(self, sites):
        return self.cache.source_of(key_of(self._auto_arguments(sites)))

    def _auto_arguments(self, sites):
        return "auto", self.name, sites, self.workload.steps, self.lr, SEEDS[0]

    def _cached(self, arguments, train):
        return self.cache.measure(key_of(arguments), train)


def print_calibration(studies):
    rows = []
    for study in studies:
        losses = [study.ddp(seed=seed)["loss"] for seed in SEEDS]
        full = statistics.fmean(losses)
        half = statistics.fmean(study.ddp(length=0.5, seed=seed)["loss"] for seed in SEEDS)
        rows.append(
            [
                study.workload.description,
                f"{study.workload.steps:,}",
                f"{study.lr:g}",
                f"{full:#.4g}",
                f"{half:#.4g}",
                f"{(half - full) / statistics.stdev(losses):.1f}",
            ]
        )
    print_table(
        ["Workload", "Steps", "lr", "DDP", "Half the steps", "Gap, standard deviations"], rows
    )


def print_comparison(studies, site_counts):
    def percents(shares):
        return (f"{share:.0%}" for share in shares)

    shares = [list(map(study.gap_closed, site_counts)) for study in studies]
    rows = []
    for study, own in zip(studies, shares):
        sources = dict.fromkeys(map(study.source, site_counts))
        rows.append([study.workload.description, *percents(own), ", ".join(sources)])
    means = (statistics.fmean(min(share, 1) for share in column) for column in zip(*shares))
    rows.append(["Mean, counting at most 100%", *percents(means), ""])
    print_table(["Gap closed", *(f"{sites} sites" for sites in site_counts), "Commit"], rows)


def print_norms(study, site_counts):
    ddp = study.ddp()["norms"]
    by_sites = [study.auto(sites)["norms"] for sites in site_counts]
    print_table(
        ["Final norm", "DDP", *(f"{sites} sites" for sites in site_counts)],
        [
            [f"`{name}`", f"{norm:.1f}"]
            + [f"{norms[name]:.1f} ({norms[name] / norm:.2f})" for norms in by_sites]
            for name, norm in ddp.items()
        ],
    )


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
        help="numbers of sites; without any, shows the gaps of DDP (default: 2 4 8)",
    )
    parser.add_argument(
        "--norms", action="store_true", help="show each tensor's final norm, and its ratio to DDP's"
    )
    arguments, cache = parse_with_cache(parser, "validation")
    names = arguments.names or list(WORKLOADS)
    if unknown := set(names) - set(WORKLOADS):
        parser.error(f"unknown workload {unknown.pop()}")
    if not arguments.report:
        require_data("cifar10", "mnist", "warandpeace", "wikitext-2")
        if "lora" in names:
            os.environ["PRETRAINED"] = download(PRETRAINED)

    studies = [Study(name, cache) for name in names]
    if arguments.norms:
        for study in studies:
            print_norms(study, arguments.sites)
    elif arguments.sites:
        print_comparison(studies, arguments.sites)
    else:
        print_calibration(studies)


if __name__ == "__main__":
    main()
