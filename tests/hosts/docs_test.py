"""Runs the tagged code blocks of the multi-node and fault tolerance guides, such as `bash hosts`,
on virtual hosts.
"""

import os
import pathlib
import re
import shlex
import shutil
import subprocess
import unittest

import cluster

GUIDES = pathlib.Path(__file__).parents[2] / "docs" / "guides"
TEXT = (GUIDES / "multi-node.md").read_text() + (GUIDES / "fault-tolerance.md").read_text()
BLOCK = re.compile(r"^```bash ([\w-]+)\n(.*?)^```$", re.DOTALL | re.MULTILINE)

# Emulates srun with two tasks on each of two hosts.
SRUN = """#!/bin/bash
while [[ $1 == -* ]]; do shift; done
for task in 0 1 2 3; do
  SLURM_JOB_ID=77 SLURM_STEP_ID=0 SLURM_PROCID=$task \\
  SLURM_LOCALID=$((task % 2)) SLURM_NODEID=$((task / 2)) \\
  SLURM_NTASKS=4 SLURM_STEP_NUM_TASKS=4 SLURM_NNODES=2 SLURM_STEP_NUM_NODES=2 \\
  SLURM_TASKS_PER_NODE='2(x2)' SLURM_STEP_TASKS_PER_NODE='2(x2)' \\
  SLURM_JOB_NODELIST='host[1-2]' SLURM_STEP_NODELIST='host[1-2]' on-host $((task / 2 + 1)) "$@" &
  tasks+=($!)
done
for task in "${tasks[@]}"; do wait "$task" || code=$?; done
exit "${code:-0}"
"""


def blocks(tag):
    """Returns the blocks with this tag, with the virtual hosts' addresses substituted."""
    matches = [text for name, text in BLOCK.findall(TEXT) if name == tag]
    return [text.replace("10.0.0.", "10.77.0.") for text in matches]


def script(block):
    """Returns a script that runs lines ending in `# on HOST` there concurrently, and the rest on
    host 1. All must succeed.
    """
    lines = ["set -eu", "parts=()"]
    for line in block.splitlines():
        remote = re.search(r"^(.*?) +# on (\S+)$", line)
        lines.append(
            f"on-host {remote[2]} sh -c {shlex.quote(remote[1])} & parts+=($!)" if remote else line
        )
    lines.append('for part in "${parts[@]}"; do wait "$part"; done')
    return "\n".join(lines)


class DocsTestCase(cluster.HostsTestCase):
    def setUp(self):
        super().setUp()
        programs = self.directory / "bin"
        programs.mkdir()
        (programs / "tacit").symlink_to(cluster.PROGRAM)
        secret = self.directory / ".tacit.secret"
        secret.write_text(self.secret)
        secret.chmod(0o600)
        self.env = {"PATH": f"{programs}:{os.environ['PATH']}", "HOME": str(self.directory)}

    def run_block(self, block, **env):
        output = self.run_checked(
            ["on-host", "1", "bash", "-c", script(block)], **{**self.env, **env}
        )
        self.assertRegex(output, r"results: \S+, report:")
        return output

    def run_blocks(self, tag, **env):
        matches = blocks(tag)
        self.assertTrue(matches, f"the guides have no block `bash {tag}`")
        return [self.run_block(block, **env) for block in matches]

    def secret_file(self):
        return {"TACIT_SECRET_FILE": str(self.directory / ".tacit.secret")}


class Commands(DocsTestCase):
    def test_manual_start_on_one_machine(self):
        self.run_blocks("manual")

    def test_several_hosts(self):
        for block in blocks("hosts"):
            if "torchrun" not in block:
                self.assertIn("host2", self.run_block(block))

    def test_slurm(self):
        srun = self.directory / "bin" / "srun"
        srun.write_text(SRUN)
        srun.chmod(0o700)
        for output in self.run_blocks("slurm") + self.run_blocks("slurm_elastic"):
            self.assertRegex(output, r"(?m)^3 +host2 ")

    def test_every_tag_is_covered(self):
        tags = {tag for tag, _ in BLOCK.findall(TEXT)}
        self.assertEqual(
            tags,
            {"manual", "hosts", "mpirun", "mpirun_hosts", "torchrun", "slurm", "slurm_elastic"},
        )


@unittest.skipUnless(cluster.has_mpi(), "mpirun not found, or tacit was built without MPI")
class Mpirun(DocsTestCase):
    def test_on_one_host(self):
        self.run_blocks("mpirun")

    def test_on_several_hosts(self):
        self.assertIn("host2", self.run_blocks("mpirun_hosts", **self.secret_file())[0])


@unittest.skipUnless(
    shutil.which("torchrun"), "torchrun not found; run scripts/install-python-deps"
)
class Torchrun(DocsTestCase):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        probe = subprocess.run(
            ["torchrun", "--no_python", "true"], capture_output=True, text=True, check=False
        )
        if "without libuv" in probe.stderr:
            raise unittest.SkipTest("torchrun requires libuv, but PyTorch was built without it")

    def test_on_one_host(self):
        self.run_blocks("torchrun")

    def test_on_several_hosts(self):
        matches = [block for block in blocks("hosts") if "torchrun" in block]
        self.assertEqual(len(matches), 1)
        self.assertIn("host2", self.run_block(matches[0], **self.secret_file()))


if __name__ == "__main__":
    cluster.main()
