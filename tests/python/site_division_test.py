"""Tests that independent sites keep a script's batch, steps and decisions."""

import itertools
import json
import os
import pathlib
import re
import signal
import subprocess
import sys
import time

import pytest
import torch

import job
import tacit.torch
from sites import free_port, wait_until
from tacit.torch._device._stopwatch import Stopwatch
from tacit.torch._sites._batches import Portion


def portions(splits, parts):
    bounds = itertools.pairwise(itertools.accumulate(parts, initial=0))
    return [
        Portion(splits, start, stop, sum(parts), site, len(parts))
        for site, (start, stop) in enumerate(bounds)
    ]


@pytest.mark.parametrize(
    ("micro_batches", "groups", "splits", "parts"),
    [
        (4, 8, False, [2, 2]),
        (3, 8, True, [4, 4]),
        (3, 1, False, [2, 1]),
        (7, 8, False, [3, 3, 1]),
        (1, 64, True, [11, 11, 10]),
        (1, 4, True, [2, 1, 1]),
    ],
)
def test_portions_cover_each_micro_batch_once(micro_batches, groups, splits, parts):
    covered = [
        cell
        for portion in portions(splits, parts)
        for cell in itertools.product(portion.micro_batches(micro_batches), portion.groups(groups))
    ]
    assert sorted(covered) == list(itertools.product(range(micro_batches), range(groups)))


@pytest.mark.parametrize("parts", [[4, 4], [14, 1, 1], [1, 14, 1], [5, 1, 1, 9]])
def test_a_batch_of_any_size_is_covered_once(parts):
    for size in range(len(parts), 40):
        rows = [portion.groups(size) for portion in portions(True, parts)]
        assert all(rows) and list(itertools.chain(*rows)) == list(range(size))


def regression():
    """Return a model, its optimizer, and the loss of the samples with some indices."""
    torch.set_num_threads(1)
    torch.manual_seed(0)
    model, inputs = torch.nn.Linear(16, 1), torch.randn(20_000, 16)
    return (
        model,
        torch.optim.Adam(model.parameters(), 0.001),
        lambda rows=slice(None): (
            (model(inputs[rows]) - inputs[rows].sum(1, keepdim=True) / 4).square().mean()
        ),
    )


def train_on_loader(directory, steps=400, workers=0, **options):
    """Train as a site, or alone if there is no directory.

    Return the samples, the steps and the final loss.
    """
    model, optimizer, loss_of = regression()
    loader, seen, counted = (
        torch.utils.data.DataLoader(range(8 * steps), 8, shuffle=True, num_workers=workers),
        [],
        [],
    )
    site = directory and tacit.torch.Site(model, optimizer, batch_size=8, steps=steps, **options)
    for rows in site.shard(loader) if site else loader:
        optimizer.zero_grad()
        loss_of(rows).backward()
        time.sleep(0.005 * len(rows) if site else 0)
        optimizer.step()
        seen, counted = seen + rows.tolist(), [*counted, site and site.step]
    return {
        "seen": seen,
        "steps": counted,
        "loss": loss_of().item(),
        "stats": site and site.stats(),
    }


def test_two_sites_reach_the_loss_of_the_unmodified_script(cluster):
    sites = [
        cluster.add(name, program="site_division_test.train_on_loader", min_sites=2, workers=k)
        for k, name in enumerate("ab")
    ]
    first, second = cluster.results(sites)
    full, half = (train_on_loader(None, steps)["loss"] for steps in (400, 200))
    assert first["loss"] == second["loss"] == pytest.approx(full, abs=0.2 * (half - full))
    assert first["steps"] == second["steps"] == list(range(1, 401))
    assert (
        len(first["seen"] + second["seen"]) < 1.02 * 3200
        and len({*first["seen"], *second["seen"]}) > 0.98 * 3200
    )
    assert (
        first["stats"]["share/b"] == pytest.approx(len(second["seen"]) / 3200, abs=0.05)
        and first["stats"]["sent_mb"] > 0
    )
    for text in (
        "400 steps of 8 samples, 3,200 in total",
        "4 of each step's 8 samples",
        "measured: ",
        "estimated: ",
        "as on the fastest site alone",
    ):
        assert text in sites[0].output


def descend_on_samples(directory, method, **options):
    """Decrease each sample's own weight with a mean loss. Return the batches and the weights."""
    model = torch.nn.ParameterList([torch.zeros(96)])
    optimizer = torch.optim.SGD(model.parameters(), 12)
    batches = []
    with tacit.torch.Site(model, optimizer, method, batch_size=12, steps=8, **options) as site:
        for batch in site.shard(torch.utils.data.DataLoader(range(96), 12)):
            batches.append(batch.tolist())
            optimizer.zero_grad()
            model[0][batch].mean().backward()
            site.report_loss(1)
            optimizer.step()
    return batches, model[0].tolist()


# Gossip mixes with the weights of its topology, whatever the parts are.
@pytest.mark.parametrize(("method", "multiple"), [("gossip-pga", 3), ("lupa", 4), ("parallel", 4)])
def test_any_method_divides_the_batch_and_weights_all_samples_equally(cluster, method, multiple):
    cluster.options |= {"method": method, "min_sites": 2, "part_multiple": multiple}
    sites = [cluster.add(name, program="site_division_test.descend_on_samples") for name in "ab"]
    (first, weights), (second, other_weights) = cluster.results(sites)
    assert list(map(len, first)) == 8 * [2 * multiple]
    assert [a + b for a, b in zip(first, second)] == torch.arange(96).view(8, 12).tolist()
    assert weights == other_weights == pytest.approx(96 * [-1], rel=1e-5)


def move_a_scalar(directory, **options):
    """Move a scalar by 0.01, next to a matrix with much longer steps. Return its final value."""
    model = torch.nn.ParameterList([torch.zeros(1), torch.zeros(2560, 2560)])
    optimizer, model[1].grad = torch.optim.SGD(model.parameters(), 1), torch.randn(2560, 2560)
    with tacit.torch.Site(
        model, optimizer, batch_size=2, steps=100, min_sites=2, **options
    ) as site:
        get_batch = site.shard(lambda: torch.zeros(2))
        while not site.finished:
            model[0].grad = get_batch()[:1] - 1e-4
            time.sleep(0.03)
            optimizer.step()
    return model[0].item()


@pytest.mark.full
def test_a_scalar_is_not_rounded_to_the_scale_of_its_neighbors(cluster):
    sites = [cluster.add(name, program="site_division_test.move_a_scalar") for name in "ab"]
    assert cluster.results(sites) == 2 * [pytest.approx(0.01, rel=0.3)]


def accumulate_over_epochs(directory, **options):
    """Return this rank's samples in 8 steps of 32, from epochs that end within a step.

    Sites may have one or two ranks.
    """
    model, optimizer, _ = regression()
    if "RANK" in os.environ:
        torch.distributed.init_process_group("gloo")
    count, seen = 8 // int(os.environ.get("WORLD_SIZE", 1)), []
    site = tacit.torch.Site(model, optimizer, batch_size=4 * count, steps=8, min_sites=2, **options)
    sampler = torch.utils.data.DistributedSampler(range(136), 8 // count, site.rank, shuffle=False)
    loader = site.shard(torch.utils.data.DataLoader(range(136), 4, sampler=sampler))
    batches = itertools.chain.from_iterable(itertools.repeat(loader))
    while not site.finished:
        seen += torch.cat(list(itertools.islice(batches, count))).tolist()
        time.sleep(0.05)
        optimizer.step()
    return seen


def test_sites_with_different_ranks_cover_each_sample_once(cluster):
    sites = [
        cluster.add(name, ranks, program="site_division_test.accumulate_over_epochs")
        for name, ranks in (("a", 1), ("b", 2))
    ]
    cluster.results(sites)
    assert sorted(sample for site in sites for seen in site.result() for sample in seen) == sorted(
        k % 136 for k in range(256)
    )


def train_with_counter(
    directory, sample_s=0.005, dies_at=None, stalls_at=None, patience=99, **options
):
    """Train like nanoGPT: with a batch function, a prefetched batch, and one counter for
    everything.
    """
    model, optimizer, loss_of = regression()
    path = pathlib.Path(directory, "checkpoint.pt")
    saved = (
        torch.load(path) if path.exists() else {"model": model.state_dict(), "best": (99, 0, None)}
    )
    model.load_state_dict(saved["model"])
    best, evaluated, sizes = saved["best"], [], []
    # The parts then do not depend on the machine's load.
    Stopwatch.stop = lambda *_: sample_s * sizes[-1]
    site = tacit.torch.Site(
        model, optimizer, batch_size=14, steps=400, state=saved.get("site"), **options
    )
    positions = itertools.count(2 * 7 * saved.get("step", 0), 2)
    get_batch = site.shard(lambda: next(positions) + torch.arange(2), accumulation_steps=7)
    rows = get_batch()
    while True:
        step, accumulation_steps = site.step, site.accumulation_steps
        if step % 40 == 0:
            with site.shared_model():
                evaluated.append(step)
                # Best at 280 or 320, by chance.
                metric = site.agree(abs(step - 300) / 100 + os.getpid() * step % 7 / 1000)
                best = min(best, (metric, step, model.weight.tolist()))
                torch.save(
                    {
                        "model": model.state_dict(),
                        "site": site.state_dict(),
                        "best": best,
                        "step": step,
                    },
                    path,
                )
        if site.finished or step >= best[1] + 40 * patience > 280:
            break
        if step == dies_at and "site" not in saved:
            os.kill(os.getpid(), signal.SIGKILL)
        time.sleep(8 if step == stalls_at else 0)
        optimizer.param_groups[0]["lr"] = 1e-5 * (400 - step)
        optimizer.zero_grad()
        sizes.append(0)
        for _ in range(accumulation_steps):
            (loss_of(rows) / accumulation_steps).backward()
            time.sleep(sample_s * len(rows))
            sizes[-1], rows = sizes[-1] + len(rows), get_batch()
        optimizer.step()
    site.end()
    return {
        "evaluated": evaluated,
        "sizes": sizes,
        "lr": optimizer.param_groups[0]["lr"],
        "best": best,
        "loss": loss_of().item(),
    }


@pytest.mark.parametrize("patience", [99, pytest.param(1, marks=pytest.mark.full)])
def test_unequal_sites_miss_no_evaluation_and_select_one_model_despite_a_restart(cluster, patience):
    cluster.options |= {"patience": patience, "min_sites": 2}
    sites = [
        cluster.add(name, program="site_division_test.train_with_counter", **options)
        for name, options in {"a": {}, "b": {"dies_at": 130}, "c": {"sample_s": 0.015}}.items()
    ]
    assert sites[1].result() is None
    sites[1].start()
    fast, restarted, slow = results = cluster.results(sites)
    last = min(400, fast["best"][1] + 40 * patience)
    assert (
        fast["evaluated"] == list(range(0, last + 1, 40))
        and slow["evaluated"][-8:] == fast["evaluated"][-8:]
    )
    assert restarted["evaluated"][-3:] == fast["evaluated"][-3:]
    assert all(
        (one["best"], one["loss"], one["lr"]) == (fast["best"], fast["loss"], 1e-5 * (401 - last))
        for one in results
    )
    assert [one["sizes"][-1] for one in results] == [6, 6, 2]


def train_until_second_leaves(directory, **options):
    """Site b takes the first 60 of 180 steps."""
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    is_second = directory.endswith("b")
    with tacit.torch.Site(model, optimizer, batch_size=4, batch="grow", **options) as site:
        while len(site.sites) < 2:
            time.sleep(0.2)
            optimizer.step()
        for _ in range(60 if is_second else 180):
            time.sleep(0.05 if len(site.sites) > 1 else 0)
            optimizer.step()
            assert site.stats()["sites"] <= len(site.sites)  # both reflect a departure at once
        if is_second:
            site.close()
        return site.stats()


def test_the_summary_includes_a_site_that_has_left(cluster):
    program = "site_division_test.train_until_second_leaves"
    sites = [cluster.add(name, program=program) for name in "ab"]
    stats, _ = cluster.results(sites)
    assert stats["sites"] == 1
    assert 0 < stats["share/b"] < 0.3
    assert f"b: {stats['share/b']:.0%})" in sites[0].output


@pytest.mark.full
def test_a_stalled_site_is_replaced_and_then_skips_ahead(cluster):
    sites = [
        cluster.add(
            name,
            program="site_division_test.train_with_counter",
            stall_timeout_s=3,
            stalls_at=step,
        )
        for name, step in (("a", None), ("b", 170))
    ]
    other, stalled = cluster.results(sites)
    assert len(stalled["sizes"]) < len(other["sizes"]) == 400 and stalled["loss"] == other["loss"]
    assert max(other["sizes"]) == 14 == stalled["sizes"][-1] + other["sizes"][-1]


def test_a_site_with_another_batch_is_refused_without_harming_the_job(cluster):
    first = cluster.add("a", program="site_division_test.train_on_loader", steps=200)
    wait_until(lambda: "the job keeps" in first.output, 60, cluster.describe)
    second = cluster.add("b", program="site_division_test.train_with_counter")
    assert (
        second.result() is None and "that of site a takes 200 steps of 8 samples" in second.output
    )
    assert sorted(cluster.results([first])[0]["seen"]) == list(range(1600))


def stop_on_plateau(directory, is_flat, steps, **options):
    """Return the last learning rate and step.

    Ranks with a process group shard the optimizer's state.
    """
    from torch.distributed.optim import ZeroRedundancyOptimizer

    model, optimizer, _ = regression()
    if "RANK" in os.environ:
        torch.distributed.init_process_group("gloo")
        model = torch.nn.parallel.DistributedDataParallel(model)
        optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.Adam, lr=0.001)
    scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0)
    with tacit.torch.Site(
        model, optimizer, batch_size=4, steps=5000, scheduler=scheduler, min_sites=2, **options
    ) as site:
        batches = site.shard({"inputs": torch.randn(4, 16)} for _ in itertools.count())
        while not site.finished and site.step < steps:
            optimizer.zero_grad()
            model(next(batches)["inputs"]).square().mean().backward()
            time.sleep(0.02)
            optimizer.step()
            if site.step in (10, 20, 30):
                scheduler.step(1 if is_flat else 1 / site.step)
                json.dumps(scheduler.state_dict())
    return optimizer.param_groups[0]["lr"], [p.tolist() for p in model.parameters()], site.step


@pytest.mark.parametrize("ranks", [1, pytest.param(2, marks=pytest.mark.full)])
def test_one_site_decides_on_a_plateau_and_any_can_end_the_job(cluster, ranks):
    sites = [
        cluster.add(
            name,
            ranks,
            program="site_division_test.stop_on_plateau",
            is_flat=name == "a",
            steps=steps,
        )
        for name, steps in (("a", 5000), ("b", 40))
    ]
    first, second = cluster.results(sites)
    assert (
        first[:2] == second[:2] == sites[0].result()[-1][:2]
        and first[0] == 0.001 / 4
        and 40 <= first[2] < 200
    )


@pytest.mark.parametrize(
    ("options", "error"),
    [({}, "result of site.shard"), ({"accumulation_steps": 2}, "must accumulate")],
)
def test_a_script_that_ignores_the_division_fails_at_its_first_step(options, error):
    model, optimizer, _ = regression()
    with (
        pytest.raises(tacit.ConfigError, match=error),
        tacit.torch.Site(model, optimizer, batch_size=4, port=free_port()) as site,
    ):
        site.shard(lambda: torch.zeros(2), **options)
        optimizer.step()


def test_a_resumed_scheduler_stays_at_the_saved_step_although_the_model_is_ahead():
    model, optimizer, _ = regression()
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer)
    scheduler.load_state_dict({"last_epoch": 2})
    state = {"samples": 12, "script_samples": 8, "scheduler_ticks": [1]}
    with tacit.torch.Site(
        model, optimizer, batch_size=4, scheduler=scheduler, state=state, port=free_port()
    ) as site:
        site.shard(lambda: torch.zeros(4))
        assert scheduler.last_epoch == site.step == 2


@pytest.mark.parametrize("batch_size", [2, 16])
def test_a_checkpoint_keeps_its_step_if_the_batch_size_changes(batch_size):
    model, optimizer, _ = regression()
    with tacit.torch.Site(model, optimizer, batch_size=8, port=free_port()) as site:
        for _ in range(3):
            optimizer.step()
        state = site.state_dict()
    with tacit.torch.Site(
        model, optimizer, batch_size=batch_size, state=state, port=free_port()
    ) as site:
        assert site.step == 3
        assert site.state_dict()["samples"] == 3 * batch_size


def test_rounds_follow_weights_that_the_script_moves():
    model = torch.nn.ParameterList([torch.ones(3), torch.ones(5)])
    optimizer = torch.optim.SGD(model.parameters(), 0.125)
    with tacit.torch.Site(model, optimizer, batch_size=1, port=free_port()) as site:
        for _ in range(4):
            model[1].data = model[1].data.clone()
            optimizer.zero_grad()
            sum(weight.sum() for weight in model).backward()
            optimizer.step()
        with site.shared_model():
            assert torch.cat(list(model)).tolist() == 8 * [0.5]


def test_a_loader_must_be_sharded_before_it_is_iterated():
    model, optimizer, _ = regression()
    batches = iter(loader := torch.utils.data.DataLoader(range(8), 4))
    with tacit.torch.Site(model, optimizer, batch_size=4, port=free_port()) as site:
        site.shard(loader)
        next(batches)
        with pytest.raises(tacit.ConfigError, match="before iter"):
            optimizer.step()


def test_local_sites_share_a_model_over_a_limited_link(tmp_path):
    script = pathlib.Path(__file__).parents[2] / "examples/sites/with_ddp.py"
    begin, done = (
        time.monotonic(),
        subprocess.run(
            [
                job.PROGRAM,
                "launch",
                "--sites=2",
                "--mbit=0.1",
                "--",
                sys.executable,
                "-B",
                script,
                "--out=run-{site}",
            ],
            cwd=tmp_path,
            capture_output=True,
            text=True,
            timeout=200,
        ),
    )
    assert done.returncode == 0, done.stderr
    first, second = (torch.load(tmp_path / f"run-{site}/checkpoint.pt")["model"] for site in (0, 1))
    assert all(torch.equal(first[name], second[name]) for name in first)
    assert (
        0
        < 8 * float(re.search(r"sent ([\d.]+) MB", done.stderr)[1])
        < 0.1 * (time.monotonic() - begin)
    )


def step_from(directory, first_step, **options):
    """Return the final weight, which only the steps before step 1000 change."""
    weight = torch.nn.Parameter(torch.zeros(64))
    optimizer = torch.optim.SGD([weight], 0.1)
    site = tacit.torch.Site(
        torch.nn.ParameterList([weight]),
        optimizer,
        batch_size=8,
        steps=1050,
        state={"samples": 8 * first_step, "job_name": "job"},
        **options,
    )
    next_batch = site.shard(lambda: torch.ones(8))
    pathlib.Path(directory, "ready").touch()
    while not site.finished:
        next_batch()
        weight.grad = torch.full_like(weight, site.step < 1000)
        time.sleep(0.05)
        optimizer.step()
    site.end()
    return weight.abs().max().item()


@pytest.mark.full
def test_an_early_step_does_not_change_a_more_advanced_model(cluster):
    first = cluster.add("a", program="site_division_test.step_from", first_step=0)
    wait_until((first.directory / "ready").exists, 60, cluster.describe)
    second = cluster.add("b", program="site_division_test.step_from", first_step=1000)
    assert cluster.results([first, second]) == [0, 0]
