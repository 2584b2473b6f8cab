"""Tests that no plain text crosses a link between machines."""

import shutil
import unittest

import cluster

MARKERS = b"tacit\r\n", b"\xc1\x7a\x01\x01", b"global_codec"
RUN = [cluster.PROGRAM, "run", "--steps", "50"]


@unittest.skipUnless(shutil.which("tcpdump"), "tcpdump not found")
class Encryption(cluster.HostsTestCase):
    def capture(self, start_job):
        file = self.directory / "capture"
        tcpdump = self.start(
            ["tcpdump", "-i", "port1", "-Z", "root", "--immediate-mode", "-w", str(file)]
        )
        self.wait_until(lambda: "listening" in tcpdump.output(), [tcpdump])
        for process in start_job():
            self.assertEqual(self.finish(process), 0, process.output())
        tcpdump.popen.terminate()
        self.finish(tcpdump)
        packets = file.read_bytes()
        self.assertGreater(len(packets), 100_000)
        return [marker for marker in MARKERS if marker in packets]

    def test_finds_the_markers_without_tls(self):
        found = self.capture(lambda: self.start_ranks([*RUN, "--backend", "tcp(tls=off)"], 2))
        self.assertCountEqual(found, MARKERS)

    def test_ranks_encrypt_between_hosts_by_default(self):
        self.assertEqual(self.capture(lambda: self.start_ranks(RUN, 2)), [])

    def test_gateways_encrypt(self):
        def launch(position):
            flags = ["--nnodes=2", "--master-addr=host1", f"--node-rank={position}", "--no-python"]
            command = ["on-host", str(position + 1), cluster.PROGRAM, "launch", *flags, *RUN]
            return self.start(command, TACIT_SECRET=self.secret)

        self.assertEqual(self.capture(lambda: [launch(0), launch(1)]), [])


if __name__ == "__main__":
    cluster.main()
