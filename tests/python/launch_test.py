"""Tests the launchers of unmodified DDP scripts."""

import contextlib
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
from unittest import mock

import pytest
import torch

import job
import launch
import tacit
from launch import EXAMPLE, LAUNCH, ROOT, Machine, free_port, local_job
from tacit.torch._intercept._training import Training
from tacit.torch._job._channel import MessageChannel
from tacit.torch._job._network import JobNetwork
from tacit.torch._launch import _rank
from tacit.torch._launch._script import Script
from training import make_model, make_optimizer, rank, train, values_of

RESTARTS = ["--max-restarts=1", "--share=saved.pt"]


def losses_of(output):
    return {int(n): float(loss) for n, loss in re.findall(r"epoch (\d+): test loss (\S+)", output)}


PAUSING_EXAMPLE = f"""
import builtins, os, runpy, time

def print_and_pause(line, print=print, **_):
    print(line, flush=True)
    while os.path.exists("../hold " + line.partition(":")[0]):
        time.sleep(0.02)

builtins.print = print_and_pause
runpy.run_path({str(EXAMPLE)!r}, run_name="__main__")
"""


def pausing_example(directory, epochs, *pauses):
    """Return the example's command, and files that make it wait after these epochs."""
    (directory / "train.py").write_text(PAUSING_EXAMPLE)
    holds = [directory / f"hold epoch {epoch}" for epoch in pauses]
    for hold in holds:
        hold.touch()
    arguments = ["--checkpoint=saved.pt", "--samples=3200", f"--epochs={epochs}"]
    return [directory / "train.py", *arguments], holds


def test_a_job_restarts_from_the_checkpoint_of_its_first_machine(tmp_path):
    script, (hold,) = pausing_example(tmp_path, 4, 0)
    method = "--method=" + launch.planned({"bits": 1})
    with Machine(tmp_path / "a", *LAUNCH, *local_job(), *RESTARTS, method, *script) as first:
        secret, _, address = first.invitation().partition("@")
        with Machine(tmp_path / "c", *LAUNCH, f"--join={64 * '1'}@{address}", *script) as stranger:
            assert "has refused this machine" in stranger.finish(2)
        (tmp_path / "invitation").write_text(first.invitation())
        with Machine(tmp_path / "b", *LAUNCH, "--join", "../invitation", *script) as second:
            first.wait_for("epoch 0")
            for pid in (first.process.pid, second.process.pid, *first.ranks(), *second.ranks()):
                assert secret not in pathlib.Path(f"/proc/{pid}/cmdline").read_text()
            os.kill(second.ranks()[0], signal.SIGKILL)
            hold.unlink()
            second.finish()
        output = first.finish()
    assert (tmp_path / "b/saved.pt").exists()  # from the first machine, or from the mirror
    assert re.search("rank 1 .*(has died|was killed by signal 9)", output)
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
        assert "saved.pt does not exist" in first.finish(128 + number)
        assert "has failed" not in first.output
        assert second.process.wait(job.TIMEOUT_S) > 0
    output = second.output
    assert re.search("has stopped the job|has been stopped|has been interrupted", output)
    assert ": it adds `--epochs=999`" in output
    assert "has passed other arguments" in first.output


def run_on_two_machines(directory, source, name="train.py", **variables):
    """Join with the printed command. Return the exit codes and the outputs."""
    script = directory / name
    script.write_text(source)
    script.chmod(0o755)
    variables["PATH"] = f"{directory}:{os.path.dirname(job.PROGRAM)}:{os.environ['PATH']}"
    command = [script if script.suffix else name, "--log", "-m"]
    with Machine(directory / "a", *LAUNCH, *local_job(), *command, **variables) as first:
        line = first.wait_for(r"(?m)^  (TACIT_INVITATION=.*)\n")[1]
        with Machine(directory / "b", "sh", "-c", f"exec env {line}", **variables) as second:
            codes = [machine.process.wait(600) for machine in (first, second)]
            return codes, first.output + second.output


LATE_SAVES = f"""#!{sys.executable}
import atexit, os, sys, threading, torch, torch.distributed as dist

class Config:
    pass

def save(name):
    if threading.current_thread() is not threading.main_thread():
        threading.main_thread().join()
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
    for name in "ab":
        assert {path.name for path in (tmp_path / name).iterdir()} == {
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
    "line",
    [
        "os.system(f'CHILD=1 {sys.executable} -m torch.distributed.run --standalone {__file__}')",
        "torch.multiprocessing.spawn(train)",
        "torch.multiprocessing.start_processes(train, start_method='fork')",
        "os.system(f'PYTHONPATH= {sys.executable} -c \"import torch\"')",
        "os.execv(sys.executable, ['python', '-c', ''])",
    ],
    ids=["torchrun", "spawn", "fork", "own PYTHONPATH", "exec"],
)
def test_a_script_that_starts_its_own_launcher_is_an_error(tmp_path, line):
    (tmp_path / "sitecustomize.py").write_text(
        "import os; os.environ['CUSTOMIZED'] = str(os.getpid())"
    )
    path = f"{tmp_path}:{os.environ['PYTHONPATH']}"
    codes, output = run_on_two_machines(tmp_path, NESTED.format(line), PYTHONPATH=path)
    assert codes == [1, 1]
    assert "tacit: the script trains in a child process" in output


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


def test_an_untested_release_of_pytorch_gets_a_notice(monkeypatch, caplog):
    caplog.set_level("INFO", "tacit")
    major, minor = _rank.NEWEST_TESTED_TORCH
    assert f"torch=={major}.{minor}." in (ROOT / "tests/requirements-torch-newest.txt").read_text()
    network = types.SimpleNamespace(rank=0, site=0, sites=[[0], [1]], size=2, restarts=0)
    network.is_first_of_site = True
    network.settings = types.SimpleNamespace(method="auto", trusted_network=False)
    for version, is_newer in (f"{major}.{minor}.1+cpu", False), (f"{major}.{minor + 1}.0a0", True):
        monkeypatch.setattr(torch, "__version__", version)
        _rank._introduce(network)
        assert ("is newer than" in caplog.text) == is_newer


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--nnodes=2:4", EXAMPLE], "--nnodes must be one positive number"),
        (["--ranks-per-site=0", EXAMPLE], "--ranks-per-site"),
        (["--ranks-per-site=two", EXAMPLE], "--ranks-per-site"),
        (
            ["--nproc-per-node=4", "--ranks-per-site=3", EXAMPLE],
            "3 does not divide the job's 4 ranks",
        ),
        (
            ["--nproc-per-node=2", "--ranks-per-site=4", EXAMPLE],
            "4 does not divide the job's 2 ranks",
        ),
        (["--nnodes", "2", "--method", "gosip", EXAMPLE], "gossip"),
        (["--nnodes=2", "--method=adpsgd", EXAMPLE], "pass --steps"),
        (["--method", launch.recipe("local", optimizer_state="average"), EXAMPLE], "do not share"),
        (["--nnodes=2", "missing.py"], "missing.py does not exist"),
        (["--join", "host", EXAMPLE], "the invitation must be"),
        (["--join", "host:1", EXAMPLE], "need a shared secret"),
    ],
)
def test_a_mistake_gets_one_line(tmp_path, arguments, message):
    with Machine(tmp_path, *LAUNCH, *arguments) as launcher:
        assert launcher.process.wait(job.TIMEOUT_S) != 0
    (line,) = launcher.output.splitlines()
    assert message in line


def describe_site():
    """Return the ranks of DDP, and the model after local steps."""
    model = torch.nn.parallel.DistributedDataParallel(make_model())
    train(model, make_optimizer(model), range(3))
    members = torch.distributed.get_process_group_ranks(model.process_group)
    return members, values_of(model), Training.current is not None


@pytest.mark.parametrize(
    ("machines", "ranks_per_site", "sites"),
    [
        ([3], None, [[0, 1, 2]]),
        ([2, 1], None, [[0, 1], [2]]),
        ([2, 1], 1, [[0], [1], [2]]),
        ([4], 2, [[0, 1], [2, 3]]),
        ([1, 1, 2], 2, [[0, 1], [2, 3]]),
        ([1, 1], 2, [[0, 1]]),
    ],
    ids=str,
)
def test_ddp_spans_the_ranks_of_a_site(machines, ranks_per_site, sites):
    flags = {"method": "local(period=4)", "ranks_per_site": ranks_per_site or []}
    results = launch.results_of(launch.attempt(describe_site, machines, flags))
    for members, values, is_intercepted in results:
        assert [rank for rank, other in enumerate(results) if other[1] == values] == members
        assert is_intercepted == (len(sites) > 1)
    assert [members for members, *_ in results] == [site for site in sites for _ in site]


def test_a_site_cannot_span_parts_of_machines():
    with pytest.raises(RuntimeError, match="must lie within one machine, or consist of whole ones"):
        launch.attempt(describe_site, [3, 1], {"ranks_per_site": 2})


def run_under_torchrun(options, ranks_per_machine):
    """Set the variables of one torchrun for each machine."""
    os.environ.update(
        LOCAL_RANK=str(rank() % ranks_per_machine),
        LOCAL_WORLD_SIZE=str(ranks_per_machine),
        GROUP_RANK=str(rank() // ranks_per_machine),
        GROUP_WORLD_SIZE=str(int(os.environ["WORLD_SIZE"]) // ranks_per_machine),
        TACIT_PORT=os.environ["MASTER_PORT"],
    )
    return launch.run_rank(job.name_of(describe_site), options=options)


def test_the_ranks_of_torchrun_need_no_other_launcher():
    options = {"method": "local(period=3)", "ranks_per_site": 1}
    results = launch.results_of(
        job.run(run_under_torchrun, 4, options=options, ranks_per_machine=2)
    )
    assert results == [[[rank], results[0][1], True] for rank in range(4)]


@pytest.mark.parametrize(("value", "message"), [(3, "does not divide"), (-1, "must be positive")])
def test_the_ranks_of_torchrun_reject_invalid_ranks_per_site(value, message):
    for outcome in job.run(
        run_under_torchrun, options={"ranks_per_site": value}, ranks_per_machine=1
    ):
        assert message in outcome["error"]


def resume_on_the_first_machine():
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
    optimizer = torch.optim.Adam(model.parameters())
    if rank() == 0:
        optimizer.state[model.module.bias]["step"] = torch.tensor(7)
    model(torch.ones(2)).sum().backward()


def forget_to_resume():
    words = ["--out a --seed 1 --resume last.pt", "--out b --seed 1"][rank()].split()
    return launch.run_rank(job.name_of(resume_on_the_first_machine), command_line=words)


def test_a_forgotten_argument_is_named_in_the_error():
    for outcome in launch.run_ranks(forget_to_resume, (1, 1)):
        difference = "`--out b` instead of `--out a`; it lacks `--resume last.pt`"
        assert re.search("resume from different states.*--share", outcome["error"])
        assert outcome["error"].endswith(difference)
        assert [message.endswith(difference) for message in outcome["warnings"]] == [True]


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
        assert "in total, 15 steps" in first.finish()


@pytest.mark.full
def test_torchrun_rejects_an_option_that_contradicts_the_first_machine(tmp_path):
    torchrun = [sys.executable, "-m", "torch.distributed.run", *local_job()]
    variables = {"TACIT_SECRET": 64 * "a", "TACIT_PORT": str(free_port())}
    commands = (
        [*torchrun, f"--node-rank={index}", "-m", "tacit.run", f"--method={method}", EXAMPLE]
        for index, method in enumerate(["local", "parallel"])
    )
    with (
        Machine(tmp_path / "a", *next(commands), **variables),
        Machine(tmp_path / "b", *next(commands), **variables) as second,
    ):
        assert "the first machine sets --method" in second.finish(1)


def run_script(path):
    Script(path, False, []).run()
    return sys.argv[-1]() is not None


@pytest.mark.parametrize("end", ["", "raise SystemExit"])
def test_the_variables_of_a_script_outlive_it(end, tmp_path):
    script = tmp_path / "train.py"
    script.write_text(
        f"import sys, weakref\nmodel = set()\nsys.argv.append(weakref.ref(model))\n{end}"
    )
    assert job.run(run_script, 1, path=str(script)) == [True]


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


def train_behind_firewalls(root):
    """Run within scripts/hosts."""
    sys.path.append(str(ROOT / "tests/hosts"))
    import firewalls

    def start(host, *options):
        command = ["on-host", host, *LAUNCH, *options, *script]
        return stack.enter_context(Machine(root / str(host), *command))

    script, holds = pausing_example(root, 5, 0, 2)
    for host in (2, 3):
        firewalls.refuse_inbound(host)
    with contextlib.ExitStack() as stack:
        ports, data = capture("port1")
        first = start(1, "--nnodes=3", "--nproc-per-node=2", *RESTARTS)
        second, third = (start(host, "--join", first.invitation()) for host in (2, 3))
        first.wait_for("epoch 0")
        listeners = re.findall(r"LISTEN +\d+ +\d+ +(\S+)", firewalls.run(1, "ss", "-ltn"))
        assert [address for address in listeners if not address.startswith("127.")] == ["*:29600"]
        subprocess.run(["link", "2", "down"], check=True)
        holds[0].unlink()
        time.sleep(30)
        subprocess.run(["link", "2", "up"], check=True)
        first.wait_for("epoch 2")
        assert first.output.count("this is site 0 of 3, with 2 of the job's 6 ranks") == 1
        third.kill()
        holds[1].unlink()
        third = start(3, "--join", first.invitation())
        for machine in second, third:
            machine.finish()
            assert (machine.directory / "saved.pt").exists()
        output = first.finish()
    assert "forwards the traffic between host2 and host3" in output
    assert re.findall(r"epoch (\d):", output) == list("01234")
    assert losses_of(output)[4] < 2
    assert ports == {29600}
    assert len(data) > 1e6
    for text in (
        first.invitation()[:64],
        "saved.pt",
        "optimizer",
        "default_pg",
        "host2",
        "the start",
    ):
        assert text.encode() not in data


@pytest.mark.full
@pytest.mark.skipif(not shutil.which("nft"), reason="nft not found")
def test_three_sites_with_one_port_survive_an_outage_and_a_kill(tmp_path):
    launch.run_on_hosts(train_behind_firewalls, tmp_path, "-n3", "--rate=5mbit", "--burst=3000")


SAVING_SCRIPT = """
import os, pathlib, sys, time
import torch.distributed as dist

dist.init_process_group("gloo")
dist.barrier()
if dist.get_rank() == 1:
    raise OSError("the disk is full")
while not os.path.exists("../continue"):
    time.sleep(0.02)
time.sleep(0.5)  # a launcher without a grace period would now send its signals
pathlib.Path("saved.pt").touch()
"""


def test_a_failure_on_another_machine_lets_a_rank_finish_saving(tmp_path):
    (script := tmp_path / "train.py").write_text(SAVING_SCRIPT)
    with Machine(tmp_path / "a", *LAUNCH, *local_job(), "--grace=0", script) as first:
        with Machine(tmp_path / "b", *LAUNCH, f"--join={first.invitation()}", script) as second:
            second.finish(1)
        (tmp_path / "continue").touch()
        assert "the disk is full" in first.finish(1)
    assert (tmp_path / "a/saved.pt").exists()


def fail_after_a_barrier():
    """Keep rank 0 from reading rank 1's part of the barrier until it knows of the failure."""
    network = Training.current.collectives.network
    post = MessageChannel.post

    def post_and_await_failure(*arguments):
        post(*arguments)
        with pytest.raises(tacit.PeerLostError):
            network.check(job.TIMEOUT_S)

    with mock.patch.object(MessageChannel, "post", post_and_await_failure if rank() == 0 else post):
        torch.distributed.barrier()
    if rank() == 1:
        raise OSError("the disk is full")
    return "saved"


def test_a_collective_completes_if_another_rank_fails_after_it():
    first, second = launch.attempt(fail_after_a_barrier)
    assert first.get("result") == "saved", first["traceback"]
    assert "the disk is full" in first["error"] and "the disk is full" in second["error"]


def fail_before_the_process_group(failing_rank):
    if rank() == failing_rank:
        raise OSError("there is no data")
    torch.distributed.init_process_group("gloo")
    torch.nn.parallel.DistributedDataParallel(make_model())


def start_with_a_failure(failing_rank):
    try:
        with _rank.taking_part(JobNetwork({})):
            fail_before_the_process_group(failing_rank)
    except Exception as error:
        return str(error)


@pytest.mark.parametrize("failing_rank", [0, 1])
def test_a_failure_before_the_process_group_reaches_the_other_machines(failing_rank):
    for message in launch.run_ranks(start_with_a_failure, (1, 1), failing_rank=failing_rank):
        assert "there is no data" in message


FORKING_SCRIPT = """
import os, pathlib, sys

if (child := os.fork()) == 0:
    sys.exit(0)
assert os.waitpid(child, 0)[1] == 0
pathlib.Path("port " + os.environ["MASTER_PORT"]).touch()
if os.environ["RANK"] == "1":
    os._exit(0)
"""


def test_on_one_machine_ranks_share_a_port_and_may_fork_or_exit_at_once(tmp_path):
    (script := tmp_path / "train.py").write_text(FORKING_SCRIPT)
    with Machine(tmp_path / "a", *LAUNCH, "--nproc-per-node=2", script) as only:
        only.finish()
    assert len(list(tmp_path.glob("a/port *"))) == 1
