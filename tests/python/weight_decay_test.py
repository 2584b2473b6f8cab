"""Tests that `auto` applies an optimizer's decoupled weight decay with the script's strength."""

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn

import launch
from tacit.torch._replica._decay import DecayEstimator
from tacit.torch._replica._replica import ModelReplica
from training import recorded_warnings

DECAYS = {"embedding": 0.2, "matrix": 0.1, "vector": 0}
FIXED_PLAN = "auto(schedule=every(1), global_codec=sparse(density=0.1))"


class Lion(torch.optim.Optimizer):
    """Stands for a third party's optimizer."""

    def __init__(self, parameters, lr, weight_decay=0):
        super().__init__(parameters, {"lr": lr, "betas": (0.9, 0.99), "weight_decay": weight_decay})

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for weights in group["params"]:
                self.decay(weights, group["lr"], group["weight_decay"])
                mean = self.state[weights].setdefault("exp_avg", torch.zeros_like(weights))
                weights.sub_(mean.lerp(weights.grad, 0.1).sign(), alpha=group["lr"])
                mean.lerp_(weights.grad, 0.01)

    def decay(self, weights, lr, strength):
        weights.mul_(1 - lr * strength)


class FixedDecay(Lion):
    def decay(self, weights, lr, strength):
        weights.mul_(1 - strength)


class SignDecay(Lion):
    def decay(self, weights, lr, strength):
        weights.sub_(lr * strength * weights.sign())


class AdaptiveDecay(Lion):
    def decay(self, weights, lr, strength):
        group = self.param_groups[0]
        group["calls"] = group.get("calls", 0) + 1
        weights.mul_(1 - lr * strength * group["calls"])


class TaggedDecay(Lion):
    def __init__(self, parameters, **options):
        super().__init__(parameters, **options)
        self.param_groups[0]["params"][0].multiplier = 3

    def decay(self, weights, lr, strength):
        weights.mul_(1 - lr * strength * getattr(weights, "multiplier", 1))


class Model(nn.Module):
    """The first half of each tensor's last dimension has noisy gradients, and the rest none."""

    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(64, 64)
        self.matrix = nn.Linear(64, 256, bias=False)
        self.vector = nn.LayerNorm(64, bias=False)
        for weights in self.parameters():
            nn.init.ones_(weights)

    def forward(self):
        rows = self.embedding(torch.randint(64, (8,)))
        halves = (tensor[..., :32] for tensor in (rows, self.matrix.weight, self.vector.weight))
        return sum((half * torch.randn_like(half)).sum() for half in halves)


def measure_decay(name, measured_steps=300):
    """Return the decay that the weights without gradients show, by tensor."""
    torch.manual_seed(dist.get_rank())
    module = Model()
    model = nn.parallel.DistributedDataParallel(module)
    groups = [
        {"params": module.get_submodule(key).parameters(), "weight_decay": decay}
        for key, decay in DECAYS.items()
    ]
    optimizer = {"adamw": torch.optim.AdamW, "lion": Lion}[name](groups, lr=0.006)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingWarmRestarts(optimizer, 10, eta_min=0.002)

    def train(steps):
        """Return the sum of the learning rates, and the logarithms of the mean weights."""
        total_lr = 0
        for _ in range(steps):
            optimizer.zero_grad()
            model().backward()
            optimizer.step()
            total_lr += optimizer.param_groups[0]["lr"]
            scheduler.step()
        means = (module.get_submodule(key).weight[..., 32:].mean().item() for key in DECAYS)
        return total_lr, np.log(list(means))

    _, before = train(150)  # until the residuals have filled
    total_lr, after = train(measured_steps)
    return dict(zip(DECAYS, (before - after) / total_lr))


@pytest.mark.parametrize(
    ("sites", "name", "plan"),
    [
        (2, "adamw", {"bits": 1, "to": 2}),
        pytest.param(8, "adamw", None, marks=pytest.mark.full),
        (3, "lion", None),
    ],
    ids=["auto", "eight sites", "lion"],
)
def test_the_effective_decay_is_that_of_the_script(sites, name, plan):
    flags = {"method": launch.planned(plan) if plan else FIXED_PLAN, "ranks_per_site": 1}
    first, *_ = launch.attempt(measure_decay, [sites], flags, name=name)
    assert first["result"] == pytest.approx(DECAYS, rel=0.03, abs=1e-3)


@pytest.mark.parametrize("sites", [2, pytest.param(8, marks=pytest.mark.full)])
def test_the_effective_decay_of_the_default_method_is_that_of_the_script(sites):
    # The weights show the decay one to two periods late, and the period follows the machine's load.
    # A change of the period thus adds a fixed error, which is a smaller part of a longer run.
    flags = {"mbit": 3, "ranks_per_site": 1}
    first, *_ = launch.attempt(measure_decay, [sites], flags, name="adamw", measured_steps=600)
    assert first["result"] == pytest.approx(DECAYS, rel=0.03, abs=1e-3)


def decay_unequally():
    """Return weights without gradients, which only the first of two sites decays."""
    model = nn.parallel.DistributedDataParallel(Model())
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01, weight_decay=0.1)
    for _ in range(200):
        optimizer.zero_grad()
        model().backward()
        if dist.get_rank() == 1:
            model.module.matrix.weight.grad = None
        optimizer.step()
    return model.module.matrix.weight[:, 32:].unique().tolist()


def test_the_shared_model_receives_the_mean_of_different_decays():
    first, second = launch.run(decay_unequally, flags={"method": FIXED_PLAN})
    assert first == second
    assert -np.log(first) == pytest.approx(200 * 0.01 * 0.1 / 2, rel=0.03)


def measured_fraction(create):
    model = nn.Linear(8, 8, bias=False)
    optimizer = create(model.parameters(), lr=0.01, weight_decay=0.1)
    model(torch.ones(8)).sum().backward()
    optimizer.step()
    decay = DecayEstimator(ModelReplica([model], optimizer, {id(model.weight)}), warns=True)
    before = model.weight.clone(), torch.get_rng_state()
    with recorded_warnings() as messages:
        fractions = [decay.after_step().get("0.weight", 0) for _ in range(3)]
    assert all(map(torch.equal, before, (model.weight, torch.get_rng_state())))
    return fractions[-1], messages


@pytest.mark.parametrize(
    ("name", "options", "fraction"),
    [
        ("AdamW", {}, 1e-3),
        ("AdamW", {"fused": True}, 1e-3),
        ("Muon", {}, 1e-3),
        ("Adafactor", {}, 1e-3),
        ("RAdam", {"decoupled_weight_decay": True}, 1e-3),
        # These add an L2 penalty to the gradient.
        ("Adam", {}, 0),
        ("RMSprop", {}, 0),
        ("SGD", {"momentum": 0.9}, 0),
    ],
)
def test_only_decoupled_decay_is_kept_from_the_scale(name, options, fraction):
    create = getattr(torch.optim, name)
    measured, messages = measured_fraction(lambda *args, **kw: create(*args, **kw, **options))
    assert (measured, messages) == (pytest.approx(fraction, rel=0.01), [])


def test_a_decay_may_be_independent_of_the_learning_rate():
    assert measured_fraction(FixedDecay) == (pytest.approx(0.1, rel=0.01), [])


def test_a_decay_may_depend_on_attributes_of_the_parameter():
    assert measured_fraction(TaggedDecay) == (pytest.approx(3e-3, rel=0.01), [])


@pytest.mark.parametrize("kind", [SignDecay, AdaptiveDecay])
def test_an_unknown_decay_gets_one_warning(kind):
    fraction, (message,) = measured_fraction(kind)
    assert fraction == 0
    assert f"cannot tell how {kind.__name__} decays the weights" in message
