"""Runs the papers' experiments that have no stored result, and generates docs/results/papers.md from all results.

All experiments together take about seven hours on two cores. An interrupted benchmark resumes.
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
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"rerun these experiments: {', '.join(experiments.EXPERIMENTS)}")
    parser.add_argument("--report", action="store_true", help="generate the page without training")
    arguments = parser.parse_args()
    if unknown := set(arguments.names) - set(experiments.EXPERIMENTS):
        parser.error(f"unknown experiment {unknown.pop()}")
    if not arguments.report:
        data = Path(os.environ.get("TACIT_DATA", ""))
        # Without a data set, `tacit reproduce` would train on synthetic data.
        if missing := [name for name in ("cifar10", "mnist", "tinyshakespeare", "libsvm/a9a") if not (data / name).exists()]:
            sys.exit(f"Set TACIT_DATA to the directory that contains {', '.join(missing)}.")
        experiments.run_all(arguments.names or experiments.without_results(), data)
    if missing := experiments.without_results():
        sys.exit(f"The page also needs the results of {', '.join(missing)}; run scripts/bench papers.")
    page.write()


try:
    main()
except (KeyboardInterrupt, subprocess.CalledProcessError) as error:
    sys.exit(f"{error}\nFinished runs are stored; repeat the command to resume.")
