"""Runs examples/sites/site.sbatch under a real Slurm controller, with a node on each of two virtual
hosts.
"""

import os
import pathlib
import re
import shutil
import unittest

import cluster

ROOT = pathlib.Path(__file__).resolve().parents[2]
CONFIG = """
ClusterName=lab
SlurmctldHost=host1
SlurmUser=root
AuthInfo=socket={0}/munge.socket,cred_expire=5
StateSaveLocation={0}
SlurmctldPidFile={0}/controller.pid
SlurmdPidFile={0}/%n.pid
SlurmdSpoolDir={0}/%n
ProctrackType=proctrack/linuxproc
SchedulerParameters=sched_interval=1
NodeName=host[2-3]
PartitionName=all Nodes=ALL Default=YES
"""
SCRIPT = """
import os, time, torch, tacit.torch
model = torch.nn.Linear(8, 8)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
with tacit.torch.Site(model, optimizer, batch_size=1, batch="grow") as site:
    while not os.path.exists("stop"):
        optimizer.zero_grad()
        model(torch.randn(8)).square().sum().backward()
        time.sleep(0.05)
        optimizer.step()
print("final model", model.weight.tolist())
"""


@unittest.skipUnless(shutil.which("slurmctld"), "Slurm not found; run scripts/install-deps --slurm")
class Slurm(cluster.HostsTestCase):
    def start_slurm(self):
        (self.directory / "slurm.conf").write_text(CONFIG.format(self.directory))
        # Unused, but autodetection would fail.
        (self.directory / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")
        (self.directory / "munge.key").write_bytes(os.urandom(128))
        self.base_env["SLURM_CONF"] = str(self.directory / "slurm.conf")
        munge = self.start(
            [
                "munged",
                "--foreground",
                "--force",
                f"--socket={self.directory}/munge.socket",
                *(
                    f"--{kind}-file={self.directory}/munge.{kind}"
                    for kind in ("key", "pid", "seed")
                ),
            ]
        )
        self.wait_until((self.directory / "munge.socket").exists, [munge])
        return [
            self.start(["on-host", str(host), "slurmctld" if host == 1 else "slurmd", "-D"])
            for host in (1, 2, 3)
        ]

    def slurm(self, *command, **env):
        return self.run_checked(["on-host", "1", *command], **env).strip()

    def test_a_site_leaves_before_its_time_limit_and_rejoins_from_another_node(self):
        library = pathlib.Path(cluster.PROGRAM).parent / "src/libtacit_c.so"
        self.base_env |= {
            "TACIT_SECRET": self.secret,
            "PYTHONPATH": str(ROOT / "python"),
            "TACIT_LIBRARY": str(library),
        }
        (self.directory / "train.py").write_text(SCRIPT)
        (log := self.directory / "site.log").touch()
        self.addCleanup(lambda: print(log.read_text()))
        daemons, first = (
            self.start_slurm(),
            self.start(["on-host", "4", "python3", "-B", "train.py"]),
        )
        job = self.slurm(
            "sbatch",
            "--parsable",
            f"--output={log}",
            ROOT / "examples/sites/site.sbatch",
            "train.py",
            TACIT_JOIN="host4",
        )
        self.wait_until(lambda: "takes whole batches" in log.read_text(), [first, *daemons])
        node = self.slurm("squeue", "--noheader", "--format=%N")
        self.slurm("scontrol", "update", f"NodeName={node}", "State=DRAIN", "Reason=test")
        self.slurm("scancel", "--batch", "--signal=USR1", job)
        self.wait_until(
            lambda: log.read_text().count(f"site lab-{job} is joining job") == 2,
            [first, *daemons],
            100,
        )
        self.assertIn("has received SIGTERM, and leaves the job", log.read_text())
        self.assertNotEqual(self.slurm("squeue", "--noheader", "--format=%N"), node)
        (self.directory / "stop").touch()
        self.assertEqual(self.finish(first), 0, first.output())
        self.wait_until(
            lambda: "JobState=COMPLETED" in self.slurm("scontrol", "show", "job", job), daemons
        )
        self.assertIn(re.search("final model .*", first.output())[0], log.read_text())


if __name__ == "__main__":
    cluster.main()
