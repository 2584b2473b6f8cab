"""The tensor implementation of the `sparse` codec writes and reads the bytes of the C++ one."""

import os
import subprocess
import sys

import pytest
import torch

from tacit import selftest

CPU = torch.device("cpu")
torch.set_num_threads(1)  # the tests share the cores


@pytest.mark.parametrize("density, bits", [(0.01, 2), (1, 4)])
def test_device_rounds_equal_host_rounds(density, bits):
    with selftest.process_group(CPU):
        for size in (1, 7, 65_539):
            assert selftest.matches_host(f"sparse(density={density}, bits={bits})", size, CPU), size


def test_the_comparison_detects_a_wrong_decoder(monkeypatch):
    monkeypatch.setattr("tacit.torch._device._kernels.TensorKernels.add", lambda *_: None)
    with selftest.process_group(CPU):
        assert not selftest.matches_host("sparse", 1000, CPU)


def test_the_self_test_runs_beside_another_job():
    with selftest.process_group(CPU), selftest.training("sparse", torch.ones(10), "host"):
        assert selftest.matches_host("sparse", 1000, CPU)


@pytest.mark.fsdp
def test_the_self_test_does_not_pass_the_averages_of_one_rank(monkeypatch, capsys, caplog):
    caplog.set_level("ERROR", "tacit")  # as main() does, but only for this test
    monkeypatch.setattr(sys, "argv", ["selftest", "--device", "cpu", "--parameters", "1000"])
    monkeypatch.setattr(selftest, "CODECS", {})
    monkeypatch.setenv("TACIT_JOIN", "first.invalid")  # has no effect
    assert selftest.main() == 0
    output = capsys.readouterr().out
    assert (
        output.count(" ok") == len(selftest.TRAININGS)
        and "K = " in output
        and "times as fast as one" in output
    )
    assert output.count("skipped: needs two ranks") == len(selftest.AVERAGES)


@pytest.mark.full
@pytest.mark.fsdp
def test_the_self_test_passes_on_two_ranks():
    done = subprocess.run(
        [
            os.environ["TACIT_PROGRAM"],
            "launch",
            "-n",
            "2",
            "--",
            sys.executable,
            "-m",
            "tacit.selftest",
            "--parameters",
            "1e6",
        ],
        capture_output=True,
        text=True,
        timeout=300,
    )
    assert done.returncode == 0, done.stderr
    assert done.stdout.count(" ok") == len(selftest.CODECS) + len(selftest.AVERAGES) + len(
        selftest.TRAININGS
    )
