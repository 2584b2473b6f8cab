"""The method `auto` and the warning about a slow rank, in PyTorch scripts."""

import hashlib
import json
import os
import signal
import time

import pytest
import torch

import job
import tacit.torch
from sites import site_options
from training import Run, make_site, rank, recorded_warnings

TERNARY_BITS = 3  # a budget for which `sparse` sends -1, 0 or 1 for every element
ALWAYS_FAST = "auto(sensitivity=1e12)"  # any wait is acceptable, however loaded the machine is


def digest(model):
    return hashlib.sha256(repr([p.tolist() for p in model.parameters()]).encode()).hexdigest()


def trajectory(method, **settings):
    run = Run(method, optimizer="adam", **settings)
    with run.site:
        return [digest(run.train(1).model) for _ in range(70)]


def test_auto_equals_synchronous_training_on_a_fast_network():
    auto, synchronous = job.run_all(
        [
            ["auto_test.trajectory", {"method": "auto", "schedule": ALWAYS_FAST}],
            ["auto_test.trajectory", {"method": "bf16"}],
        ],
        ranks=2,
    )
    assert auto[0] == auto[1] == synchronous[0]


def evaluate_alone():
    """Train with sparse updates.

    Rank 1 alone enters shared_model() at step 10, and all ranks do at step 20.
    """
    run = Run(tacit.Auto(max_mbit_per_s=0.5, max_period=3), optimizer="adam")
    for step in range(30):
        own = digest(run.train(1).model)
        if step == 20 or (step, rank()) == (10, 1):
            with run.site.shared_model():
                shared = digest(run.model)
            assert digest(run.model) == own
    run.end()
    return shared, digest(run.model)


def test_auto_has_a_shared_model_that_one_rank_can_use_alone():
    first, second = job.run("auto_test.evaluate_alone", ranks=2)
    assert first == second and first[0] != first[1]


def replay(directory):
    """Return the final models of a run and of its replay."""
    models = []
    for method, output_dir in (
        (tacit.Auto(max_mbit_per_s=0.2), directory),
        (tacit.Auto(replay=f"{directory}/run.jsonl"), None),
    ):
        run = Run(method, optimizer="adam", output_dir=output_dir)
        for step in range(60):
            time.sleep(0.002 if step < 20 else 0.03)
            run.train(1)
        run.end()
        models.append(digest(run.model))
    return models


def test_auto_replays_its_decisions_bitwise(tmp_path):
    for original, replayed in job.run("auto_test.replay", ranks=2, directory=str(tmp_path)):
        assert original == replayed
    assert (tmp_path / "run.jsonl").read_text().count('"overlaps"') > 1


def scatter_constant_gradients(plans, directory, load_from):
    """Return the weights, times their gradient's sign, after 30 steps whose updates the codec
    represents exactly.
    """
    signs = torch.tensor([1.0, -1.0, -1.0]).repeat(1000)
    model = torch.nn.ParameterList([torch.zeros(3000)])
    method = tacit.Recipe("auto", schedule=f'auto(replay="{plans}")')
    site = make_site(model, optimizer := torch.optim.SGD(model.parameters(), lr=0.5), method)
    for step in range(30):
        optimizer.zero_grad()
        ((rank() + 1) * model[0] @ signs).backward()
        optimizer.step()
        if step == 4:
            site.session.save(f"{directory}/{rank()}")
        # The blocking rounds since step 10 ensure that every rank has saved.
        if step == 14 and load_from:
            site.session.load(f"{directory}/{rank() if load_from == 'own' else 0}")
    site.end()
    return (model[0] * signs).unique().tolist()


@pytest.mark.parametrize("load_from", [None, "own", "first"])
def test_reduce_scatter_applies_each_update_once(tmp_path, load_from):
    plans = tmp_path / "run.jsonl"
    plan = {"type": "period", "to": 2, "bits": TERNARY_BITS, "scatters": True}
    plans.write_text(
        "\n".join(
            json.dumps({**plan, "step": step, "overlaps": step != 10}) for step in (0, 10, 16)
        )
    )
    first, second, third = job.run(
        "auto_test.scatter_constant_gradients",
        3,
        plans=str(plans),
        directory=str(tmp_path),
        load_from=load_from,
    )
    assert first == second == third
    if load_from != "first":  # another rank's state lacks this rank's updates
        assert first == [-20 if load_from else -30]


def save_or_resume(plans, file):
    """Save rank 0's state with a round in flight, or resume from it. Return the final model."""
    checkpoint = torch.load(file) if os.path.exists(file) else None
    run = Run(
        "auto", optimizer="adam", checkpoint=checkpoint, schedule=f'auto(replay="{plans}")'
    ).train(6)
    if rank() == 0 and not checkpoint:
        torch.save(run.checkpoint(), file)
    run.end()
    return digest(run.model)


@pytest.mark.parametrize("before, after", [(2, 3), (3, 4), (3, 2)])
def test_auto_resumes_with_another_number_of_ranks(tmp_path, before, after):
    plans = tmp_path / "run.jsonl"
    plans.write_text(
        json.dumps(
            {"type": "period", "step": 0, "to": 1, "bits": 1, "overlaps": True, "scatters": True}
        )
    )
    for ranks in (before, after):
        assert (
            len(
                set(
                    job.run(
                        "auto_test.save_or_resume",
                        ranks,
                        plans=str(plans),
                        file=str(tmp_path / "state.pt"),
                    )
                )
            )
            == 1
        )


def rejoin():
    """Kill rank 1, and return the hashes of the ten steps after it has rejoined with a fresh
    optimizer.
    """
    run = Run("auto", optimizer="adam", schedule=ALWAYS_FAST)
    first, hashes = run.site.step, []
    with run.site as site:
        while len(hashes) < 10:
            if rank() == 1 and site.step == 20 and site.session.generation == 1:
                os.kill(os.getpid(), signal.SIGKILL)
            # A joining rank starts one step behind.
            complete = site.session.generation >= 3 and site.step > first
            run.train(1)
            if complete:
                hashes.append(digest(run.model))
            time.sleep(0.005)
    return hashes


def test_auto_keeps_replicas_identical_after_a_rank_rejoins():
    first, second, third = job.run(
        "auto_test.rejoin", 3, flags=("--min-ranks", "2", "--respawn", "1")
    )
    assert first == second == third


def pause_and_straggle():
    """Pause rank 0 once and slow down rank 2 in every step.

    Return the warnings logged before end().
    """
    with recorded_warnings() as messages:
        run = Run("parallel")
        for step in range(34):
            time.sleep(0.15 if rank() == 2 else 6 if (rank(), step) == (0, 5) else 0)
            run.train(1)
    run.end()
    return messages


def test_warns_during_training_about_a_slow_rank_but_not_about_a_pause():
    (warning,) = job.run("auto_test.pause_and_straggle", 3)[0]
    assert "rank 2 takes" in warning


def keep_steady_update(backend, step_s=0, idle_steps=0, **recipe):
    """Return the fraction of a small, noisy update that reaches the final model."""
    torch.set_num_threads(1)
    torch.manual_seed(rank())
    model = torch.nn.Linear(256, 256, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), 1e-5)
    options = {"backend": backend} if backend else site_options()
    with make_site(model, optimizer, "auto", **options, **recipe):
        before = model.weight.detach().clone()
        for _ in range(600):
            time.sleep(step_s)
            model.weight.grad = 0.2 + 0.3 * torch.randn(256, 256)
            optimizer.step()
        model.weight.grad.zero_()
        for _ in range(idle_steps):
            optimizer.step()
    return float((before - model.weight.detach()).mean()) / (600 * 1e-5 * 0.2)


@pytest.mark.full
@pytest.mark.parametrize("backend", ["", "tcp"], ids=["sites", "tcp"])
def test_a_steady_update_reaches_the_final_model(backend):
    fractions = job.run("auto_test.keep_steady_update", 4, backend=backend, step_s=0.005)
    assert 0.9 < fractions[0] < 1.05


@pytest.mark.full
@pytest.mark.parametrize("backend", ["", "tcp"], ids=["sites", "tcp"])
def test_very_sparse_messages_delay_an_update_but_lose_none_of_it(backend):
    # An element is sent about every 1,000 steps.
    plan = {"schedule": "every(4)", "delay": 4, "global_codec": "sparse(density=0.004)"}
    at_once, later = (
        job.run("auto_test.keep_steady_update", 4, backend=backend, idle_steps=steps, **plan)[0]
        for steps in (0, 4000)
    )
    assert at_once < 0.5
    assert later == pytest.approx(1, abs=0.01)
