"""Tests native programs on three machines, of which two refuse inbound connections."""

import os
import pathlib
import re
import shutil
import signal
import unittest

import firewalls

import cluster

POINTS = pathlib.Path(cluster.GOLDEN_NODE).with_name("points")


@unittest.skipUnless(shutil.which("nft"), "nft not found")
class Launch(cluster.HostsTestCase):
    def setUp(self):
        super().setUp()
        for host in (2, 3):
            firewalls.refuse_inbound(host)
            self.addCleanup(firewalls.open_firewall, host)

    def launch(self, flags, *program):
        """Starts the first machine, and runs the command that it prints on the other two."""
        command = [cluster.PROGRAM, "launch", "--nnodes=3", "--master-addr=host1", *flags]
        first = self.start(["on-host", "1", *command, "--no-python", *program])
        self.wait_until(lambda: "Or pass" in first.output(), [first])
        invitation = re.search("TACIT_INVITATION=.*", first.output())[0]
        path = f"{os.path.dirname(cluster.PROGRAM)}:{os.environ['PATH']}"
        others = [self.start(["on-host", host, "sh", "-c", invitation], PATH=path) for host in "23"]
        return first, *others

    def test_a_cpp_program_trains_through_an_invitation(self):
        machines = self.launch(["--nproc-per-node=2"], POINTS, "gossip-pga")
        for machine in machines:
            self.assertEqual(self.finish(machine), 0, machine.output())
        self.assertRegex(machines[0].output(), r"6 ranks, accuracy 9[5-9]")
        self.assertIn("forwards the traffic between host2 and host3", machines[0].output())

    def test_every_recipe_gives_the_models_of_threads(self):
        machines = self.launch([], cluster.GOLDEN_NODE, "tcp")
        for machine in machines:
            self.assertEqual(self.finish(machine), 0, machine.output())
        printed = cluster.sorted_lines(machine.output() for machine in machines)
        self.assertLessEqual(set(cluster.threads_output(3)), set(printed))

    def test_continues_until_the_quorum_is_lost_and_leaves_no_process(self):
        run = ["tacit", "run", "--method", "gossip", *cluster.ENDLESS]
        first, second, third = self.launch(["--min-ranks=2"], *run)
        self.wait_until(lambda: " loss " in first.output(), [first, second, third])
        pids = cluster.rank_pids(first.output())

        os.kill(pids[1], signal.SIGKILL)
        self.assertEqual(self.finish(second), 128 + signal.SIGKILL)
        self.wait_until(lambda: "continuing with 2" in first.output(), [first, third])

        os.kill(pids[2], signal.SIGKILL)
        self.assertEqual(self.finish(third), 128 + signal.SIGKILL)
        self.assertNotEqual(self.finish(first), 0)
        self.assertIn("only 1 of 3 ranks remain", first.output())
        self.assertEqual(cluster.running(), [])


if __name__ == "__main__":
    cluster.main()
