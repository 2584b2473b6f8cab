"""Tests that one script runs alone, under one launcher across hosts, and as independent sites."""

import contextlib
import os
import re
import socket
import subprocess
import sys
import time

import pytest
import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

import job
import tacit.torch
from site_frameworks_test import EXAMPLES, are_equal
from sites import free_port
from training import loss_of, make_model, make_optimizer, rank, recorded_warnings, values_of


def train_on_two_hosts(method, parallel):
    """Return the gradient of the first step, the step counts and the final model.

    Ranks 0 and 1 share a host.
    """
    os.environ["GROUP_RANK"] = str(rank() // 2)
    if parallel:
        dist.init_process_group("gloo")
    model = module = make_model(seed=1 if parallel else rank())
    if parallel == "ddp":
        model = torch.nn.parallel.DistributedDataParallel(module)
        model.forward = torch.autocast("cpu", enabled=False)(model.forward)
    elif parallel == "fsdp":
        fully_shard(
            model,
            mesh=dist.device_mesh.init_device_mesh("cpu", (2, 2), mesh_dim_names=("host", "gpu"))[
                "gpu"
            ],
        )
    optimizer, gradients, steps = make_optimizer(model, "adam"), [], []
    # Frameworks hide the wrapper.
    with tacit.torch.Site(module, optimizer, method, batch_size=8, steps=60) as site:
        while not site.finished:
            optimizer.zero_grad()
            loss_of(model, site.step).backward()
            gradient = module[0].bias.grad
            gradients.append((gradient.full_tensor() if parallel == "fsdp" else gradient).tolist())
            time.sleep(0.01)
            optimizer.step()
            steps.append(site.step)
            dist.barrier()  # as for logging
    with torch.no_grad():
        return gradients[0], steps, values_of(model), float(loss_of(module, 0, size=256))


@pytest.mark.parametrize(
    ("method", "parallel"),
    [
        ("auto", "ddp"),
        pytest.param("auto", "fsdp", marks=pytest.mark.fsdp),
        ("auto", None),
        ("gossip-pga", "ddp"),
    ],
)
def test_pytorch_communicates_within_a_host_and_tacit_between_hosts(method, parallel):
    gradients, steps, models, losses = zip(
        *job.run("site_launch_test.train_on_two_hosts", method=method, parallel=parallel)
    )
    assert gradients[0] != gradients[2] and (
        gradients[0] == gradients[1] and gradients[2] == gradients[3]
    ) == bool(parallel)
    assert (
        all(counts == list(range(1, 61)) for counts in steps)
        and models.count(models[0]) == 4
        and max(losses) < 0.5
    )


def overflow_on_one_host(method, fused):
    """Return the iterations of a loop in which one host has an overflow and a long pause, and the
    final model.
    """
    model, scaler, iterations = make_model(), torch.amp.GradScaler("cpu"), 0
    optimizer = torch.optim.Adam(model.parameters(), fused=fused)
    tacit.torch.Options.stall_timeout_s = 1  # a launch accepts only the default
    with tacit.torch.Site(
        model, optimizer, method, batch_size=8, steps=20, stall_timeout_s=1
    ) as site:
        while not site.finished:
            is_bad = (rank(), iterations) == (1, 5)
            time.sleep(2.5 * (is_bad and fused))
            optimizer.zero_grad()
            scaler.scale(loss_of(model, iterations) * (torch.inf if is_bad else 1)).backward()
            scaler.step(optimizer)
            scaler.update()
            dist.barrier()
            iterations += 1
    return iterations, values_of(model)


@pytest.mark.parametrize(("method", "fused"), [("auto", False), ("a2sgd", False), ("a2sgd", True)])
def test_the_hosts_count_the_same_steps_after_an_overflow(method, fused):
    first, second = job.run(
        "site_launch_test.overflow_on_one_host", 2, 60, method=method, fused=fused
    )
    assert first == second and first[0] == 20 and torch.tensor(first[1]).isfinite().all()


def break_connections(site, seconds):
    """Shut down the connections to the other sites, but not PyTorch's, and freeze for that long."""
    peers = site._driver._job._monitor.status.sites
    ports = {int(peer.address.rpartition(":")[2]) for peer in peers}
    connections = []
    for name in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError, IndexError):
            connection = socket.fromfd(int(name), socket.AF_INET6, socket.SOCK_STREAM)
            if ports & {connection.getsockname()[1], connection.getpeername()[1]}:
                connections.append(connection)
    descriptors = [connection.fileno() for connection in connections]
    code = f"""import contextlib, os, signal, socket, time
os.kill({os.getpid()}, signal.SIGSTOP)
for descriptor in {descriptors}:
    with contextlib.suppress(OSError):
        socket.socket(fileno=descriptor).shutdown(socket.SHUT_RDWR)
time.sleep({seconds})
os.kill({os.getpid()}, signal.SIGCONT)"""
    subprocess.run([sys.executable, "-c", code], pass_fds=descriptors, check=True)


def lose_connections_during_a_barrier(method, outage_s):
    """Return the job's steps, the generations that the failures have added, and the final model."""
    model = make_model()
    optimizer = make_optimizer(model, "adam")
    steps = []
    with tacit.torch.Site(model, optimizer, method, batch_size=8, steps=30) as site:
        session = site._driver._job.session
        first_generation = session.generation
        while not site.finished:
            optimizer.zero_grad()
            loss_of(model, site.step).backward()
            time.sleep(0.02)
            if (site.step, rank()) in ((10, 1), (21, 0)):
                time.sleep(0.5)  # the other site reaches the barrier, unless the round blocks
                break_connections(site, outage_s)
                time.sleep(1.5)
            optimizer.step()
            steps.append(site.step)
            generations = session.generation - first_generation
            dist.barrier()
    return steps, generations, values_of(model)


@pytest.mark.parametrize(
    ("method", "outage_s"), [("auto", 4), ('schedule = "every(4)"', 0), ("a2sgd", 0)]
)
def test_a_launch_reconnects_while_one_host_waits_in_a_collective_of_the_script(method, outage_s):
    first, second = job.run(
        "site_launch_test.lose_connections_during_a_barrier",
        2,
        60,
        method=method,
        outage_s=outage_s,
    )
    assert first == second
    assert first[0] == list(range(1, 31))
    assert first[1] >= 2


def resume_from_the_second_host(samples):
    """Return the first step, the samples of a checkpoint before the first round, and the final
    model.
    """
    model = make_model(seed=rank())
    optimizer, state = (
        make_optimizer(model),
        {"job_name": "run", "samples": samples} if rank() == 1 else None,
    )
    with tacit.torch.Site(
        model, optimizer, tacit.LocalSGD(period=1000), batch_size=8, steps=10, state=state
    ) as site:
        first_step = site.step
        for _ in range(0 if site.finished else 3):
            time.sleep(0.1)
            optimizer.step()
        with site.shared_model():
            saved = site.state_dict()["samples"]
    return first_step, saved, values_of(model)


@pytest.mark.parametrize("step", [4, 10])
def test_a_launch_resumes_from_the_checkpoint_of_any_host(step):
    for result in job.run("site_launch_test.resume_from_the_second_host", 2, 60, samples=16 * step):
        assert result == [step, 16 * step, pytest.approx(values_of(make_model(seed=1)))]


def warnings_about_collectives(interval):
    model = make_model()
    with (
        recorded_warnings() as messages,
        tacit.torch.Site(model, optimizer := make_optimizer(model), batch_size=8),
    ):
        for step in range(20):
            if step % interval == 0:
                dist.all_reduce(torch.ones(1))
            optimizer.step()
    return sum("own collectives" in message for message in messages)


def test_warns_if_the_script_communicates_between_hosts_in_every_step():
    calls = [
        ["site_launch_test.warnings_about_collectives", {"interval": interval}]
        for interval in (1, 5)
    ]
    assert job.run_all(calls, 2) == [(1, 0), (0, 0)]


def pause_one_host():
    """Return the number of steps that this rank has taken when rank 0 returns from a pause."""
    model = make_model()
    optimizer, steps = make_optimizer(model), 0
    with tacit.torch.Site(model, optimizer, batch_size=8, steps=200) as site:
        while not site.finished:
            if (rank(), site.step) == (0, 20):
                time.sleep(4)
                os.mkdir("resumed")
            time.sleep(0.01)
            optimizer.step()
            steps += not os.path.exists("resumed")
    return steps


def test_a_host_does_not_run_far_ahead_of_the_others():
    assert 20 <= job.run("site_launch_test.pause_one_host", 2)[1] <= 20 + 100


@pytest.mark.full
@pytest.mark.parametrize("way", ["alone", "launcher", "sites"])
def test_the_example_runs_unchanged_in_all_three_ways(cluster, way):
    script = [str(EXAMPLES / "with_ddp.py"), "--steps=400"]
    if way == "launcher":
        torchrun = [
            "-m",
            "torch.distributed.run",
            "--nnodes=2",
            "--nproc_per_node=2",
            f"--master_port={free_port()}",
        ]
        unset = [f"-uTACIT_{name}" for name in ("SECRET", "SITE", "PORT", "JOIN", "ADVERTISE")]
        commands = (
            ["env", *unset, sys.executable, "-B", *torchrun, f"--node_rank={node}", *script]
            for node in range(2)
        )
        sites = [
            cluster.add(name, program=["-c", f"import os; os.execvp('env', {next(commands)})"])
            for name in "ab"
        ]
    else:
        names = "ab" if way == "sites" else "a"
        sites = [
            cluster.add(name, len(names), program=[*script, f"--min-sites={len(names)}"])
            for name in names
        ]
    for output in cluster.results(sites):
        members, accuracy = re.findall(r"step 400, sites (.*): accuracy (.*)%", output)[-1]
        assert (
            len(members.split()) == len(sites)
            and float(accuracy) > 95
            and "Traceback" not in output
        )
    assert are_equal(
        *(torch.load(site.directory / "trained/checkpoint.pt")["model"] for site in sites)
    )
