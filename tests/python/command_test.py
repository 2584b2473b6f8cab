"""Tests `tacit launch --command`, whose command starts its own launcher."""

import contextlib
import itertools
import os
import re
import shlex
import signal
import sys

import pytest

from launch import LAUNCH, Machine, free_port, local_job
from tacit._command import process_tree

SCRIPT = """
import os, sys, time, torch, torch.distributed as dist

if "WORLD_SIZE" in os.environ:
    dist.init_process_group("gloo")
rank = int(os.environ.get("RANK", 0))
torch.manual_seed(rank)
model = torch.nn.Linear(8, 8)
if dist.is_initialized():
    model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
for step in range(10):
    optimizer.zero_grad()
    model(torch.randn(8)).square().sum().backward()
    optimizer.step()
if "--fail-once" in sys.argv and rank == 1 and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    os._exit(3)
weights = sum(p.sum().item() for p in model.parameters())
precision = os.environ.get("ACCELERATE_MIXED_PRECISION")
print(f"rank {rank} of {dist.get_world_size()}: {weights} {precision} {sys.argv[1:]};", flush=True)
if "--wait" in sys.argv:
    time.sleep(600)
"""
TORCHRUN = "python -m torch.distributed.run --master-port {port}"
ACCELERATE = (
    "python -m accelerate.commands.launch --mixed_precision bf16 --main_process_port {port}"
)
full = pytest.mark.full


@contextlib.contextmanager
def start(directory, command, *flags, script=SCRIPT, count=2):
    """Yield machines that run a line of the shell."""
    flags = [*local_job(count), "--method=parallel", *flags, "--command", "sh", "-c"]
    path = f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}"
    with contextlib.ExitStack() as stack:
        machines = []
        for index in range(count):
            (directory / str(index)).mkdir()
            (directory / str(index) / "train.py").write_text(script)
            words = [*LAUNCH, f"--node-rank={index}", *flags, command.format(port=free_port())]
            variables = {"TACIT_SECRET": 64 * "a", "PATH": path, "PET_NNODES": "2"}
            machines.append(
                stack.enter_context(Machine(directory / str(index), *words, **variables))
            )
        yield machines


def results_of(machines):
    output = "".join(machine.finish() for machine in machines)
    return sorted(set(re.findall(r"rank (\d) of (\d): (\S+) (.*?);", output)))


@pytest.mark.parametrize(
    ("command", "workers", "settings"),
    [
        (f"{TORCHRUN} --nproc-per-node 2 -m train -x 'a b'", 2, "None ['-x', 'a b']"),
        pytest.param(
            f"{ACCELERATE} --multi_gpu --num_processes 2 train.py", 2, "bf16 []", marks=full
        ),
        pytest.param(
            f"{ACCELERATE} --num_processes 1 -m torch.distributed.run --standalone train.py",
            1,
            "bf16 []",
            marks=full,
        ),
    ],
    ids=["torchrun", "accelerate", "accelerate with one GPU"],
)
def test_the_workers_become_ranks_and_keep_their_settings(tmp_path, command, workers, settings):
    with start(tmp_path, command, f"--nproc-per-node={workers}") as machines:
        ranks, sizes, weights, kept = zip(*results_of(machines))
    assert list(map(int, ranks)) == list(range(2 * workers))
    assert (set(sizes), set(kept), len(set(weights))) == ({str(2 * workers)}, {settings}, 1)


@full
def test_a_failure_restarts_the_commands(tmp_path):
    with start(tmp_path, f"{TORCHRUN} train.py --fail-once", "--max-restarts=1") as machines:
        assert [rank for rank, *_ in results_of(machines)] == ["0", "1"]
        assert "restart 1 of 1" in machines[0].output


CRASHING_SCRIPT = """
import ctypes, os, sys, torch.distributed as dist

def act(time):
    if sys.argv[1:3] == [os.environ["RANK"], time]:
        exec(sys.argv[3])

act("early")
dist.init_process_group("gloo")
dist.barrier()
act("late")
"""
CRASHES = [
    "1 / 0",
    "sys.exit(1)",
    "os._exit(1)",
    "os.kill(os.getpid(), 9)",
    "ctypes.string_at(0)",
    "sys.at_shutdown = type('Crash', (), dict(__del__=lambda _, end=os.abort: end()))()",
]


def ignoring_exit_code(*arguments):
    """Return a command that starts a worker without torchrun, which would import PyTorch again."""
    return (
        f"LOCAL_RANK=0 LOCAL_WORLD_SIZE=1 python train.py {shlex.join(map(str, arguments))}; true"
    )


@pytest.mark.parametrize(
    ("rank", "time", "crash"),
    [
        pytest.param(index % 2, time, crash, marks=[full] if index else [])
        for index, (time, crash) in enumerate(itertools.product(["late", "early"], CRASHES))
    ],
)
def test_a_crash_fails_the_job_although_the_command_succeeds(tmp_path, rank, time, crash):
    with start(tmp_path, ignoring_exit_code(rank, time, crash), script=CRASHING_SCRIPT) as machines:
        outputs = [machine.finish(1) for machine in machines]
    assert f"exited with 0, but rank {rank} has failed" in outputs[rank]


@full
def test_a_crash_restarts_the_job_although_the_command_succeeds(tmp_path):
    command = f"{TORCHRUN} train.py --fail-once; echo done"
    with start(tmp_path, command, "--max-restarts=1") as machines:
        assert [rank for rank, *_ in results_of(machines)] == ["0", "1"]
        assert "restart 1 of 1" in machines[0].output


@pytest.mark.parametrize(
    "ending",
    [
        "os._exit(0)",
        pytest.param("sys.exit()", marks=full),
        pytest.param("os.execlp('true', 'true')", marks=full),
        pytest.param("os.wait() if os.fork() else os._exit(1)", marks=full),
    ],
)
def test_a_rank_that_exits_with_0_has_succeeded(tmp_path, ending):
    command = ignoring_exit_code(0, "late", ending)
    with start(tmp_path, command, script=CRASHING_SCRIPT, count=1) as [machine]:
        machine.finish()


@full
def test_an_interruption_leaves_no_worker(tmp_path):
    with start(tmp_path, f"{TORCHRUN} train.py --wait") as machines:
        machines[0].wait_for("rank 0 of 2")
        processes = process_tree(machines[0].process.pid)
        machines[0].process.send_signal(signal.SIGINT)
        machines[0].finish(128 + signal.SIGINT)
        assert not [pid for pid in processes if os.path.exists(f"/proc/{pid}")]


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("python train.py || true", "Leave out --command"),
        ("true", "has started no workers"),
        (f"{TORCHRUN} --nproc-per-node 2 train.py", "--nproc-per-node 2"),
        pytest.param(
            "PYTHONPATH= python -c 'import time, torch; time.sleep(600)'",
            "Append to that variable",
            marks=full,
        ),
        pytest.param(f"{TORCHRUN} train.py; {TORCHRUN} train.py", "a second time", marks=full),
    ],
    ids=["no launcher", "no Python", "more workers", "own PYTHONPATH", "two launchers"],
)
def test_a_command_that_cannot_join_fails_with_a_remedy(tmp_path, command, message):
    with start(tmp_path, command) as machines:
        assert all(machine.process.wait(600) for machine in machines)
        assert message in "".join(machine.output for machine in machines)
