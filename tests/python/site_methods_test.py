"""Compares sites with the simulator, and tests how they handle faults."""

import json
import os
import pathlib
import subprocess
import sys
import time

import numpy as np
import pytest
import safetensors.torch
import torch
import torch.distributed as dist
from torch.distributed.tensor import Replicate, Shard, distribute_tensor

import job
import tacit.torch
from sites import Cluster, free_port, wait_until
from tacit.torch._sites import _padding

sys.path.append(str(pathlib.Path(__file__).parents[1] / "golden"))
from key import Key

STEPS, LR, MOMENTUM, START = 48, 0.02, 0.5, 3.0
# Three chunks of the sparse codec, and a tensor so small that `auto` pads it.
SHAPES = [(301, 200), (7,), (50, 9, 200), (1, 333)]
SIZE = sum(int(np.prod(shape)) for shape in SHAPES)
PAPERS = {
    "gossip-pga": {},
    "gossip-aga": {"schedule": "aga(warmup=8)"},
    "lupa": {"schedule": "lupa(initial_period=4)"},
    "adpsgd": {"schedule": "variance(initial_period=2, first_epoch=0)"},
    "a2sgd": {},
}
OTHERS = {
    "parallel": {},
    "local": {},
    "diloco": {"schedule": "every(8)"},
    "streaming-diloco": {"schedule": "every(8)", "delay": 1},
    "osgp": {},
    "sgp-push": {},
    "tracking": {},
    "post-local": {},
}
LAYOUTS = {
    "replicated": None,
    "rows": lambda shape: Shard(0),
    "columns": lambda shape: Shard(1) if shape[1:] else Replicate(),
}


def fit_quadratic(
    directory, index, recipe, layout="replicated", shapes=SHAPES, gap_size=None, **options
):
    """Train like a node of the simulator's `quadratic` task.

    Save the model, and return the losses and the job's last step. A `gap_size` replaces the site's
    padding with two parameters of that many zeros around the tiny tensor.
    """

    def distribute(tensor):
        return (
            distribute_tensor(tensor, mesh, [LAYOUTS[layout](tensor.shape)])
            if LAYOUTS[layout]
            else tensor
        )

    def flat():
        return torch.cat(
            [(p.full_tensor() if LAYOUTS[layout] else p).detach().flatten() for p in model]
        )

    if ranks := int(os.environ.get("WORLD_SIZE", 0)):
        dist.init_process_group("gloo")
        mesh = dist.device_mesh.init_device_mesh("cpu", (ranks,))
    torch.set_num_threads(1)
    center = torch.from_numpy(Key(0).at("data").at(index).normal(np.arange(SIZE))).float()
    model = torch.nn.ParameterList(distribute(torch.full(shape, START)) for shape in shapes)
    centers = [
        distribute(part.view(p.shape))
        for part, p in zip(center.split([p.numel() for p in model]), model)
    ]
    parameters = list(model)
    if gap_size is not None:
        _padding._MAX_TINY_SIZE = 0
    if gap_size:
        for position in (1, 3):
            parameters.insert(position, torch.nn.Parameter(distribute(torch.zeros(gap_size))))
    optimizer = torch.optim.SGD(parameters, LR, MOMENTUM)
    losses = []
    with tacit.torch.Site(
        torch.nn.ParameterList(parameters),
        optimizer,
        tacit.Recipe(**recipe),
        batch_size=6 // (ranks or 1),
        steps=STEPS,
        min_sites=3,
        **options,
    ) as site:
        for _ in range(STEPS):
            for parameter, target in zip(model, centers):
                parameter.grad = parameter.detach() - target
            losses.append(float((flat() - center).double().square().sum() / 2))
            site.report_loss(losses[-1])
            optimizer.step()
    torch.save(flat(), pathlib.Path(directory, f"model-{os.environ.get('RANK', 0)}.pt"))
    return losses, site.step


def simulate(directory, base, **keys):
    """Return the final model, and the mean loss of the nodes' own models in each step."""
    safetensors.torch.save_file(
        {"x": torch.full((SIZE,), START)}, directory / "initial.safetensors"
    )
    subprocess.run(
        [
            job.PROGRAM,
            "run",
            f"--method={base}",
            *(f"--{key.replace('_', '-')}={value}" for key, value in keys.items()),
            f"--task=quadratic(dim={SIZE})",
            f"--inner=sgd(lr={LR}, momentum={MOMENTUM}, nesterov=false)",
            "--nodes=3",
            f"--steps={STEPS}",
            "--log-every=1",
            "--init=initial.safetensors",
            "--out=run",
        ],
        cwd=directory,
        check=True,
    )
    records = map(json.loads, (directory / "run/run.jsonl").read_text().splitlines())
    losses = [
        record["train/loss"]
        for record in records
        if record["type"] == "metrics" and record["step"] > 0
    ]
    return safetensors.torch.load_file(directory / "run/model.safetensors")["x"].flatten(), losses


def train_sites(cluster, recipe, options):
    """Like `simulate`."""
    for index, extra in enumerate(options):
        cluster.add(
            "abc"[index],
            program="site_methods_test.fit_quadratic",
            index=index,
            recipe=recipe,
            heartbeat_timeout_s=20,  # a busy machine must not cause an eviction
            **extra,
        )
    results = [site.result() for site in cluster.sites.values()]
    assert all(results), cluster.describe()
    first, *others = map(torch.load, cluster.directory.glob("*/model-*.pt"))
    assert all(torch.equal(first, other) for other in others) and {
        ranks[0][1] for ranks in results
    } == {STEPS}
    return first, np.mean([ranks[0][0] for ranks in results], 0).tolist()


@pytest.mark.parametrize(
    "method", [*PAPERS, *(pytest.param(name, marks=pytest.mark.full) for name in OTHERS)]
)
def test_three_sites_match_the_simulator(cluster, method):
    recipe = {"base": method, **(PAPERS | OTHERS)[method]}
    options = {
        "a2sgd": [{}, {"ranks": 2, "layout": "rows"}, {"ranks": 2}],
        # Fragments depend on the shapes.
        "streaming-diloco": [{"shapes": [[SIZE]]}] * 3,
    }.get(method, [{}] * 3)
    (expected, expected_losses), (model, losses) = (
        simulate(cluster.directory, **recipe),
        train_sites(cluster, recipe, options),
    )
    assert losses == pytest.approx(expected_losses, rel=1e-5)
    assert (model - expected).norm() < 1e-4 * expected.norm()


def replaying_recipe(directory):
    """Return `auto` with fixed plans.

    They change the slices of the message, and so the chunks that each rank owns.
    """
    plans = [
        (0, 2, 0.5, True, False),
        (12, 2, 1, True, True),
        (24, 1, 4, False, False),
        (32, 2, 0.25, True, False),
    ]
    (directory / "plans.jsonl").write_text(
        "".join(
            json.dumps(
                {
                    "type": "period",
                    **dict(zip(("step", "to", "bits", "overlaps", "scatters"), plan)),
                }
            )
            + "\n"
            for plan in plans
        )
    )
    return {"base": "auto", "schedule": f'auto(replay="{directory / "plans.jsonl"}")'}


def sharded_sites(layout, **options):
    return [
        {"ranks": 2, "layout": layout, **options},
        options,
        {"ranks": 3, "layout": layout, "state_location": "device", **options},
    ]


@pytest.mark.parametrize("layout", LAYOUTS)
def test_sharded_state_follows_the_update_rule_of_the_simulator(cluster, layout):
    """The simulator has no padding, which the next test covers."""
    recipe = replaying_recipe(cluster.directory)
    _, expected = simulate(cluster.directory, **recipe)
    _, losses = train_sites(cluster, recipe, sharded_sites(layout, gap_size=0))
    assert losses == pytest.approx(expected, rel=2e-4)  # rounding changes which elements are sent


def test_the_padding_of_a_tiny_tensor_equals_parameters_that_stay_zero(cluster, tmp_path_factory):
    recipe = replaying_recipe(cluster.directory)
    padded, _ = train_sites(cluster, recipe, sharded_sites("rows"))
    gap_size = SIZE // 200  # the two gaps add 1% to the model
    with Cluster(tmp_path_factory.mktemp("explicit"), **cluster.options) as other:
        expected, _ = train_sites(other, recipe, sharded_sites("rows", gap_size=gap_size))
    assert torch.equal(padded, expected)


@pytest.mark.parametrize(
    "method", [*PAPERS, pytest.param("streaming-diloco", marks=pytest.mark.full)]
)
def test_sites_survive_a_kill_and_a_rejoin(cluster, method):
    cluster.options["record_every"] = 1  # including the step whose round is aborted
    *others, third = sites = [
        cluster.add(name, method=method, steps=10**5, step_s=0.003, one_cycle=False)
        for name in "abc"
    ]
    cluster.await_training(*sites)
    third.kill()
    (third.directory / "checkpoint.pt").unlink(missing_ok=True)
    cluster.await_training(*others)
    wait_until(lambda: others[0].recent("loss")[-1]["loss"] < 0.15, 60, cluster.describe)
    cluster.await_training(*others, third.start())
    assert third.recent("loss")[0]["loss"] < 0.45  # it has received the trained model
    cluster.finish(*sites)
    assert cluster.check_shared_models() > 0


def test_a_stalled_site_leaves_a_job_and_returns(cluster):
    first, second = sites = [cluster.add(name, method="a2sgd", stall_timeout_s=2) for name in "ab"]
    cluster.await_training(*sites)
    (first.directory / "pause").touch()
    cluster.await_training(second)
    (first.directory / "pause").unlink()
    cluster.await_training(*sites)
    assert "has been dropped and will rejoin" in first.output
    cluster.finish(*sites)


def pause_together(directory, **options):
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters())
    with tacit.torch.Site(
        model, optimizer, "gossip-pga", batch_size=1, min_sites=2, stall_timeout_s=2, **options
    ) as site:
        for seconds in (0, 5, 0):
            time.sleep(seconds)
            optimizer.step()
    return site.samples


def test_sites_may_all_evaluate_for_long(cluster):
    sites = [cluster.add(name, program="site_methods_test.pause_together") for name in "ab"]
    assert all(site.result() == [3] and "dropped" not in site.output for site in sites), (
        cluster.describe()
    )


def use_a_parameter_once(directory, shard_dim, **options):
    """Return the weights, before end(), of a parameter with a gradient only in the first step."""

    def full(value):
        tensor = torch.full((2, 2), value)
        return tensor if shard_dim is None else distribute_tensor(tensor, mesh, [Shard(shard_dim)])

    if shard_dim is not None:
        dist.init_process_group("gloo")
        mesh = dist.device_mesh.init_device_mesh("cpu", (2,))
    used, unused = model = torch.nn.ParameterList([full(1.0), full(1.0)])
    optimizer = torch.optim.SGD(model.parameters(), 0.25, momentum=0.9)
    with tacit.torch.Site(model, optimizer, "parallel", batch_size=1, min_sites=2, **options):
        for step in range(6):
            used.grad = full(torch.nan if step == 3 and shard_dim is not None else 1.0)
            unused.grad = full(1.0) if step == 0 else None
            optimizer.step()
        return (unused if shard_dim is None else unused.full_tensor()).flatten().tolist()


@pytest.mark.parametrize("shard_dim", [0, 1])
def test_sharded_and_plain_sites_both_skip_an_unused_parameter(cluster, shard_dim):
    sites = [
        cluster.add(name, ranks, program="site_methods_test.use_a_parameter_once", shard_dim=dim)
        for name, ranks, dim in (("a", 1, None), ("b", 2, shard_dim))
    ]
    assert [site.result()[0] for site in sites] == [pytest.approx([0.75] * 4)] * 2


def test_a_method_that_adapts_to_the_loss_takes_it_from_a_closure_or_asks_for_it():
    model = torch.nn.Linear(2, 2)
    optimizer, calls = torch.optim.SGD(model.parameters()), []
    with tacit.torch.Site(model, optimizer, tacit.LUPA(), batch_size=1, port=free_port()) as site:
        assert (
            optimizer.step(lambda: calls.append(None) or 1.5) == 1.5
            and len(calls) == site.step == 1
        )
        with pytest.raises(tacit.ConfigError, match="report_loss"):
            optimizer.step()
