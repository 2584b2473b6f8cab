"""Compares the rounds of `auto` with the reference in docs/concepts/update-rule.md."""

import functools
import pathlib
import sys

import numpy as np
import pytest
import torch
from torch.nn.parallel import DistributedDataParallel

import launch
from reference_rule import Sites
from training import Weights, machine

sys.path.append(str(pathlib.Path(__file__).parents[1] / "golden"))
from sparse import sparse_message

SIZE = 900  # so small that tacit samples every element
ROUNDS = 12
LR = 2**-7


OPTIMIZERS = {
    "sgd": lambda tensors: torch.optim.SGD(tensors, LR),
    "momentum": lambda tensors: torch.optim.SGD(tensors, LR, 0.9),
    "groups": lambda tensors: torch.optim.SGD(
        [{"params": tensors[0]}, {"params": tensors[1], "momentum": 0.8}], LR
    ),
    "adam": lambda tensors: torch.optim.Adam(tensors, LR, eps=0.1),
}


def train(optimizer_name, steps, disagrees=False):
    """Return this site's own weights before and after each step's round, if there is one.

    If it `disagrees`, the mean update of three sites is zero, so their diversity is the largest.
    """
    torch.manual_seed(0 if disagrees else machine())
    module = Weights(*(torch.zeros(SIZE // 2) for _ in range(2)))
    model = DistributedDataParallel(module)
    optimizer = OPTIMIZERS[optimizer_name](module.tensors)
    before = []
    after = []
    update = optimizer.step.__wrapped__  # without hooks

    def recording_update(optimizer):
        update(optimizer)
        before.append(module.flat().tolist())

    step = torch.optim.Optimizer.profile_hook_step(recording_update)
    for _ in range(steps):
        noise = torch.randn(3, SIZE)
        gradient = noise[machine()] - noise.mean(0) if disagrees else module.flat() + noise[0]
        optimizer.zero_grad()
        model(*gradient.chunk(2)).backward()
        step(optimizer)
        model(*gradient.chunk(2))  # brings back the own weights
        after.append(module.flat().tolist())
    return before, after


def train_sites(method, machines, **arguments):
    """Return the result of each site's first rank."""
    ranks = launch.attempt(train, machines, {"method": method}, **arguments)
    results = launch.results_of(ranks)
    return [results[sum(machines[:index])] for index in range(len(machines))]


def sparse(rows, group_size, sites=None):
    """Each tensor begins a new block, and so does the slice of each site."""
    sites = sites or len(rows)
    cuts = sorted({SIZE // 2, *(SIZE * site // sites for site in range(1, sites))})

    def compress(row):
        return np.concatenate(
            [sparse_message(part, 1 / group_size)[1] for part in np.split(row, cuts)]
        )

    return torch.from_numpy(np.apply_along_axis(compress, -1, rows.numpy()))


def assert_follows(reference, results, steps):
    """Check each round from the sites' actual weights, so that rounding errors do not grow."""
    before, after = torch.tensor(results).permute(1, 2, 0, 3)[:, steps]
    assert len(before) == ROUNDS
    for trained, actual in zip(before, after):
        expected = reference.round(trained)
        bfloat16_error = 2**-8
        torch.testing.assert_close(
            actual - reference.a, expected - reference.a, rtol=bfloat16_error, atol=1e-6
        )
        reference.x0 = actual


def check_rounds(optimizer_name, period, group_size, machines, device="cpu"):
    keys = {"schedule": f"every({period})", "global_codec": f"sparse(density={1 / group_size})"}
    method = launch.recipe("auto", **keys, delay=period, rescale="none")
    arguments = {"optimizer_name": optimizer_name, "steps": ROUNDS * period, "device": device}
    results = train_sites(method, machines, **arguments)
    parts = torch.tensor(machines) / sum(machines)
    compress = functools.partial(sparse, group_size=group_size)
    reference = Sites(torch.zeros(SIZE), parts, period, group_size, compress)
    assert_follows(reference, results, slice(period - 1, None, period))


@pytest.mark.parametrize(
    ("optimizer_name", "period", "group_size", "machines"),
    [
        ("momentum", 1, 50, [1, 1]),
        ("adam", 2, 10, [1, 1, 1]),
        ("groups", 3, 10, [1, 2, 3]),
        ("sgd", 4, 1, [1, 1]),
    ],
)
def test_rounds_follow_the_reference(optimizer_name, period, group_size, machines):
    check_rounds(optimizer_name, period, group_size, machines)


class DiverseSites(Sites):
    def round(self, x):
        return super().round(x, diversity=len(x) if self.q.any() else 1)


def test_sites_that_disagree_keep_none_of_their_drift():
    method = launch.recipe("auto", schedule="every(1)", global_codec="sparse(density=0.1)")
    results = train_sites(method, [1, 1, 1], optimizer_name="sgd", steps=ROUNDS, disagrees=True)
    compress = functools.partial(sparse, group_size=10)
    reference = DiverseSites(torch.zeros(SIZE), torch.ones(3) / 3, 1, 10, compress)
    assert_follows(reference, results, slice(None))


class ScatteringSites(Sites):
    """Three sites that compress the mean again, and apply it a round later."""

    def __init__(self, period):
        compress = functools.partial(sparse, group_size=1, sites=3)
        super().__init__(torch.zeros(SIZE), torch.ones(3) / 3, period, 1, compress)
        self.lookahead *= 2
        self.mean_residual, self.sent_mean = torch.zeros(2, SIZE)

    def mean(self, messages):
        arrived = self.sent_mean
        total = self.mean_residual + super().mean(messages)
        self.sent_mean = self.sparse(total)
        self.mean_residual = total - self.sent_mean
        return arrived


def train_with_plan(sites, **plan):
    method = launch.planned({"to": 2, "bits": 3, **plan}, rescale="none")
    return train_sites(method, sites * [1], optimizer_name="momentum", steps=2 * ROUNDS)


def test_a_reduce_scatter_follows_the_reference():
    results = train_with_plan(sites=3, scatters=True, overlaps=True)
    assert_follows(ScatteringSites(period=2), results, slice(0, None, 2))


class BlockingSites(Sites):
    """Two sites that apply the mean at once, and continue from the shared model."""

    def __init__(self, period):
        compress = functools.partial(sparse, group_size=1)
        super().__init__(torch.zeros(SIZE), torch.ones(2) / 2, period, 1, compress)

    def round(self, x):
        super().round(x)
        return (self.a + self.mean(self.q)).expand_as(x)


def test_blocking_rounds_follow_the_reference():
    results = train_with_plan(sites=2, scatters=False, overlaps=False)
    assert_follows(BlockingSites(period=2), results, slice(0, None, 2))
