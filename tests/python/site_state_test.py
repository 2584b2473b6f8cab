"""Tests that the divided state of `auto` keeps each update, whatever scripts do between rounds."""

import itertools
import os
import random
import threading
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh

import job
import tacit.torch
from tacit._ffi._callbacks import Pass, PassKind, SparseTerm
from tacit.torch._device._kernels import HostKernels, TensorKernels
from tacit.torch._device._terms import Format, Term
from tacit.torch._device._update import Update
from tacit.torch._replica._checksums import checksum
from tacit.torch._replica._flat import FlatView
from tacit.torch._replica._ranks import Ranks
from tacit.torch._sites import _sharded

SIZE, CHANGED = 200_000, slice(None, None, 997)
# A message can carry all changed elements exactly, because they have one magnitude.
EXACT = tacit.Recipe(
    "auto", schedule="every(2)", rescale="none", global_codec="sparse(density=0.05)"
)


def make_model(dtype="float32"):
    torch.set_num_threads(1)
    if "RANK" in os.environ:
        dist.init_process_group("gloo")
    model = torch.nn.ParameterList([torch.ones(SIZE, dtype=getattr(torch, dtype))])
    return model, torch.optim.SGD(model.parameters(), 1 / 64)


def take_turns(directory, index, dtype, **options):
    """Decrease this site's elements in two bursts, while the other site's gradient is zero.

    Return the final values.
    """
    model, optimizer = make_model(dtype)
    model[0].grad = torch.zeros_like(model[0])
    with tacit.torch.Site(
        model, optimizer, EXACT, batch_size=2 - index, min_sites=2, **options
    ) as site:
        for turn, step in itertools.product(range(4), range(15)):
            model[0].grad[index:][CHANGED] = 2 if turn % 2 == index and step < 7 else 0
            optimizer.step()
            if step % 3 == index:
                with site.shared_model():
                    pass
    return [
        [float(bound) for bound in model[0].detach()[offset:][CHANGED].aminmax()]
        for offset in range(3)
    ]


@pytest.mark.parametrize(("dtype", "tolerance"), [("float32", 1e-3), ("bfloat16", 2e-2)])
def test_a_site_neither_loses_its_change_nor_undoes_that_of_another(cluster, dtype, tolerance):
    sites = [
        cluster.add(name, index + 1, program="site_state_test.take_turns", index=index, dtype=dtype)
        for index, name in enumerate("ab")
    ]
    first, second, untouched = cluster.results(sites)[0]
    assert first + second == pytest.approx([1 - 14 / 64] * 4, abs=tolerance) and untouched == [1, 1]


def run_random_rounds(tensors, ranks, on_device=False):
    """Train with changing formats and slices.

    Each message returns as the next mean, sometimes in a pass of its own.
    Return the checksums of the trained and of the shared model.
    """
    choices = random.Random(0)
    noise = torch.Generator().manual_seed(0)
    model = FlatView(tensors, ranks)
    size = len(model.span)
    state = _sharded.ShardedState(model, ranks, on_device, row_moments=None)
    mean = {}
    buffers = []
    for _ in range(12):
        change = 0.02 * torch.randn(size, generator=noise)
        model.write(model.span, model.read(model.span) + change)
        layout, slices = (
            choices.choice([Format(1, 7), Format(3), Format(83), Format(1023)]),
            choices.choice([1, 1, 5]),
        )
        own = (SparseTerm * slices)()
        for k, (low, high) in enumerate(
            itertools.pairwise(size * k // slices for k in range(slices + 1))
        ):
            buffers.append(torch.zeros(layout.bytes(high - low), dtype=torch.uint8))
            own[k] = SparseTerm(
                low, high - low, layout.group_size, layout.levels, 1.5, buffers[-1].data_ptr()
            )
        if len(buffers) % 3 == 0:
            state.run(PassKind.APPLY, Update.view_of(Pass(**mean)), model)
            mean = {}
        send = Pass(
            own=own, own_count=slices, factor=1, decay=1, lead=0.5, share=0.25, keep=0.5, **mean
        )
        state.run(PassKind.SEND, Update.view_of(send), model)
        mean = {"mean": own, "mean_count": slices}
    trained = list(map(whole_checksum, tensors))
    shared = torch.zeros(size)
    state.read(model.span, shared)
    state.write(model.span, shared.flip(0))
    state.load_shared(model)
    return [trained, list(map(whole_checksum, tensors)), state.checksums(model.span, 5000).tolist()]


def whole_checksum(tensor):
    return checksum(tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor)


def sharded(tensor, dim, mesh):
    if dim is None:
        return tensor
    from torch.distributed.tensor import Replicate, Shard, distribute_tensor

    return distribute_tensor(tensor, mesh, [Replicate(), Shard(dim)])


def hash_random_rounds(models, replicas=1):
    make_model()
    ranks = Ranks()
    mesh = init_device_mesh("cpu", (replicas, ranks.size // replicas))
    # A pass then takes several waves.
    _sharded.PIECE = HostKernels.piece = TensorKernels.piece = 1 << 16
    return [
        run_random_rounds(
            [sharded(torch.ones(shape, dtype=dtype), dim, mesh) for shape, dim in model],
            ranks,
            on_device,
        )
        for model in models
        for dtype, on_device in [(torch.float32, False), (torch.bfloat16, True)]
    ]


# Each tensor has a shape, and the dimension along which it is sharded.
REPLICATED = [[(2, None)], [(150_001, None)]]
SHARDED = [
    [((2, 70_000), 0)],  # the third rank has no rows
    [(5, 0), ((701, 300), 0), (300, None), ((400, 350), 1), ((7, 33_000), 0), (1, 0)],
]


@pytest.mark.parametrize(
    "models",
    [REPLICATED, pytest.param(SHARDED, marks=pytest.mark.fsdp)],
    ids=["replicated", "sharded"],
)
def test_rounds_do_not_depend_on_how_ranks_divide_the_blocks(models):
    alone = job.run("site_state_test.hash_random_rounds", 1, models=models)
    for ranks, replicas in [(2, 1), (3, 1), (4, 2)]:
        results = job.run(
            "site_state_test.hash_random_rounds", ranks, models=models, replicas=replicas
        )
        assert results == ranks * alone


def test_waves_are_planned_again_only_for_a_new_format():
    ranks = Ranks()
    model = FlatView([torch.ones(1000)], ranks)
    state = _sharded.ShardedState(model, ranks, on_device=False, row_moments=None)
    with mock.patch.object(_sharded, "plan_waves", wraps=_sharded.plan_waves) as plan:
        for layout in 3 * [Format(3)] + 3 * [Format(83)]:
            term = Term(model.span, 1, layout, torch.zeros(layout.bytes(1000), dtype=torch.uint8))
            update = Update([term], [], 1, 1, 0, 0, 0, [], range(0))
            state.run(PassKind.SEND, update, model)
            state.run(PassKind.APPLY, update, model)
    assert plan.call_count == 2


def count_collectives_of_llama_7b(group_sizes):
    """Return the bytes of rank 0's transfers, and their limit, for each round of four sites."""
    from torch.distributed.tensor import DTensor, Shard
    from torch.testing._internal.distributed.fake_pg import FakeStore

    dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=8)
    mesh = init_device_mesh("cpu", (8,))
    layer = 4 * [(4096, 4096)] + 2 * [(11008, 4096)] + [(4096, 11008)] + 2 * [(4096,)]
    tensors = [
        DTensor.from_local(torch.empty(rows // 8, *columns, device="meta"), mesh, [Shard(0)])
        for rows, *columns in [(32000, 4096), *32 * layer, (4096,), (32000, 4096)]
    ]
    sizes = []

    def count(tensor, *_, **__):
        sizes.append(tensor.nbytes)

    dist.reduce = dist.broadcast = count
    ranks = mock.Mock(rank=0, size=8, members=range(8), gather=lambda one: [one], move=count)
    torch.autocast = _sharded._staging.copy = mock.MagicMock()
    torch.Tensor.cpu = lambda tensor: tensor
    _sharded.kernels_for = lambda _: mock.Mock(piece=1 << 24)
    model = FlatView(tensors, ranks)
    model._staging = model.device
    state = _sharded.ShardedState(model, ranks, on_device=True, row_moments=None)
    rounds = []
    for layout in map(Format, group_sizes):
        data = torch.empty(layout.bytes(len(model.span)), dtype=torch.uint8, device="meta")
        term = Term(model.span, 1, layout, data)
        sizes.clear()
        state.run(PassKind.SEND, Update([term], 4 * [term], 1, 1, 0, 0, 0, [], range(0)), model)
        rounds.append((sizes.copy(), 2 * 4 * len(data) + 0.02 * 4 * len(model.span)))
    return rounds


@pytest.mark.full
@pytest.mark.fsdp
def test_a_round_of_a_sharded_7b_model_exchanges_little_within_the_site():
    group_sizes = [1023, 1023, 83, 83, 1023]  # the first round with a format also moves state
    [rounds] = job.run("site_state_test.count_collectives_of_llama_7b", 1, group_sizes=group_sizes)
    for sizes, max_bytes in rounds:
        # A few more carry the leader's call, and the sums of the moments and of the results.
        assert 0 < len(sizes) <= 40 and sum(sizes) <= max_bytes


def test_an_error_in_a_pass_leaves_usable_weights():
    def fail(piece):
        piece.model.zero_()
        raise MemoryError

    with mock.patch.object(HostKernels, "sender", return_value=fail), pytest.raises(MemoryError):
        run_random_rounds([weights := torch.ones(1000)], Ranks())
    assert (weights - 1).abs().max() < 0.2


def visit_shared_model(directory, **options):
    """Return whether each way of visiting the shared model shows it, and then restores the site's
    own.
    """

    def visit(fails=False):
        try:
            with site.shared_model():
                results.append(bool((model[0] == 1).all()))
                model.double().float()
                if fails:
                    raise OSError
        except OSError:
            pass
        results.append(torch.equal(model[0], own))

    model, optimizer = make_model()
    model[0].grad, results = torch.arange(float(SIZE)) / SIZE, []
    with tacit.torch.Site(
        model, optimizer, tacit.Recipe("auto", schedule="every(1000000)"), batch_size=1, **options
    ) as site:
        optimizer.step()
        own = model[0].detach().clone()
        visit()
        visit(fails=dist.get_rank() == 1)
        site.close()
        visit()
    return results


def test_ranks_divide_their_own_model_while_they_hold_the_shared_one(cluster):
    site = cluster.add("a", 2, program="site_state_test.visit_shared_model")
    assert site.result() == [[True] * 6] * 2, cluster.describe()


def record_threads(directory, **options):
    """Return the threads that have accessed the state."""

    def record(*arguments):
        threads.add(threading.current_thread().name)
        return part(*arguments)

    threads = set()
    part = _sharded.ShardedState._part
    _sharded.ShardedState._part = record
    model, optimizer = make_model()
    model[0].grad = torch.ones(SIZE)
    with tacit.torch.Site(model, optimizer, batch_size=1, min_sites=2, **options):
        for _ in range(20):
            optimizer.step()
    return list(threads)


def test_only_the_training_thread_accesses_the_state(cluster):
    sites = [cluster.add(name, program="site_state_test.record_threads") for name in "ab"]
    assert cluster.results(sites) == 2 * [["MainThread"]]


def test_an_alias_of_a_channels_last_weight_can_be_written_back():
    weight = torch.ones(8, 4, 1, 1).to(memory_format=torch.channels_last)
    view = FlatView([weight], None)
    view.write(view.span, view.read(view.span).add_(1))
    assert weight.eq(2).all()
