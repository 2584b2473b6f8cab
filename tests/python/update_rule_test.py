"""Compares the rounds of `auto` with the reference in docs/concepts/update-rule.md."""

import functools
import json
import pathlib
import sys

import numpy as np
import pytest
import torch

import job
import tacit.torch
from reference_rule import Sites
from sites import site_options
from training import rank

sys.path.append(str(pathlib.Path(__file__).parents[1] / "golden"))
from sparse import sparse_message

SIZE = 900  # so small that tacit samples every element
ROUNDS = 12
LR = 2**-7


def make_script(optimizer_name):
    model = torch.nn.ParameterList(torch.zeros(SIZE // 2) for _ in range(2))
    first, second = model
    optimizers = {
        "sgd": [torch.optim.SGD([first, second], LR)],
        "momentum": [torch.optim.SGD([first, second], LR, 0.9)],
        "groups": [torch.optim.SGD([{"params": first}, {"params": second, "momentum": 0.8}], LR)],
        "several": [torch.optim.SGD([first], LR, 0.9), torch.optim.Adam([second], LR, eps=0.1)],
    }
    return model, optimizers[optimizer_name]


def train(optimizer_name, method, steps, batch_sizes, **options):
    """Return this site's weights before and after each step's round, if there is one."""
    torch.manual_seed(rank())
    model, optimizers = make_script(optimizer_name)
    before = []
    after = []
    optimizers[-1].register_step_post_hook(lambda *_: before.append(torch.cat([*model]).tolist()))
    recipe = tacit.Recipe("auto", rescale="none", **method)
    if "backend" not in options:
        options |= site_options()
    with tacit.torch.Site(model, optimizers, recipe, batch_size=batch_sizes[rank()], **options):
        for _ in range(steps):
            for weights in model:
                weights.grad = weights.detach() + torch.randn_like(weights)
            for optimizer in optimizers:
                optimizer.step()
            after.append(torch.cat([*model]).tolist())
    return before, after


def sparse(rows, group_size):
    decoded = [sparse_message(row, 1 / group_size, bits=2)[1] for row in rows.numpy()]
    return torch.from_numpy(np.stack(decoded))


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


@pytest.mark.parametrize(
    ("optimizer_name", "period", "group_size", "batch_sizes", "options"),
    [
        ("momentum", 1, 50, [8, 8], {}),
        ("several", 2, 10, [8, 8, 8], {"state_location": "device"}),
        ("groups", 3, 10, [1, 2, 5], {"backend": "tcp"}),
        ("sgd", 4, 1, [8, 8], {"backend": "tcp"}),
    ],
)
def test_rounds_follow_the_reference(optimizer_name, period, group_size, batch_sizes, options):
    codec = f"sparse(density={1 / group_size})"
    results = job.run(
        "update_rule_test.train",
        len(batch_sizes),
        optimizer_name=optimizer_name,
        method={"schedule": f"every({period})", "delay": period, "global_codec": codec},
        steps=ROUNDS * period,
        batch_sizes=batch_sizes,
        **options,
    )
    parts = torch.tensor(batch_sizes) / sum(batch_sizes)
    compress = functools.partial(sparse, group_size=group_size)
    reference = Sites(torch.zeros(SIZE), parts, period, group_size, compress)
    assert_follows(reference, results, slice(period - 1, None, period))


def train_apart(**options):
    """Like `train`, with updates whose mean is zero, so that their diversity is the largest."""
    model, (optimizer,) = make_script("sgd")
    before = []
    after = []
    optimizer.register_step_post_hook(lambda *_: before.append(torch.cat([*model]).tolist()))
    recipe = tacit.Recipe("auto", schedule="every(1)", global_codec="sparse(density=0.1)")
    noise = torch.Generator().manual_seed(0)
    with tacit.torch.Site(model, optimizer, recipe, batch_size=8, **options | site_options()):
        for _ in range(ROUNDS):
            for weights in model:
                gradients = torch.randn(3, len(weights), generator=noise)
                weights.grad = gradients[rank()] - gradients.mean(0)
            optimizer.step()
            after.append(torch.cat([*model]).tolist())
    return before, after


class DiverseSites(Sites):
    def round(self, x):
        return super().round(x, diversity=len(x) if self.q.any() else 1)


@pytest.mark.parametrize("state_location", ["host", "device"])
def test_sites_that_disagree_keep_none_of_their_drift(state_location):
    results = job.run("update_rule_test.train_apart", 3, state_location=state_location)
    compress = functools.partial(sparse, group_size=10)
    reference = DiverseSites(torch.zeros(SIZE), torch.ones(3) / 3, 1, 10, compress)
    assert_follows(reference, results, slice(None))


class ScatteringSites(Sites):
    """Three sites that compress the mean again, and apply it a round later."""

    def __init__(self, period):
        def compress_slices(values):
            return sparse(values.view(-1, SIZE // 3), 1).view_as(values)

        super().__init__(torch.zeros(SIZE), torch.ones(3) / 3, period, 1, compress_slices)
        self.lookahead *= 2
        self.mean_residual, self.sent_mean = torch.zeros(2, SIZE)

    def mean(self, messages):
        arrived = self.sent_mean
        total = self.mean_residual + super().mean(messages)
        self.sent_mean = self.sparse(total)
        self.mean_residual = total - self.sent_mean
        return arrived


def train_with_plan(directory, ranks, **flags):
    plans = directory / "run.jsonl"
    plan = {"type": "period", "step": 0, "to": 2, "bits": 3, **flags}
    plans.write_text(json.dumps(plan))
    return job.run(
        "update_rule_test.train",
        ranks,
        optimizer_name="momentum",
        method={"schedule": f'auto(replay="{plans}")'},
        steps=2 * ROUNDS,
        batch_sizes=ranks * [8],
        backend="tcp",
    )


def test_a_reduce_scatter_follows_the_reference(tmp_path):
    results = train_with_plan(tmp_path, ranks=3, scatters=True, overlaps=True)
    assert_follows(ScatteringSites(period=2), results, slice(0, None, 2))


class BlockingSites(Sites):
    """Two sites that apply the mean at once, and continue from the shared model."""

    def __init__(self, period):
        compress = functools.partial(sparse, group_size=1)
        super().__init__(torch.zeros(SIZE), torch.ones(2) / 2, period, 1, compress)

    def round(self, x):
        super().round(x)
        return (self.a + self.mean(self.q)).expand_as(x)


def test_blocking_rounds_follow_the_reference(tmp_path):
    results = train_with_plan(tmp_path, ranks=2, scatters=False, overlaps=False)
    assert_follows(BlockingSites(period=2), results, slice(0, None, 2))
