"""Runs the guides' Python code and scripts as written, apart from SUBSTITUTIONS and addresses."""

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
from launch import EXAMPLE, ROOT, Machine, free_port

FENCE = re.compile(r"^ *(?:```|~~~)(\w*)[^\n]*\n(.*?)^ *(?:```|~~~)", re.DOTALL | re.MULTILINE)
SUBSTITUTIONS = {
    r"\bcuda\b": "cpu",
    r"(--nproc.per.node) 8(?! --ranks-per-site)": r"\1 1",
    r"(--nproc.per.node) [48]\b": r"\1 2",
    r"--nnodes [34]\b": "--nnodes 2",
    r"\b10\.0\.0\.1\b": "127.0.0.1",
    r"plain_ddp\.py$": r"\g<0> --samples 640",
    r"\b124e6\b": "1e4",
    r"valid\.txt$": r"\g<0> --steps 4",
}


def read_blocks(*names):
    """Return the pages' bash and Python blocks by place. scripts/check-docs runs `sh` blocks."""
    blocks = {}
    for name in names:
        text = (ROOT / "docs/guides" / name).read_text()
        for match in FENCE.finditer(text):
            line = text.count("\n", 0, match.start()) + 1
            if match[1] in ("bash", "python"):
                blocks[f"{name}:{line}"] = textwrap.dedent(match[2])
    return blocks


UNTESTED = read_blocks(
    "ddp.md", "trainers.md", "long-runs.md", "gpus.md", "experiments.md", "extensions.md"
)
# tests/hosts/docs_test.py and scripts/check-install cover the other blocks of these two.
BLOCKS = UNTESTED | read_blocks("multi-node.md", "c-api.md")


def select(phrase):
    """Return the blocks that contain a phrase, as test parameters."""
    places = [place for place, code in BLOCKS.items() if phrase in code]
    assert places, f"no block contains {phrase!r}"
    for place in places:
        UNTESTED.pop(place, None)
    return [pytest.param(substitute(BLOCKS[place]), id=place) for place in places]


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
            test = pytest.mark.parametrize(argument, select(phrase))(test)
        return pytest.mark.docs(pytest.mark.full(test))

    return decorate


@pytest.fixture(autouse=True)
def environment(tmp_path, monkeypatch):
    """Provide an empty home and working directory, the programs under test, and no network but the
    loopback interface.
    """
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
        "PET_MASTER_ADDR": "127.0.0.1",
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
        output = process.communicate(timeout=900)[0]  # a trial may start eight jobs
    assert process.returncode == 0, output
    return output


def write_script(last_lines=""):
    """Write a short version of the example, which ignores unknown arguments."""
    code = EXAMPLE.read_text().replace("parse_args()", "parse_known_args()[0]")
    code = code.replace("12_800", "640").replace("dist.destroy", f"{last_lines}dist.destroy")
    pathlib.Path("train.py").write_text(code)


@pytest.mark.docs  # and in the default tier
def test_every_block_has_a_test():
    assert not UNTESTED, "select these blocks with @runs"


@runs(first="tacit launch --nnodes 2 --nproc-per-node 8 train.py --lr")
@runs(other="tacit launch train.py")
def test_a_second_machine_joins_with_the_invitation(first, other, tmp_path):
    write_script("dist.all_reduce(total := torch.tensor(0.25 + dist.get_rank()))\nprint(total)\n")
    with Machine(tmp_path, "bash", "-c", f"exec {first}") as machine:
        assert "tensor(1.5000)" in shell(other.replace("SECRET@HOST:PORT", machine.invitation()))
        assert "epoch 2" in machine.finish()


@runs(first="--config_file accelerate.yaml")
def test_the_printed_command_joins_with_accelerate(first, tmp_path):
    settings = "distributed_type: MULTI_GPU\nnum_processes: 2\nmain_process_port: {}\n"
    write_script("print(f'{dist.get_world_size()} ranks')\n")
    os.mkdir("other")
    shutil.copy("train.py", "other")
    for directory in (".", "other"):
        pathlib.Path(directory, "accelerate.yaml").write_text(settings.format(free_port()))
    first = first.replace("--nproc-per-node 1", "--nproc-per-node 2")  # Accelerate's minimum
    with Machine(tmp_path, "bash", "-c", f"exec {first}") as machine:
        assert "4 ranks" in shell("cd other\n" + machine.wait_for(r"TACIT_INVITATION=.*\n")[0])
        machine.finish()


@runs(first="--share checkpoints", other="tacit launch train.py")
def test_the_other_machine_receives_the_checkpoint(first, other, tmp_path):
    write_script()
    for name in ("checkpoints", "other"):
        os.mkdir(name)
    pathlib.Path("checkpoints/last.pt").write_text("weights")
    shutil.copy("train.py", "other")
    with Machine(tmp_path, "bash", "-c", f"exec {first}") as machine:
        shell("cd other\n" + other.replace("SECRET@HOST:PORT", machine.invitation()))
        machine.finish()
    assert pathlib.Path("other/checkpoints/last.pt").read_text() == "weights"


@runs(first="--nnodes 4 --method", other="tacit launch train.py")
def test_the_first_machine_selects_the_method(first, other, tmp_path):
    write_script()
    with Machine(tmp_path, "bash", "-c", f"exec {first}") as machine:
        shell(other.replace("SECRET@HOST:PORT", machine.invitation()))
        output = machine.finish()
    assert "15 steps" in output and "bits per parameter" not in output  # only `auto` sends those


@runs(command="--log-dir logs", code="averaged_model()")
def test_the_saved_model_is_the_average_of_the_ranks(command, code):
    # Gossip between two nodes leaves them equal, so they are moved apart.
    write_script(
        "module[0].bias.data.add_(dist.get_rank())\n"
        f"{code}torch.save(model.state_dict(), f'{{dist.get_rank()}}.pt')\n"
    )
    shell(command)
    averaged, first, second = (
        torch.load(f"{name}.pt")["module.0.bias"] for name in ("averaged", 0, 1)
    )
    assert not first.equal(second)
    torch.testing.assert_close(averaged, (first + second) / 2)


@runs(command="--mbit 2 examples/plain_ddp.py")
def test_trial(command):
    os.symlink(ROOT / "examples", "examples")
    assert re.search(r"auto +15 |epoch 2", shell(command))


@runs(command="--method a2sgd")
def test_trial_of_the_papers(command):
    os.symlink(ROOT / "examples", "examples")
    assert re.search(r"a2sgd +15 ", shell(command))


@runs(simulation="cp examples/aga_rule.py", trial="--method gossip-aga \\\n  --method 'gossip(")
def test_period_rule(simulation, trial):
    os.symlink(ROOT / "examples", "examples")
    assert len(re.findall(r"exponent=1\) +\d", shell(simulation + trial))) == 2


@runs(commands="g++")
def test_compiled_extension(commands):
    for name in "examples", "include":
        os.symlink(ROOT / name, name)
    assert re.search(r"\.so\) +\d", shell(commands))


@runs(secret="openssl", command="-m tacit.run")
def test_torchrun(secret, command):
    write_script()
    first = shell(f"{secret}export -p") + command
    with background(first.replace("--node-rank 0", "--node-rank 1")) as other:
        assert "epoch 2" in shell(first)
        assert other.wait(60) == 0


@runs(script="tacit.Session(", command="regression.py")
def test_numpy_session(script, command):
    pathlib.Path("regression.py").write_text(script)
    assert shell(command).count("[1. 1. 1. 1. 1. 1. 1. 1.]") == 2


@runs(commands="tacit.selftest")
def test_self_test(commands):
    assert re.findall(r"model average +(\w+)", shell(commands)) == ["ok"]


@runs(commands="finetune.py")
def test_fine_tuning(commands):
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
    assert "DDP on this link (estimate)" in shell(commands)
    for run in ("ddp", "auto"):
        GPT2LMHeadModel.from_pretrained(f"run-{run}/model")
