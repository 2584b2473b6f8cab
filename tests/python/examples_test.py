"""Runs the examples. site_frameworks_test.py has further tests of those in examples/sites."""

import concurrent.futures
import itertools
import math
import os
import pathlib
import re
import subprocess
import sys

import pytest
import torch

import job
from drop_in import Machine
from sites import free_port

EXAMPLES = pathlib.Path(__file__).resolve().parents[2] / "examples"
TEXT = pathlib.Path(__file__).resolve()


def run(command, cwd, **variables):
    environment = {
        **os.environ,
        "OMP_NUM_THREADS": "1",
        "HF_HOME": str(cwd),
        "PYTHONDONTWRITEBYTECODE": "1",
        **variables,
    }
    done = subprocess.run(
        command, cwd=cwd, env=environment, capture_output=True, text=True, timeout=900
    )
    assert done.returncode == 0, done.stderr[-3000:]
    return done


def launch(*command, cwd, **variables):
    """Run a script with two ranks, and return all output."""
    done = run([job.PROGRAM, "launch", "-n", "2", "--", sys.executable, *command], cwd, **variables)
    return done.stdout + done.stderr


def launch_sites(*command, cwd, **variables):
    """Run a script as two independent sites with their own directories, and return all output."""
    launcher = [job.PROGRAM, "launch", "--sites=2", "--", sys.executable]
    done = run([*launcher, *command, "--out=run-{site}"], cwd, **variables)
    return done.stdout + done.stderr


def torchrun(*command, cwd, **variables):
    """Run a script on two hosts with two ranks each, and return the first one's output."""
    launcher = [
        sys.executable,
        "-m",
        "torch.distributed.run",
        "--nnodes=2",
        "--nproc_per_node=2",
        "--master_addr=127.0.0.1",
        f"--master_port={free_port()}",
    ]
    with concurrent.futures.ThreadPoolExecutor() as pool:
        hosts = [
            pool.submit(run, [*launcher, f"--node_rank={host}", *command], cwd, **variables)
            for host in range(2)
        ]
    assert not any(host.exception() for host in hosts), "\n".join(
        str(host.exception()) for host in hosts
    )
    return hosts[0].result().stdout


def train_and_resume(*command, lengths, step, cwd):
    """Run two sites with each of two length options, and return the outputs.

    The second run must resume at `step`.
    """
    outputs = [launch_sites(*command, length, cwd=cwd) for length in lengths]
    assert all("2 sites" in output for output in outputs)
    resumed = [set(re.findall(r"checkpoint of step (\d+)", output)) for output in outputs]
    assert resumed == [set(), {str(step)}]
    return outputs


def save_language_model(directory):
    from transformers import ByT5Tokenizer, GPT2Config, GPT2LMHeadModel

    config = GPT2Config(
        vocab_size=384,
        n_positions=128,
        n_embd=32,
        n_layer=1,
        n_head=2,
        bos_token_id=1,
        eos_token_id=1,
    )
    GPT2LMHeadModel(config).save_pretrained(directory)
    ByT5Tokenizer().save_pretrained(directory)
    return directory


def launch_machines(*command, cwd):
    """Run a DDP script on two machines with their own directories. Return the first's output."""
    launcher = [job.PROGRAM, "launch"]
    options = ["--nnodes=2", "--master-addr=127.0.0.1", f"--master-port={free_port()}", "--mbit=2"]
    shared = "--share=finetuned/checkpoint.pt"
    with (
        Machine(cwd / "a", *launcher, *options, shared, *command) as first,
        Machine(cwd / "b", *launcher, "--join", first.invitation(), *command) as second,
    ):
        second.finish()
        return first.finish()


class TestExamples:
    @pytest.mark.parametrize(
        ("method", "backend"),
        [
            ("auto", ""),
            ("gossip-aga", ""),
            pytest.param("gossip-aga", "torch", marks=pytest.mark.full),
        ],
    )
    def test_digits(self, tmp_path, method, backend):
        output = launch(EXAMPLES / "digits.py", method, cwd=tmp_path, TACIT_BACKEND=backend)
        assert re.search(r"2 sites, accuracy (9\d|100)\.\d%", output)

    @pytest.mark.full
    def test_ddp(self, tmp_path):
        assert (
            float(re.search(r"2 ranks, loss (\S+)", launch(EXAMPLES / "ddp.py", cwd=tmp_path))[1])
            < 0.4
        )

    @pytest.mark.full
    def test_lora(self, tmp_path):
        before, after = re.search(
            r"loss ([\d.]+) -> ([\d.]+)", launch(EXAMPLES / "lora.py", cwd=tmp_path)
        ).groups()
        assert float(after) < float(before)

    @pytest.mark.full
    def test_finetune(self, tmp_path):
        from transformers import AutoTokenizer

        model = save_language_model(tmp_path / "small")
        command = [
            EXAMPLES / "finetune.py",
            TEXT,
            TEXT,
            "--model",
            model,
            "--lr=0.01",
            "--save-every=20",
        ]
        outputs = [launch_machines(*command, f"--steps={n}", cwd=tmp_path) for n in (25, 60)]
        first, second = (
            float(re.search(r"validation loss ([\d.]+)", output)[1]) for output in outputs
        )
        assert second < first < 4
        before, resumed = (dict(re.findall(r"step (\d+): loss ([\d.]+)", one)) for one in outputs)
        assert list(map(int, resumed)) == list(range(21, 61))
        assert float(resumed["21"]) == pytest.approx(float(before["21"]), abs=0.05)  # with dropout
        AutoTokenizer.from_pretrained(tmp_path / "a/finetuned/model")

    @pytest.mark.full
    def test_imagenet(self, tmp_path):
        from PIL import Image
        from transformers import AutoModelForImageClassification

        for split, label, number in itertools.product(("train", "val"), range(2), range(16)):
            (directory := tmp_path / split / str(label)).mkdir(parents=True, exist_ok=True)
            Image.fromarray((torch.randint(128, (40, 48, 3)) + 128 * label).byte().numpy()).save(
                directory / f"{number}.jpg"
            )
        command = [
            EXAMPLES / "imagenet.py",
            ".",
            "--epochs=2",
            "--batch-size=4",
            "--image-size=32",
            "--loader-workers=0",
        ]
        first, second = torchrun(*command, cwd=tmp_path, DS_ACCELERATOR="cpu").splitlines()
        assert first.startswith("epoch 1: loss") and second.startswith("epoch 2: loss")
        (tmp_path / "resnet50/model").rename(tmp_path / "uninterrupted")
        (repeated,) = torchrun(
            *command, "--resume=1", cwd=tmp_path, DS_ACCELERATOR="cpu"
        ).splitlines()
        assert repeated.startswith("epoch 2: loss")
        expected, resumed = (
            AutoModelForImageClassification.from_pretrained(tmp_path / name)
            for name in ("uninterrupted", "resnet50/model")
        )
        # With two classes instead of 1,000.
        assert resumed.num_parameters() == 25_557_032 - 998 * 2049
        images = torch.randn(2, 3, 32, 32)
        assert repeated == second and torch.equal(resumed(images).logits, expected(images).logits)

    @pytest.mark.full
    def test_bert(self, tmp_path):
        from transformers import AutoModelForMaskedLM, BertConfig, BertTokenizer

        words = sorted(set(re.findall(r"[a-z]+|\S", TEXT.read_text().lower())))
        vocabulary = {
            word: index
            for index, word in enumerate(["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *words])
        }
        BertTokenizer(vocab=vocabulary).save_pretrained(tmp_path / "small")
        BertConfig(
            vocab_size=len(vocabulary),
            hidden_size=32,
            num_hidden_layers=1,
            num_attention_heads=2,
            intermediate_size=64,
        ).save_pretrained(tmp_path / "small")
        command = [
            EXAMPLES / "bert.py",
            TEXT,
            "--model=small",
            "--method=gossip-aga",
            "--steps=45",
            "--batch-size=8",
            "--length=32",
            "--lr=0.05",
            "--save-every=15",
        ]
        first, _, last = map(
            float, re.findall(r"training loss (\S+)", torchrun(*command, cwd=tmp_path))
        )
        (resumed,) = map(
            float,
            re.findall(r"training loss (\S+)", torchrun(*command, "--resume=30", cwd=tmp_path)),
        )
        assert last < min(first, math.log(len(vocabulary)) - 1) and resumed == pytest.approx(
            last, abs=0.2
        )
        AutoModelForMaskedLM.from_pretrained(tmp_path / "bert/model")

    @pytest.mark.full
    @pytest.mark.parametrize("script", ["with_accelerate.py", "with_lightning.py"])
    def test_classifier(self, tmp_path, script):
        outputs = train_and_resume(
            EXAMPLES / "sites" / script,
            lengths=("--steps=200", "--steps=300"),
            step=200,
            cwd=tmp_path,
        )
        for steps, output in zip((200, 300), outputs):
            assert re.search(rf"step {steps}: accuracy (9\d|100)\.\d%", output)

    @pytest.mark.full
    def test_trainer(self, tmp_path):
        model = save_language_model(tmp_path / "small")
        outputs = train_and_resume(
            EXAMPLES / "sites/with_trainer.py",
            TEXT,
            TEXT,
            "--model",
            model,
            "--lr=0.01",
            lengths=("--sequences=160", "--sequences=480"),
            step=20,
            cwd=tmp_path,
        )
        first, second = (
            float(re.search(r"validation loss ([\d.]+)", output)[1]) for output in outputs
        )
        assert second < first
