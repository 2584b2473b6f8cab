"""Runs the bundled command-line program, as in `python -m tacit doctor`."""

import os
import sys

from ._ffi._native import PROGRAM


def main() -> None:
    """Replace this process with the `tacit` program."""
    if not PROGRAM.exists():
        sys.exit(f"{PROGRAM} does not exist; install the package with pip")
    os.environ["TACIT_PYTHON"] = sys.executable  # for the commands that this package implements
    os.execv(PROGRAM, [str(PROGRAM), *sys.argv[1:]])


if __name__ == "__main__":
    main()
