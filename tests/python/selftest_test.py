"""The self-test as a command. device_test.py and kernels_test.py also run its checks."""

import subprocess
import sys
from unittest import mock

import pytest

import devices
import job
import launch
from tacit import selftest
from tacit.torch._intercept._training import Training


def check_sites(**constants):
    with mock.patch.dict(vars(selftest), constants):
        return selftest.check_sites(Training.current.collectives.network, devices.current)


def test_sites_without_a_round_fail_the_check():
    averages = {"model average": ("local(period=100)", False)}
    ranks = launch.attempt(check_sites, AVERAGES=averages, TRAININGS={})
    assert [rank["result"] for rank in ranks] == [False, False]


def test_one_site_is_rejected(monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["selftest"])
    monkeypatch.setenv("LOCAL_RANK", "0")
    with pytest.raises(SystemExit):
        selftest.main()
    assert "at least two sites" in capsys.readouterr().err


@pytest.mark.full
def test_the_command_runs_every_check():
    command = [sys.executable, "-m", "tacit.selftest", "--device=cpu", "--parameters=1e4"]
    output = subprocess.check_output(command, text=True, timeout=job.TIMEOUT_S)
    assert output.count(" ok") == 1 + len(selftest.AVERAGES | selftest.TRAININGS)
    assert "times as fast as one" in output
