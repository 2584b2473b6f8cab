"""Runs the code blocks of the PyTorch guides as they are written, apart from SUBSTITUTIONS and
addresses.
"""

import contextlib
import os
import pathlib
import re
import shutil
import signal
import subprocess
import sys
import textwrap

import pytest
import torch

import job
from drop_in import EXAMPLE, Machine
from sites import free_port, wait_until

ROOT = pathlib.Path(__file__).resolve().parents[2]
FENCE = re.compile(r"^ *(?:```|~~~)(\w*)[^\n]*\n(.*?)^ *(?:```|~~~)", re.DOTALL | re.MULTILINE)
SUBSTITUTIONS = {
    r"\bcuda\b": "cpu",
    r"-n 4\b": "-n 2",
    r"(--nproc.per.node) [48]\b": r"\1 1",
    r"--nnodes 4\b": "--nnodes 2",
    r"plain_ddp\.py$": r"\g<0> --samples 640",
    r"\b124e6\b": "1e4",
    r"tacit\.selftest$": r"\g<0> --parameters 1e4",
    r"valid\.txt$": r"\g<0> --steps 4",
    r"^\.\.\.": "train()",
}


class Guides:
    """The code blocks of some pages, by page and line. `text` blocks hold output."""

    def __init__(self, *names):
        self.blocks = {}
        for name in names:
            text = (ROOT / "docs/guides" / name).read_text()
            for match in FENCE.finditer(text):
                line = text.count("\n", 0, match.start()) + 1
                if match[1] != "text":
                    self.blocks[f"{name}:{line}"] = textwrap.dedent(match[2])
        self.untested = dict(self.blocks)

    def select(self, phrase):
        """Return the distinct blocks that contain a phrase, as test parameters."""
        places = [place for place, code in self.blocks.items() if phrase in code]
        assert places, f"no block contains {phrase!r}"
        for place in places:
            self.untested.pop(place, None)
        distinct = {self.blocks[place]: place for place in places}
        return [pytest.param(substitute(code), id=place) for code, place in distinct.items()]


GUIDES = Guides("pytorch.md", "ddp.md", "gpus.md")


def substitute(code):
    for pattern, replacement in SUBSTITUTIONS.items():
        code = re.sub(pattern, replacement, code, flags=re.MULTILINE)
    return code


def runs(**phrases):
    """Run a test in the docs stage, once for each block that contains a phrase.

    The keyword names the test's argument.
    """

    def decorate(test):
        for argument, phrase in phrases.items():
            test = pytest.mark.parametrize(argument, GUIDES.select(phrase))(test)
        return pytest.mark.docs(pytest.mark.full(test))

    return decorate


@pytest.fixture(autouse=True)
def environment(tmp_path, monkeypatch):
    """Provide an empty home and working directory, the programs under test, and no network but the
    loopback interface.
    """
    job.fork_server()  # it outlives the test, so it must not inherit these settings
    path = [os.path.dirname(job.PROGRAM), os.path.dirname(sys.executable), os.environ["PATH"]]
    for name, value in {
        "HOME": tmp_path,
        "PATH": os.pathsep.join(path),
        "OMP_NUM_THREADS": 1,
        "CUDA_VISIBLE_DEVICES": "",
        "PIP_NO_INDEX": 1,
        "HF_HUB_OFFLINE": 1,
        "GLOO_SOCKET_IFNAME": "lo",
        "TACIT_SOCKET_IFNAME": "lo",
        "TACIT_PORT": free_port(),
        "PET_LOCAL_ADDR": "127.0.0.1",
        "PET_MASTER_PORT": free_port(),
    }.items():
        monkeypatch.setenv(name, str(value))
    monkeypatch.chdir(tmp_path)


@contextlib.contextmanager
def background(commands, **options):
    """Yield a shell that stops at the first failed command.

    Terminate it and its children on exit.
    """
    with subprocess.Popen(
        ["bash", "-euo", "pipefail", "-c", commands], start_new_session=True, text=True, **options
    ) as process:
        try:
            yield process
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGTERM)


def shell(commands):
    """Run commands, which must succeed, and return their output."""
    with background(commands, stdout=subprocess.PIPE) as process:
        output = process.communicate(timeout=300)[0]
    assert process.returncode == 0, output
    return output


def assert_has_converged(path):
    assert torch.allclose(torch.load(path)["weight"], torch.ones(1, 16), atol=0.1)


def assert_trains(*lines, ranks=2):
    """Run Python code with the names of `guides.execute`.

    All ranks must end with the same, trained model.
    """
    (initial, final), *others = job.run("guides.execute", ranks, code="\n".join(lines))
    assert final != initial and all(other == [initial, final] for other in others)


@pytest.mark.docs  # and in the default tier
def test_every_block_has_a_test():
    assert not GUIDES.untested, "select these blocks with @runs"


# Precedes a script: prints each step's learning rate, and kills site b once, within an epoch.
OBSERVER = """
import os, pathlib, time
from torch.optim.optimizer import register_optimizer_step_pre_hook

killed = pathlib.Path("killed")

def observe(optimizer, *_):
    print("step", site.step, "lr", optimizer.param_groups[0]["lr"], flush=True)
    time.sleep(0.02)
    if (os.environ["TACIT_SITE"], site.step) == ("b", 120) and not killed.exists():
        killed.touch()
        os._exit(1)

register_optimizer_step_pre_hook(observe)
"""


MINIMAL_SNIPPET = """
site = tacit.torch.Site(model, optimizer, batch_size=32)
site.shard(loader)
{loop}
site.end()
"""


def with_minimal_snippet(script):
    """Return the guide's epoch loop with MINIMAL_SNIPPET in place of its own use of tacit."""
    setup, loop = re.fullmatch(
        r"(.*?)site = .*?\n(for .*)site.end\(\)\n", script, re.DOTALL
    ).groups()
    loop = loop.replace("site.shared_model()", "torch.no_grad()").replace("site.state_dict()", "0")
    assert "site." not in loop
    save = 'torch.save({"model": model.state_dict()}, path)'
    return setup + MINIMAL_SNIPPET.format(loop=loop) + save


@pytest.mark.parametrize("script", GUIDES.select("for epoch in"))
@pytest.mark.parametrize("adapt", [str, with_minimal_snippet], ids=["guide", "minimal"])
def test_an_epoch_loop_survives_a_restart(cluster, script, adapt, tmp_path, monkeypatch):
    monkeypatch.setenv("TACIT_MIN_SITES", "2")
    (tmp_path / "epochs.py").write_text(OBSERVER + adapt(script))
    sites = [cluster.add(name, program=[tmp_path / "epochs.py", "saved.pt"]) for name in "ab"]
    assert sites[1].result(120) is None
    sites[1].start()
    for output in cluster.results(sites):
        rates = {int(step): float(lr) for step, lr in re.findall(r"step (\d+) lr (\S+)", output)}
        assert rates.keys() >= {*range(121), *range(250, 300)} and max(rates) == 299
        assert output.count("step 119 lr") == 1  # a restarted site skips to the job's step
        assert all(lr == 0.02 * 0.5 ** (step // 100) for step, lr in rates.items())
        assert re.findall(r"epoch (\d): ", output) == list("123456")
        assert (
            "learning rate at step" not in output
            and "shuffle" not in output
            and "undone" not in output
        )
    first, second = (torch.load(site.directory / "saved.pt")["model"]["weight"] for site in sites)
    assert first.equal(second) and torch.allclose(first, torch.ones(1, 16), atol=0.02)


class TestDdpGuide:
    @staticmethod
    def write_script(last_lines=""):
        """Write a short version of the example, which ignores unknown arguments."""
        code = EXAMPLE.read_text().replace("parse_args()", "parse_known_args()[0]")
        code = code.replace("12_800", "640").replace("dist.destroy", f"{last_lines}dist.destroy")
        pathlib.Path("train.py").write_text(code)

    @runs(first="tacit launch --nnodes", other="TACIT_INVITATION=", code="all_reduce(validation")
    def test_launch(self, first, other, code, tmp_path):
        self.write_script(
            f"validation_loss = torch.tensor(1.0 + dist.get_rank())\n{code}print(validation_loss)\n"
        )
        address = f"--master-addr 127.0.0.1 --master-port {free_port()}"
        first = first.replace("launch", f"launch {address}")
        with Machine(tmp_path, "bash", "-c", f"exec {first}") as machine:
            assert "tensor(1.5000)" in shell(
                other.replace("SECRET@HOST:PORT", machine.invitation())
            )
            assert "epoch 2" in machine.finish()

    @runs(commands="plain_ddp.py")
    def test_trial(self, commands):
        os.symlink(ROOT / "examples", "examples")
        assert re.search(r"tacit, 2 Mbit/s +15 ", shell(commands))

    @runs(secret="openssl", command="-m tacit.run")
    def test_torchrun(self, secret, command):
        self.write_script()
        first = shell(f"{secret}export -p") + command.replace("first.example.org", "127.0.0.1")
        with background(first.replace("--node-rank 0", "--node-rank 1")) as other:
            assert "epoch 2" in shell(first)
            assert other.wait(60) == 0


class TestPyTorchGuide:
    @runs(script="for epoch in", command="python3 epochs.py")
    def test_epochs_resume_after_all_sites_have_stopped(self, script, command):
        pathlib.Path("epochs.py").write_text(script.replace("epochs = 6", "epochs = 2"))
        shell(command)
        pathlib.Path("epochs.py").write_text(script)
        assert sorted(re.findall(r"epoch (\d): ", shell(command))) == list("33445566")
        first, second = (torch.load(f"checkpoint-{site}.pt") for site in (0, 1))
        assert first["model"]["weight"].equal(second["model"]["weight"])
        assert first["optimizer"]["param_groups"][0]["lr"] == 0.02 / 8

    @runs(script="dist.destroy_process_group", command="python3 train.py")
    def test_first_script(self, script, command, monkeypatch):
        if "TACIT_BACKEND" in command:
            monkeypatch.delenv("TACIT_PORT")
        pathlib.Path("train.py").write_text(script)
        shell(command)
        assert_has_converged("model.pt")

    @runs(script="dist.destroy_process_group")
    def test_first_script_as_two_sites_on_one_host(self, script):
        pathlib.Path("train.py").write_text(
            script.replace("steps=", "min_sites=2, timeout_s=60, steps=")
        )
        with background("python3 train.py") as first:
            shell(
                "mkdir b; cd b; TACIT_JOIN=localhost:$TACIT_PORT TACIT_SITE=b "
                f"TACIT_PORT={free_port()} python3 ../train.py"
            )
            assert first.wait(100) == 0
        assert_has_converged("model.pt")
        assert torch.load("model.pt")["weight"].equal(torch.load("b/model.pt")["weight"])

    @runs(code="accumulation_steps=")
    def test_accumulation(self, code):
        assert_trains("get_batch = lambda: (torch.randn(8, 10), torch.zeros(8, 3))", code, ranks=1)

    @runs(code="site.agree(")
    def test_agreement(self, code):
        assert_trains(
            "site = tacit.torch.Site(model, optimizer, batch_size=8)",
            "train()",
            "ema, evaluate = torch.optim.swa_utils.AveragedModel(model), lambda _: 1 + rank",
            code,
            "assert loss == 1",
            "site.end()",
        )

    @runs(code="tacit.DiLoCo(")
    def test_method(self, code):
        assert_trains(code, "train()", "site.end()")

    @pytest.mark.parametrize("backend", ["", "tcp"])
    @runs(save="torch.save(checkpoint", resume="checkpoint = torch.load(")
    def test_resuming(self, save, resume, backend, monkeypatch):
        monkeypatch.setenv("TACIT_BACKEND", backend)
        if backend:
            monkeypatch.delenv("TACIT_PORT")
        else:  # each site saves its own checkpoint
            save = save.replace('"checkpoint.pt"', 'f"{rank}.pt"')
            resume = resume.replace('"checkpoint.pt"', 'f"{rank}.pt"')
        batch_size = 2 * 32 if backend else 32
        assert_trains(
            "site = tacit.torch.Site(model, optimizer, batch_size=32)",
            "train()",
            save,
            "site.end()",
            resume,
            f"assert (site.step, site.samples) == (3, 3 * {batch_size})",
            "train()",
            "site.end()",
        )

    @runs(save="torch.save(checkpoint")
    def test_saving_after_leaving_the_job(self, save):
        job.run(
            "guides.execute",
            ranks=1,
            code="\n".join(
                [
                    "site = tacit.torch.Site(model, optimizer, batch_size=8)",
                    "expected = model[0].weight.detach().clone()",
                    "site.close()",
                    "model[0].weight.data.zero_()",
                    save,
                    "assert torch.load('checkpoint.pt')['model']['0.weight'].equal(expected)",
                ]
            ),
        )

    @runs(code="register_comm_hook(")
    def test_ddp_hook(self, code):
        assert_trains(
            "dist.init_process_group('gloo')", "model = DistributedDataParallel(model)", code
        )

    @runs(commands="tacit.selftest")
    def test_self_test(self, commands):
        assert re.findall(r"model average +(\w+)", shell(commands)) == ["skipped", "ok"]

    @runs(commands="finetune.py")
    def test_fine_tuning(self, commands):
        from transformers import ByT5Tokenizer, GPT2Config, GPT2LMHeadModel

        config = GPT2Config(
            vocab_size=384,
            n_positions=128,
            n_embd=8,
            n_layer=1,
            n_head=1,
            bos_token_id=1,
            eos_token_id=1,
        )
        for part in (GPT2LMHeadModel(config), ByT5Tokenizer()):
            # A directory takes precedence over the Hub.
            part.save_pretrained("openai-community/gpt2")
        for name in ("train.txt", "valid.txt"):
            shutil.copy(__file__, name)
        os.symlink(ROOT / "examples", "examples")
        assert "tacit, 200 Mbit/s" in shell(commands)
        for run in ("ddp", "tacit"):
            GPT2LMHeadModel.from_pretrained(f"run-{run}/model")

    @runs(commands="classifier.py")
    def test_two_sites_reach_the_documented_loss(self, commands):
        os.symlink(ROOT / "examples", "examples")
        alone, first, second = map(float, re.findall(r"test loss (\S+)", shell(commands)))
        assert first == second and max(alone, first) < 0.15

    @runs(code="Trainer(")
    def test_trainer(self, code):
        assert job.run("guides.train_with_trainer", ranks=1, code=code) == (12,)

    @runs(secret="openssl", launch="TACIT_JOIN=", status="tacit status")
    def test_independent_sites(self, secret, launch, status, tmp_path):
        """Each line of `launch` starts one site of a job."""
        os.symlink(job.HERE / "guides.py", "train.py")
        commands = launch.replace("\\\n", "").splitlines()
        ports = [free_port() for _ in commands]
        status, *commands = (
            text.replace("first.example.org", f"127.0.0.1:{ports[0]}")
            for text in (status, *commands)
        )
        exports = shell(f"{secret}export -p")
        with contextlib.ExitStack() as stack:
            sites = [
                stack.enter_context(
                    background(
                        f"{exports}export SITES={len(ports)} TACIT_SITE=site{port} "
                        f"TACIT_PORT={port}\n{command}"
                    )
                )
                for port, command in zip(ports, commands)
            ]
            wait_until(
                lambda: (
                    len(list(tmp_path.glob("*.training"))) == len(sites)
                    or any(site.poll() for site in sites)
                ),
                200,
            )
            assert not any(site.poll() for site in sites)
            wait_until(lambda: f"{len(sites)} site" in shell(exports + status), 30)
            assert subprocess.run(status, shell=True).returncode != 0, (
                "the job does not use the secret"
            )
            pathlib.Path("stop").touch()
            assert not any(site.wait(100) for site in sites)
        assert len({path.read_text() for path in tmp_path.glob("*.model")}) == 1
