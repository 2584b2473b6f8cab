"""Runs the papers' experiments that have no stored result, and generates docs/results/papers.md
from all results.

All experiments together take about five hours on two cores. To resume after an interruption, run
this without names.
"""

import argparse
import os
import subprocess
import sys
from pathlib import Path

import experiments
import page


def main():
    parser = argparse.ArgumentParser("scripts/bench papers", description=__doc__)
    parser.add_argument(
        "names",
        nargs="*",
        metavar="NAME",
        help=f"rerun these experiments: {', '.join(experiments.EXPERIMENTS)}",
    )
    parser.add_argument("--report", action="store_true", help="generate the page without training")
    arguments = parser.parse_args()
    if unknown := set(arguments.names) - set(experiments.EXPERIMENTS):
        parser.error(f"unknown experiment {unknown.pop()}")
    if not arguments.report:
        data = Path(os.environ.get("TACIT_DATA", ""))
        # Without a data set, `tacit reproduce` would train on synthetic data.
        if missing := [
            name
            for name in ("cifar10", "mnist", "tinyshakespeare", "libsvm/a9a")
            if not (data / name).exists()
        ]:
            sys.exit(f"Set TACIT_DATA to the directory that contains {', '.join(missing)}.")
        if len(list((data / "cifar10").rglob("data_batch_*"))) != 2:
            sys.exit(
                f"The experiments use 20,000 images, so {data / 'cifar10'} must contain only the "
                "first two training batches."
            )
        for name in arguments.names:
            experiments.archive(name)
        experiments.run_all(experiments.without_results(), data)
    if missing := experiments.without_results():
        sys.exit(
            f"The page also needs the results of {', '.join(missing)}; run scripts/bench papers."
        )
    page.write()


try:
    main()
except (KeyboardInterrupt, subprocess.CalledProcessError) as error:
    sys.exit(f"{error}\nFinished runs are stored; run scripts/bench papers to resume.")
