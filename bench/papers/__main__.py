"""Runs the papers' experiments that have no stored result, and generates their pages
in docs/results.

All experiments together take about six hours on two cores. To resume after an interruption, run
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
        data = Path(os.environ.get("TACIT_DATA") or experiments.ROOT / "data")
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
