"""Runs of hosts that share no disk: what a kill or a full disk leaves on one of them is no reason to stop."""

import subprocess

import rig

HOSTS = 2


class Disks(rig.Hosts):
    def setUp(self):
        super().setUp()
        self.disk = self.folder / "disk"
        self.disk.mkdir()
        self.on_each("mount", "-t", "tmpfs", "none", str(self.disk))

    def on(self, host, *words):
        done = subprocess.run(["on-host", str(host), *words], capture_output=True, text=True, check=True)
        return done.stdout.split()

    def on_each(self, *words):
        return [self.on(host, *words) for host in range(1, HOSTS + 1)]

    def train(self, *more, save=10, out="mine", code=0):
        """What the ranks say."""
        words = [rig.PROGRAM, "run", "--world", "tcp", "--task", "quadratic(dim=20000)", "--save", str(save), "--sample", "10"]
        words += ["--steps", "60", "--evaluate", "0", "--out", str(self.disk / out), *more]
        ranks = self.start_ranks(words, HOSTS)
        for rank in ranks:
            self.assertEqual(self.finish(rank), code, rank.said())
        return "".join(rank.said() for rank in ranks)

    def model(self, out="mine"):
        return self.on(1, "sha256sum", str(self.disk / out / "model.safetensors"))[0]

    def checkpoints(self, out="mine"):
        return self.on_each("sh", "-c", f"ls -d {self.disk / out}/checkpoints/step-*/sealed | grep -o 'step-[0-9]*'")

    def latest(self):
        return int(self.on(2, "cat", str(self.disk / "mine/checkpoints/latest"))[0].removeprefix("step-"))

    def stop(self, ranks):
        """Returns after which step they have."""
        for rank in ranks:
            rank.popen.terminate()
        for rank in ranks:
            self.assertEqual(self.finish(rank), 143, rank.said())
        return self.latest()

    def test_go_on_after_a_kill_between_two_seals(self):
        self.train()
        model = self.model()
        self.assertEqual(self.checkpoints(), [["step-40", "step-50"]] * HOSTS)
        for host in (1, 2):
            self.on(host, "rm", str(self.disk / "mine/checkpoints/step-50/sealed"))
            self.on(1, "rm", str(self.disk / "mine/run.jsonl"), str(self.disk / "mine/model.safetensors"))
            self.train("--resume", "auto")
            self.assertEqual(self.model(), model)
            self.assertEqual(self.checkpoints(), [["step-40", "step-50"]] * HOSTS)

    def test_go_on_after_rank_0_has_come_back_as_the_last(self):
        words = [rig.PROGRAM, "run", "--world", "tcp", "--least", "1", "--task", "quadratic", "--save", "200", *rig.ENDLESS]
        words += ["--out", str(self.disk / "mine"), "--resume", "auto"]
        first, second = self.start_ranks(words, HOSTS)
        self.wait_until(lambda: self.on(2, "sh", "-c", f"ls {self.disk}/mine/checkpoints/latest || true"), [first, second])
        first.end()
        self.wait_until(lambda: "1 go" in second.said(), [second])
        first = self.start_rank(words, 0, HOSTS)
        self.wait_until(lambda: "has joined" in second.said(), [first, second])
        stopped_at = self.stop([first, second])
        ranks = self.start_ranks(words, HOSTS)
        self.wait_until(lambda: f"resuming from the averaged model at step {stopped_at}," in ranks[0].said(), ranks)
        self.wait_until(lambda: self.latest() > stopped_at, ranks)

    def test_say_so_where_one_has_nothing_to_go_on_from(self):
        self.train("--resume", "auto")  # nobody has anything yet
        self.on(1, "rm", str(self.disk / "mine/run.jsonl"))  # as if it had not come to its end
        self.on(2, "rm", "-r", str(self.disk / "mine"))
        said = self.train("--resume", "auto", code=2)
        self.assertIn("rank 0 has a checkpoint of step 50, and rank 1 has none", said)

    def test_do_nothing_after_the_end(self):
        self.train("--resume", "auto")
        self.assertEqual(self.train("--resume", "auto").count("has come to its end"), HOSTS)

    def test_keep_checkpoints_until_all_have_come_to_write_over_them(self):
        self.train()
        alone = self.start_rank([rig.PROGRAM, "run", "--world", "tcp(start_s=0.3)", "--out", str(self.disk / "mine"), "--force"], 0, HOSTS)
        self.assertEqual(self.finish(alone), 2)
        self.assertEqual(self.checkpoints(), [["step-40", "step-50"]] * HOSTS)

    def test_never_mix_two_runs(self):
        self.train()
        self.on(1, "rm", "-r", str(self.disk / "mine"))
        self.assertIn("--resume auto", self.train(code=2))
        self.train("--force", save=25)
        self.assertEqual(self.checkpoints(), [["step-25", "step-50"]] * HOSTS)

    def test_go_on_while_one_is_full(self):
        self.train(out="roomy")
        self.on(2, "umount", str(self.disk))
        self.on(2, "mount", "-t", "tmpfs", "-o", "size=200k", "none", str(self.disk))  # has room for one of 160 kB
        said = self.train()
        self.assertIn("no checkpoint of step 20: rank 1 could not write", said)
        self.assertEqual(self.model(), self.model("roomy"))
        self.assertEqual(self.checkpoints(), [["step-10"]] * HOSTS)


if __name__ == "__main__":
    rig.main()
