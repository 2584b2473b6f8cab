"""Tests that `auto` moves the row of a token as Adam would with the mean gradient, although the
sites' gradients differ.
"""

import pytest
import torch
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import distribute_tensor

import job
import tacit.torch
from sites import site_options
from training import rank

ROWS, STEPS, LR = 41, 60, 1e-5
METHOD = tacit.Recipe("auto", schedule="every(1)", global_codec="sparse(density=1, bits=4)")


def train_on_disjoint_tokens(is_sharded=False, **options):
    """Return how far the rows of each matrix move, in steps.

    A site pulls its own rows up, and gently pushes the others down.
    """
    torch.set_num_threads(1)
    ranks = 2 if is_sharded else 1
    if "backend" not in options:
        options |= site_options(ranks)
    model = torch.nn.Sequential(
        torch.nn.Linear(16, 20, bias=False),
        torch.nn.Embedding(ROWS, 16),
        torch.nn.Linear(16, ROWS, bias=False),
    )
    for weights in model.parameters():
        torch.nn.init.ones_(weights)
    if is_sharded:
        fully_shard(model, mesh=init_device_mesh("cpu", (ranks,)))
    optimizer = torch.optim.Adam(model.parameters(), LR)
    with tacit.torch.Site(model, optimizer, METHOD, batch_size=1, **options):
        for weights in model.parameters():
            is_own = torch.arange(len(weights)) % 2 == rank() // ranks
            gradient = torch.where(is_own, -1, 0.01)[:, None].repeat(1, 16)
            weights.grad = (
                distribute_tensor(gradient, weights.device_mesh, weights.placements)
                if is_sharded
                else gradient
            )
        for _ in range(STEPS):
            optimizer.step()
    return [
        (((p.full_tensor() if is_sharded else p).mean(1) - 1) / LR).tolist()
        for p in model.parameters()
    ]


@pytest.mark.parametrize(
    ("ranks", "options"),
    [(2, {}), (2, {"backend": "tcp"}), (4, {"is_sharded": True, "state_location": "device"})],
    ids=["host", "tcp", "fsdp"],
)
def test_a_site_that_never_sees_a_token_does_not_cancel_its_update(ranks, options):
    first, *others = job.run("row_weights_test.train_on_disjoint_tokens", ranks, **options)
    hidden, embedding, output = first
    assert all(other == first for other in others)
    assert embedding + output == pytest.approx([STEPS] * 2 * ROWS, rel=0.15)
    assert hidden == pytest.approx([0] * 20, abs=1)
