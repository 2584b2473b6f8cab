"""Runs tacit commands and keeps their results."""

import json
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait
from pathlib import Path
from typing import NamedTuple

import corpora


class Request(NamedTuple):
    priority: int  # lower runs first
    workload: str
    method: str
    cpu_s: float
    ready: bool  # false while the command depends on unfinished tuning


class Run(NamedTuple):
    command: str
    revision: str
    date: str
    result: dict


class Cache:
    """Every run of a benchmark, in a JSON Lines file that only grows.

    Attributes:
        history: All runs, oldest first.
        results: The latest result of each command, unless it has expired.
        missing: The requests for which `get` has found no result.
        is_read_only: Whether nothing may run. Expired results then count too.
    """

    def __init__(self, file, is_read_only=False):
        self.file = file
        self.is_read_only = is_read_only
        self.history = []
        self.results = {}
        self.missing = {}
        self._revision = current_revision()
        for line in file.read_text().splitlines() if file.exists() else []:
            self._load(json.loads(line))

    def get(self, command, request):
        if command not in self.results:
            self.missing[command] = min(
                self.missing.get(command, request), request, key=lambda r: (not r.ready, r.priority)
            )
        return self.results.get(command)

    def measure(self, command, run):
        """Returns the latest result of a command, or else saves and returns that of `run()`."""
        if command not in self.results:
            if self.is_read_only:
                sys.exit(f"There is no saved run of {command}.")
            print(command, file=sys.stderr)
            self.add(command, run())
        return self.results[command]

    def add(self, command, result):
        date = time.strftime("%Y-%m-%d", time.gmtime())
        self._append({"command": command, "revision": self._revision, "date": date, **result})

    def expire(self, pattern):
        """Makes the matching commands run again, even after an interruption. Keeps their runs."""
        for command in list(self.results):
            if re.search(pattern, command):
                self._append({"command": command, "expired": True})

    def all_results(self, command):
        return [run.result for run in self.history if run.command == command]

    def source_of(self, command):
        """Returns the commit of a command's latest run."""
        return next(run.revision for run in reversed(self.history) if run.command == command)

    def _append(self, entry):
        with self.file.open("a") as file:
            file.write(json.dumps(entry) + "\n")
        self._load(entry)

    def _load(self, entry):
        command = entry.pop("command")
        if entry.get("expired"):
            if not self.is_read_only:
                self.results.pop(command, None)
            return
        revision = entry.pop("revision")
        date = entry.pop("date")
        self.history.append(Run(command, revision, date, entry))
        self.results[command] = entry


def current_revision():
    """Returns the checkout's commit, marked as dirty if any file but the results has changed."""

    def git(*arguments):
        command = ["git", "-C", Path(__file__).resolve().parents[2], *arguments]
        return subprocess.check_output(command, text=True, stderr=subprocess.DEVNULL).strip()

    try:
        commit = git("rev-parse", "--short=8", "HEAD")
        changes = git("diff", "--name-only", "HEAD", "--", ":!bench/results")
    except (OSError, subprocess.CalledProcessError):
        return "unknown"
    return f"{commit}-dirty" if changes else commit


def median_and_range(values, spec):
    """Formats values as in "310 (277–350)". Omits a range whose ends look the same."""
    values = sorted(values)
    median = format(statistics.median(values), spec)
    low = format(values[0], spec)
    high = format(values[-1], spec)
    return median if low == high else f"{median} ({low}–{high})"


def execute(command):
    """Returns the result of a shell command line, or its error if tacit rejects it.

    Raises if it is interrupted or crashes.
    """
    path = f"{Path(os.environ['TACIT_PROGRAM']).resolve().parent}:{os.environ['PATH']}"
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "data").symlink_to(Path(os.environ.get("TACIT_DATA", ".")).resolve())
        Path(directory, "corpora").symlink_to(corpora.DIRECTORY)
        done = subprocess.run(
            f"{command} --json",
            shell=True,
            cwd=directory,
            env={**os.environ, "PATH": path},
            capture_output=True,
            text=True,
        )
    if done.returncode == 2:
        return {"error": done.stderr.splitlines()[-1]}
    output = json.loads(done.stdout) if done.returncode == 0 else None
    if not output or output.get("stop_reason") == "stopped":
        raise RuntimeError(
            f"{command} did not finish (status {done.returncode}):\n{done.stderr[-1000:]}"
        )
    if "--dry-run" in command:
        return {"parameters": output["parameters"]}
    if "tacit plan" in command:
        return {"time_s": round(output["steps"] * output["methods"][0]["step_s"], 3)}
    if output.get("loss") is None:
        return {"error": "diverged"}
    return {
        "loss": round(output["loss"], 5),
        "accuracy": round(output["accuracy"], 4),
        "time_s": round(output["time_s"], 3),
        # More than rounding error.
        "replicas_differ": output["last"]["comm/consensus_distance"] > 1e-6,
    }


def complete(cache, plan, jobs, execute=execute):
    """Executes the requests that `plan` returns, by priority.

    Plans again after each result, which may unblock others.
    """
    running = {}
    with ThreadPoolExecutor(jobs) as pool:
        while True:
            requests = plan()
            ready = [
                command
                for command, request in requests.items()
                if request.ready and command not in running.values()
            ]
            for command in sorted(ready, key=lambda command: requests[command].priority)[
                : jobs - len(running)
            ]:
                running[pool.submit(execute, command)] = command
            if not running:
                return
            for future in wait(running, return_when=FIRST_COMPLETED).done:
                command = running.pop(future)
                cache.add(command, future.result())
                print(f"[{estimate(requests, jobs)}] {command}\n  {future.result()}", flush=True)


def estimate(requests, jobs):
    return (
        f"{len(requests)} runs, about "
        f"{sum(request.cpu_s for request in requests.values()) / jobs / 3600:.1f} h"
    )
