"""Tests which ranks form a site, and that one script runs alone and as independent sites."""

import os
import re
import time

import pytest
import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

import job
import tacit.torch
from site_frameworks_test import EXAMPLES, are_equal
from sites import free_port, site_options
from training import (
    Run,
    default_group,
    loss_of,
    make_model,
    make_optimizer,
    rank,
    recorded_warnings,
    values_of,
)


def train_on_sites(method, parallel):
    """Return the gradient of the first step, the step counts and the final model.

    With `parallel`, each site has two ranks.
    """
    options = site_options(2 if parallel else 1)
    model = module = make_model(seed=1 if parallel else rank())
    if parallel == "ddp":
        model = torch.nn.parallel.DistributedDataParallel(module)
        model.forward = torch.autocast("cpu", enabled=False)(model.forward)
    elif parallel == "fsdp":
        fully_shard(model, mesh=dist.device_mesh.init_device_mesh("cpu", (2,)))
    optimizer, gradients, steps = make_optimizer(model, "adam"), [], []
    # Frameworks hide the wrapper.
    with tacit.torch.Site(module, optimizer, method, batch_size=8, steps=60, **options) as site:
        while not site.finished:
            optimizer.zero_grad()
            loss_of(model, site.step).backward()
            gradient = module[0].bias.grad
            gradients.append((gradient.full_tensor() if parallel == "fsdp" else gradient).tolist())
            time.sleep(0.01)
            optimizer.step()
            steps.append(site.step)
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
def test_pytorch_communicates_within_a_site_and_tacit_between_sites(method, parallel):
    gradients, steps, models, losses = zip(
        *job.run("site_launch_test.train_on_sites", method=method, parallel=parallel)
    )
    assert gradients[0] != gradients[2] and (
        gradients[0] == gradients[1] and gradients[2] == gradients[3]
    ) == bool(parallel)
    assert (
        all(counts == list(range(1, 61)) for counts in steps)
        and models.count(models[0]) == 4
        and max(losses) < 0.5
    )


def overflow_on_one_site(method, fused):
    """Return the iterations of a loop in which one site has an overflow, and the final model."""
    model, scaler, iterations = make_model(), torch.amp.GradScaler("cpu"), 0
    optimizer = torch.optim.Adam(model.parameters(), fused=fused)
    with tacit.torch.Site(
        model, optimizer, method, batch_size=8, steps=20, **site_options()
    ) as site:
        while not site.finished:
            is_bad = (rank(), iterations) == (1, 5)
            optimizer.zero_grad()
            scaler.scale(loss_of(model, iterations) * (torch.inf if is_bad else 1)).backward()
            scaler.step(optimizer)
            scaler.update()
            iterations += 1
    return iterations, values_of(model)


@pytest.mark.parametrize(("method", "fused"), [("auto", False), ("a2sgd", False), ("a2sgd", True)])
def test_the_sites_count_the_same_steps_after_an_overflow(method, fused):
    first, second = job.run(
        "site_launch_test.overflow_on_one_site", 2, 60, method=method, fused=fused
    )
    assert first == second and first[0] == 20 and torch.tensor(first[1]).isfinite().all()


def resume_from_the_second_site(samples):
    """Return the first step, the samples of a checkpoint before the first round, and the final
    model.
    """
    model = make_model(seed=rank())
    optimizer, state = (
        make_optimizer(model),
        {"job_name": "run", "samples": samples} if rank() == 1 else None,
    )
    with tacit.torch.Site(
        model,
        optimizer,
        tacit.LocalSGD(period=1000),
        batch_size=8,
        steps=10,
        state=state,
        job_name="run",
        **site_options(),
    ) as site:
        first_step = site.step
        for _ in range(0 if site.finished else 3):
            time.sleep(0.1)
            optimizer.step()
        with site.shared_model():
            saved = site.state_dict()["samples"]
    return first_step, saved, values_of(model)


@pytest.mark.parametrize("step", [4, 10])
def test_a_job_resumes_from_the_checkpoint_of_any_site(step):
    for result in job.run("site_launch_test.resume_from_the_second_site", 2, 60, samples=8 * step):
        assert result == [step, 8 * step, pytest.approx(values_of(make_model(seed=1)))]


def span_two_hosts(**options):
    """Return the number of sites, and that of the warnings about the hosts."""
    os.environ["GROUP_RANK"] = str(rank())
    default_group()
    model = make_model()
    with (
        recorded_warnings() as messages,
        tacit.torch.Site(model, make_optimizer(model), batch_size=8, **options) as site,
    ):
        return len(site.sites), sum("form one site" in message for message in messages)


def test_a_process_group_is_one_site_unless_there_is_a_backend():
    cases = {"port": free_port()}, {"port": free_port(), "name": "a"}, {"backend": "torch"}
    results = job.run_all([["site_launch_test.span_two_hosts", case] for case in cases], 2)
    assert results == [([1, 1], [1, 0]), ([1, 0], [1, 0]), ([2, 0], [2, 0])]


def agree_between_steps():
    run = Run("auto", backend=None)
    assert run.site.session.size == 2 and not dist.is_initialized()
    values = [run.train(3).site.agree([step, 0.1 + 100 * rank()]) for step in range(3)]
    run.end()
    return values


def test_processes_without_a_process_group_get_a_backend_and_agree():
    first, second = job.run("site_launch_test.agree_between_steps", 2)
    assert first == second == [[step, 0.1] for step in range(3)]


def pause_one_site():
    """Return the number of steps that this rank has taken when rank 0 returns from a pause."""
    model = make_model()
    optimizer, steps = make_optimizer(model), 0
    with tacit.torch.Site(model, optimizer, batch_size=8, steps=200, **site_options()) as site:
        while not site.finished:
            if (rank(), site.step) == (0, 20):
                time.sleep(4)
                os.mkdir("resumed")
            time.sleep(0.01)
            optimizer.step()
            steps += not os.path.exists("resumed")
    return steps


def test_a_site_does_not_run_far_ahead_of_the_others():
    assert 20 <= job.run("site_launch_test.pause_one_site", 2)[1] <= 20 + 100


@pytest.mark.full
@pytest.mark.parametrize("names", ["a", "ab"], ids=["alone", "sites"])
def test_the_example_runs_alone_and_as_sites(cluster, names):
    program = [str(EXAMPLES / "with_ddp.py"), "--steps=400", f"--min-sites={len(names)}"]
    sites = [cluster.add(name, len(names), program=program) for name in names]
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
