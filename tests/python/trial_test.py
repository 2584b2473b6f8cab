"""Tests `tacit trial`."""

import json
import pathlib
import re
import signal
import sys

import pytest
import torch

import job
import tacit
from job import PROGRAM, wait_until
from launch import EXAMPLE, ROOT, Machine
from launch_test import losses_of
from tacit.torch._intercept._patches import observe_skipped_steps, observe_steps
from tacit.torch._launch import _trial
from tacit.torch._launch._record import _Recorder
from training import recorded_warnings


def record_overflows(directory):
    """Train two optimizers on one constant loss, with two overflows."""
    recorder = _Recorder()
    observe_steps(recorder)
    observe_skipped_steps(recorder)
    weights = [torch.zeros(size, requires_grad=True) for size in (10, 1000)]
    optimizers = [torch.optim.SGD([one], 0) for one in weights]
    scaler = torch.amp.GradScaler("cpu")
    for step in range(6):
        scaler.scale(1 + torch.cat(weights).sum() * (1e38 if step in (1, 2) else 1)).backward()
        for optimizer in optimizers:
            scaler.step(optimizer)
            optimizer.zero_grad()
        scaler.update()
    recorder.save(pathlib.Path(directory, "record"))


def test_a_trial_records_skipped_steps_and_all_optimizers(tmp_path):
    job.run(record_overflows, 1, directory=str(tmp_path))
    record = json.loads((tmp_path / "record").read_text())
    assert record["losses"] == 6 * [1]
    assert record["gradient_bytes"] == 4040


def test_a_trial_reports_runs_that_cannot_be_compared():
    def compare(losses):
        with recorded_warnings() as messages:
            _trial._check_comparable(_trial._Run([3, 2, 1], [], 0), _trial._Run(losses, [], 0))
        return "".join(messages)

    assert not compare([3, 2.5, 2])
    assert "fixed seed" in compare([1, 1, 1])
    with pytest.raises(tacit.ConfigError, match="DDP took 3 steps, but tacit 2"):
        compare([3, 2])


def test_a_trial_without_matplotlib_prints_its_table(tmp_path, monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    monkeypatch.setattr(sys, "argv", ["trial", "--mbit=1", f"--output={tmp_path}", str(EXAMPLE)])
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    monkeypatch.setattr(_trial, "_train", lambda *_: _trial._Run([3, 2], [0, 1], 4))
    with recorded_warnings() as messages:
        _trial.main()
    assert "matplotlib is not installed" in "".join(messages)
    assert re.search("tacit, 1 Mbit/s +2 +2 +1.0", capsys.readouterr().out)
    assert not (tmp_path / "loss.svg").exists()


@pytest.mark.parametrize("error", [tacit.Error("failed"), KeyboardInterrupt()])
def test_a_trial_that_fails_reports_its_finished_runs(error, tmp_path, monkeypatch, capsys):
    def train(name, *_):
        if name == "ddp":
            raise error
        return _trial._Run([3, 2], [0, 1], 4)

    monkeypatch.setattr(sys, "argv", ["trial", "--mbit=1", f"--output={tmp_path}", str(EXAMPLE)])
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    monkeypatch.setattr(_trial, "_train", train)
    with pytest.raises(SystemExit, match="failed|130"):
        _trial.main()
    assert re.search("tacit, 1 Mbit/s +2 +2 +1.0", capsys.readouterr().out)


UNCLEAN_EXITS = """
import atexit, os, signal, sys, time, torch, torch.distributed as dist

assert sys.argv[2:] == ["--log", "-m", "--"], sys.argv
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
for _ in range(20 // dist.get_world_size()):
    model(torch.ones(8)).backward()
    optimizer.step()
if sys.argv[1] == "ddp" and dist.get_rank() == 1:
    atexit.register(os.abort)
elif sys.argv[1] == "one":
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    open(f"{os.getpid()}.pid", "w")
    atexit.register(time.sleep, 3600)
"""


@pytest.mark.full
def test_a_trial_survives_scripts_that_abort_or_hang_at_their_exit(tmp_path):
    (tmp_path / "train.py").write_text(UNCLEAN_EXITS)
    script = ["train.py", "{run}", "--log", "-m", "--"]
    with Machine(tmp_path, PROGRAM, "trial", "--mbit=100", *script) as trial:
        output = trial.finish()
    assert output.count("has not exited cleanly") == 2
    assert re.search(r"unlimited link +10 .*\ntacit, 100 Mbit/s +10 .*\none machine +20 ", output)
    (path,) = tmp_path.glob("*.pid")
    wait_until(lambda: not pathlib.Path("/proc", path.stem, "cwd").exists())


@pytest.mark.full
def test_a_terminated_trial_stops_its_ranks(tmp_path):
    (tmp_path / "train.py").write_text(
        "import os, time; open(f'{os.getpid()}.pid', 'w'); time.sleep(600)"
    )
    with Machine(tmp_path, PROGRAM, "trial", "--mbit=1", "train.py") as trial:
        wait_until(lambda: len(list(tmp_path.glob("*.pid"))) == 2)
        trial.process.terminate()
        trial.finish(130)
    assert not any(pathlib.Path("/proc", path.stem).exists() for path in tmp_path.glob("*.pid"))


@pytest.mark.full
def test_the_trial_of_the_quickstart_reaches_the_loss_of_ddp(tmp_path):
    command = re.search(r"/tacit (trial .*)", (ROOT / "scripts/quickstart").read_text())[1]
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    with Machine(tmp_path, PROGRAM, *command.split()) as trial:
        assert re.search(r"tacit, 2 Mbit/s +300 ", trial.finish())
    ddp, own = (
        losses_of((tmp_path / f"trial/{n}/machine0.log").read_text()) for n in ("ddp", "tacit")
    )
    assert own[2] < ddp[1]
    assert "INVITATION" not in (tmp_path / "trial/tacit/machine0.log").read_text()
    assert (tmp_path / "trial/loss.svg").read_text().count("line2d") > 6
