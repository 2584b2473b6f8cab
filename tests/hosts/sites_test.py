"""Tests `tacit doctor --sites` behind real firewalls, the guide to SSH tunnels, and encryption on
the wire.
"""

import json
import pathlib
import re
import shutil
import unittest

import cluster
import firewalls

GUIDE = pathlib.Path(__file__).resolve().parents[2] / "docs/guides/site-networks.md"
SSHD = pathlib.Path("/usr/sbin/sshd")


@unittest.skipUnless(shutil.which("nft"), "nft not found")
class Doctor(cluster.HostsTestCase):
    def refuse_inbound(self, *hosts):
        for host in hosts:
            firewalls.refuse_inbound(host)
            self.addCleanup(firewalls.open_firewall, host)

    def doctor(self, sites, *flags, join="host1", advertise=""):
        """Returns the exit codes and the outputs."""
        processes = [
            self.start(
                ["on-host", str(host), cluster.PROGRAM, "doctor", f"--sites={sites}", *flags],
                TACIT_SECRET=self.secret,
                TACIT_JOIN=join if host > 1 else "",
                TACIT_ADVERTISE="" if host > 1 else advertise,
            )
            for host in range(1, sites + 1)
        ]
        return [self.finish(process, 120) for process in processes], [
            process.output() for process in processes
        ]

    def test_measures_a_link_that_only_one_side_can_dial(self):
        self.refuse_inbound(2)
        codes, outputs = self.doctor(2)
        self.assertEqual(codes, [0, 0], outputs)
        self.assertNotIn("cannot reach", outputs[1])
        for row in (r"host1 +host2 +reverse", r"host2 +host1 +direct"):
            # The link's rate is 200.
            self.assertLess(float(re.search(row + r" +\S+ +(\S+)", outputs[0])[1]), 210)

    def test_counts_the_bytes_that_the_interface_sends(self):
        def sent():
            # Unlike the device, the queue counts the headers of each segment of a GSO packet.
            statistics = firewalls.run(1, "tc", "-s", "qdisc", "show", "dev", "eth0")
            return int(re.search(r"Sent (\d+)", statistics)[1])

        before = sent()
        codes, outputs = self.doctor(2, "--json")
        self.assertEqual(codes, [0, 0], outputs)
        status, _ = json.JSONDecoder().raw_decode(outputs[0], outputs[0].index("{"))
        site = status["sites"][0]
        headers = sent() - before - site["payload_bytes"] - site["control_bytes"]
        self.assertAlmostEqual(site["header_bytes"] / headers, 1, delta=0.05)
        self.assertLess(site["control_bytes"], site["payload_bytes"] / 100)

    def test_reports_an_unreachable_first_site(self):
        self.refuse_inbound(1)
        codes, outputs = self.doctor(2, "--timeout=4")
        self.assertEqual(codes, [2, 2], outputs)
        self.assertIn("only 1 of 2 sites have connected", outputs[0])
        self.assertRegex(
            outputs[1],
            "host2: cannot connect to 10.77.0.1, port 29600: no connection.* allows inbound TCP",
        )

    def check_forwarding(self, codes, outputs):
        self.assertEqual(codes, [0, 0, 0], outputs)
        self.assertEqual(
            len(re.findall(r"host[23] +host[23] +via host1 +[\d.]+ +[\d.]+", outputs[2])),
            2,
            outputs,
        )
        self.assertIn("host2 and host3 communicate through host1", outputs[0])

    def test_forwards_between_two_sites_that_refuse_connections(self):
        self.refuse_inbound(2, 3)
        self.check_forwarding(*self.doctor(3))

    @unittest.skipUnless(SSHD.exists(), "sshd not found; run scripts/install-deps --sshd")
    def test_one_tunnel_connects_sites_without_any_open_port(self):
        self.refuse_inbound(1, 2, 3)
        blocks, key = (
            dict(re.findall(r"```\w+ (\w+)\n(.*?)```", GUIDE.read_text(), re.DOTALL)),
            self.directory / "key",
        )
        self.run_checked(["ssh-keygen", "-t", "ed25519", "-N", "", "-f", key])
        (self.directory / "config").write_text(
            f"{blocks['sshd_config']}AuthorizedKeysFile {key}.pub\nStrictModes no\n"
        )
        firewalls.run(4, "sh", "-c", "mount -t tmpfs tmpfs /run && mkdir /run/sshd")
        server = self.start(
            ["on-host", "4", SSHD, "-De", "-h", key, "-f", self.directory / "config"]
        )
        self.wait_until(lambda: "listening" in server.output(), [server])
        tunnel = self.start(
            [
                "on-host",
                "1",
                "/usr/bin/ssh",
                "-Fnone",
                "-i",
                key,
                "-oStrictHostKeyChecking=no",
                "-oUserKnownHostsFile=/dev/null",
                *blocks["tunnel"].replace("server.example.org", "host4").split()[1:],
            ]
        )
        self.wait_until(lambda: ":29600" in firewalls.run(4, "ss", "-ltn"), [server, tunnel])
        self.check_forwarding(*self.doctor(3, join="host4", advertise="host4"))


@unittest.skipUnless(shutil.which("tcpdump"), "tcpdump not found")
class Encryption(cluster.HostsTestCase):
    def capture(self, backend):
        file = self.directory / "capture"
        tcpdump = self.start(
            ["tcpdump", "-i", "port1", "-Z", "root", "--immediate-mode", "-w", str(file)]
        )
        self.wait_until(lambda: "listening" in tcpdump.output(), [tcpdump])
        for rank in self.start_ranks(
            [cluster.PROGRAM, "run", "--backend", backend, "--steps", "50"], 2
        ):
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
