"""Runs a script on one rank of `tacit trial`, with DDP or with tacit."""

import argparse
import json
import math
import os
import pathlib
import re
import site
import sys

from .._replica._ranks import pause_at_exit
from ._recorder import Recorder, describe_run
from ._script import Script
from ._torchrun import avoid_libuv


class _Output:
    """Finds metrics in the lines that the machine's ranks add to their common log file."""

    def __init__(self, path: pathlib.Path, patterns: dict[str, str]) -> None:
        self._file = path.open("rb")
        self._patterns = patterns
        self._partial_line = b""
        self.latest: dict[str, float] = {}

    def read_metrics(self) -> dict[str, float]:
        *lines, self._partial_line = re.split(rb"[\r\n]", self._partial_line + self._file.read())
        metrics = {}
        for line in lines:
            for name, pattern in self._patterns.items():
                if match := re.search(pattern, line.decode(errors="replace")):
                    metrics[name] = _parse_number(match[1] or "")
        self.latest |= metrics
        return metrics


def _parse_number(text: str) -> float:
    try:
        return float(text.rstrip("."))
    except ValueError:
        return math.nan


def _own_modules() -> list[str]:
    """Return the files of the imported modules that are not installed, which a user may edit."""
    installed = (sys.base_prefix + "/lib", *site.getsitepackages(), site.getusersitepackages())
    files = (
        getattr(module, "__dict__", {}).get("__file__") for module in list(sys.modules.values())
    )
    return [one for one in files if isinstance(one, str) and not one.startswith(installed)]


def main() -> None:
    avoid_libuv()
    parser = argparse.ArgumentParser(allow_abbrev=False)
    parser.add_argument("--directory", type=pathlib.Path)
    parser.add_argument("--patterns", type=json.loads)
    Script.add_arguments(parser)
    arguments = parser.parse_args()
    pause_at_exit()
    script = Script.parse(arguments)
    rank = int(os.environ["RANK"])
    output = _Output(arguments.directory / "machine0.log", arguments.patterns)
    recorder = Recorder(
        arguments.directory / f"ranks/{rank}",
        describe_run("parallel", script, 1),
        output.read_metrics if rank == 0 else dict,
    )
    with recorder:
        script.run()
    summary = {
        "gradient_bytes": sum(recorder.gradient_bytes.values()),
        "modules": _own_modules(),
        "diverged_metrics": [name for name, one in output.latest.items() if not math.isfinite(one)],
    }
    partial = arguments.directory / f"ranks/{rank}.partial"
    partial.write_text(json.dumps(summary))
    partial.replace(partial.with_suffix(".json"))


if __name__ == "__main__":
    main()
