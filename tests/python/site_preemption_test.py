"""Tests SIGTERM that reaches all processes of a site, including its DataLoader workers."""

import multiprocessing
import os
import pathlib
import signal
import subprocess
import time

import pytest
import torch
from torch.utils.data import DataLoader

import tacit.torch
from sites import wait_until


def make_site(**options):
    """Return a site and its optimizer, in a new process group as under torchrun."""
    os.setpgid(0, 0)
    torch.manual_seed(0)
    model = torch.nn.Linear(1, 1)
    if "RANK" in os.environ:
        torch.distributed.init_process_group("gloo")
        model = torch.nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    return tacit.torch.Site(model, optimizer, batch_size=8, **options), optimizer


def run(cluster, function, ranks=1, **options):
    site = cluster.add("a", ranks, program=f"site_preemption_test.{function.__name__}", **options)
    results = site.result(120)
    assert results, cluster.describe()
    return results


def is_running(pid):
    try:
        return "zombie" not in pathlib.Path(f"/proc/{pid}/status").read_text()
    except OSError:
        return False


def finish_step(directory, context, **options):
    """Return the exit code, and the last sample that each loader yields after SIGTERM."""
    idle = DataLoader(range(4), num_workers=1, persistent_workers=True)
    list(idle)
    (earlier_worker,) = multiprocessing.active_children()
    site, optimizer = make_site(**options)
    workers = {"num_workers": 1, "multiprocessing_context": context}
    training = iter(site.shard(DataLoader(range(8), **workers)))
    next(training)
    validation = iter(DataLoader(range(9), **workers))  # its worker is still starting
    if context == "forkserver":
        next(validation)
    os.kill(earlier_worker.pid, signal.SIGTERM)
    wait_until(lambda: not is_running(earlier_worker.pid), 30)
    for _ in range(2):  # from a scheduler and from torchrun
        os.killpg(0, signal.SIGTERM)
        time.sleep(0.1)
    last_samples = [list(batches)[-1].item() for batches in (training, validation)]
    with pytest.raises(SystemExit) as raised:
        for _ in range(100):
            optimizer.step()
    return raised.value.code, last_samples


@pytest.mark.parametrize(
    ("context", "ranks"),
    [
        ("fork", 1),
        ("fork", 2),
        pytest.param("spawn", 1, marks=pytest.mark.full),
        pytest.param("forkserver", 1, marks=pytest.mark.full),
    ],
)
def test_workers_serve_a_terminated_site_until_it_leaves(cluster, context, ranks):
    assert run(cluster, finish_step, ranks, context=context) == ranks * [[143, [7, 8]]]


class Stuck(torch.utils.data.IterableDataset):
    def __iter__(self):
        yield os.getpid()
        time.sleep(150)


def terminate_program(_):
    with subprocess.Popen(["sleep", "30"]) as program:
        program.terminate()
    return program.returncode


def terminate_children(directory, **options):
    site, _ = make_site(**options)
    with site:
        loader = DataLoader([0], num_workers=1, collate_fn=terminate_program)
        assert list(loader) == [-signal.SIGTERM]
        assert terminate_program(None) == -signal.SIGTERM

        started = multiprocessing.Event()
        other = multiprocessing.Process(target=wait_until, args=[started.set, 30])
        other.start()
        started.wait()
        os.kill(other.pid, signal.SIGTERM)
        other.join()
        assert other.exitcode in (143, -signal.SIGTERM)

        batches = iter(DataLoader(Stuck(), None, num_workers=1))
        pid = next(batches)
    (worker,) = multiprocessing.active_children()
    worker.terminate()
    wait_until(lambda: not is_running(pid), 15)


def test_workers_and_other_children_can_be_terminated(cluster):
    run(cluster, terminate_children)


def kill_worker(directory, **options):
    site, _ = make_site(**options)
    with site, pytest.raises(RuntimeError, match="killed by signal"):
        for pid in DataLoader(Stuck(), None, num_workers=1):
            os.kill(pid, signal.SIGKILL)
            time.sleep(30)


def test_a_failed_worker_is_reported(cluster):
    run(cluster, kill_worker)


def abandon_workers(directory, **options):
    site, _ = make_site(**options)
    with site:
        batches = iter(DataLoader(Stuck(), None, num_workers=2))
        pathlib.Path(directory, "workers").write_text(f"{next(batches)} {next(batches)}")
        os._exit(1)


def test_blocked_workers_exit_with_their_parent(cluster):
    site = cluster.add("a", program="site_preemption_test.abandon_workers")
    assert site.result() is None
    workers = (site.directory / "workers").read_text().split()
    wait_until(lambda: not any(map(is_running, workers)), 15)


SCRIPT = """
import os, signal, torch, site_preemption_test
site, optimizer = site_preemption_test.make_site()
batches = iter(site.shard(torch.utils.data.DataLoader(range(800), 8, num_workers=2)))
for _ in batches:
    os.killpg(0, signal.SIGTERM)
    optimizer.step()
"""


@pytest.mark.full
def test_the_interpreter_exits_cleanly_with_running_workers(cluster):
    path = f"import sys; sys.path.append({os.path.dirname(__file__)!r})"
    site = cluster.add("a", program=["-c", path + SCRIPT])
    site.result()
    assert site.processes[0].returncode == 143
    assert "Traceback" not in site.output
