"""Checks the TensorBoard and Prometheus output with independent parsers.

TACIT_PROGRAM names the executable. The Prometheus test requires promtool.
"""

import csv
import os
import pathlib
import shutil
import struct
import subprocess
import tempfile
import unittest
import urllib.request

PROGRAM = os.environ["TACIT_PROGRAM"]


def crc32c(data):
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
    return crc ^ 0xFFFFFFFF


def masked(data):
    crc = crc32c(data)
    return ((crc >> 15 | crc << 17) + 0xA282EAD8) & 0xFFFFFFFF


def records(data):
    """Yields the records of a TFRecord file and verifies their checksums."""
    while data:
        length, length_crc = struct.unpack_from("<QI", data)
        record, crc = data[12 : 12 + length], struct.unpack_from("<I", data, 12 + length)[0]
        assert (length_crc, crc) == (masked(data[:8]), masked(record)), "checksum mismatch"
        yield record
        data = data[16 + length :]


def fields(message):
    """Yields the number and value of each field of a protocol buffer."""

    def varint():
        nonlocal offset
        value = shift = 0
        while True:
            byte = message[offset]
            offset += 1
            value |= (byte & 127) << shift
            shift += 7
            if byte < 128:
                return value

    offset = 0
    while offset < len(message):
        key = varint()
        if key & 7 == 0:
            value = varint()
        elif key & 7 == 2:
            length = varint()
            value, offset = message[offset : offset + length], offset + length
        else:
            kind, size = ("<d", 8) if key & 7 == 1 else ("<f", 4)
            value, offset = struct.unpack_from(kind, message, offset)[0], offset + size
        yield key >> 3, value


def scalars(event):
    """Returns the scalars of an event, by tag."""
    values = {}
    for number, summary in fields(event):
        if number == 5:
            for _, value in fields(summary):
                entry = dict(fields(value))
                if 2 in entry:
                    values[entry[1].decode()] = entry[2]
    return values


class Exporters(unittest.TestCase):
    def setUp(self):
        tmp = tempfile.TemporaryDirectory()
        self.addCleanup(tmp.cleanup)
        self.directory = pathlib.Path(tmp.name)

    def run_tacit(self, *args):
        subprocess.run(
            [PROGRAM, "run", "--nodes", "4", "--steps", "60", "--out", "run", *args],
            cwd=self.directory,
            check=True,
            capture_output=True,
            timeout=120,
        )

    def events(self):
        (file,) = (self.directory / "run").glob("events.out.tfevents.*")
        return list(records(file.read_bytes()))

    def test_tensorboard_events_match_csv(self):
        self.run_tacit()
        version, recipe, *events = self.events()
        self.assertEqual(dict(fields(version))[3], b"brain.Event:2")
        self.assertIn(b"schedule", recipe)
        with open(self.directory / "run" / "metrics.csv", newline="") as file:
            rows = list(csv.DictReader(file))
        self.assertEqual(len(events), len(rows))
        for event, row in zip(events, rows):
            step = row.pop("step")
            self.assertEqual(dict(fields(event)).get(2, 0), int(step))
            expected = {name: float(value) for name, value in row.items() if value}
            values = scalars(event)
            self.assertEqual(values.keys(), expected.keys())
            for name, value in expected.items():
                self.assertAlmostEqual(values[name], value, delta=1e-6 * abs(value))

    def test_resume_purges_tensorboard_events_after_checkpoint(self):
        self.run_tacit("--save-every", "20")
        subprocess.run(
            [PROGRAM, "run", "--nodes", "4", "--steps", "80", "--out", "run", "--resume", "auto"],
            cwd=self.directory,
            check=True,
            capture_output=True,
            timeout=120,
        )
        newest = max(
            (self.directory / "run").glob("events.out.tfevents.*"),
            key=lambda file: file.stat().st_mtime_ns,
        )
        _, start, *events = records(newest.read_bytes())
        self.assertEqual(dict(fields(start)), dict(fields(start)) | {2: 41, 7: b"\x08\x01"})
        self.assertGreater(dict(fields(events[0]))[2], 40)

    @unittest.skipUnless(shutil.which("promtool"), "promtool not found")
    def test_promtool_accepts_metrics(self):
        self.run_tacit()
        watch = subprocess.Popen(
            [PROGRAM, "watch", "run", "--serve", "0"],
            cwd=self.directory,
            stdout=subprocess.PIPE,
            text=True,
        )
        self.addCleanup(watch.communicate)
        self.addCleanup(watch.terminate)
        url = watch.stdout.readline().strip()
        text = urllib.request.urlopen(url + "metrics", timeout=10).read()
        self.assertIn(b"tacit_comm_bytes_total{", text)
        checked = subprocess.run(
            ["promtool", "check", "metrics"], input=text, capture_output=True, timeout=30
        )
        self.assertEqual((checked.returncode, checked.stdout + checked.stderr), (0, b""))


if __name__ == "__main__":
    unittest.main()
