"""Shared fixtures for tests on the virtual hosts of scripts/hosts.

The tests must run inside scripts/hosts. TACIT_PROGRAM and TACIT_GOLDEN_NODE name the executables.
"""

import os
import pathlib
import re
import secrets
import shutil
import subprocess
import sys
import tempfile
import time
import unittest

ROOT = pathlib.Path(__file__).resolve().parents[2]
PROGRAM = os.environ["TACIT_PROGRAM"]
GOLDEN_NODE = os.environ["TACIT_GOLDEN_NODE"]
ADDRESSES = os.environ["TACIT_HOSTS"].split()
ENDLESS = ["--steps", "1000000000", "--log-every", "20"]
PORT = 29600
TIMEOUT_S = 60
SKIPPED = 77

# For torchrun and a python3 with PyTorch.
os.environ["PATH"] = f"{ROOT}/build/venv/bin:{os.environ['PATH']}"


def check_output(*args):
    return subprocess.run(args, capture_output=True, text=True, check=True).stdout


def bytes_sent(host):
    """Returns the number of bytes that the host has sent over its link."""
    return int(check_output("link", "bytes", str(host)).split()[0])


def running(program=PROGRAM):
    """Returns the pids of a program on all hosts. The PID namespace hides unrelated processes."""
    pids = []
    for process in pathlib.Path("/proc").glob("[0-9]*"):
        try:
            if os.readlink(process / "exe") == os.path.realpath(program):
                pids.append(int(process.name))
        except OSError:
            pass  # the process has exited or is a kernel thread
    return pids


class Process:
    """A process whose stdout and stderr go to one log file."""

    def __init__(self, args, log, environment):
        self.log = log
        with open(log, "w") as sink:
            self.popen = subprocess.Popen(
                args,
                cwd=log.parent,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=sink,
                stderr=sink,
            )

    def output(self):
        return self.log.read_text()

    def is_running(self):
        return self.popen.poll() is None

    def kill(self):
        if self.is_running():
            self.popen.kill()
        self.popen.wait()


class HostsTestCase(unittest.TestCase):
    maxDiff = 4000

    def setUp(self):
        tmp = tempfile.TemporaryDirectory()
        self.addCleanup(tmp.cleanup)
        self.directory = pathlib.Path(tmp.name)
        self.secret = secrets.token_hex(32)
        self.count = 0
        # Keep the programs' temporary files in the test's directory.
        self.base_env = {**os.environ, "TMPDIR": tmp.name, "OMPI_MCA_orte_tmpdir_base": tmp.name}

    def start(self, args, **env):
        self.count += 1
        process = Process(args, self.directory / f"log.{self.count}", {**self.base_env, **env})
        self.addCleanup(process.kill)
        return process

    def start_ranks(self, args, nodes, **env):
        """Starts one rank on each host."""
        return [self.start_rank(args, rank, nodes, **env) for rank in range(nodes)]

    def start_rank(self, args, rank, nodes, **env):
        env = {"TACIT_SECRET": self.secret, "WORLD_SIZE": str(nodes), **env}
        env |= {"LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1"}
        env |= {"MASTER_ADDR": ADDRESSES[0], "MASTER_PORT": str(PORT)}
        return self.start(["on-host", str(rank + 1), *args], RANK=str(rank), **env)

    def finish(self, process, seconds=TIMEOUT_S):
        """Waits for the process and returns its exit status as a shell would."""
        try:
            code = process.popen.wait(seconds)
        except subprocess.TimeoutExpired:
            self.fail(f"still running after {seconds} s:\n{process.output()}")
        return code if code >= 0 else 128 - code

    def run_checked(self, args, **env):
        process = self.start(args, **env)
        self.assertEqual(self.finish(process), 0, process.output())
        return process.output()

    def wait_until(self, predicate, processes, seconds=TIMEOUT_S):
        deadline = time.monotonic() + seconds
        while not predicate():
            output = "\n".join(process.output() for process in processes)
            self.assertTrue(all(process.is_running() for process in processes), output)
            self.assertLess(time.monotonic(), deadline, output)
            time.sleep(0.02)

    def link(self, host, *args):
        subprocess.run(["link", str(host), *args], check=True)


def has_mpi():
    return shutil.which("mpirun") and "mpi        built in" in check_output(PROGRAM, "doctor")


def sorted_lines(output):
    """Returns the distinct output lines, sorted because ranks print concurrently."""
    return sorted({line for text in output for line in text.splitlines()})


def threads_output(nodes):
    return sorted_lines([check_output(GOLDEN_NODE, f"threads(nodes={nodes})")])


def rank_pids(output):
    """Parses the rank table that rank 0 prints, with or without the launcher's prefix."""
    lines = re.findall(r"^(?:\[0\] )?(\d+) +host\d+ +(\d+)\b", output, re.MULTILINE)
    return {int(rank): int(pid) for rank, pid in lines}


def main():
    program = unittest.main(exit=False, verbosity=2)
    result = program.result
    for case, reason in result.skipped:
        print(f"SKIPPED: {case}: {reason}", file=sys.stderr)
    if result.wasSuccessful() and result.testsRun and len(result.skipped) == result.testsRun:
        sys.exit(SKIPPED)
    sys.exit(not result.wasSuccessful())
