"""Tests that `auto` restores the length of updates if the script normalizes or clips gradients."""

import contextlib
import pickle
import random
import types

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import launch
from tacit.torch._replica._decay import DecayEstimator
from tacit.torch._replica._optimizers import is_adaptive
from tacit.torch._replica._replica import ModelReplica
from training import recorded_warnings


class Momentum(torch.optim.Optimizer):
    """Stands for a third party's SGD. Its options do not reveal what `direction` does."""

    def __init__(self, parameters, lr, weight_decay=0):
        super().__init__(parameters, {"lr": lr, "weight_decay": weight_decay})

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for weights in group["params"]:
                gradient = weights.grad.add(weights, alpha=group["weight_decay"])
                velocity = self.state[weights].setdefault("velocity", torch.zeros_like(weights))
                velocity.mul_(0.9).add_(self.direction(weights, gradient))
                weights.sub_(velocity, alpha=group["lr"])

    def direction(self, weights, gradient):
        return gradient


class Lars(Momentum):
    def direction(self, weights, gradient):
        return gradient * (0.001 * weights.norm() / gradient.norm() if weights.dim() > 1 else 1)


class SignDescent(Momentum):
    def direction(self, weights, gradient):
        return gradient.sign()


class Clipping(Momentum):
    def direction(self, weights, gradient):
        return gradient / gradient.norm().clamp(min=1)


class SgdWithEps(Momentum):
    def __init__(self, parameters, **options):
        super().__init__([group | {"eps": 1e-8} for group in parameters], **options)


class NeedsClosure(Momentum):
    def step(self, closure):
        closure()


def create_replica(kind, **options):
    model = torch.nn.Linear(8, 8)
    optimizer = kind([{"params": model.bias}, {"params": model.weight}], **options)
    model(torch.ones(8)).sum().backward()
    return ModelReplica([model], optimizer, set(map(id, model.parameters())))


@pytest.mark.parametrize("weight_decay", [0, 0.1])
@pytest.mark.parametrize(
    ("kind", "expected"),
    [
        (Lars, True),
        (SignDescent, True),
        (torch.optim.Adam, True),
        (torch.optim.RMSprop, True),
        (torch.optim.Adadelta, True),
        (torch.optim.Adafactor, True),
        (SgdWithEps, False),
        (torch.optim.SGD, False),
        (torch.optim.ASGD, False),
        (Momentum, False),
        (Clipping, False),
        (NeedsClosure, False),
    ],
)
def test_an_optimizer_is_adaptive_if_it_normalizes_gradients(kind, expected, weight_decay):
    replica = create_replica(kind, lr=0.0, weight_decay=weight_decay)  # as in a warm-up
    assert is_adaptive(replica) == expected
    assert not replica.optimizer.state
    assert {group["lr"] for group in replica.optimizer.param_groups} == {0}


class LarsWithHelper(Lars):
    def step(self):
        self.helper.steps += 1
        torch.rand(1, generator=self.helper.generator)
        random.random()
        for weights in filter(torch.is_tensor, self.helper.weights):
            weights.data.zero_()
        super().step()


def test_the_probe_leaves_an_optimizers_helpers_alone():
    replica = create_replica(LarsWithHelper, lr=0.1)
    weights = list(replica.parameters.values())
    helper = types.SimpleNamespace(steps=0, generator=torch.Generator(), weights=weights)
    replica.optimizer.helper = helper

    def state():
        return helper.steps, helper.generator.get_state().tolist(), random.getstate()

    before = state()
    assert is_adaptive(replica)
    assert state() == before and all(tensor.all() for tensor in weights)


def test_the_decay_of_lars_is_part_of_its_gradient():
    decay = DecayEstimator(create_replica(Lars, lr=0.3, weight_decay=1e-4), warns=True)
    with recorded_warnings() as messages:
        assert not any(decay.after_step().values())
    assert not messages


def drift_with_lars():
    """Return how far the weights move along a weak gradient, under each site's own noise."""
    torch.manual_seed(dist.get_rank())
    module = torch.nn.Linear(4096, 1, bias=False)
    torch.nn.init.ones_(module.weight)
    model = DistributedDataParallel(module)
    optimizer = Lars(model.parameters(), lr=0.1)
    for _ in range(100):
        optimizer.zero_grad()
        model(0.1 + torch.randn(4096)).backward()
        optimizer.step()
    return 1 - module.weight.mean().item()


def test_lars_moves_as_far_as_with_averaged_gradients():
    sparse = launch.recipe("auto", schedule="every(1)", global_codec="sparse(density=0.1)")
    actual, expected = (
        launch.results_of(launch.attempt(drift_with_lars, [1, 1, 1], {"method": method}))[0]
        for method in (sparse, "parallel")
    )
    assert actual == pytest.approx(expected, rel=0.2)  # unscaled updates fall short by over 40%


class LayerLimit:
    """Stands for LARC, which limits a gradient to a fraction of its tensor's norm."""

    def __init__(self, optimizer, trust_coefficient):
        self.optim = optimizer
        self.trust_coefficient = trust_coefficient

    def step(self):
        for weights in self.optim.param_groups[0]["params"]:
            limit = self.trust_coefficient * weights.detach().norm()
            weights.grad *= (limit / weights.grad.norm()).clamp(max=1)
        self.optim.step()


def drift_with_clipping(kind, noise=1, momentum=0.9):
    """Like `drift_with_lars`, with SGD and a limit that every step reaches."""
    torch.manual_seed(dist.get_rank())
    module = torch.nn.Linear(4096, 1, bias=False)
    torch.nn.init.ones_(module.weight)
    model = DistributedDataParallel(module)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=momentum)
    stepper = LayerLimit(optimizer, 0.02) if kind == "larc" else optimizer
    utils = torch.nn.utils
    for _ in range(100):
        optimizer.zero_grad()
        with model.no_sync() if kind == "before the all-reduce" else contextlib.nullcontext():
            model(0.1 + noise * torch.randn(4096)).backward()
        match kind:
            case "norm":
                utils.clip_grad_norm_(model.parameters(), max_norm="1e0")  # as YAML reads it
            case "given norm":
                utils.clip_grads_with_norm_(module.weight, 1, module.weight.grad.norm())
            case "value":
                utils.clip_grad_value_(model.parameters(), 0.02)
            case "before the all-reduce":
                utils.clip_grad_norm_(model.parameters(), 1)
                model(torch.zeros(4096)).backward()
        stepper.step()
    assert kind != "larc" or stepper.trust_coefficient == 0.02
    return 1 - module.weight.mean().item()


def drift_relative_to_ddp(machines, **arguments):
    actual, expected = (
        launch.results_of(launch.attempt(drift_with_clipping, machines, flags, **arguments))[0]
        for flags in (launch.sparse(), {"method": "parallel"})
    )
    return actual / expected


@pytest.mark.parametrize(
    ("kind", "machines"),
    [
        ("norm", [1, 1, 1]),
        ("norm", [2, 2]),
        ("given norm", [1, 1, 1]),
        ("value", [1, 1, 1]),
        ("larc", [1, 1, 1]),
        ("before the all-reduce", [1, 1, 1]),
    ],
)
def test_clipped_sgd_moves_as_far_as_with_averaged_gradients(kind, machines):
    # A wrong limit is off by 28% or more.
    assert drift_relative_to_ddp(machines, kind=kind) == pytest.approx(1, rel=0.15)


def test_the_limit_is_not_raised_if_the_sites_gradients_agree():
    drift = drift_relative_to_ddp([1, 1, 1], kind="norm", noise=0.01, momentum=0)
    assert drift == pytest.approx(1, rel=0.15)


def clipped_norms(optimizer_name, is_compiled):
    model = DistributedDataParallel(torch.nn.Linear(4096, 1))
    optimizer = getattr(torch.optim, optimizer_name)(model.parameters())
    parameters = list(model.parameters())
    utils = torch.nn.utils
    for function in (utils.clip_grad_norm_, utils.clip_grads_with_norm_, utils.clip_grad_value_):
        assert pickle.loads(pickle.dumps(function)) is function

    def clip():
        utils.clip_grad_norm_(parameters, 1)

    if is_compiled:
        clip = torch.compile(clip, backend="eager", fullgraph=True)
    torch.manual_seed(dist.get_rank())
    norms = []
    for _ in range(10):
        optimizer.zero_grad()
        model(torch.randn(4096)).backward()
        clip()
        norms.append(utils.get_total_norm([p.grad for p in parameters]).item())
        optimizer.step()
    return norms


@pytest.mark.parametrize(("optimizer_name", "is_compiled"), [("Adam", False), ("SGD", True)])
def test_adam_and_compiled_clipping_keep_the_limit(optimizer_name, is_compiled):
    arguments = {"optimizer_name": optimizer_name, "is_compiled": is_compiled}
    for norms in launch.run(clipped_norms, flags=launch.sparse(), **arguments):
        assert norms == pytest.approx(10 * [1], rel=1e-4)


class CollectiveLars(Lars):
    """Logs a figure of the model on rank 0, which a copy of the optimizer cannot do."""

    def step(self):
        if dist.get_rank() == 0:
            self.norms = [weights.norm() for weights in self.model.parameters()]
        dist.all_reduce(torch.ones(1))
        super().step()


def train_with_a_collective_optimizer(options):
    model = DistributedDataParallel(torch.nn.Linear(64, 64))
    optimizer = CollectiveLars(model.parameters(), lr=0.1, weight_decay=0.1)
    optimizer.model = model
    optimizer.param_groups[0].update(options)
    for _ in range(20):
        optimizer.zero_grad()
        model(torch.randn(64)).sum().backward()
        optimizer.step()


@pytest.mark.parametrize("options", [{}, {"betas": (0.9, 0.99)}], ids=["like SGD", "like Adam"])
@pytest.mark.parametrize("machines", [[1, 1], [2, 2]], ids=["one rank", "two ranks"])
def test_a_probe_that_fails_on_only_one_rank_is_explained(machines, options):
    method = launch.recipe("auto", schedule="every(1)", global_codec="sparse(density=0.1)")
    ranks = launch.attempt(
        train_with_a_collective_optimizer, machines, {"method": method}, options=options
    )
    assert all("copy of the optimizer" in rank["error"] for rank in ranks)
    assert any("ConfigError" in rank["traceback"] for rank in ranks)  # so the job does not restart
