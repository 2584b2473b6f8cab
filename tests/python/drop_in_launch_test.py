"""Tests the launchers of unmodified DDP scripts."""

import contextlib
import io
import json
import os
import pathlib
import re
import shutil
import signal
import socket
import struct
import subprocess
import sys
import threading
import time
import types

import pytest
import torch

import drop_in
import job
import tacit
from drop_in import EXAMPLE, Machine
from job import PROGRAM
from sites import free_port, wait_until
from tacit.torch._drop_in import _copies, _rank, _trial
from tacit.torch._drop_in._intercept import observe_skipped_steps, observe_steps
from tacit.torch._drop_in._record import _Recorder
from tacit.torch._drop_in._script import Script
from training import recorded_warnings

ROOT = EXAMPLE.parents[1]
LAUNCH = [PROGRAM, "launch"]
RESTARTS = ["--max-restarts=1", "--share=saved.pt"]


def local_job():
    return ["--nnodes=2", "--master-addr=127.0.0.1", f"--master-port={free_port()}"]


def losses_of(output):
    return {int(n): float(loss) for n, loss in re.findall(r"epoch (\d+): test loss (\S+)", output)}


def test_a_job_restarts_from_the_checkpoint_of_its_first_machine(tmp_path):
    script = [EXAMPLE, "--checkpoint=saved.pt", "--samples=3200", "--epochs=4"]
    with Machine(tmp_path / "a", *LAUNCH, *local_job(), *RESTARTS, "--mbit=2", *script) as first:
        secret, _, address = first.invitation().partition("@")
        with Machine(tmp_path / "c", *LAUNCH, f"--join={64 * '1'}@{address}", *script) as stranger:
            assert "has refused this machine" in stranger.finish(1)
        (tmp_path / "invitation").write_text(first.invitation())
        with Machine(tmp_path / "b", *LAUNCH, "--join", "../invitation", *script) as second:
            first.wait_for("epoch 0")
            for pid in (first.process.pid, second.process.pid, *first.ranks(), *second.ranks()):
                assert secret not in pathlib.Path(f"/proc/{pid}/cmdline").read_text()
            os.kill(second.ranks()[0], signal.SIGKILL)
            assert "copying saved.pt" in second.finish()
        output = first.finish()
    assert re.search("rank 1 on .* has exited", output)
    assert "copying the weights" not in output
    assert re.findall(r"epoch (\d):", output) == list("0123")
    assert losses_of(output)[3] < 2
    saved = torch.load(tmp_path / "a/saved.pt")
    assert saved["optimizer"]["state"][0]["step"] == 100


@pytest.mark.full
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_stopping_the_first_machine_stops_the_others(tmp_path, number):
    script = [EXAMPLE, "--samples=640", "--epochs=1000"]
    with (
        Machine(tmp_path / "a", *LAUNCH, *local_job(), *RESTARTS, *script) as first,
        Machine(
            tmp_path / "b", *LAUNCH, "--join", first.invitation(), *script, "--epochs=999"
        ) as second,
    ):
        first.wait_for("epoch 0")
        secret = first.invitation().partition("@")[0]
        assert secret not in pathlib.Path(f"/proc/{second.process.pid}/cmdline").read_text()
        first.process.send_signal(number)
        assert "no file at saved.pt" in first.finish(128 + number)
        output = second.finish(1)
    assert "the first machine has stopped the job" in output
    assert ": it adds `--epochs=999`" in output
    assert "has passed other arguments" in first.output


def shared_files():
    return {str(path): path.read_text() for path in pathlib.Path().rglob("*") if path.is_file()}


def share_from_own_directory():
    rank = os.environ["RANK"]
    own = {"0": {"a": "new", "b/c": 5_000_000 * "c", "empty": ""}, "1": {"a": "old", "own": "1"}}
    os.mkdir(rank)
    os.chdir(rank)
    for name, text in own.get(rank, {}).items():
        path = pathlib.Path("out", name)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    settings = {"share": ["out", "missing"]}
    return drop_in.run_rank("drop_in_launch_test.shared_files", (1, 1, 1), settings, {})["result"]


def test_share_replaces_only_the_files_of_the_first_machine():
    first, second, third = drop_in.job.run("drop_in_launch_test.share_from_own_directory", 3)
    assert first["out/a"] == "new"
    assert [second == first | {"out/own": "1"}, third == first] == [True, True]


def shared_links():
    files = (path / "weights" for path in pathlib.Path("out").iterdir())
    weights = {file.parent.name: file.read_text() for file in files if file.exists()}
    return os.readlink("out/latest"), weights


def share_links(path):
    rank = os.environ["RANK"]
    out = pathlib.Path(rank, "out").absolute()
    (out / "step1").mkdir(parents=True)
    if rank == "0":
        for directory in (out / "step2", out.with_name("outside")):
            directory.mkdir()
            (directory / "weights").write_text(directory.name)
        (out / "best").symlink_to(out / "step2")
        (out / "data").symlink_to("../outside")
        (out / "data/cycle").symlink_to(".")
    (out / "latest").symlink_to("step2" if rank == "0" else "step1")
    os.chdir(rank)
    return drop_in.run_rank("drop_in_launch_test.shared_links", (1, 1), {"share": [path]}, {})


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("out", {"best": "step2", "data": "outside", "latest": "step2", "step2": "step2"}),
        ("out/latest", {"latest": "step2", "step2": "step2"}),
    ],
)
def test_share_copies_links_to_directories(path, expected):
    _, second = job.run("drop_in_launch_test.share_links", 2, path=path)
    assert second["result"] == ["step2", expected]


def share_slowly():
    """Copy for longer than any wait may take. The second rank of each node takes no part."""
    _copies._STALL_S = 2
    _copies._PIECE_BYTES = 50_000
    original = _rank.Collectives

    def impatient(network):
        collectives = original(network)
        collectives.timeout_s = 2
        return collectives

    _rank.Collectives = impatient
    os.makedirs(node := str(int(os.environ["RANK"]) // 2), exist_ok=True)
    os.chdir(node)
    if os.environ["RANK"] == "0":
        pathlib.Path("saved").write_text(500_000 * "x")
    settings = {"share": ["saved"], "mbit": 1}
    return drop_in.run_rank("drop_in_launch_test.shared_files", (2, 2), settings, {})


def test_a_copy_that_makes_progress_does_not_time_out():
    for rank in job.run("drop_in_launch_test.share_slowly", 4):
        assert rank.get("result") == {"saved": 500_000 * "x"}, rank.get("error")


def run_on_two_machines(directory, source, name="train.py", **variables):
    """Join with the printed command. Return the exit codes and the outputs."""
    script = directory / name
    script.write_text(source)
    script.chmod(0o755)
    variables["PATH"] = f"{directory}:{os.path.dirname(PROGRAM)}:{os.environ['PATH']}"
    command = [script if script.suffix else name, "--log", "-m"]
    with Machine(directory / "a", *LAUNCH, *local_job(), *command, **variables) as first:
        line = first.wait_for(r"(?m)^  (TACIT_INVITATION=.*)\n")[1]
        with Machine(directory / "b", "sh", "-c", f"exec env {line}", **variables) as second:
            codes = [machine.process.wait(600) for machine in (first, second)]
            return codes, first.output + second.output


LATE_SAVES = f"""#!{sys.executable}
import atexit, os, sys, threading, time, torch, torch.distributed as dist

class Config:
    pass

def save(name):
    time.sleep(1)
    total = torch.ones(1)
    dist.all_reduce(total, group=group)
    torch.save([Config(), total], name)

assert sys.argv[1:] == ["--log", "-m"] and "TACIT_INVITATION" not in os.environ
dist.init_process_group("gloo")
group = dist.new_group()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
assert model.process_group.size() == 1
atexit.register(save, "at exit")
threading.Thread(target=save, args=["in a thread"]).start()
"""


def test_an_entry_point_ends_after_its_threads_and_exit_handlers(tmp_path):
    codes, output = run_on_two_machines(tmp_path, LATE_SAVES, "train-model")
    assert codes == [0, 0], output
    for machine in "ab":
        assert {path.name for path in (tmp_path / machine).iterdir()} == {
            "log",
            "in a thread",
            "at exit",
        }


NESTED = """
import os, sys, torch

def train(*_):
    weight = torch.ones(1, requires_grad=True)
    weight.backward()
    torch.optim.SGD([weight]).step()

if "CHILD" in os.environ:
    assert os.environ["CUSTOMIZED"] == str(os.getpid())
    torch.distributed.init_process_group("gloo")
elif __name__ == "__main__":
    {}
"""


@pytest.mark.full
@pytest.mark.parametrize(
    "launch",
    [
        "os.system(f'CHILD=1 {sys.executable} -m torch.distributed.run --standalone {__file__}')",
        "torch.multiprocessing.spawn(train)",
        "torch.multiprocessing.start_processes(train, start_method='fork')",
        "os.system(f'PYTHONPATH= {sys.executable} -c \"import torch\"')",
        "os.execv(sys.executable, ['python', '-c', ''])",
    ],
    ids=["torchrun", "spawn", "fork", "own PYTHONPATH", "exec"],
)
def test_a_script_that_starts_its_own_launcher_is_an_error(tmp_path, launch):
    (tmp_path / "sitecustomize.py").write_text(
        "import os; os.environ['CUSTOMIZED'] = str(os.getpid())"
    )
    path = f"{tmp_path}:{os.environ['PYTHONPATH']}"
    codes, output = run_on_two_machines(tmp_path, NESTED.format(launch), PYTHONPATH=path)
    assert codes == [1, 1]
    assert "ConfigError: the script trains in a child process" in output


HELPERS = """
import dataclasses, multiprocessing, torch

@dataclasses.dataclass
class Result:
    weight: float

def fit(model):
    optimizer = torch.optim.SGD(model.parameters())
    model(torch.ones(1)).backward()
    optimizer.step()

def help():
    fit(model := torch.nn.Linear(1, 1))
    return Result(model.weight.item())

if __name__ == "__main__":
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        torch.distributed.init_process_group("gloo")
        fit(torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1)))
        assert isinstance(pool.apply_async(help).get(300), Result)
"""


@pytest.mark.full
def test_a_script_that_trains_may_have_helpers_that_do_so_too(tmp_path):
    codes, output = run_on_two_machines(tmp_path, HELPERS)
    assert codes == [0, 0], output


def introduce(version):
    torch.__version__ = type(torch.__version__)(version)
    with contextlib.redirect_stderr(io.StringIO()) as output:
        network = types.SimpleNamespace(site=0, sites=[[0], [1]], size=2, restarts=0)
        _rank._introduce(network)
    return "is newer than" in output.getvalue()


def test_an_untested_release_of_pytorch_gets_a_notice():
    major, minor = _rank.NEWEST_TESTED_TORCH
    assert f"torch=={major}.{minor}." in (ROOT / "tests/requirements-torch-newest.txt").read_text()
    versions = f"{major}.{minor}.1+cpu", f"{major}.{minor + 1}.0a0"
    calls = [["drop_in_launch_test.introduce", {"version": version}] for version in versions]
    assert job.run_all(calls, 1) == [(False,), (True,)]


@pytest.mark.full
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--nnodes=2:4", EXAMPLE], "--nnodes must be one number"),
        (["--nnodes", "2", "--method", "gosip", EXAMPLE], "gossip"),
        (["--nnodes=2", "--method=adpsgd", EXAMPLE], "pass --steps"),
        (["--nnodes=2", "missing.py"], "missing.py does not exist"),
        (["--join", "host", EXAMPLE], "the invitation must be"),
        (["--join", "host:1", EXAMPLE], "need a shared secret"),
    ],
)
def test_a_mistake_gets_one_line(tmp_path, arguments, message):
    with Machine(tmp_path, *LAUNCH, *arguments) as machine:
        (line,) = machine.finish(1).splitlines()
    assert message in line


def resume_on_the_first_machine():
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
    optimizer = torch.optim.Adam(model.parameters())
    if os.environ["RANK"] == "0":
        optimizer.state[model.module.bias]["step"] = torch.tensor(7)
    model(torch.ones(2)).sum().backward()


def forget_to_resume():
    words = {"0": "--out a --seed 1 --resume last.pt", "1": "--out b --seed 1"}[os.environ["RANK"]]
    script = "drop_in_launch_test.resume_on_the_first_machine"
    return drop_in.run_rank(script, (1, 1), {}, {}, command_line=words.split())


def test_a_forgotten_argument_is_named_in_the_error():
    for rank in job.run("drop_in_launch_test.forget_to_resume", 2):
        difference = "`--out b` instead of `--out a`; it lacks `--resume last.pt`"
        assert re.search("resume from different states.*--share", rank["error"])
        assert rank["error"].endswith(difference)
        assert [message.endswith(difference) for message in rank["warnings"]] == [True]


@pytest.mark.full
def test_torchrun_starts_sites(tmp_path):
    torchrun = [sys.executable, "-m", "torch.distributed.run", *local_job()]
    script = ["-m", "tacit.run", "--method=gossip-pga", EXAMPLE, "--samples=640"]
    variables = {"TACIT_SECRET": 64 * "a", "TACIT_PORT": str(free_port())}
    with (
        Machine(tmp_path / "a", *torchrun, "--node-rank=0", *script, **variables) as first,
        Machine(tmp_path / "b", *torchrun, "--node-rank=1", *script, **variables) as second,
    ):
        assert "this is site 1 of 2" in second.finish()
        assert "tacit: 15 steps" in first.finish()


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
    job.run("drop_in_launch_test.record_overflows", 1, directory=str(tmp_path))
    record = json.loads((tmp_path / "record").read_text())
    assert record["losses"] == 6 * [1]
    assert record["gradient_bytes"] == 4040


def run_script(path):
    Script(path, False, []).run()
    return sys.argv[-1]() is not None


@pytest.mark.parametrize("end", ["", "raise SystemExit"])
def test_the_variables_of_a_script_outlive_it(end, tmp_path):
    script = tmp_path / "train.py"
    script.write_text(
        f"import sys, weakref\nmodel = set()\nsys.argv.append(weakref.ref(model))\n{end}"
    )
    assert job.run("drop_in_launch_test.run_script", 1, path=str(script)) == (True,)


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
    wait_until(lambda: not pathlib.Path("/proc", path.stem, "cwd").exists(), 60)


@pytest.mark.full
def test_a_terminated_trial_stops_its_ranks(tmp_path):
    (tmp_path / "train.py").write_text(
        "import os, time; open(f'{os.getpid()}.pid', 'w'); time.sleep(600)"
    )
    with Machine(tmp_path, PROGRAM, "trial", "--mbit=1", "train.py") as trial:
        wait_until(lambda: len(list(tmp_path.glob("*.pid"))) == 2, 300)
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
        losses_of((tmp_path / f"trial/{n}/node0.log").read_text()) for n in ("ddp", "tacit")
    )
    assert own[2] < ddp[1]
    assert "INVITATION" not in (tmp_path / "trial/tacit/node0.log").read_text()
    assert (tmp_path / "trial/loss.svg").read_text().count("line2d") > 6


def capture(interface):
    """Collect the ports that accept a connection, and the bytes of all TCP segments."""
    ports = set()
    data = bytearray()
    all_protocols, tcp, syn_ack = 3, 6, 0x12

    def read():
        while True:
            with contextlib.suppress(OSError):
                packet = tap.recv(1 << 17)
                if packet[0] == 0x45 and packet[9] == tcp:
                    data.extend(packet)
                    if packet[33] & syn_ack == syn_ack:
                        ports.update(struct.unpack_from("!H", packet, 20))

    tap = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM)
    tap.bind((interface, all_protocols))
    threading.Thread(target=read, daemon=True).start()
    return ports, data


def train_behind_firewalls(directory):
    """Run within scripts/hosts."""
    sys.path.append(str(ROOT / "tests/hosts"))
    import firewalls

    def start(host, *options):
        script = [EXAMPLE, "--checkpoint=saved.pt", "--samples=3200", "--epochs=5"]
        command = ["on-host", host, *LAUNCH, *options, *script]
        return stack.enter_context(Machine(directory / str(host), *command))

    for host in (2, 3):
        firewalls.refuse_inbound(host)
    with contextlib.ExitStack() as stack:
        ports, data = capture("port1")
        first = start(1, "--nnodes=3", "--nproc-per-node=2", *RESTARTS)
        second, third = (start(host, "--join", first.invitation()) for host in (2, 3))
        first.wait_for("epoch 0")
        listeners = re.findall(r"LISTEN +\d+ +\d+ +(\S+)", firewalls.run(1, "ss", "-ltn"))
        assert [one for one in listeners if not one.startswith("127.")] == ["*:29600"]
        subprocess.run(["link", "2", "down"], check=True)
        time.sleep(30)
        subprocess.run(["link", "2", "up"], check=True)
        first.wait_for("epoch 2")
        assert first.output.count("this is site 0 of 3, with 2 of the job's 6 ranks") == 1
        third.kill()
        third = start(3, "--join", first.invitation())
        assert all("copying saved.pt" in machine.finish() for machine in (second, third))
        output = first.finish()
    assert "forwards the traffic between host2, host3" in output
    assert re.findall(r"epoch (\d):", output) == list("01234")
    assert losses_of(output)[4] < 2
    assert ports == {29600}
    assert len(data) > 1e6
    for text in (first.invitation()[:64], "saved.pt", "optimizer", "default_pg", "host2", '"meet"'):
        assert text.encode() not in data


@pytest.mark.full
@pytest.mark.skipif(not shutil.which("nft"), reason="nft not found")
def test_three_sites_with_one_port_survive_an_outage_and_a_kill(tmp_path):
    hosts = [ROOT / "scripts/hosts", "-n", "3", "--rate=5mbit", "--burst=3000", "--"]
    code = subprocess.run([*hosts, sys.executable, "-B", __file__, tmp_path]).returncode
    if code == 77:
        pytest.skip("network namespaces are unavailable")
    assert code == 0


if __name__ == "__main__":
    train_behind_firewalls(pathlib.Path(sys.argv[1]))
