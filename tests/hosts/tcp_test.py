"""Tests the tcp backend across hosts: bitwise equality with threads, traffic counts, authentication
and interface binding.
"""

import re

import cluster


def reported_bytes(output):
    """Returns the bytes that the rank reports as sent, summed over all recipes."""
    return sum(int(sent) for sent in re.findall(r"sent (\d+) in \d+$", output, re.MULTILINE))


class Determinism(cluster.HostsTestCase):
    def check(self, nodes):
        before = [cluster.bytes_sent(rank + 1) for rank in range(nodes)]
        ranks = self.start_ranks([cluster.GOLDEN_NODE, "tcp"], nodes)
        for rank in ranks:
            self.assertEqual(self.finish(rank), 0, rank.output())
        self.assertEqual(
            cluster.sorted_lines(rank.output() for rank in ranks), cluster.threads_output(nodes)
        )
        for k, rank in enumerate(ranks):
            self.assertGreater(reported_bytes(rank.output()), 100_000)
            self.assertGreaterEqual(
                cluster.bytes_sent(k + 1) - before[k], reported_bytes(rank.output())
            )

    def test_two_hosts_match_threads(self):
        self.check(2)

    def test_four_hosts_match_threads(self):
        self.check(4)


class Secrets(cluster.HostsTestCase):
    def test_external_listener_requires_secret(self):
        for rank in self.start_ranks(
            [cluster.PROGRAM, "run", "--backend", "tcp"], 2, TACIT_SECRET=""
        ):
            self.assertEqual(self.finish(rank), 2)
            self.assertRegex(
                rank.output(), r"rank \d would listen on 10\.77\.0\.\d \(eth0\).* no secret is set"
            )
            self.assertIn("openssl rand -hex 32", rank.output())


class Listeners(cluster.HostsTestCase):
    def test_bind_to_interface_address(self):
        ranks = self.start_ranks([cluster.PROGRAM, "run", "--backend", "tcp", *cluster.ENDLESS], 3)
        self.wait_until(lambda: len(cluster.rank_pids(ranks[0].output())) == 3, ranks)
        for k, address in enumerate(cluster.ADDRESSES[:3]):
            lines = cluster.check_output("on-host", str(k + 1), "ss", "-H", "-ltn").splitlines()
            self.assertEqual({line.split()[3].rpartition(":")[0] for line in lines}, {address})


if __name__ == "__main__":
    cluster.main()
