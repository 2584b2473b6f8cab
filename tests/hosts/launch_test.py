"""`tacit launch` to other hosts: what it starts there, and that nothing of it is left."""

import os
import signal
import unittest

import rig


class Launch(rig.Hosts):
    def command(self, *words):
        return [rig.PROGRAM, "launch", "-H", ",".join(f"{address}:2" for address in rig.ADDRESSES[:2]), *words]

    def nobody_is_left(self):
        self.wait_until(lambda: not rig.running(), [], 15)

    def test_bears_the_rank_before_each_line(self):
        said = self.run_to_end(self.command("sh", "-c", "echo rank $RANK on $(hostname)"))
        places = enumerate(["host1", "host1", "host2", "host2"])
        self.assertEqual(sorted(said.splitlines()), [f"[{rank}] rank {rank} on {host}" for rank, host in places])

    def test_runs_between_hosts_and_leaves_nobody(self):
        said = self.run_to_end(self.command("tacit", "run", "--method", "gossip-pga", "--steps", "50"))
        self.assertEqual(sorted(rig.rank_pids(said)), [0, 1, 2, 3])
        self.assertRegex(said, r"(?m)^\[0\] written to runs/gossip-pga-1, drawn in")
        self.nobody_is_left()

    def test_goes_on_until_too_few_are_left_and_leaves_nobody(self):
        before = rig.sent(2)
        job = self.start(self.command("tacit", "run", "--method", "gossip", *rig.ENDLESS))
        self.wait_until(lambda: len(rig.rank_pids(job.said())) == 4 and rig.sent(2) > before + 200_000, [job])
        os.kill(rig.rank_pids(job.said())[3], signal.SIGKILL)
        self.wait_until(lambda: "has died" in job.said(), [job])  # as rank 0 tells it, not the launcher
        os.kill(rig.rank_pids(job.said())[1], signal.SIGKILL)
        self.assertEqual(self.finish(job, 20), 128 + signal.SIGKILL)
        self.assertRegex(job.said(), r"rank 3.*host2|10\.77\.0\.2.*rank 3")
        self.nobody_is_left()


if __name__ == "__main__":
    rig.main()
