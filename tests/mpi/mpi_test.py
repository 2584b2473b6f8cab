"""The world `mpi` under a real mpirun: the same bits as threads, and errors that name the culprit.

Which programs to run is said by TACIT_MPIRUN, TACIT_PROGRAM, TACIT_LAW_NODE, TACIT_ROUNDS_NODE and
TACIT_OWN_MPI_NODE.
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
LAW_NODE = os.environ["TACIT_LAW_NODE"]
ROUNDS_NODE = os.environ["TACIT_ROUNDS_NODE"]
OWN_MPI_NODE = os.environ["TACIT_OWN_MPI_NODE"]
LONG_S = 120  # what no job takes

ROOT_MAY = {"OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1"}
IS_OPEN_MPI = "HYDRA" not in subprocess.run([MPIRUN, "--version"], capture_output=True, text=True).stdout
# More ranks than cores.
CROWDED = ["--oversubscribe", "--bind-to", "none", "--mca", "mpi_yield_when_idle", "1"] if IS_OPEN_MPI else []


def launch(*parts):
    """The command of a job; each part is a number of ranks and what they run. Each finds its own: the mpirun of Open MPI
    5.0.7 crashes where it is given several programs."""
    size, script = 0, "rank=${OMPI_COMM_WORLD_RANK:-$PMI_RANK}"
    for ranks, words in parts:
        size += ranks
        script += f"; [ $rank -lt {size} ] && exec {shlex.join(words)}"
    return [MPIRUN, *CROWDED, "-n", str(size), "sh", "-c", script]


def hosts(*of_ranks):
    return "hosts=[" + ", ".join(str(host) for host in of_ranks) + "]"


class Job(unittest.TestCase):
    def setUp(self):
        place = tempfile.TemporaryDirectory()
        self.addCleanup(place.cleanup)
        self.folder = pathlib.Path(place.name)

    def start(self, command):
        self.log = open(self.folder / "log", "w+")
        self.addCleanup(self.log.close)
        environment = {**os.environ, **ROOT_MAY}
        self.job = subprocess.Popen(command, env=environment, stdout=self.log, stderr=self.log, start_new_session=True)
        self.addCleanup(self.end)

    def end(self):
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

    def said(self):
        return (self.folder / "log").read_text()

    def pids(self):
        return {int(rank): int(pid) for rank, pid in re.findall(r"^(\d+) +\S+ +(\d+)", self.said(), re.MULTILINE)}

    def finish(self, seconds=LONG_S):
        """The exit code, once all has ended."""
        try:
            return self.job.wait(seconds)
        except subprocess.TimeoutExpired:
            self.fail(f"still runs after {seconds} s:\n{self.said()}")

    def run_to_end(self, command):
        self.start(command)
        code = self.finish()
        self.assertEqual(code, 0, self.said())


class Laws(Job):
    def lines(self):
        files = self.folder.glob("out.*")
        return sorted({line for file in files for line in file.read_text().splitlines()})

    def check(self, ranks, world="mpi"):
        expected = subprocess.run([LAW_NODE, f"threads(nodes={ranks})"], capture_output=True, text=True, check=True)
        # Each writes to a file of its own: lines that share a pipe get mixed.
        own_file = 'exec "$0" "$1" > "$2.$$"'
        words = ["sh", "-c", own_file, LAW_NODE, world, str(self.folder / "out")]
        self.run_to_end(launch((ranks, words)))
        self.assertEqual(self.lines(), sorted(set(expected.stdout.splitlines())))

    def test_one_to_eight_ranks_of_a_host_give_the_bits_of_threads(self):
        for ranks in (1, 2, 3, 5, 8):
            with self.subTest(ranks=ranks):
                self.check(ranks)
                for file in self.folder.glob("out.*"):
                    file.unlink()

    def test_hosts_that_share_no_memory_give_the_bits_of_threads(self):
        self.check(3, f"mpi({hosts(0, 1, 2)})")

    def test_ranks_next_to_each_other_on_two_hosts_give_the_bits_of_threads(self):
        self.check(5, f"mpi({hosts(0, 0, 0, 1, 1)})")

    def test_ranks_dealt_to_hosts_in_turn_give_the_bits_of_threads(self):
        self.check(8, f"mpi({hosts(0, 1, 0, 1, 0, 1, 0, 1)})")


class Rounds(Job):
    def check(self, ranks, world):
        self.run_to_end(launch((ranks, [ROUNDS_NODE, world])))

    def test_come_home_on_one_host(self):
        self.check(2, "mpi")
        self.check(3, "mpi")

    def test_come_home_over_the_wire(self):
        self.check(3, f"mpi({hosts(0, 1, 2)})")

    def test_come_home_from_host_to_host(self):
        self.check(4, f"mpi({hosts(0, 0, 1, 1)})")
        self.check(7, f"mpi({hosts(0, 0, 1, 1, 1, 2, 2)})")

    def test_come_home_in_a_program_that_begins_and_ends_mpi_itself(self):
        self.run_to_end(launch((3, [OWN_MPI_NODE])))
        self.assertEqual(self.said().count("mpi: the program has called MPI_Finalize"), 3)

    def test_come_home_where_ranks_are_dealt_in_turn(self):
        self.check(4, f"mpi({hosts(0, 1, 0, 1)})")


class Faults(Job):
    def command(self, world, *more):
        out = ["--out", str(self.folder / "run"), "--force"]
        task = ["--task", "quadratic(dim=20000)", "--steps", "10000000", "--sample", "20", "--evaluate", "0"]
        return [PROGRAM, "run", "--world", world, *task, *out, *more]

    def start_run(self, ranks, world, *more):
        """Returns once it trains."""
        self.start(launch((ranks, self.command(world, *more))))
        samples = self.folder / "run" / "run.jsonl.part"
        deadline = time.monotonic() + 60
        while len(self.pids()) < ranks or not self.trains():
            self.assertIsNone(self.job.poll(), self.said())
            self.assertLess(time.monotonic(), deadline, self.said())
            time.sleep(0.05)

    def trains(self):
        return any(file.stat().st_size > 2000 for file in self.folder.glob("run/run.jsonl*"))

    def test_a_stopped_rank_is_named_by_those_who_wait_for_it(self):
        for recipe in ("gossip", "parallel"):
            with self.subTest(recipe=recipe):
                self.start_run(3, "mpi(silence_s=1)", "--method", recipe)
                began = time.monotonic()
                self.signal(self.pids()[1], signal.SIGSTOP)
                self.assertNotEqual(self.finish(30), 0)
                self.assertLess(time.monotonic() - began, 20)
                self.assertRegex(self.said(), r"nothing has been heard of rank 1 \(host .*, pid \d+\) for \d+ s")
                self.assertRegex(self.said(), r"When last heard of:\n  rank \d .*")

    def test_a_stopped_rank_of_another_host_is_named(self):
        self.start_run(4, f"mpi(silence_s=2, {hosts(0, 0, 1, 1)})", "--method", "gossip-pga")
        self.signal(self.pids()[3], signal.SIGSTOP)
        self.assertNotEqual(self.finish(30), 0)
        self.assertIn("nothing has been heard of rank 3", self.said())

    def test_the_rank_that_speaks_for_another_host_is_named(self):
        self.start_run(4, f"mpi(silence_s=2, {hosts(0, 0, 1, 1)})", "--method", "gossip-pga")
        self.signal(self.pids()[2], signal.SIGSTOP)
        self.assertNotEqual(self.finish(30), 0)
        self.assertIn("nothing has been heard of rank 2", self.said())

    def test_a_wait_beyond_the_deadline_names_whom_it_was_for(self):
        self.start_run(2, "mpi(timeout_s=1, silence_s=100)", "--method", "parallel")
        self.signal(self.pids()[0], signal.SIGSTOP)
        self.assertNotEqual(self.finish(30), 0)
        self.assertRegex(self.said(), r"rank 1 .*: waited 1 s at step \d+ for rank 0 .*\(\w+, phase \d.*`timeout_s`")

    def test_c_api_distinguishes_a_timeout_from_a_lost_peer(self):
        for backend, status in (("mpi(timeout_s=1, silence_s=100)", -3), ("mpi(silence_s=1)", -4)):
            with self.subTest(backend=backend):
                self.start(launch((3, [os.environ["TACIT_STATUS_NODE"], backend])))
                self.assertNotEqual(self.finish(30), 0)
                self.assertEqual(set(re.findall(r"^status (-?\d+)", self.said(), re.MULTILINE)), {str(status)})

    def test_survivors_of_a_killed_rank_say_what_they_were_doing(self):
        self.start_run(3, "mpi", "--method", "gossip-pga")
        self.signal(self.pids()[1], signal.SIGKILL)
        self.assertNotEqual(self.finish(30), 0)
        if IS_OPEN_MPI:  # Hydra gives them no time
            self.assertRegex(self.said(), r"tacit: rank 0 was \w+ .* when it was told to end")
            self.assertRegex(self.said(), r"tacit: rank 2 was \w+ .* when it was told to end")

    def test_another_recipe_on_one_rank_is_named_on_all(self):
        other = self.command("mpi", "--method", "gossip", "--seed", "7")
        self.start(launch((2, self.command("mpi", "--method", "gossip")), (1, other)))
        self.assertNotEqual(self.finish(60), 0)
        self.assertRegex(self.said(), r"`seed` is 0 on ranks 0 and 1,? and 7 on rank 2")

    def test_a_rank_that_fails_alone_ends_the_others(self):
        nowhere = [PROGRAM, "run", "--world", "mpi", "--out", "/proc/nowhere"]
        self.start(launch((1, nowhere), (2, [PROGRAM, "run", "--world", "mpi"])))
        self.assertNotEqual(self.finish(60), 0)
        self.assertIn("rank 0", self.said())

    def test_another_number_of_processes_than_was_asked_for_is_refused(self):
        self.start(launch((2, [PROGRAM, "run", "--world", "mpi", "--nodes", "3"])))
        self.assertNotEqual(self.finish(60), 0)
        self.assertIn("mpi: nodes must be the number of processes, which is 2, got 3", self.said())

    def test_both_choices_of_averages_give_the_same_loss(self):
        losses = []
        for mean in ("ordered", "native"):
            out = self.folder / mean
            words = [PROGRAM, "run", "--world", f"mpi(mean={mean})", "--method", "parallel", "--steps", "300"]
            self.run_to_end(launch((3, [*words, "--task", "quadratic(dim=300)", "--out", str(out)])))
            losses.append(float(re.findall(r'"loss": ?([\d.e+-]+)', (out / "run.jsonl").read_text())[-1]))
        self.assertEqual(*losses)


if __name__ == "__main__":
    unittest.main(verbosity=2)
