"""Runs jobs of a native process and an emulated aarch64 one, from the builds `ci` and `aarch64`."""

import os
import pathlib
import socket
import subprocess
import unittest

BUILD = pathlib.Path(__file__).resolve().parents[2] / "build"


def native(name):
    return [BUILD / "ci/tests" / name]


def emulated(name):
    return ["qemu-aarch64", "-cpu", "neoverse-n1", BUILD / "aarch64/tests" / name]


def free_port():
    with socket.create_server(("", 0)) as server:
        return server.getsockname()[1]


class MixedJobs(unittest.TestCase):
    def start(self, program, backend):
        process = self.enterContext(
            subprocess.Popen(
                ["timeout", "200", *program, backend],
                stdout=subprocess.PIPE,
                text=True,
                env=os.environ | {"TACIT_SECRET": "a6" * 32},
            )
        )
        self.addCleanup(process.terminate)
        return process

    def lines_of(self, process):
        lines = process.stdout.readlines()
        self.assertEqual(process.wait(), 0)
        return lines

    def test_every_recipe_gives_the_models_of_a_native_job(self):
        port = free_port()
        ranks = [
            self.start(
                program("golden_node"),
                f'tcp(rank={rank}, nodes=4, master="127.0.0.1", port={port})',
            )
            for rank, program in enumerate(2 * [emulated, native])
        ]
        expected = self.lines_of(self.start(native("golden_node"), "threads(nodes=4)"))
        self.assertGreater(len(expected), 160)
        self.assertCountEqual([line for rank in ranks for line in self.lines_of(rank)], expected)


if __name__ == "__main__":
    unittest.main()
