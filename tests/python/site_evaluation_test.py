"""Tests stalls, signals and failures while sites evaluate their model or wait in `agree`."""

import contextlib
import os
import pathlib
import signal
import time

import pytest
import torch

import tacit.torch
from sites import wait_until

BATCH_SIZE = 8


def train_and_evaluate(directory, count, evaluates=True, **options):
    """Evaluate after 20 steps with `count` sites, until the file `agree` exists, and then `agree`.

    Train on until the file `stop` exists. Each step's batch consists of its index.
    """
    directory = pathlib.Path(directory)
    (directory / "0.pid").write_text(str(os.getpid()))
    model = torch.nn.Linear(1, 64, bias=False)
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    site = tacit.torch.Site(model, optimizer, batch_size=BATCH_SIZE, **options)
    indices = torch.arange(10**5).repeat_interleave(BATCH_SIZE)
    result = {"samples": {}}
    try:
        for batch in site.shard(torch.utils.data.DataLoader(indices, BATCH_SIZE)):
            result["samples"][int(batch[0])] = len(batch)
            optimizer.zero_grad()
            (model(torch.randn(len(batch), 1)) - 1).square().mean().backward()
            time.sleep(0.02)
            optimizer.step()
            print(f"trained with {len(site.sites)} sites", flush=True)
            if len(site.sites) == count and is_evaluation_due(site, directory) and evaluates:
                result |= evaluate(site, model, directory)
            if (directory / "stop").exists() or site.finished:
                break
        site.end()
    except SystemExit as error:
        result["exit code"] = error.code
    with site.shared_model():
        return result | {"step": site.step, "weights": model.weight.flatten().tolist()}


def is_evaluation_due(site, directory):
    """Return whether 20 steps have passed since the first call on any site."""
    link = directory.with_name("evaluation_step")
    with contextlib.suppress(FileExistsError):
        link.symlink_to(str(site.step + 20))
    return site.step == int(os.readlink(link))


def evaluate(site, model, directory):
    with site.shared_model():
        torch.nn.init.constant_(model.weight, 1000)  # such as a moving average
        print("evaluating", flush=True)
        wait_until((directory / "agree").exists, 120)
        agreed = site.agree(directory.name)
        assert model.weight.eq(1000).all()
    assert model.weight.abs().max() < 10
    return {"agreed": agreed}


def add(cluster, name, **options):
    return cluster.add(name, program="site_evaluation_test.train_and_evaluate", **options)


def await_output(site, text, count=1):
    wait_until(lambda: site.output.count(text) >= count, 60, site.cluster.describe)


def await_steps(site, sites):
    text = f"trained with {sites} sites"
    await_output(site, text, site.output.count(text) + 20)


def enter_agree(site):
    await_output(site, "evaluating")
    (site.directory / "agree").touch()
    time.sleep(1)


def finish(cluster, *sites):
    await_steps(sites[0], len(sites))
    (sites[0].directory / "stop").touch()
    results = cluster.results(sites, 60)
    assert len({(result["step"], *result["weights"]) for result in results}) == 1
    assert max(map(abs, results[0]["weights"])) < 10
    return results


@pytest.mark.parametrize(
    ("method", "other_evaluates"),
    [("auto", False), pytest.param("gossip-pga", True, marks=pytest.mark.full)],
)
def test_a_job_survives_a_long_evaluation_on_its_coordinator(cluster, method, other_evaluates):
    cluster.options |= {"method": method, "count": 2, "stall_timeout_s": 3}
    first = add(cluster, "a")
    second = add(cluster, "b", accepts=False, evaluates=other_evaluates)
    (second.directory / "agree").touch()
    await_steps(second, 1)
    enter_agree(first)
    own, other = (result["samples"] for result in finish(cluster, first, second))
    assert "kept the other sites waiting for 3 s" in first.output
    missed = [other[step] for step in other.keys() - own.keys()]
    assert missed.count(BATCH_SIZE) >= 19
    for step in list(own)[-10:]:
        assert own[step] + other[step] == BATCH_SIZE


def test_a_site_that_receives_sigterm_in_agree_can_save_the_model(cluster):
    first, second = (add(cluster, name, count=2) for name in "ab")
    enter_agree(second)
    second.send_signal(signal.SIGTERM)
    time.sleep(1)
    enter_agree(first)
    (result,) = cluster.results([second], 60)
    assert result["exit code"] == 143 and "agreed" not in result
    assert max(map(abs, result["weights"])) < 10
    assert "may be lost" not in second.output
    finish(cluster, first)


@pytest.mark.full
def test_sigterm_ends_agree_although_the_other_site_stays_busy(cluster):
    _, second = (add(cluster, name, count=2) for name in "ab")
    enter_agree(second)
    second.send_signal(signal.SIGTERM)
    assert cluster.results([second], 30)[0]["exit code"] == 143


@pytest.mark.parametrize("method", ["auto", "local"])
def test_a_site_fails_while_another_waits_in_agree(cluster, method):
    first, second, third = (add(cluster, name, count=3, method=method) for name in "abc")
    await_output(first, "evaluating")
    enter_agree(second)
    third.kill()
    time.sleep(2 * cluster.options["heartbeat_timeout_s"])
    enter_agree(first)
    assert [result["agreed"] for result in finish(cluster, first, second)] == ["a", "a"]


@pytest.mark.full
def test_sites_agree_although_the_coordinator_has_reached_only_one_of_them(cluster):
    cluster.options |= {"count": 3, "heartbeat_timeout_s": 6}
    first = add(cluster, "a")
    successor = add(cluster, "b")
    await_steps(successor, 2)
    third = add(cluster, "c")
    enter_agree(third)
    enter_agree(successor)
    successor.is_cut_off = True
    enter_agree(first)
    first.kill()
    cluster.reset(successor)
    successor.is_cut_off = False
    assert len({result["agreed"] for result in finish(cluster, successor, third)}) == 1


@pytest.mark.full
def test_a_site_is_dropped_while_it_waits_in_agree(cluster):
    first, second = (add(cluster, name, count=2) for name in "ab")
    enter_agree(second)
    second.send_signal(signal.SIGSTOP)
    enter_agree(first)
    await_steps(first, 1)
    second.send_signal(signal.SIGCONT)
    finish(cluster, first, second)


def train_whole_batches(directory, last_step, pause_s=0, **options):
    """Call `agree` before the first step, and pause after step 10. Return the final step."""
    directory = pathlib.Path(directory)
    (directory / "0.pid").write_text(str(os.getpid()))
    model = torch.nn.Linear(1, 64)
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    with tacit.torch.Site(model, optimizer, batch_size=BATCH_SIZE, **options) as site:
        site.agree(directory.name)
        while site.step < last_step and not directory.with_name("stop").exists():
            optimizer.zero_grad()
            model(torch.randn(BATCH_SIZE, 1)).square().mean().backward()
            time.sleep(pause_s if site.step == 10 else 0.02)
            optimizer.step()
            print(f"trained with {len(site.sites)} sites", flush=True)
    return site.step


def test_a_finished_site_waits_for_one_that_evaluates(cluster):
    program = "site_evaluation_test.train_whole_batches"
    cluster.options |= {"min_sites": 2, "stall_timeout_s": 2}
    first = cluster.add("a", program=program, last_step=20, pause_s=4)
    second = cluster.add("b", program=program, last_step=5)
    assert cluster.results([first, second], 60) == [20, 20]


@pytest.mark.full
def test_a_finished_site_keeps_its_model_if_the_job_ends_during_a_partition(cluster):
    program = "site_evaluation_test.train_whole_batches"
    first = cluster.add("a", program=program, last_step=10**6)
    await_steps(first, 1)
    second = cluster.add("b", program=program, last_step=0)
    await_steps(first, 2)
    second.is_cut_off = True
    (cluster.directory / "stop").touch()
    cluster.results([first, second], 90)
    assert "not a majority" in second.output
    assert "its model may be older" in second.output


def test_a_joining_site_may_call_agree_before_its_first_step(cluster):
    program = "site_evaluation_test.train_whole_batches"
    first = cluster.add("a", program=program, last_step=10**6)
    await_steps(first, 1)
    second = cluster.add("b", program=program, last_step=10**6)
    await_steps(second, 2)
    (cluster.directory / "stop").touch()
    assert len(set(cluster.results([first, second], 60))) == 1


def train_with_patience(directory, **options):
    """Train in epochs of 20 steps, with a metric that improves only after a whole one.

    Return each epoch's steps and `catching_up`, and the lowest learning rate.
    """
    directory = pathlib.Path(directory)
    (directory / "0.pid").write_text(str(os.getpid()))
    model = torch.nn.Linear(1, 64)
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=1)
    site = tacit.torch.Site(model, optimizer, batch_size=BATCH_SIZE, scheduler=scheduler, **options)
    loader = site.shard(torch.utils.data.DataLoader(torch.randn(20 * BATCH_SIZE, 1), BATCH_SIZE))
    epochs = []
    lrs = []
    while not (site.finished or directory.with_name("stop").exists()):
        steps = 0
        for batch in loader:
            optimizer.zero_grad()
            model(batch).square().mean().backward()
            time.sleep(0.01)
            optimizer.step()
            steps += 1
        scheduler.step(1 / (1 + site.step // 20))
        epochs.append((steps, site.catching_up))
        lrs.append(optimizer.param_groups[0]["lr"])
        print(f"an epoch ended at step {site.step % 20} of 20", flush=True)
    site.end()
    return epochs, min(lrs)


def test_the_epochs_that_a_late_site_has_missed_are_no_plateau(cluster):
    program = "site_evaluation_test.train_with_patience"
    first = cluster.add("a", program=program)
    await_output(first, "at step 0 of", 6)
    second = cluster.add("b", program=program)
    await_output(second, "at step 0 of", 5)
    (cluster.directory / "stop").touch()
    _, (epochs, lowest_lr) = cluster.results([first, second], 60)
    assert epochs[:6] == 6 * [[1, True]]
    assert epochs[-2] == [20, False]
    assert lowest_lr == 0.01
