"""Runs tacit commands and caches their results."""

import json
import os
import re
import subprocess
import tempfile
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


class Cache:
    """Results by command line, stored as JSON Lines.

    Looking up an absent result adds it to `missing`.
    """

    def __init__(self, file):
        self.file, self.missing = file, {}
        entries = map(json.loads, file.read_text().splitlines() if file.exists() else [])
        self.results = {entry.pop("command"): entry for entry in entries}

    def get(self, command, request):
        if command not in self.results:
            self.missing[command] = min(
                self.missing.get(command, request), request, key=lambda r: (not r.ready, r.priority)
            )
        return self.results.get(command)

    def add(self, command, result):
        if self.results.get(command) != result:
            self.results[command] = result
            with self.file.open("a") as file:
                file.write(self._line(command))

    def drop(self, pattern):
        self.results = {
            command: result
            for command, result in self.results.items()
            if not re.search(pattern, command)
        }
        self.file.write_text("".join(map(self._line, self.results)))

    def _line(self, command):
        return json.dumps({"command": command, **self.results[command]}) + "\n"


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
    if "tacit simulate" in command:
        return {"time_s": round(output["methods"][0]["time_s"], 3)}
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
