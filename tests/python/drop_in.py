"""Runs functions as the script of a drop-in job, and real launchers."""

import contextlib
import importlib
import os
import pathlib
import re
import signal
import subprocess
import sys
import time
import traceback
import warnings

import torch
import torch.distributed as dist

import devices
import job
from tacit.torch._job._network import Network
from tacit.torch._launch._rank import run_in_job
from training import recorded_warnings

EXAMPLE = pathlib.Path(__file__).parents[2] / "examples" / "plain_ddp.py"
SLOW = {"mbit": 1}  # so that `auto` sends sparse updates of the models in these tests


def attempt(function, nodes=(1, 1), settings=None, device="cpu", **arguments):
    """Call a function on nodes with these numbers of ranks.

    Return a dictionary for each rank, with its "result" or "error", and its "warnings".
    """
    return job.run(
        "drop_in.run_rank",
        sum(nodes),
        timeout=120,
        script=f"{function.__module__}.{function.__name__}",
        nodes=nodes,
        settings=settings or {},
        arguments=arguments,
        device=device,
    )


def run(function, nodes=(1, 1), settings=None, **arguments):
    """Like `attempt`, but expect neither errors nor warnings, and return the results."""
    ranks = attempt(function, nodes, settings, **arguments)
    assert not any(rank.get("error") or rank["warnings"] for rank in ranks), [
        (rank.get("traceback"), rank["warnings"]) for rank in ranks
    ]
    return [rank["result"] for rank in ranks]


def run_with_gloo(function, ranks, **arguments):
    script = f"{function.__module__}.{function.__name__}"
    return list(job.run("drop_in.call", ranks, script=script, arguments=arguments))


def call(script, arguments, device="cpu"):
    module, name = script.split(".")
    torch.set_num_threads(1)
    dist.init_process_group(devices.backend(devices.select(device)))
    return getattr(importlib.import_module(module), name)(**arguments)


def run_rank(script, nodes, settings, arguments, device="cpu", command_line=()):
    places = [(node, rank) for node, size in enumerate(nodes) for rank in range(size)]
    index, local_rank = places[int(os.environ["RANK"])]
    os.environ.update(  # as if each machine had its own torchrun
        LOCAL_RANK=str(local_rank),
        LOCAL_WORLD_SIZE=str(nodes[index]),
        GROUP_RANK=str(index),
        GROUP_WORLD_SIZE=str(len(nodes)),
        TACIT_PORT=os.environ["MASTER_PORT"],
    )
    outcome = {}
    with recorded_warnings() as messages:
        warnings.showwarning = lambda *_: None  # only tacit's count
        try:
            run_in_job(
                Network(settings),
                lambda: outcome.update(result=call(script, arguments, device)),
                command_line,
            )
        except Exception as error:
            outcome.update(error=str(error), traceback=traceback.format_exc())
    return outcome | {"warnings": messages}


class Machine:
    """A launcher in a directory of its own."""

    def __init__(self, directory, *command, **variables):
        directory.mkdir(exist_ok=True)
        self.directory = directory
        with (directory / "log").open("w") as log:
            self.process = subprocess.Popen(
                list(map(str, command)),
                cwd=directory,
                stdout=log,
                stderr=log,
                env={
                    **os.environ,
                    "OMP_NUM_THREADS": "1",
                    "TACIT_PYTHON": sys.executable,
                    **variables,
                },
            )

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.process.terminate()
        self.process.wait()

    @property
    def output(self):
        return (self.directory / "log").read_text()

    def wait_for(self, pattern, timeout_s=300):
        deadline_s = time.monotonic() + timeout_s
        while True:
            is_running = self.process.poll() is None
            if match := re.search(pattern, self.output):
                return match
            assert is_running and time.monotonic() < deadline_s, self.output
            time.sleep(0.05)

    def invitation(self):
        return self.wait_for(r"TACIT_INVITATION=(\S+) ")[1]

    def finish(self, code=0):
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.process.wait(600)
        assert self.process.returncode == code, self.output
        return self.output

    def ranks(self):
        pid = self.process.pid
        return list(map(int, pathlib.Path(f"/proc/{pid}/task/{pid}/children").read_text().split()))

    def kill(self):
        for pid in [self.process.pid, *self.ranks()]:
            os.kill(pid, signal.SIGKILL)
