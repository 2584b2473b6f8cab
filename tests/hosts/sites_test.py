"""Tests `tacit doctor --sites` behind real firewalls, the WireGuard guide, and encryption on the wire."""

import re
import shutil
import unittest

import cluster
import firewalls


@unittest.skipUnless(shutil.which("nft"), "nft not found")
class Doctor(cluster.HostsTestCase):
    def refuse_inbound(self, *hosts):
        for host in hosts:
            firewalls.refuse_inbound(host)
            self.addCleanup(firewalls.open_firewall, host)

    def doctor(self, sites, *flags, join="host1"):
        """Returns the exit codes and the outputs."""
        processes = [self.start(["on-host", str(host), cluster.PROGRAM, "doctor", f"--sites={sites}", *flags],
                                TACIT_SECRET=self.secret, TACIT_JOIN=join if host > 1 else "") for host in range(1, sites + 1)]
        return [self.finish(process, 120) for process in processes], [process.output() for process in processes]

    def test_measures_a_link_that_only_one_side_can_dial(self):
        self.refuse_inbound(2)
        codes, outputs = self.doctor(2)
        self.assertEqual(codes, [0, 0], outputs)
        self.assertIn("host1 cannot reach host2 at 10.77.0.2, port 29600: no connection within 3 s. If host2 is still", outputs[1])
        for row in (r"host1 +host2 +no", r"host2 +host1 +yes"):
            self.assertLess(float(re.search(row + r" +\S+ +(\S+)", outputs[0])[1]), 210)  # the link's rate is 200

    def test_reports_an_unreachable_first_site(self):
        self.refuse_inbound(1)
        codes, outputs = self.doctor(2, "--timeout=4")
        self.assertEqual(codes, [2, 2], outputs)
        self.assertIn("only 1 of 2 sites have connected", outputs[0])
        self.assertRegex(outputs[1], "host2: cannot connect to 10.77.0.1, port 29600: no connection.* allows inbound TCP")

    @unittest.skipUnless(shutil.which("wg-quick") and shutil.which("wireguard-go"), "WireGuard not found")
    def test_two_sites_that_refuse_connections_need_wireguard(self):
        self.refuse_inbound(2, 3)
        codes, outputs = self.doctor(3)
        self.assertEqual(codes, [2, 2, 2], outputs)
        self.assertRegex(outputs[0], "host2 cannot reach host3 at 10.77.0.3, port 29600.* Neither can dial the other.* WireGuard")
        firewalls.start_wireguard(self.directory)
        codes, outputs = self.doctor(3, join=firewalls.HUB)
        self.assertEqual(codes, [0, 0, 0], outputs)
        self.assertEqual(len(re.findall(r"host\d +host\d +yes +[\d.]+ +[\d.]+", outputs[2])), 6, outputs)


@unittest.skipUnless(shutil.which("tcpdump"), "tcpdump not found")
class Encryption(cluster.HostsTestCase):
    def capture(self, backend):
        file = self.directory / "capture"
        tcpdump = self.start(["tcpdump", "-i", "port1", "-Z", "root", "--immediate-mode", "-w", str(file)])
        self.wait_until(lambda: "listening" in tcpdump.output(), [tcpdump])
        for rank in self.start_ranks([cluster.PROGRAM, "run", "--backend", backend, "--steps", "50"], 2):
            self.assertEqual(self.finish(rank), 0, rank.output())
        tcpdump.popen.terminate()
        self.finish(tcpdump)
        return file.read_bytes()

    def test_the_tcp_backend_encrypts_between_hosts_by_default(self):
        plain, encrypted = self.capture("tcp(tls=off)"), self.capture("tcp")
        self.assertGreater(len(encrypted), 100_000)
        for marker in (b"tacit\r\n", b"\xc1\x7a\x01\x01", b"global_codec"):
            self.assertIn(marker, plain)
            self.assertNotIn(marker, encrypted)


if __name__ == "__main__":
    cluster.main()
