"""Runs the code blocks of the PyTorch and sites guides as they are written, apart from SUBSTITUTIONS and host names."""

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
from sites import free_port, wait_until

ROOT = pathlib.Path(__file__).resolve().parents[2]
FENCE = re.compile(r"^ *(?:```|~~~)(\w*)[^\n]*\n(.*?)^ *(?:```|~~~)", re.DOTALL | re.MULTILINE)
SUBSTITUTIONS = {
    r"\bcuda\b": "cpu", r"\bnccl\b": "gloo",
    r"-n 4\b": "-n 2", r"--nproc_per_node [48]\b": "--nproc_per_node 1", r"\(2, 8\)": "(2, 2)",
    r"\b10_000\b": "20", r"\b124e6\b": "1e4", r"tacit\.selftest$": r"\g<0> --parameters 1e4", r"valid\.txt$": r"\g<0> --steps 2",
    r"^\.\.\.": "train()"}


class Guide:
    """A page's code blocks, by line number. `text` blocks hold output."""

    def __init__(self, name):
        self.name, text = name, (ROOT / "docs/guides" / name).read_text()
        self.blocks = {text.count("\n", 0, match.start()) + 1: textwrap.dedent(match[2])
                       for match in FENCE.finditer(text) if match[1] != "text"}
        self.untested = dict(self.blocks)

    def select(self, phrase):
        """Return the blocks that contain a phrase, as test parameters."""
        lines = [line for line, code in self.blocks.items() if phrase in code]
        assert lines, f"no block of {self.name} contains {phrase!r}"
        for line in lines:
            self.untested.pop(line, None)
        return [pytest.param(substitute(self.blocks[line]), id=f"line{line}") for line in lines]


PYTORCH, SITES = Guide("pytorch.md"), Guide("sites.md")


def substitute(code):
    for pattern, replacement in SUBSTITUTIONS.items():
        code = re.sub(pattern, replacement, code, flags=re.MULTILINE)
    return code


def runs(guide, **phrases):
    """Run a test in the docs stage, once for each block that contains a phrase. The keyword names the test's argument."""
    def decorate(test):
        for argument, phrase in phrases.items():
            test = pytest.mark.parametrize(argument, guide.select(phrase))(test)
        return pytest.mark.docs(pytest.mark.full(test))
    return decorate


@pytest.fixture(autouse=True)
def environment(tmp_path, monkeypatch):
    """Provide an empty home and working directory, the programs under test, and no network but the loopback interface."""
    job.fork_server()  # it outlives the test, so it must not inherit these settings
    path = [os.path.dirname(job.PROGRAM), os.path.dirname(sys.executable), os.environ["PATH"]]
    for name, value in {"HOME": tmp_path, "PATH": os.pathsep.join(path), "OMP_NUM_THREADS": 1, "CUDA_VISIBLE_DEVICES": "",
                        "PIP_NO_INDEX": 1, "HF_HUB_OFFLINE": 1, "GLOO_SOCKET_IFNAME": "lo", "TACIT_SOCKET_IFNAME": "lo",
                        "TACIT_PORT": free_port(), "PET_LOCAL_ADDR": "127.0.0.1", "PET_MASTER_PORT": free_port()}.items():
        monkeypatch.setenv(name, str(value))
    monkeypatch.chdir(tmp_path)


@contextlib.contextmanager
def background(commands, **options):
    """Yield a shell that stops at the first failed command. Terminate it and its children on exit."""
    with subprocess.Popen(["bash", "-euo", "pipefail", "-c", commands], start_new_session=True, text=True, **options) as process:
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


def assert_trains(*lines, ranks=2):
    """Run Python code with the names of `guides.execute`. All ranks must end with the same, trained model."""
    (initial, final), *others = job.run("guides.execute", ranks, code="\n".join(lines))
    assert final != initial and all(other == [initial, final] for other in others)


@pytest.mark.docs  # and in the default tier
@pytest.mark.parametrize("guide", [PYTORCH, SITES], ids=lambda guide: guide.name)
def test_every_block_has_a_test(guide):
    assert not guide.untested, "select these blocks with @runs"


class TestPyTorchGuide:
    @runs(PYTORCH, script="import tacit.torch", command="python3 train.py")
    def test_first_script(self, script, command):
        pathlib.Path("train.py").write_text(script)
        shell(command)
        assert torch.allclose(torch.load("model.pt")["weight"], torch.ones(1, 16), atol=0.1)

    @runs(PYTORCH, code="output_dir=")
    def test_method(self, code):
        assert_trains(code, "train()", "optimizer.end()")

    @runs(PYTORCH, code="evaluate(")
    def test_evaluation(self, code):
        assert_trains("optimizer = tacit.torch.Optimizer(optimizer, model, 'local')", "train()",
                      "seen, evaluate = [], lambda model: seen.append(model[0].bias.clone())", code, "optimizer.end()",
                      "assert optimizer.session.rank > 0 or torch.allclose(*seen, model[0].bias)")

    @runs(PYTORCH, code="compute_loss(")
    def test_accumulation(self, code):
        assert_trains("optimizer = tacit.torch.Optimizer(optimizer, model, 'parallel')", code, "optimizer.end()")

    @runs(PYTORCH, code="register_comm_hook(")
    def test_ddp_hook(self, code):
        assert_trains("dist.init_process_group('gloo')", "model = DistributedDataParallel(model)", code)

    @runs(PYTORCH, code="init_process_group(")
    def test_process_group(self, code):
        assert_trains(code)

    @pytest.mark.skipif(not hasattr(torch.cpu.Stream, "record_event"), reason="this PyTorch cannot run fully_shard on the CPU")
    @runs(PYTORCH, code="fully_shard(")
    def test_sharded_model(self, code):
        assert_trains("from torch.distributed.fsdp import fully_shard", code, "train()", "optimizer.end()", ranks=4)

    @runs(PYTORCH, commands="tacit.selftest")
    def test_self_test(self, commands):
        assert re.findall(r"model average +(\w+)", shell(commands)) == ["skipped", "ok"]

    @runs(PYTORCH, commands="finetune.py")
    def test_fine_tuning(self, commands, tmp_path, monkeypatch):
        from transformers import ByT5Tokenizer, GPT2Config, GPT2LMHeadModel
        config = GPT2Config(vocab_size=384, n_positions=128, n_embd=8, n_layer=1, n_head=1, bos_token_id=1, eos_token_id=1)
        for part in (GPT2LMHeadModel(config), ByT5Tokenizer()):
            part.save_pretrained("distilbert/distilgpt2")  # a directory takes precedence over the Hub
        for name in ("train.txt", "valid.txt"):
            shutil.copy(__file__, name)
        os.symlink(ROOT / "examples", "examples")
        pathlib.Path("local-ssh").write_text('eval "$2"')
        monkeypatch.setenv("TACIT_SSH", f"sh {tmp_path}/local-ssh")
        assert "validation loss" in shell(re.sub(r"\bhost(\d)\b", r"127.0.0.\1", commands))


class TestSitesGuide:
    @runs(SITES, code="Trainer(")
    def test_trainer(self, code):
        assert job.run("guides.train_with_trainer", ranks=1, code=code) == (12,)

    @runs(SITES, code="while not site.finished")
    def test_plain_loop(self, code):
        assert_trains("checkpoint = {}", code, "assert site.step == 20",
                      "model.load_state_dict(torch.load('checkpoint.pt')['model'])", ranks=1)

    @runs(SITES, secret="openssl", launch="train.py", status="tacit status")
    def test_commands(self, secret, launch, status, tmp_path):
        """Each line of `launch` starts one site of a job."""
        os.symlink(job.HERE / "guides.py", "train.py")
        commands = launch.replace("\\\n", "").splitlines()
        ports = [free_port() for _ in commands]
        status, *commands = (text.replace("first.example.org", f"127.0.0.1:{ports[0]}") for text in (status, *commands))
        exports = shell(f"{secret}export -p")
        with contextlib.ExitStack() as stack:
            sites = [stack.enter_context(background(
                         f"{exports}export SITES={len(ports)} TACIT_SITE=site{port} TACIT_PORT={port}\n{command}"))
                     for port, command in zip(ports, commands)]
            wait_until(lambda: len(list(tmp_path.glob("*.training"))) == len(sites) or any(site.poll() for site in sites), 200)
            assert not any(site.poll() for site in sites)
            wait_until(lambda: f"{len(sites)} site" in shell(exports + status), 30)
            assert subprocess.run(status, shell=True).returncode != 0, "the job does not use the secret"
            pathlib.Path("stop").touch()
            assert not any(site.wait(100) for site in sites)
        assert len({path.read_text() for path in tmp_path.glob("*.model")}) == 1

    @runs(SITES, code="except tacit.Error")
    def test_saving_after_an_error(self, code):
        job.run("guides.execute", ranks=1, code="\n".join([
            "import pytest", "site = tacit.torch.Site(model, optimizer, batch_size=8)",
            "expected = next(model.parameters()).detach().clone()",
            "def train(): site.close(); next(model.parameters()).data.zero_(); raise tacit.TimeoutError('paused')",
            "with pytest.raises(tacit.TimeoutError):", textwrap.indent(code, "    "),
            "model.load_state_dict(torch.load('checkpoint.pt')['model'])", "assert next(model.parameters()).equal(expected)"]))
