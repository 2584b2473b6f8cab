"""What tests between hosts share: processes on the hosts of scripts/hosts, what they say, and the links between them.

They run inside scripts/hosts, and find the programs by TACIT_PROGRAM and TACIT_LAW_NODE.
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

PROGRAM = os.environ["TACIT_PROGRAM"]
LAW_NODE = os.environ["TACIT_LAW_NODE"]
ADDRESSES = os.environ["TACIT_HOSTS"].split()
ENDLESS = ["--steps", "1000000000", "--sample", "20"]
PORT = 29600
PATIENCE_S = 60  # what nothing takes here
SKIPPED = 77


def output(*words):
    return subprocess.run(words, capture_output=True, text=True, check=True).stdout


def sent(host):
    """Bytes that the host has given to its link."""
    return int(output("link", "bytes", str(host)).split()[0])


def running(program=PROGRAM):
    """Pids of all processes of a program, on all hosts: the hosts see none but those of this run."""
    found = []
    for process in pathlib.Path("/proc").glob("[0-9]*"):
        try:
            if os.readlink(process / "exe") == os.path.realpath(program):
                found.append(int(process.name))
        except OSError:
            pass  # it has ended, or is a thread of the kernel
    return found


class Process:
    """Writes all that it says into one file."""

    def __init__(self, words, log, environment):
        self.log = log
        with open(log, "w") as sink:
            self.popen = subprocess.Popen(
                words, cwd=log.parent, env=environment, stdin=subprocess.DEVNULL, stdout=sink, stderr=sink
            )

    def said(self):
        return self.log.read_text()

    def runs(self):
        return self.popen.poll() is None

    def end(self):
        if self.runs():
            self.popen.kill()
        self.popen.wait()


class Hosts(unittest.TestCase):
    maxDiff = 4000

    def setUp(self):
        place = tempfile.TemporaryDirectory()
        self.addCleanup(place.cleanup)
        self.folder = pathlib.Path(place.name)
        self.secret = secrets.token_hex(32)
        self.count = 0
        # What programs leave behind, they leave in there.
        self.around = {**os.environ, "TMPDIR": place.name, "OMPI_MCA_orte_tmpdir_base": place.name}

    def start(self, words, **variables):
        self.count += 1
        process = Process(words, self.folder / f"log.{self.count}", {**self.around, **variables})
        self.addCleanup(process.end)
        return process

    def start_ranks(self, words, nodes, **variables):
        """One process a host."""
        return [self.start_rank(words, rank, nodes, **variables) for rank in range(nodes)]

    def start_rank(self, words, rank, nodes, **variables):
        variables = {"TACIT_SECRET": self.secret, "WORLD_SIZE": str(nodes), **variables}
        variables |= {"LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1"}
        variables |= {"MASTER_ADDR": ADDRESSES[0], "MASTER_PORT": str(PORT)}
        return self.start(["on-host", str(rank + 1), *words], RANK=str(rank), **variables)

    def finish(self, process, seconds=PATIENCE_S):
        """The exit code, as a shell would tell it."""
        try:
            code = process.popen.wait(seconds)
        except subprocess.TimeoutExpired:
            self.fail(f"still runs after {seconds} s:\n{process.said()}")
        return code if code >= 0 else 128 - code

    def run_to_end(self, words, **variables):
        process = self.start(words, **variables)
        self.assertEqual(self.finish(process), 0, process.said())
        return process.said()

    def wait_until(self, holds, processes, seconds=PATIENCE_S):
        deadline = time.monotonic() + seconds
        while not holds():
            said = "\n".join(process.said() for process in processes)
            self.assertTrue(all(process.runs() for process in processes), said)
            self.assertLess(time.monotonic(), deadline, said)
            time.sleep(0.02)

    def link(self, host, *words):
        subprocess.run(["link", str(host), *words], check=True)


def has_mpi():
    return shutil.which("mpirun") and "mpi        built in" in output(PROGRAM, "doctor")


def laws(said):
    """What law_node said, in an order of its own: ranks speak at the same time."""
    return sorted({line for text in said for line in text.splitlines()})


def laws_of_threads(nodes):
    return laws([output(LAW_NODE, f"threads(nodes={nodes})")])


def rank_pids(said):
    """Of the table that rank 0 prints, with or without its prefix."""
    lines = re.findall(r"^(?:\[0\] )?(\d+) +host\d+ +(\d+)\b", said, re.MULTILINE)
    return {int(rank): int(pid) for rank, pid in lines}


def main():
    program = unittest.main(exit=False, verbosity=2)
    result = program.result
    for case, reason in result.skipped:
        print(f"SKIPPED: {case}: {reason}", file=sys.stderr)
    if result.wasSuccessful() and result.testsRun and len(result.skipped) == result.testsRun:
        sys.exit(SKIPPED)
    sys.exit(not result.wasSuccessful())
