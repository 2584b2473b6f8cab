"""Tests the mpi backend under mpirun: bitwise equality with threads, and errors that name the
failed rank.

TACIT_MPIRUN, TACIT_PROGRAM, TACIT_GOLDEN_NODE, TACIT_ROUNDS_NODE and TACIT_OWN_MPI_NODE name the
executables.
"""

import os
import pathlib
import re
import shlex
import signal
import subprocess
import tempfile
import time
import unittest

MPIRUN = os.environ["TACIT_MPIRUN"]
PROGRAM = os.environ["TACIT_PROGRAM"]
GOLDEN_NODE = os.environ["TACIT_GOLDEN_NODE"]
ROUNDS_NODE = os.environ["TACIT_ROUNDS_NODE"]
OWN_MPI_NODE = os.environ["TACIT_OWN_MPI_NODE"]
TIMEOUT_S = 120

ALLOW_ROOT = {"OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1"}
IS_OPEN_MPI = (
    "HYDRA" not in subprocess.run([MPIRUN, "--version"], capture_output=True, text=True).stdout
)
# The tests start more ranks than there are cores.
OVERSUBSCRIBE = (
    ["--oversubscribe", "--bind-to", "none", "--mca", "mpi_yield_when_idle", "1"]
    if IS_OPEN_MPI
    else []
)


def launch(*parts):
    """Returns an mpirun command for (rank count, command) pairs.

    A shell script selects each rank's command, because mpirun of Open MPI 5.0.7 crashes when given
    several programs.
    """
    size, script = 0, "rank=${OMPI_COMM_WORLD_RANK:-$PMI_RANK}"
    for ranks, args in parts:
        size += ranks
        script += f"; [ $rank -lt {size} ] && exec {shlex.join(args)}"
    return [MPIRUN, *OVERSUBSCRIBE, "-n", str(size), "sh", "-c", script]


def hosts(*host_of_rank):
    return "hosts=[" + ", ".join(str(host) for host in host_of_rank) + "]"


class Job(unittest.TestCase):
    def setUp(self):
        tmp = tempfile.TemporaryDirectory()
        self.addCleanup(tmp.cleanup)
        self.directory = pathlib.Path(tmp.name)

    def start(self, command):
        self.log = open(self.directory / "log", "w+")
        self.addCleanup(self.log.close)
        environment = {**os.environ, **ALLOW_ROOT}
        self.job = subprocess.Popen(
            command, env=environment, stdout=self.log, stderr=self.log, start_new_session=True
        )
        self.addCleanup(self.kill)

    def kill(self):
        if self.job.poll() is not None:
            return
        for pid in self.pids().values():
            self.signal(pid, signal.SIGKILL)
        self.job.kill()
        self.job.wait()

    def signal(self, pid, number):
        try:
            os.kill(pid, number)
        except ProcessLookupError:
            pass

    def output(self):
        return (self.directory / "log").read_text()

    def pids(self):
        return {
            int(rank): int(pid)
            for rank, pid in re.findall(r"^(\d+) +\S+ +(\d+)", self.output(), re.MULTILINE)
        }

    def finish(self, seconds=TIMEOUT_S):
        """Waits for the job and returns its exit code."""
        try:
            return self.job.wait(seconds)
        except subprocess.TimeoutExpired:
            self.fail(f"still running after {seconds} s:\n{self.output()}")

    def run_checked(self, command):
        self.start(command)
        code = self.finish()
        self.assertEqual(code, 0, self.output())


class Determinism(Job):
    def lines(self):
        files = self.directory.glob("out.*")
        return sorted({line for file in files for line in file.read_text().splitlines()})

    def check(self, ranks, backend="mpi"):
        expected = subprocess.run(
            [GOLDEN_NODE, f"threads(nodes={ranks})"], capture_output=True, text=True, check=True
        )
        # Each rank writes to its own file, because lines in a shared pipe can interleave.
        own_file = 'exec "$0" "$1" > "$2.$$"'
        args = ["sh", "-c", own_file, GOLDEN_NODE, backend, str(self.directory / "out")]
        self.run_checked(launch((ranks, args)))
        self.assertEqual(self.lines(), sorted(set(expected.stdout.splitlines())))

    def test_single_host_matches_threads(self):
        for ranks in (1, 2, 3, 5, 8):
            with self.subTest(ranks=ranks):
                self.check(ranks)
                for file in self.directory.glob("out.*"):
                    file.unlink()

    def test_separate_hosts_match_threads(self):
        self.check(3, f"mpi({hosts(0, 1, 2)})")

    def test_block_placement_matches_threads(self):
        self.check(5, f"mpi({hosts(0, 0, 0, 1, 1)})")

    def test_round_robin_placement_matches_threads(self):
        self.check(8, f"mpi({hosts(0, 1, 0, 1, 0, 1, 0, 1)})")


class Rounds(Job):
    def check(self, ranks, backend):
        self.run_checked(launch((ranks, [ROUNDS_NODE, backend])))

    def test_single_host(self):
        self.check(2, "mpi")
        self.check(3, "mpi")

    def test_one_rank_per_host(self):
        self.check(3, f"mpi({hosts(0, 1, 2)})")

    def test_several_ranks_per_host(self):
        self.check(4, f"mpi({hosts(0, 0, 1, 1)})")
        self.check(7, f"mpi({hosts(0, 0, 1, 1, 1, 2, 2)})")

    def test_caller_initializes_and_finalizes_mpi(self):
        self.run_checked(launch((3, [OWN_MPI_NODE])))
        self.assertEqual(self.output().count("mpi: MPI_Finalize has already been called"), 3)

    def test_round_robin_placement(self):
        self.check(4, f"mpi({hosts(0, 1, 0, 1)})")


class Faults(Job):
    def command(self, backend, *extra):
        out = ["--out", str(self.directory / "run"), "--force"]
        task = [
            "--task",
            "quadratic(dim=20000)",
            "--steps",
            "10000000",
            "--log-every",
            "20",
            "--eval-every",
            "0",
        ]
        return [PROGRAM, "run", "--backend", backend, *task, *out, *extra]

    def start_run(self, ranks, backend, *extra):
        """Starts a run and returns once it is training."""
        self.start(launch((ranks, self.command(backend, *extra))))
        deadline = time.monotonic() + 60
        while len(self.pids()) < ranks or not self.is_training():
            self.assertIsNone(self.job.poll(), self.output())
            self.assertLess(time.monotonic(), deadline, self.output())
            time.sleep(0.05)

    def is_training(self):
        return any(file.stat().st_size > 2000 for file in self.directory.glob("run/run.jsonl*"))

    def test_reports_stopped_rank(self):
        for recipe in ("gossip", "parallel"):
            with self.subTest(recipe=recipe):
                self.start_run(3, "mpi(heartbeat_timeout_s=1)", "--method", recipe)
                start_time = time.monotonic()
                self.signal(self.pids()[1], signal.SIGSTOP)
                self.assertNotEqual(self.finish(30), 0)
                self.assertLess(time.monotonic() - start_time, 20)
                self.assertRegex(
                    self.output(), r"no heartbeat from rank 1 \(host .*, pid \d+\) for \d+ s"
                )
                self.assertRegex(self.output(), r"Last known status:\n  rank \d .*")

    def test_reports_stopped_remote_rank(self):
        self.start_run(
            4, f"mpi(heartbeat_timeout_s=2, {hosts(0, 0, 1, 1)})", "--method", "gossip-pga"
        )
        self.signal(self.pids()[3], signal.SIGSTOP)
        self.assertNotEqual(self.finish(30), 0)
        self.assertIn("no heartbeat from rank 3", self.output())

    def test_reports_stopped_host_leader(self):
        self.start_run(
            4, f"mpi(heartbeat_timeout_s=2, {hosts(0, 0, 1, 1)})", "--method", "gossip-pga"
        )
        self.signal(self.pids()[2], signal.SIGSTOP)
        self.assertNotEqual(self.finish(30), 0)
        self.assertIn("no heartbeat from rank 2", self.output())

    def test_timeout_names_awaited_rank(self):
        self.start_run(2, "mpi(timeout_s=1, heartbeat_timeout_s=100)", "--method", "parallel")
        self.signal(self.pids()[0], signal.SIGSTOP)
        self.assertNotEqual(self.finish(30), 0)
        self.assertRegex(
            self.output(),
            r"rank 1 .*: timed out after 1 s at step \d+ waiting for rank 0 .*\(\w+, "
            r"phase \d.*`timeout_s`",
        )

    def test_c_api_distinguishes_a_timeout_from_a_lost_peer(self):
        for backend, status in (
            ("mpi(timeout_s=1, heartbeat_timeout_s=100)", -3),
            ("mpi(heartbeat_timeout_s=1)", -4),
        ):
            with self.subTest(backend=backend):
                self.start(launch((3, [os.environ["TACIT_STATUS_NODE"], backend])))
                self.assertNotEqual(self.finish(30), 0)
                self.assertEqual(
                    set(re.findall(r"^status (-?\d+)", self.output(), re.MULTILINE)), {str(status)}
                )

    def test_survivors_report_status_after_kill(self):
        self.start_run(3, "mpi", "--method", "gossip-pga")
        self.signal(self.pids()[1], signal.SIGKILL)
        self.assertNotEqual(self.finish(30), 0)
        if IS_OPEN_MPI:  # Hydra kills the other ranks immediately
            self.assertRegex(self.output(), r"tacit: rank 0 was \w+ .* when it received SIGTERM")
            self.assertRegex(self.output(), r"tacit: rank 2 was \w+ .* when it received SIGTERM")

    def test_reports_config_mismatch(self):
        other = self.command("mpi", "--method", "gossip", "--seed", "7")
        self.start(launch((2, self.command("mpi", "--method", "gossip")), (1, other)))
        self.assertNotEqual(self.finish(60), 0)
        self.assertRegex(self.output(), r"`seed` is 0 on ranks 0 and 1,? and 7 on rank 2")

    def test_failing_rank_terminates_job(self):
        unwritable = [PROGRAM, "run", "--backend", "mpi", "--out", "/proc/nowhere"]
        self.start(launch((1, unwritable), (2, [PROGRAM, "run", "--backend", "mpi"])))
        self.assertNotEqual(self.finish(60), 0)
        self.assertIn("rank 0", self.output())

    def test_rejects_wrong_process_count(self):
        self.start(launch((2, [PROGRAM, "run", "--backend", "mpi", "--nodes", "3"])))
        self.assertNotEqual(self.finish(60), 0)
        self.assertIn("mpi: nodes must equal the number of processes (2), got 3", self.output())


if __name__ == "__main__":
    unittest.main(verbosity=2)
