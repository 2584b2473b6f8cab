"""The results of the runs of `tacit trial`."""

import contextlib
import itertools
import json
import math
import modulefinder
import os
import pathlib
import re
import shutil
import statistics
import time
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from ... import __version__
from ..._errors import ConfigError, inform
from ..._ffi._log import RunLog
from ._machines import Job

RESUME_HINT = (
    "If a run has resumed from a checkpoint, remove that, and put {run} in the script's output path"
)
_FINAL_FRACTION = 0.1  # of the steps, over which the final training loss is averaged
_FILE = "result.json"


class Result(NamedTuple):
    records: list[dict[str, float]]  # of the run log; the training loss is the mean over the ranks
    gradient_bytes: int
    elapsed_s: float  # including the start of the processes
    output_ends: list[list[int]]  # steps, and the size of the first machine's output after each

    @property
    def steps(self) -> int:
        return int(self.records[-1]["step"])

    def last(self, metric: str) -> float:
        return next((one[metric] for one in reversed(self.records) if metric in one), math.nan)

    def with_metrics(self, output: bytes, patterns: Mapping[str, str]) -> Result:
        """Add the numbers that the patterns find in each step's lines of the output."""
        records = {int(one["step"]): dict(one) for one in self.records}
        begin = 0
        for step, end in self.output_ends:
            *lines, partial_line = re.split(rb"[\r\n]", output[begin:end])
            begin = end - len(partial_line)
            for line, (name, pattern) in itertools.product(lines, patterns.items()):
                if match := re.search(pattern, line.decode(errors="replace")):
                    records[step][name] = _parse_number(match[1] or "")
        return self._replace(records=list(records.values()))

    def with_final_loss(self) -> Result:
        """Replace the training losses of the last tenth of the steps with their mean."""
        records = [dict(one) for one in self.records]
        with_loss = [one for one in records if "train/loss" in one]
        total = 0.0
        for record, start in zip(with_loss[::-1], [*(one["step"] for one in with_loss[-2::-1]), 0]):
            total += (record["step"] - start) * record.pop("train/loss")
            if start <= (1 - _FINAL_FRACTION) * self.steps:
                records[-1]["train/loss"] = total / (self.steps - start)
                break
        return self._replace(records=records)

    def on_link(self, nodes: int, mbit: float) -> Result:
        """Add a ring all-reduce to each step, except for what the backward pass could hide."""
        sent_bytes = self.gradient_bytes * 2 * (nodes - 1) / nodes
        backward_s = 2 / 3 * self.last("time_s") / self.steps
        added_s = max(0, 8 * sent_bytes / (1e6 * mbit) - backward_s)
        records = [
            one
            | {
                "time_s": one["time_s"] + (one["step"] - 1) * added_s,
                "comm/bytes": one["step"] * sent_bytes,
            }
            for one in self.records
        ]
        return self._replace(records=records)

    def write_log(self, directory: pathlib.Path, run: Mapping[str, object]) -> None:
        log = RunLog(directory, run)
        for record in self.records:
            log.write(record)
        log.close(has_finished=True)


def collect(job: Job, directory: pathlib.Path, elapsed_s: float, arguments: list[str]) -> Result:
    """Merge the files of a finished job's ranks, and store the result for `find`.

    `arguments` are those of the script that may name its input files.
    """
    begin_ns = time.time_ns() - 1e9 * elapsed_s
    ranks = [directory / f"ranks/{rank}" for rank in range(job.nnodes * job.nproc_per_node)]
    if not all(rank.with_suffix(".json").exists() for rank in ranks):
        raise ConfigError("the script's losses were not saved; it must not end with os._exit()")
    logs = [_read_log(rank) for rank in ranks]
    if max(logs[0], default=0) < 2:
        raise ConfigError(f"the script has taken fewer than two optimizer steps. {RESUME_HINT}")
    for step, record in logs[0].items():
        losses = [log[step]["train/loss"] for log in logs if "train/loss" in log.get(step, {})]
        if losses:
            record["train/loss"] = statistics.fmean(losses)
    summary = json.loads(ranks[0].with_suffix(".json").read_text())
    records = list(logs[0].values())
    # A log omits values that are not finite, and earlier ones must not stand in for the last.
    if any("train/loss" not in log[max(log)] for log in logs if log):
        records[-1]["train/loss"] = math.nan
    result = Result(records, summary["gradient_bytes"], elapsed_s, summary["output_ends"])
    method_files = _method_files(str(job.tacit_flags.get("method")))
    words = [word for one in arguments for word in (one, one.partition("=")[2], *_words(one))]
    inputs = _stamps([*summary["modules"], job.script.name, *method_files, *words])
    if changed := [path for path, (_, modified_ns) in inputs.items() if modified_ns > begin_ns]:
        inform(f"{changed[0]} has changed during this run, so a later trial will repeat it")
    else:
        stored = {"key": _key_of(job), "inputs": inputs, "result": result}
        (directory / _FILE).write_text(json.dumps(stored))
    shutil.rmtree(directory / "ranks")
    return result


def find(job: Job, directory: pathlib.Path) -> Result | None:
    """Return a stored result, unless the job, its code or a file that it names has changed."""
    try:
        stored = json.loads((directory / _FILE).read_text())
    except OSError, ValueError:
        return None
    is_current = stored["key"] == _key_of(job) and stored["inputs"] == _stamps(stored["inputs"])
    return Result(*stored["result"]) if is_current else None


def forget(directory: pathlib.Path) -> None:
    (directory / _FILE).unlink(missing_ok=True)


def _parse_number(text: str) -> float:
    try:
        return float(text.rstrip("."))
    except ValueError:
        return math.nan


def _key_of(job: Job) -> str:
    return json.dumps([__version__, os.getcwd(), job])


def _words(text: str) -> list[str]:
    return re.split(r"""[\s=(),"'\\]+""", text) + re.findall(r"""["']([^"']+)["']""", text)


def _method_files(method: str) -> list[str]:
    """Return the method's recipe file, its extensions, and its rule's own modules."""
    files = [one for one in (method, *_words(method)) if os.path.isfile(one)]
    for recipe in [one for one in files if one.endswith(".toml")]:
        files += filter(os.path.isfile, _words(pathlib.Path(recipe).read_text()))
    for rule in [one for one in files if one.endswith(".py")]:
        finder = modulefinder.ModuleFinder([os.path.dirname(os.path.abspath(rule))])
        with contextlib.suppress(SyntaxError, AttributeError):  # as for a namespace package
            finder.run_script(rule)
        files += filter(None, (vars(one)["__file__"] for one in finder.modules.values()))
    return files


def _stamps(paths: Iterable[str]) -> dict[str, list[int]]:
    files = {path: os.stat(path) for path in paths if os.path.isfile(path)}
    return {path: [status.st_size, status.st_mtime_ns] for path, status in files.items()}


def _read_log(directory: pathlib.Path) -> dict[int, dict[str, Any]]:
    """Return the metrics by step."""
    records = map(json.loads, (directory / "run.jsonl").read_text().splitlines())
    return {record["step"]: record for record in records if record.pop("type") == "metrics"}
