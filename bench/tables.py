"""Regenerates the tables of docs/results/benchmarks.md from the saved runs.

In that page, a comment before each table has the command that prints it.
"""

import argparse
import re
import subprocess
import sys

from harness import ROOT

PAGE = ROOT / "docs/results/benchmarks.md"
TABLE = re.compile(r"^<!-- (scripts/bench .*) -->\n\n(?:\|.*\n)*\n?", re.MULTILINE)


def regenerate(match):
    table = subprocess.check_output(match[1].split(), cwd=ROOT, text=True)
    return f"<!-- {match[1]} -->\n\n{table.strip()}\n\n"


def main():
    parser = argparse.ArgumentParser("scripts/bench tables", description=__doc__)
    parser.add_argument("--check", action="store_true", help="fail if the page would change")
    arguments = parser.parse_args()
    text = TABLE.sub(regenerate, PAGE.read_text())
    if not arguments.check:
        PAGE.write_text(text)
    elif text != PAGE.read_text():
        sys.exit("The page differs from the saved runs; run scripts/bench tables.")


main()
