"""Tests the mpi backend across hosts: bitwise equality with threads, and termination when a host is
disconnected.
"""

import unittest

import cluster

NO_MPI = "mpirun not found, or tacit was built without MPI"


@unittest.skipUnless(cluster.has_mpi(), NO_MPI)
class Determinism(cluster.HostsTestCase):
    def test_two_ranks_per_host_match_threads(self):
        before = [cluster.bytes_sent(host) for host in (1, 2)]
        # Each rank writes to its own file, because lines in a shared pipe can interleave.
        own_file = [
            "sh",
            "-c",
            'exec "$0" mpi > "$1.$$"',
            cluster.GOLDEN_NODE,
            str(self.directory / "out"),
        ]
        self.run_checked(["mpirun", "-n", "4", "-H", "host1:2,host2:2", *own_file])
        output = [file.read_text() for file in self.directory.glob("out.*")]
        self.assertEqual(len(output), 4)
        self.assertEqual(cluster.sorted_lines(output), cluster.threads_output(4))
        for host in (1, 2):
            self.assertGreater(cluster.bytes_sent(host) - before[host - 1], 500_000)


@unittest.skipUnless(cluster.has_mpi(), NO_MPI)
class LostHosts(cluster.HostsTestCase):
    def test_both_sides_exit(self):
        run = [
            cluster.PROGRAM,
            "run",
            "--backend",
            "mpi(heartbeat_timeout_s=3)",
            "--task",
            "quadratic(dim=1000000)",
            *cluster.ENDLESS,
        ]
        # Heartbeats queue behind data, so a message must take much less time than the heartbeat
        # timeout.
        for host in (1, 2):
            self.link(host, "rate", "50mbit")
        before = cluster.bytes_sent(2)
        job = self.start(["mpirun", "-n", "2", "-H", "host1:1,host2:1", *run])
        self.wait_until(
            lambda: (
                len(cluster.rank_pids(job.output())) == 2
                and cluster.bytes_sent(2) > before + 300_000
            ),
            [job],
        )
        self.addCleanup(self.link, 2, "up")
        self.link(2, "down")
        # mpirun itself may wait much longer for its remote daemon.
        self.wait_until(lambda: not cluster.running(), [], 15)
        self.assertIn("no heartbeat from rank 1 (host host2", job.output())


if __name__ == "__main__":
    cluster.main()
