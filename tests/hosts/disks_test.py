"""Tests checkpoints on hosts without a shared file system, including after a kill or full disk."""

import subprocess

import cluster

HOSTS = 2


class LocalDisks(cluster.HostsTestCase):
    def setUp(self):
        super().setUp()
        self.disk = self.directory / "disk"
        self.disk.mkdir()
        self.on_each("mount", "-t", "tmpfs", "none", str(self.disk))

    def on(self, host, *args):
        result = subprocess.run(
            ["on-host", str(host), *args], capture_output=True, text=True, check=True
        )
        return result.stdout.split()

    def on_each(self, *args):
        return [self.on(host, *args) for host in range(1, HOSTS + 1)]

    def train(self, *extra, save=10, out="run", code=0):
        """Trains on all hosts and returns their combined output."""
        args = [
            cluster.PROGRAM,
            "run",
            "--backend",
            "tcp",
            "--task",
            "quadratic(dim=20000)",
            "--save-every",
            str(save),
            "--log-every",
            "10",
        ]
        args += ["--steps", "60", "--eval-every", "0", "--out", str(self.disk / out), *extra]
        ranks = self.start_ranks(args, HOSTS)
        for rank in ranks:
            self.assertEqual(self.finish(rank), code, rank.output())
        return "".join(rank.output() for rank in ranks)

    def model(self, out="run"):
        return self.on(1, "sha256sum", str(self.disk / out / "model.safetensors"))[0]

    def checkpoints(self, out="run"):
        return self.on_each(
            "sh",
            "-c",
            f"ls -d {self.disk / out}/checkpoints/step-*/committed | grep -o 'step-[0-9]*'",
        )

    def latest(self):
        return int(
            self.on(2, "cat", str(self.disk / "run/checkpoints/latest"))[0].removeprefix("step-")
        )

    def stop(self, ranks):
        """Terminates the ranks and returns the step of their last checkpoint."""
        for rank in ranks:
            rank.popen.terminate()
        for rank in ranks:
            self.assertEqual(self.finish(rank), 143, rank.output())
        return self.latest()

    def test_resumes_after_partial_commit(self):
        self.train()
        model = self.model()
        self.assertEqual(self.checkpoints(), [["step-40", "step-50"]] * HOSTS)
        for host in (1, 2):
            self.on(host, "rm", str(self.disk / "run/checkpoints/step-50/committed"))
            self.on(
                1, "rm", str(self.disk / "run/run.jsonl"), str(self.disk / "run/model.safetensors")
            )
            self.train("--resume", "auto")
            self.assertEqual(self.model(), model)
            self.assertEqual(self.checkpoints(), [["step-40", "step-50"]] * HOSTS)

    def test_resumes_after_rank_0_rejoins(self):
        args = [
            cluster.PROGRAM,
            "run",
            "--backend",
            "tcp",
            "--min-ranks",
            "1",
            "--task",
            "quadratic",
            "--save-every",
            "200",
            *cluster.ENDLESS,
        ]
        args += ["--out", str(self.disk / "run"), "--resume", "auto"]
        first, second = self.start_ranks(args, HOSTS)
        self.wait_until(
            lambda: self.on(2, "sh", "-c", f"ls {self.disk}/run/checkpoints/latest || true"),
            [first, second],
        )
        first.kill()
        self.wait_until(lambda: "continuing with 1" in second.output(), [second])
        first = self.start_rank(args, 0, HOSTS)
        self.wait_until(lambda: "has joined" in second.output(), [first, second])
        stopped_at = self.stop([first, second])
        ranks = self.start_ranks(args, HOSTS)
        self.wait_until(
            lambda: f"resuming from the averaged model at step {stopped_at}," in ranks[0].output(),
            ranks,
        )
        self.wait_until(lambda: self.latest() > stopped_at, ranks)

    def test_reports_missing_checkpoint(self):
        self.train("--resume", "auto")  # no checkpoint exists yet
        self.on(1, "rm", str(self.disk / "run/run.jsonl"))  # makes the run look unfinished
        self.on(2, "rm", "-r", str(self.disk / "run"))
        output = self.train("--resume", "auto", code=2)
        self.assertIn("rank 0 has a checkpoint of step 50, and rank 1 has no checkpoint", output)

    def test_resuming_finished_run_does_nothing(self):
        self.train("--resume", "auto")
        self.assertEqual(self.train("--resume", "auto").count("has already finished"), HOSTS)

    def test_force_keeps_checkpoints_until_rendezvous(self):
        self.train()
        alone = self.start_rank(
            [
                cluster.PROGRAM,
                "run",
                "--backend",
                "tcp(start_timeout_s=0.3)",
                "--out",
                str(self.disk / "run"),
                "--force",
            ],
            0,
            HOSTS,
        )
        self.assertEqual(self.finish(alone), 2)
        self.assertEqual(self.checkpoints(), [["step-40", "step-50"]] * HOSTS)

    def test_does_not_mix_runs(self):
        self.train()
        self.on(1, "rm", "-r", str(self.disk / "run"))
        self.assertIn("--resume auto", self.train(code=2))
        self.train("--force", save=25)
        self.assertEqual(self.checkpoints(), [["step-25", "step-50"]] * HOSTS)

    def test_continues_with_full_disk(self):
        self.train(out="roomy")
        self.on(2, "umount", str(self.disk))
        # Fits one 160 kB checkpoint.
        self.on(2, "mount", "-t", "tmpfs", "-o", "size=200k", "none", str(self.disk))
        output = self.train()
        self.assertIn("no checkpoint of step 20: rank 1 could not write", output)
        self.assertEqual(self.model(), self.model("roomy"))
        self.assertEqual(self.checkpoints(), [["step-10"]] * HOSTS)


if __name__ == "__main__":
    cluster.main()
