"""Tests the Hugging Face Trainer with FSDP2 and ZeRO 2, started by `accelerate launch`."""

import contextlib
import pathlib
import re
import sys

import pytest
import safetensors.torch
import torch

from launch import LAUNCH, Machine, free_port, local_job

pytestmark = pytest.mark.full
FSDP = "--use_fsdp --fsdp_version=2 --fsdp_auto_wrap_policy=TRANSFORMER_BASED_WRAP"
SHARDING = {
    "fsdp": f"{FSDP} --fsdp_state_dict_type=FULL_STATE_DICT",
    "zero": "--use_deepspeed --zero_stage=2 --gradient_accumulation_steps=2 --gradient_clipping=1",
}
ARGUMENTS = (
    "--use_cpu --ddp_backend=gloo --output_dir=out --max_steps=6 --save_steps=3 "
    "--per_device_train_batch_size=2 --gradient_accumulation_steps=2 --learning_rate=0.003"
)


def command(sharding, workers, *arguments):
    launcher = f"--num_processes={workers} --main_process_port={free_port()} {SHARDING[sharding]}"
    script = pathlib.Path(__file__).with_name("trainer_script.py")
    words = [*launcher.split(), script, *ARGUMENTS.split(), *arguments]
    return [sys.executable, "-m", "accelerate.commands.launch", *words]


def run_on_two_sites(root, sharding, *arguments):
    """Return the first machine's output. The two have separate directories."""
    flags = [*local_job(), "--nproc-per-node=2", "--method=parallel", "--share=out", "--command"]
    with contextlib.ExitStack() as stack:
        machines = []
        for index in range(2):
            words = [*LAUNCH, f"--node-rank={index}", *flags, *command(sharding, 2, *arguments)]
            machine = Machine(root / str(index), *words, TACIT_SECRET=64 * "a")
            machines.append(stack.enter_context(machine))
        return [machine.finish() for machine in machines][0]


def result_of(directory, output):
    loss, shards = re.search(r"validation loss (\S+) with (\d) shards", output).groups()
    weights = safetensors.torch.load_file(directory / "out/model.safetensors")
    (directory / "out/model.safetensors").unlink()
    return float(loss), int(shards), weights


@pytest.mark.parametrize("sharding", SHARDING)
def test_trains_resumes_and_exports_as_without_tacit(tmp_path, sharding):
    with Machine(tmp_path / "peer", *command(sharding, 4)) as peer:
        expected_loss, shards, expected = result_of(peer.directory, peer.finish())
    assert shards == 4
    for arguments in ([], ["--resume_from_checkpoint=out/checkpoint-3"]):
        output = run_on_two_sites(tmp_path, sharding, *arguments)
        loss, shards, weights = result_of(tmp_path / "0", output)
        assert output.count("shards within each site") == 1
        assert (loss, shards) == (pytest.approx(expected_loss, rel=1e-5), 2)
        torch.testing.assert_close(weights, expected, rtol=0, atol=1e-4)
