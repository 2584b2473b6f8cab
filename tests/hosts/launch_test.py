"""Tests that `tacit launch` starts ranks on remote hosts and leaves no processes behind."""

import os
import signal

import cluster


class Launch(cluster.HostsTestCase):
    def command(self, *args):
        return [
            cluster.PROGRAM,
            "launch",
            "-H",
            ",".join(f"{address}:2" for address in cluster.ADDRESSES[:2]),
            *args,
        ]

    def expect_no_processes(self):
        self.wait_until(lambda: not cluster.running(), [], 15)

    def test_prefixes_lines_with_rank(self):
        output = self.run_checked(self.command("sh", "-c", "echo rank $RANK on $(hostname)"))
        placement = enumerate(["host1", "host1", "host2", "host2"])
        self.assertEqual(
            sorted(output.splitlines()),
            [f"[{rank}] rank {rank} on {host}" for rank, host in placement],
        )

    def test_trains_and_cleans_up(self):
        output = self.run_checked(
            self.command("tacit", "run", "--method", "gossip-pga", "--steps", "50")
        )
        self.assertEqual(sorted(cluster.rank_pids(output)), [0, 1, 2, 3])
        self.assertRegex(output, r"(?m)^\[0\] results: runs/gossip-pga-1, report:")
        self.expect_no_processes()

    def test_continues_until_quorum_is_lost_and_cleans_up(self):
        before = cluster.bytes_sent(2)
        job = self.start(self.command("tacit", "run", "--method", "gossip", *cluster.ENDLESS))
        self.wait_until(
            lambda: (
                len(cluster.rank_pids(job.output())) == 4
                and cluster.bytes_sent(2) > before + 200_000
            ),
            [job],
        )
        os.kill(cluster.rank_pids(job.output())[3], signal.SIGKILL)
        # Reported by rank 0, not by the launcher.
        self.wait_until(lambda: "has died" in job.output(), [job])
        os.kill(cluster.rank_pids(job.output())[1], signal.SIGKILL)
        self.assertEqual(self.finish(job, 20), 128 + signal.SIGKILL)
        self.assertRegex(job.output(), r"rank 3.*host2|10\.77\.0\.2.*rank 3")
        self.expect_no_processes()


if __name__ == "__main__":
    cluster.main()
