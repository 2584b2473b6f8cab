"""What docs/running.md shows between marks such as `bash hosts` does run: on hosts of scripts/hosts."""

import os
import pathlib
import re
import shlex
import shutil
import subprocess
import unittest

import rig

PAGE = pathlib.Path(__file__).parents[2] / "docs" / "running.md"
BLOCK = re.compile(r"^```bash ([\w-]+)\n(.*?)^```$", re.DOTALL | re.MULTILINE)

# As srun would: two tasks on each of two hosts, a job and a step, and whom they concern.
SRUN = """#!/bin/bash
while [[ $1 == -* ]]; do shift; done
for task in 0 1 2 3; do
  SLURM_JOB_ID=77 SLURM_STEP_ID=0 SLURM_PROCID=$task SLURM_LOCALID=$((task % 2)) SLURM_NODEID=$((task / 2)) \\
  SLURM_NTASKS=4 SLURM_STEP_NUM_TASKS=4 SLURM_NNODES=2 SLURM_STEP_NUM_NODES=2 \\
  SLURM_TASKS_PER_NODE='2(x2)' SLURM_STEP_TASKS_PER_NODE='2(x2)' \\
  SLURM_JOB_NODELIST='host[1-2]' SLURM_STEP_NODELIST='host[1-2]' on-host $((task / 2 + 1)) "$@" &
  tasks+=($!)
done
for task in "${tasks[@]}"; do wait "$task" || code=$?; done
exit "${code:-0}"
"""


def blocks(mark):
    """With the addresses of these hosts in place of the page's."""
    found = [text for name, text in BLOCK.findall(PAGE.read_text()) if name == mark]
    return [text.replace("10.0.0.", "10.77.0.") for text in found]


def script(block):
    """Commands `# on` a host run there at the same time, the others on host 1; all must succeed."""
    lines = ["set -eu", "parts=()"]
    for line in block.splitlines():
        there = re.search(r"^(.*?) +# on (\S+)$", line)
        lines.append(f"on-host {there[2]} sh -c {shlex.quote(there[1])} & parts+=($!)" if there else line)
    lines.append('for part in "${parts[@]}"; do wait "$part"; done')
    return "\n".join(lines)


class Page(rig.Hosts):
    def setUp(self):
        super().setUp()
        programs = self.folder / "bin"
        programs.mkdir()
        (programs / "tacit").symlink_to(rig.PROGRAM)
        secret = self.folder / ".tacit.secret"
        secret.write_text(self.secret)
        secret.chmod(0o600)
        self.variables = {"PATH": f"{programs}:{os.environ['PATH']}", "HOME": str(self.folder)}

    def run_block(self, block, **variables):
        said = self.run_to_end(["on-host", "1", "bash", "-c", script(block)], **{**self.variables, **variables})
        self.assertRegex(said, "written to (runs/|mine)")
        return said

    def run_blocks(self, mark, **variables):
        found = blocks(mark)
        self.assertTrue(found, f"the page has no block `bash {mark}`")
        return [self.run_block(block, **variables) for block in found]

    def secret_file(self):
        return {"TACIT_SECRET_FILE": str(self.folder / ".tacit.secret")}


class Commands(Page):
    def test_by_hand_on_one_machine(self):
        self.run_blocks("one-machine")

    def test_of_several_hosts(self):
        for block in blocks("hosts"):
            if "torchrun" not in block:
                self.assertIn("host2", self.run_block(block))

    def test_of_slurm_with_its_variables(self):
        srun = self.folder / "bin" / "srun"
        srun.write_text(SRUN)
        srun.chmod(0o700)
        for said in self.run_blocks("slurm") + self.run_blocks("slurm-least"):
            self.assertRegex(said, r"(?m)^3 +host2 ")

    def test_that_encrypt(self):
        certificates, use = blocks("tls")
        self.run_to_end(["bash", "-euc", certificates])
        self.run_block(use)

    def test_are_all_looked_at(self):
        marks = {mark for mark, _ in BLOCK.findall(PAGE.read_text())}
        self.assertEqual(marks, {"one-machine", "hosts", "mpirun", "mpirun-hosts", "torchrun", "slurm", "slurm-least", "tls"})


@unittest.skipUnless(rig.has_mpi(), "no mpirun, or tacit is built without MPI")
class Mpirun(Page):
    def test_on_one_host(self):
        self.run_blocks("mpirun")

    def test_on_several_hosts(self):
        self.assertIn("host2", self.run_blocks("mpirun-hosts", **self.secret_file())[0])


@unittest.skipUnless(shutil.which("torchrun"), "no torchrun: run scripts/install-python-deps")
class Torchrun(Page):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        tried = subprocess.run(["torchrun", "--no_python", "true"], capture_output=True, text=True, check=False)
        if "without libuv" in tried.stderr:
            raise unittest.SkipTest("torchrun starts nothing here: it asks for libuv, and PyTorch was built without")

    def test_on_one_host(self):
        self.run_blocks("torchrun")

    def test_on_several_hosts(self):
        found = [block for block in blocks("hosts") if "torchrun" in block]
        self.assertEqual(len(found), 1)
        self.assertIn("host2", self.run_block(found[0], **self.secret_file()))


if __name__ == "__main__":
    rig.main()
