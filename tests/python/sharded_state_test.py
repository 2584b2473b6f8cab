"""Tests that the divided state of `auto` keeps each update, whatever scripts do between rounds."""

import itertools
import random
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel

import job
import launch
import tacit.torch
from tacit._ffi._callbacks import Pass, PassKind, SparseTerm
from tacit.torch._device._kernels import HostKernels, TensorKernels
from tacit.torch._device._terms import Format, Term
from tacit.torch._device._update import Update
from tacit.torch._replica import _checksums
from tacit.torch._replica._checksums import checksum
from tacit.torch._replica._flat import FlatView
from tacit.torch._replica._ranks import Ranks
from tacit.torch._sync import _padding, _sharded
from training import Weights, lone_rank, machine, take_step

SIZE, CHANGED = 200_000, slice(None, None, 997)
# A message can carry all changed elements exactly, because they have one magnitude.
EXACT = launch.recipe(
    "auto", schedule="every(2)", rescale="none", global_codec="sparse(density=0.05)"
)


def take_turns(dtype):
    """Decrease this site's elements in two bursts, while the other site's gradient is zero.

    Return the ranges of the final values.
    """
    module = Weights(torch.ones(SIZE, dtype=getattr(torch, dtype)))
    model = DistributedDataParallel(module)
    optimizer = torch.optim.SGD(model.parameters(), 1 / 64)
    for turn, step in itertools.product(range(4), range(15)):
        gradient = torch.zeros(SIZE)
        if turn % 2 == machine() and step < 7:
            gradient[machine() :][CHANGED] = (3, 1.5)[machine()]  # the inverse of the site's weight
        take_step(model, optimizer, gradient)
        if step % 3 == 0:
            with tacit.torch.averaged_model():
                pass
    with tacit.torch.averaged_model():
        return [list(map(float, module.flat()[first:][CHANGED].aminmax())) for first in range(3)]


@pytest.mark.parametrize(("dtype", "tolerance"), [("float32", 1e-3), ("bfloat16", 2e-2)])
def test_a_site_neither_loses_its_change_nor_undoes_that_of_another(dtype, tolerance):
    (first, second, untouched), *_ = launch.run(take_turns, (1, 2), {"method": EXACT}, dtype=dtype)
    assert first + second == pytest.approx([1 - 14 / 64] * 4, abs=tolerance)
    assert untouched == [1, 1]


def train_with_gaps():
    """Return the models with padding, with a tensor of zeros in its place, and with neither."""
    models = []
    for gaps, max_tiny_size in ([], 32), ([torch.zeros(SIZE // 100)], 0), ([], 0):
        _padding._MAX_TINY_SIZE = max_tiny_size
        torch.manual_seed(machine())
        module = Weights(torch.zeros(2), *gaps, torch.zeros(SIZE - 2))
        model = DistributedDataParallel(module)
        optimizer = torch.optim.SGD(model.parameters())
        for _ in range(6):
            take_step(model, optimizer, 100 * torch.randn(2), *gaps, torch.randn(SIZE - 2))
        models.append([checksum(module.tensors[index]) for index in (0, -1)])
    return models


def test_the_padding_of_a_tiny_tensor_equals_parameters_that_stay_zero():
    padded, explicit, dense = launch.attempt(train_with_gaps, flags={"method": EXACT})[0]["result"]
    assert padded == explicit != dense


def run_random_rounds(tensors, ranks, on_device=False):
    """Train with changing formats and slices.

    Each message returns as the next mean, sometimes in a pass of its own.
    Return the checksums of the shared model and of the own weights.
    """
    choices = random.Random(0)
    noise = torch.Generator().manual_seed(0)
    model = FlatView(tensors, ranks)
    size = len(model.span)
    state = _sharded.ShardedState(model, ranks, on_device, row_moments=None)
    mean = {}
    buffers = []
    for _ in range(12):
        state.local.show_own(model)
        change = 0.02 * torch.randn(size, generator=noise)
        model.write(model.span, model.read(model.span) + change)
        layout, slices = (
            choices.choice([Format(1), Format(3), Format(83), Format(1023)]),
            choices.choice([1, 1, 5]),
        )
        own = (SparseTerm * slices)()
        for k, (low, high) in enumerate(
            itertools.pairwise(size * k // slices for k in range(slices + 1))
        ):
            buffers.append(torch.zeros(layout.bytes(high - low), dtype=torch.uint8))
            own[k] = SparseTerm(low, high - low, layout.group_size, 1.5, buffers[-1].data_ptr())
        if len(buffers) % 3 == 0:
            state.run(PassKind.APPLY, Update.view_of(Pass(**mean)), model)
            mean = {}
        send = Pass(
            own=own, own_count=slices, factor=1, decay=1, lead=0.5, share=0.25, keep=0.5, **mean
        )
        state.run(PassKind.SEND, Update.view_of(send), model)
        mean = {"mean": own, "mean_count": slices}
    shared = list(map(whole_checksum, tensors))
    state.local.show_own(model)
    return [shared, list(map(whole_checksum, tensors)), state.checksum(model, model.span[1:])]


def whole_checksum(tensor):
    return checksum(tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor)


def sharded(tensor, dim, mesh):
    if dim is None:
        return tensor
    from torch.distributed.tensor import Replicate, Shard, distribute_tensor

    return distribute_tensor(tensor, mesh, [Replicate(), Shard(dim)])


def hash_random_rounds(models, replicas=1):
    dist.init_process_group("gloo")
    ranks = Ranks([list(range(dist.get_world_size()))], job.TIMEOUT_S)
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
    [REPLICATED, SHARDED],
    ids=["replicated", "sharded"],
)
@pytest.mark.parametrize(
    "meshes",
    [[(3, 1)], pytest.param([(2, 1), (4, 2)], marks=pytest.mark.full)],
    ids=["odd", "even"],
)
def test_rounds_do_not_depend_on_how_ranks_divide_the_blocks(models, meshes):
    alone = job.run(hash_random_rounds, 1, models=models)
    for ranks, replicas in meshes:
        results = job.run(hash_random_rounds, ranks, models=models, replicas=replicas)
        assert results == ranks * alone


def test_waves_are_planned_again_only_for_a_new_format():
    ranks = lone_rank()
    model = FlatView([torch.ones(1000)], ranks)
    state = _sharded.ShardedState(model, ranks, on_device=False, row_moments=None)
    with mock.patch.object(_sharded, "plan_waves", wraps=_sharded.plan_waves) as plan:
        for layout in 3 * [Format(3)] + 3 * [Format(83)]:
            term = Term(model.span, 1, layout, torch.zeros(layout.bytes(1000), dtype=torch.uint8))
            update = Update([term], [], 1, 1, 0, 0, 0, [], range(0))
            state.run(PassKind.SEND, update, model)
            state.run(PassKind.APPLY, update, model)
    assert plan.call_count == 3  # one is for the passes without a message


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
    _sharded.kernels_for = lambda _: mock.Mock(
        piece=1 << 24, large_tensor=TensorKernels.large_tensor
    )
    model = FlatView(tensors, ranks)
    model._staging = model.device
    state = _sharded.ShardedState(model, ranks, on_device=True, row_moments=None)
    rounds = []
    for layout in map(Format, group_sizes):
        data = torch.empty(layout.bytes(len(model.span)), dtype=torch.uint8, device="meta")
        term = Term(model.span, 1, layout, data)
        sizes.clear()
        state.local.holding = _sharded.Holding.OWN  # as after a forward pass
        state.run(PassKind.SEND, Update([term], 4 * [term], 1, 1, 0, 0, 0, [], range(0)), model)
        rounds.append((sizes.copy(), 2 * 4 * len(data) + 0.02 * 4 * len(model.span)))
    return rounds


@pytest.mark.full
def test_a_round_of_a_sharded_7b_model_exchanges_little_within_the_site():
    group_sizes = [1023, 1023, 83, 83, 1023]  # the first round with a format also moves state
    [rounds] = job.run(count_collectives_of_llama_7b, 1, group_sizes=group_sizes)
    for sizes, max_bytes in rounds:
        # A few more carry the leader's call, and the sums of the moments and of the results.
        assert 0 < len(sizes) <= 40 and sum(sizes) <= max_bytes


def fail_in_a_pass():
    def fail(piece):
        piece.model.zero_()
        raise MemoryError

    model = DistributedDataParallel(Weights(torch.ones(1000)))
    with mock.patch.object(HostKernels, "sender", return_value=fail), pytest.raises(tacit.Error):
        take_step(model, torch.optim.SGD(model.parameters()), torch.ones(1000))
    assert model.module.flat().eq(1).all()
    raise ValueError("the weights are usable")


def test_an_error_in_a_pass_leaves_usable_weights():
    for one in launch.attempt(fail_in_a_pass, flags=launch.sparse()):
        assert one["error"] == "the weights are usable"


def test_an_alias_of_a_channels_last_weight_can_be_written_back():
    weight = torch.ones(8, 4, 1, 1).to(memory_format=torch.channels_last)
    view = FlatView([weight], None)
    view.write(view.span, view.read(view.span).add_(1))
    assert weight.eq(2).all()


@pytest.mark.parametrize("first", [0, 7_000_000_000])
@pytest.mark.parametrize("is_cpu", [True, False], ids=["host", "device"])
def test_the_checksum_of_a_model_follows_its_definition(first, is_cpu, monkeypatch):
    monkeypatch.setattr(_checksums, "_DEVICE_PIECE", 3000)
    span = range(first + 2000, first + 18_500)
    bits = random.Random(0).choices(range(-(2**31), 2**31), k=len(span))
    total = torch.zeros(1, dtype=torch.int64)
    values = torch.tensor(bits, dtype=torch.int32).view(torch.float32)
    monkeypatch.setattr(torch.Tensor, "is_cpu", is_cpu, raising=False)
    _checksums.add_model_checksum(total, span, values)
    expected = sum((2 * index + 1) * word for index, word in zip(span, bits))
    assert int(total) % 2**64 == expected % 2**64
