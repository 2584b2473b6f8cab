"""Runs examples/launch.sbatch under a real Slurm controller, on two virtual hosts."""

import os
import pathlib
import re
import shutil
import unittest

import cluster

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
import os, socket, torch, torch.distributed as dist
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
for step in range(20):
    optimizer.zero_grad()
    model(torch.randn(8)).square().sum().backward()
    optimizer.step()
    if step == 10 and dist.get_rank() == 1 and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
        os._exit(1)
print(f"{socket.gethostname()} has the model {model.module.weight.sum().item()};")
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
        for host in (1, 2, 3):
            self.start(["on-host", str(host), "slurmctld" if host == 1 else "slurmd", "-D"])

    def slurm(self, *command, **env):
        return self.run_checked(["on-host", "1", *command], **env).strip()

    def test_trains_a_script_and_restarts_it(self):
        self.check_job("train.py")

    def test_trains_with_a_command_that_starts_torchrun(self):
        self.check_job("--command", "torchrun", "train.py")

    def check_job(self, *script):
        programs = pathlib.Path(cluster.PROGRAM).parent
        self.base_env |= {
            "PATH": f"{programs}:{os.environ['PATH']}",
            "PYTHONPATH": str(cluster.ROOT / "python"),
            "TACIT_LIBRARY": str(programs / "src/libtacit_c.so"),
        }
        (self.directory / "train.py").write_text(SCRIPT)
        log = self.directory / "job.log"
        self.start_slurm()
        flags = ["--max-restarts=1", "--method=parallel"]
        batch = ["sbatch", "--wait", "--nodes=2", f"--output={log}"]
        self.addCleanup(lambda: print(log.read_text()))
        self.slurm(*batch, cluster.ROOT / "examples/launch.sbatch", *flags, *script)
        models = dict(re.findall(r"(host\d) has the model (.*?);", log.read_text()))
        self.assertEqual(models["host2"], models["host3"])
        self.assertIn("restart 1 of 1", log.read_text())


if __name__ == "__main__":
    cluster.main()
