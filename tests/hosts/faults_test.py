"""Tests network faults: no rank hangs, every rank names the failed peer, and a slow peer is not
considered failed.
"""

import re
import time

import cluster

BOUND_S = 10  # allowed beyond the heartbeat timeout; generous for loaded machines
DIMENSION = 1_000_000
SLOW = "8mbit"  # a message takes seconds at this rate


def run(backend, method="parallel", steps=1_000_000):
    task = [
        "--task",
        f"quadratic(dim={DIMENSION})",
        "--steps",
        str(steps),
        "--log-every",
        "1",
        "--eval-every",
        "0",
    ]
    return [cluster.PROGRAM, "run", "--backend", backend, "--method", method, *task]


class NetworkTestCase(cluster.HostsTestCase):
    def start_slowly(self, args, nodes, rate=SLOW):
        """Starts the ranks and returns while each is sending its first large message."""
        for host in range(1, nodes + 1):
            self.link(host, "rate", rate)
        before = [cluster.bytes_sent(host) for host in range(1, nodes + 1)]

        def transferred():
            return [cluster.bytes_sent(host + 1) - before[host] for host in range(nodes)]

        ranks = self.start_ranks(args, nodes)
        self.wait_until(lambda: min(transferred()) > 150_000, ranks)
        self.assertLess(max(transferred()), 4 * DIMENSION / nodes)
        return ranks

    def expect_lost(self, ranks, names, seconds):
        """Expects each rank to exit in time with an error that starts with its entry in `names`."""
        deadline = time.monotonic() + seconds
        for rank, name in zip(ranks, names):
            self.assertNotEqual(self.finish(rank, max(0.1, deadline - time.monotonic())), 0)
            self.assertRegex(rank.output(), rf"tacit: {name} \(host host\d, pid \d+\)")


class LostHosts(NetworkTestCase):
    def test_both_sides_detect_interface_down(self):
        ranks = self.start_slowly(run("tcp(heartbeat_timeout_s=2)"), 3)
        cluster.check_output("on-host", "2", "ip", "link", "set", "eth0", "down")
        self.addCleanup(cluster.check_output, "on-host", "2", "ip", "link", "set", "eth0", "up")
        self.expect_lost(ranks, ["rank 1", "rank [02]", "rank 1"], 2 + BOUND_S)

    def test_both_sides_detect_disconnected_coordinator(self):
        ranks = self.start_slowly(run("tcp(heartbeat_timeout_s=2)", "gossip"), 3)
        self.addCleanup(self.link, 1, "up")
        self.link(1, "down")
        self.expect_lost(ranks, ["rank 0", "rank 0", "rank 0"], 2 + BOUND_S)

    def test_detects_partition_between_peers(self):
        ranks = self.start_slowly(run("tcp(heartbeat_timeout_s=2)"), 3)
        cluster.check_output("on-host", "2", "ip", "route", "add", "blackhole", "10.77.0.3")
        self.addCleanup(
            cluster.check_output, "on-host", "2", "ip", "route", "del", "blackhole", "10.77.0.3"
        )
        self.expect_lost(ranks, ["rank [12]"] * 3, 2 + BOUND_S)
        self.assertRegex(ranks[0].output(), "the link between the two ranks is down")


class SlowLinks(NetworkTestCase):
    def test_slow_peer_is_not_considered_failed(self):
        heartbeat_timeout_s = 2
        ranks = self.start_slowly(
            run(f"tcp(heartbeat_timeout_s={heartbeat_timeout_s})", steps=1), 2, "4mbit"
        )
        before, start_time = cluster.bytes_sent(1), time.monotonic()
        while time.monotonic() - start_time < 3 * heartbeat_timeout_s:
            self.assertTrue(
                all(rank.is_running() for rank in ranks), [rank.output() for rank in ranks]
            )
            time.sleep(0.1)
        rate = 8 * (cluster.bytes_sent(1) - before) / (time.monotonic() - start_time)
        self.assertGreater(rate, 0.5 * 4e6)  # the link stayed busy
        for host in (1, 2):
            self.link(host, "rate", "none")
        for rank in ranks:
            self.assertEqual(self.finish(rank), 0, rank.output())


def busiest_connection(host):
    """Returns the local and remote address of the connection that has sent the most bytes."""
    connections = []
    lines = cluster.check_output(
        "on-host", str(host), "ss", "-H", "-tni", "state", "established"
    ).splitlines()
    for endpoints, info in zip(lines[::2], lines[1::2]):
        bytes_sent = re.search(r"bytes_sent:(\d+)", info)
        connections.append((int(bytes_sent[1]) if bytes_sent else 0, *endpoints.split()[2:4]))
    return max(connections)[1:]


class Connections(NetworkTestCase):
    def test_reset_during_message_fails_both_ranks(self):
        ranks = self.start_slowly(run("tcp(heartbeat_timeout_s=100)"), 2)
        local, remote = busiest_connection(1)
        if remote not in cluster.check_output(
            "on-host", "1", "ss", "-K", "-tn", "src", local, "dst", remote
        ):
            self.skipTest("the kernel does not support `ss -K`")
        # Neither rank has failed. The first to notice names the other, and both report that error.
        self.expect_lost(ranks, ["rank [01]", "rank [01]"], BOUND_S)
        for rank in ranks:
            self.assertRegex(rank.output(), r"connection .*received \d+ of \d+ bytes")


if __name__ == "__main__":
    cluster.main()
