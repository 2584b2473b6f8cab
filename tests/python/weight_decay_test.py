"""Tests that `auto` applies an optimizer's decoupled weight decay with the script's strength."""

import math
import time

import pytest
import torch
import torch.distributed as dist
from torch import nn

import drop_in
from tacit.torch._replica._decay import WeightDecay
from tacit.torch._replica._replica import Replica
from training import recorded_warnings

STEPS = 150
DECAYS = {"embedding": 0.5, "matrix": 0.2, "vector": 0}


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
        halves = (one[..., :32] for one in (rows, self.matrix.weight, self.vector.weight))
        return sum((one * torch.randn_like(one)).sum() for one in halves)


def measure_decay(name):
    """Return the decay that would explain the final weights without gradients, by tensor."""
    torch.manual_seed(dist.get_rank())
    module = Model()
    model = nn.parallel.DistributedDataParallel(module)
    groups = [
        {"params": module.get_submodule(key).parameters(), "weight_decay": decay}
        for key, decay in DECAYS.items()
    ]
    optimizer = {"adamw": torch.optim.AdamW, "lion": Lion}[name](groups, lr=0.04)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS - 50)
    total_lr = 0
    for step in range(STEPS):  # the last steps let the sites send what remains
        optimizer.zero_grad()
        model().backward()
        time.sleep(0.02)
        optimizer.step()
        total_lr += optimizer.param_groups[0]["lr"]
        if step < STEPS - 50:
            scheduler.step()
    return {
        key: -math.log(module.get_submodule(key).weight[..., 32:].mean().item()) / total_lr
        for key in DECAYS
    }


@pytest.mark.parametrize(("sites", "name"), [(2, "adamw"), (8, "adamw"), (2, "lion")])
def test_the_effective_decay_is_that_of_the_script(sites, name):
    settings = {"mbit": 2 * (sites - 1)}
    first, *_ = drop_in.attempt(measure_decay, sites * [1], settings, name=name)
    assert first["result"] == pytest.approx(DECAYS, rel=0.03, abs=1e-3)


def measured_fraction(create):
    model = nn.Linear(8, 8, bias=False)
    optimizer = create(model.parameters(), lr=0.01, weight_decay=0.1)
    model(torch.ones(8)).sum().backward()
    optimizer.step()
    decay = WeightDecay(Replica(model, [optimizer]), warns=True)
    before = model.weight.clone(), torch.get_rng_state()
    with recorded_warnings() as messages:
        fractions = [decay.after_step().get("weight", 0) for _ in range(3)]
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
    if not hasattr(torch.optim, name):
        pytest.skip(f"this PyTorch has no {name}")
    create = getattr(torch.optim, name)
    measured, messages = measured_fraction(lambda *args, **kw: create(*args, **kw, **options))
    assert (measured, messages) == (pytest.approx(fraction, rel=0.01), [])


def test_a_decay_may_be_independent_of_the_learning_rate():
    assert measured_fraction(FixedDecay) == (pytest.approx(0.1, rel=0.01), [])


def test_an_unknown_decay_gets_one_warning():
    fraction, (message,) = measured_fraction(SignDecay)
    assert fraction == 0
    assert "cannot tell how SignDecay decays the weights" in message
