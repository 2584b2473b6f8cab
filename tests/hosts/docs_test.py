"""Runs the tagged code blocks of the multi-node and fault tolerance guides, such as `bash manual`,
on virtual hosts.
"""

import json
import os
import pathlib
import re
import shlex
import shutil
import unittest

import cluster

GUIDES = pathlib.Path(__file__).parents[2] / "docs" / "guides"
TEXT = (GUIDES / "multi-node.md").read_text() + (GUIDES / "fault-tolerance.md").read_text()
BLOCKS = dict(re.findall(r"^```bash (\w+)\n(.*?)^```$", TEXT, re.DOTALL | re.MULTILINE))
RESULTS = r"results: \S+, report:"

# Emulates srun with two tasks on each of two hosts.
SRUN = """#!/bin/bash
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


def block(tag):
    """Returns the block with this tag, with the virtual hosts' addresses substituted."""
    return BLOCKS[tag].replace("10.0.0.", "10.77.0.")


def direct_command(launcher):
    (line,) = (line for line in block("direct").splitlines() if line.startswith(launcher))
    return line


def script(commands):
    """Returns a script that runs lines ending in `# on HOST` there concurrently, and the rest on
    host 1. All must succeed.
    """
    lines = ["set -eu", "parts=()"]
    for line in commands.splitlines():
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
        self.env = {"PATH": f"{programs}:{os.environ['PATH']}", "HOME": str(self.directory)}

    def use_secret(self):
        output = self.run_checked(
            ["bash", "-ec", block("secret") + "printenv TACIT_SECRET_FILE"], **self.env
        )
        self.env["TACIT_SECRET_FILE"] = output.strip()

    def start_on(self, host, commands, **env):
        return self.start(["on-host", str(host), "bash", "-c", script(commands)], **self.env, **env)

    def assert_trains(self, first, *others):
        """Waits for processes that must succeed, and returns the output of the first."""
        for process in (first, *others):
            self.assertEqual(self.finish(process), 0, process.output())
        self.assertRegex(first.output(), RESULTS)
        return first.output()


class Commands(DocsTestCase):
    def test_invitation(self):
        first_command, other_command = block("invitation").splitlines()
        first = self.start_on(1, first_command)
        self.wait_until(lambda: "Or pass --join" in first.output(), [first])
        invitation = re.search(r"TACIT_INVITATION=(\S+)", first.output())[1]
        other = self.start_on(2, other_command.replace("SECRET@HOST:PORT", invitation))
        self.assertRegex(self.assert_trains(first, other), r"(?m)^3 +host2 ")

    def test_manual_start(self):
        self.use_secret()
        self.assertRegex(self.assert_trains(self.start_on(1, block("manual"))), r"(?m)^1 +host2 ")

    def test_slurm(self):
        self.use_secret()
        srun = self.directory / "bin" / "srun"
        srun.write_text(SRUN)
        srun.chmod(0o700)
        output = self.assert_trains(self.start_on(1, direct_command("srun")))
        self.assertRegex(output, r"(?m)^3 +host2 ")

    def test_supervised_ranks(self):
        self.use_secret()
        command = block("supervised").replace("/shared/", "").replace("60000", "600")
        ranks = [self.start_on(rank + 1, command, INDEX=str(rank)) for rank in range(4)]
        self.assertRegex(self.assert_trains(*ranks), r"(?m)^3 +host4 ")

    def test_every_tag_is_covered(self):
        self.assertEqual(
            set(BLOCKS), {"secret", "mpirun", "invitation", "direct", "manual", "supervised"}
        )


@unittest.skipUnless(shutil.which("mpirun"), "mpirun not found")
class Mpirun(DocsTestCase):
    def test_native_program(self):
        self.use_secret()
        self.assert_trains(self.start_on(1, direct_command("mpirun") + " --out job"))
        run = json.loads((self.directory / "job/run.jsonl").read_text().splitlines()[0])
        self.assertEqual((run["backend"], run["nodes"]), ("mpi" if cluster.has_mpi() else "tcp", 4))

    def test_starts_a_launcher_on_each_host(self):
        self.use_secret()
        command = (
            block("mpirun")
            .replace("--nproc-per-node 8", "--nproc-per-node 2")
            .replace("train.py", "--no-python tacit run --steps 100")
        )
        self.assertRegex(self.assert_trains(self.start_on(1, command)), r"(?m)^3 +host2 ")


@unittest.skipUnless(
    shutil.which("torchrun"), "torchrun not found; run scripts/install-python-deps"
)
class Torchrun(DocsTestCase):
    def test_native_program(self):
        self.use_secret()
        output = self.assert_trains(self.start_on(1, direct_command("torchrun")))
        self.assertRegex(output, r"(?m)^3 +host1 ")


if __name__ == "__main__":
    cluster.main()
