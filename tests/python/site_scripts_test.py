"""Tests sites with unusual models, inputs and optimizers."""

import time

import pytest
import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

import job
import tacit.torch
from master_weights import MasterSGD
from sites import free_port
from training import make_site


def lone_site(model, optimizer, *method, **options):
    return tacit.torch.Site(model, optimizer, *method, batch_size=1, port=free_port(), **options)


def values_of(model):
    return torch.cat(
        [value.flatten() for value in model.state_dict().values() if value.is_floating_point()]
    ).tolist()


def normalized_model():
    return torch.nn.Sequential(
        torch.nn.Linear(8, 8), torch.nn.BatchNorm1d(8), torch.nn.Linear(8, 1)
    )


def train_on_bad_batches(directory, bad_steps, skips, **options):
    """Return the shared model right after each bad batch, and the final one.

    The script may skip such steps.
    """
    model, saved = normalized_model(), []
    optimizer = torch.optim.AdamW(model.parameters())
    with tacit.torch.Site(model, optimizer, batch_size=4, min_sites=2, **options) as site:
        for step in range(40):
            optimizer.zero_grad()
            model(
                torch.randn(4, 8) * (torch.nan if step in bad_steps else 1)
            ).square().mean().backward()
            time.sleep(0.01)
            if not (skips and step in bad_steps):
                optimizer.step()
            if step in bad_steps[:1]:
                with site.shared_model():
                    saved.append(values_of(model))
    return [*saved, values_of(model)]


@pytest.mark.parametrize(("method", "skips"), [("auto", False), ("auto", True), ("local", False)])
def test_bad_batches_spoil_no_running_statistics(cluster, method, skips):
    first, second = (
        cluster.add(
            name,
            program="site_scripts_test.train_on_bad_batches",
            method=method,
            skips=skips,
            bad_steps=bad,
        )
        for name, bad in (("a", []), ("b", [10, 20, 39]))
    )
    assert first.result() and second.result(), cluster.describe()
    assert (
        torch.tensor(second.result()).isfinite().all()
        and first.result()[0][-1] == second.result()[0][-1]
    )
    assert (
        "running statistics are not finite" if skips else "the update of site b"
    ) in second.output


def overflow_once(directory, method, fused, **options):
    """Return the job's steps, the loss scale and the final weights. Only site b overflows."""
    model = torch.nn.ParameterList([torch.zeros(2)])
    optimizer = torch.optim.SGD(model.parameters(), 1, fused=fused)
    scaler = torch.amp.GradScaler("cpu", init_scale=8)
    steps = []
    with tacit.torch.Site(model, optimizer, method, batch_size=1, steps=6, **options) as site:
        for step in range(6):
            factor = torch.inf if step == 2 and directory.endswith("b") else 1
            optimizer.zero_grad()
            scaler.scale(factor * model[0].sum()).backward()
            scaler.step(optimizer)
            scaler.update()
            steps.append(site.step)
        assert site.finished
    return steps, scaler.get_scale(), model[0].tolist()


@pytest.mark.parametrize("fused", [False, True])
@pytest.mark.parametrize(("method", "weight"), [("local", -5.5), ("parallel", -6)])
def test_an_overflow_on_one_site_counts_as_a_step(cluster, method, weight, fused):
    cluster.options |= {"method": method, "fused": fused, "min_sites": 2}
    sites = [cluster.add(name, program="site_scripts_test.overflow_once") for name in "ab"]
    assert cluster.results(sites) == [[[1, 2, 3, 4, 5, 6], scale, 2 * [weight]] for scale in (8, 4)]


def train_ranks_on_a_bad_batch():
    model = normalized_model()
    site = make_site(
        model, optimizer := torch.optim.AdamW(model.parameters()), tacit.LocalSGD(period=4)
    )
    for step in range(12):
        optimizer.zero_grad()
        model(
            torch.randn(4, 8) * (torch.nan if step == 2 + 3 * site.rank else 1)
        ).square().mean().backward()
        optimizer.step()
    site.end()
    return values_of(model)


def test_a_bad_batch_spoils_no_running_statistics_of_ranks_either():
    first, second = job.run("site_scripts_test.train_ranks_on_a_bad_batch", ranks=2)
    assert torch.tensor(first).isfinite().all() and first == second


def evaluate_shards_first(directory, **options):
    """Return the loss before and after training."""
    dist.init_process_group("gloo")
    mesh = dist.device_mesh.init_device_mesh("cpu", (2,))
    model = fully_shard(
        torch.nn.Sequential(fully_shard(torch.nn.Linear(8, 8), mesh=mesh), torch.nn.Linear(8, 8)),
        mesh=mesh,
    )
    optimizer, inputs = torch.optim.SGD(model.parameters(), 0.1), torch.ones(2, 8)
    with torch.no_grad():
        before = model(inputs).square().mean().item()
    with tacit.torch.Site(model, optimizer, batch_size=2, **options):
        for _ in range(20):
            optimizer.zero_grad()
            model(inputs).square().mean().backward()
            optimizer.step()
    return before, model(inputs).square().mean().item()


@pytest.mark.fsdp
def test_a_sharded_model_may_be_evaluated_before_the_site_is_created(cluster):
    results = cluster.add("a", ranks=2, program="site_scripts_test.evaluate_shards_first").result()
    assert results and all(after < before / 2 for before, after in results), cluster.describe()


class Projection(torch.nn.Linear):
    def forward(self, inputs):
        return inputs @ self.weight


LOSSES = {
    "fullgraph": lambda model: torch.compile(
        lambda x: model(x).sum(), fullgraph=True, backend="eager"
    )(torch.ones(2, 4)),
    "sparse": lambda model: model(torch.ones(2, 4).to_sparse()).sum(),
    "jagged": lambda model: (
        model(torch.nested.nested_tensor([torch.ones(1, 4)] * 2, layout=torch.jagged))
        .values()
        .sum()
    ),
    "vmap": lambda model: torch.vmap(model)(torch.ones(2, 4)).sum(),
}


@pytest.mark.parametrize("kind", LOSSES)
def test_a_site_does_not_restrict_the_forward_pass(kind):
    if kind == "jagged" and torch.__version__ < "2.7":
        pytest.skip("this PyTorch cannot differentiate a product with a jagged tensor")
    model = Projection(4, 4, bias=False)
    optimizer, expected = (
        torch.optim.SGD(model.parameters(), 0.01),
        model.weight.detach() - 10 * 0.02,
    )
    with lone_site(model, optimizer):
        for _ in range(10):
            optimizer.zero_grad()
            LOSSES[kind](model).backward()
            optimizer.step()
    torch.testing.assert_close(model.weight.detach(), expected)


def test_a_schedule_receives_the_length_of_the_run(cluster):
    sites = [
        cluster.add(name, method="lupa-growing", steps=400, step_s=0.005, min_sites=2)
        for name in "ab"
    ]
    assert all(site.result() for site in sites), cluster.describe()
    assert cluster.finish(*sites)[0]["samples"] == 400 * 16


def test_a_site_keeps_its_own_tensors_off_the_default_device():
    model, loader = torch.nn.Linear(2, 2), torch.utils.data.DataLoader(range(10), 5)
    expected = values_of(model)
    with torch.device("meta"), lone_site(model, torch.optim.SGD(model.parameters())) as site:
        site.shard(loader)
        assert sorted(index for batch in loader.batch_sampler for index in batch) == list(range(10))
        with site.shared_model():
            assert values_of(model) == expected


class EagerMomentum(torch.optim.Optimizer):
    """An optimizer that creates its state only in its constructor, and not with its default
    options.
    """

    def __init__(self, params, lr=0.01, momentum=False):
        super().__init__(params, {"lr": lr, "momentum": momentum})
        (self.parameter,) = params
        if momentum:
            self.state[self.parameter]["momentum"] = torch.zeros_like(self.parameter)

    @torch.no_grad()
    def step(self):
        self.parameter -= 0.01 * self.state[self.parameter]["momentum"].lerp_(
            self.parameter.grad, 0.5
        )


def eager_momentum(parameter):
    return EagerMomentum([parameter], momentum=True)


class CustomNAdam(torch.optim.NAdam):
    pass


def resumed_nadam(parameter):
    """Return an optimizer with existing state, part of which does not start at zero."""
    optimizer, parameter.grad = CustomNAdam([parameter], 0.01), torch.ones(4)
    optimizer.step()
    return optimizer


@pytest.mark.parametrize("make_optimizer", [eager_momentum, resumed_nadam])
def test_an_optimizer_with_state_recovers_from_a_rejected_update(caplog, make_optimizer):
    model = torch.nn.ParameterList([torch.ones(4)])
    optimizer = make_optimizer(model[0])
    with lone_site(model, optimizer):
        for step in range(2000):
            model[0].grad = torch.full((4,), torch.nan if step == 3 else 1.0)
            time.sleep(0.005)
            optimizer.step()
            if model[0][0] < 0.8:
                break
    assert "It was discarded" in caplog.text and (model[0] < 0.81).all()
    assert all(value.all() for value in optimizer.state[model[0]].values())


def test_a_rejected_last_update_is_reported_and_resets_the_optimizer(caplog):
    model = torch.nn.ParameterList([torch.ones(4)])
    optimizer = torch.optim.Adam(model.parameters())
    with lone_site(model, optimizer, tacit.DiLoCo(period=10**6), steps=10):
        for step in range(10):
            model[0].grad = torch.full((4,), torch.nan if step == 9 else 1.0)
            optimizer.step()
    assert (
        "contains only 0 of 10 steps" in caplog.text
        and not optimizer.state
        and model[0].isfinite().all()
    )


def test_the_final_model_keeps_its_running_statistics(caplog):
    def step():
        model(torch.randn(4, 8)).sum().backward()
        optimizer.step()

    model = normalized_model()
    optimizer = torch.optim.SGD(model.parameters())
    with lone_site(model, optimizer, steps=1) as site:
        step()
        final = values_of(model)
        model(torch.randn(4, 8))
    assert values_of(model) == final and "has been undone" in caplog.text
    step()
    own = values_of(model)
    with site.shared_model():
        assert values_of(model) == final != own
    assert values_of(model) == own


def test_weights_that_are_loaded_for_an_evaluation_leave_no_running_statistics_behind():
    model = normalized_model()
    other = normalized_model()
    other(torch.randn(4, 8))
    own = values_of(model)
    with lone_site(model, torch.optim.SGD(model.parameters())) as site:
        with site.shared_model():
            model.load_state_dict(other.state_dict())
        assert values_of(model) == own


@pytest.mark.parametrize("base", ["auto", "local"])
def test_the_master_weights_of_a_checkpoint_match_its_model(base):
    model = torch.nn.ParameterList([torch.ones(2, dtype=torch.bfloat16)])
    optimizer = MasterSGD(model, "state")
    with lone_site(model, optimizer, tacit.Recipe(base, schedule="every(100)")) as site:
        for _ in range(2):
            model[0].grad = torch.ones_like(model[0])
            optimizer.step()
        master = optimizer.state[model[0]]["master"]
        own = master.tolist()
        with site.shared_model():
            assert master.tolist() == model[0].tolist() != own
        assert master.tolist() == own


def test_master_weights_that_differ_from_the_model_are_found_after_the_first_step():
    model = torch.nn.ParameterList([torch.ones(2, dtype=torch.bfloat16)])
    optimizer = MasterSGD(model, "state")
    master = torch.full((2,), 0.9)
    optimizer.state[model[0]]["master"] = master
    with lone_site(model, optimizer, steps=1):
        for _ in range(2):  # the second step is undone
            model[0].grad = torch.ones_like(model[0])
            optimizer.step()
    assert master.tolist() == pytest.approx([0.85, 0.85])


def train_with_two_optimizers(directory, index, **options):
    """Decrease one element of two bfloat16 parameters.

    Return their master weights and their schedulers' steps.
    """
    model = torch.nn.ModuleList(
        torch.nn.ParameterList([torch.ones(2, dtype=torch.bfloat16)]) for _ in range(2)
    )
    optimizers = [MasterSGD(part, "attributes") for part in model]
    schedulers = [
        torch.optim.lr_scheduler.LambdaLR(optimizer, lambda _: 1) for optimizer in optimizers
    ]
    with tacit.torch.Site(
        model,
        optimizers,
        tacit.LocalSGD(period=4),
        batch_size=1,
        steps=200,
        scheduler=schedulers,
        min_sites=2,
        **options,
    ) as site:
        while not site.finished:
            time.sleep(0.01)
            for parameter in model.parameters():
                parameter.grad = 0.002 * torch.eye(2, dtype=torch.bfloat16)[index]
            for stepper in (*optimizers, *schedulers):
                stepper.step()
    return [optimizer.copies[0].tolist() for optimizer in optimizers], [
        scheduler.last_epoch for scheduler in schedulers
    ]


def test_a_master_weight_is_synchronized_if_two_optimizers_share_its_parameter():
    model = torch.nn.ParameterList([torch.ones(2, dtype=torch.bfloat16)])
    optimizer = MasterSGD(model, "attributes")
    with lone_site(model, [torch.optim.SGD(model.parameters()), optimizer], steps=1):
        for _ in range(2):  # the second step is undone
            model[0].grad = torch.ones_like(model[0])
            optimizer.step()
    assert optimizer.copies[0].tolist() == pytest.approx([0.95, 0.95])


def test_several_optimizers_with_ambiguous_master_weights_are_refused():
    model = normalized_model().bfloat16()
    with pytest.raises(tacit.ConfigError, match="ambiguous"):
        lone_site(model, [MasterSGD(layer, "groups") for layer in model])


def test_a_site_synchronizes_several_optimizers_and_schedulers(cluster):
    first, second = (
        cluster.add(name, program="site_scripts_test.train_with_two_optimizers", index=index)
        for index, name in enumerate("ab")
    )
    assert first.result() and first.result() == second.result(), cluster.describe()
    ((weights, steps),) = first.result()
    assert (
        (torch.tensor(weights) < 0.99).all()
        and steps == [200, 200]
        and "undone" not in first.output
    )
