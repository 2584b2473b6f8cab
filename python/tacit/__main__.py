"""Runs the bundled command-line program, as in `python -m tacit doctor`."""

import os
import sys

from . import Error, _native


def main() -> None:
    """Replace this process with the `tacit` program."""
    try:
        program = _native.program_path()
    except Error as error:
        sys.exit(str(error))
    os.execv(program, [program, *sys.argv[1:]])


if __name__ == "__main__":
    main()
