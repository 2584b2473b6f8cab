"""Tests that the divided state of `auto` keeps each update, whatever scripts do between rounds."""

import contextlib
import itertools
import os
import pathlib
import random
import threading
import time
from unittest import mock

import pytest
import torch
import torch.distributed as dist

import job
import tacit.torch
from sites import wait_until
from tacit._ffi._callbacks import Pass, PassKind, SparseTerm
from tacit.torch._device._kernels import HostKernels
from tacit.torch._device._terms import Format
from tacit.torch._replica._flat import FlatView
from tacit.torch._replica._ranks import Ranks
from tacit.torch._sites import _sharded, _thread
from tacit.torch._sites._state import Offer

SIZE, CHANGED = 200_000, slice(None, None, 997)
# A message can carry all changed elements exactly, because they have one magnitude.
EXACT = tacit.Recipe(
    "auto", schedule="every(2)", rescale="none", global_codec="sparse(density=0.05, error_decay=1)"
)


def make_model(dtype="float32"):
    torch.set_num_threads(1)
    if "RANK" in os.environ:
        dist.init_process_group("gloo")
    model = torch.nn.ParameterList([torch.ones(SIZE, dtype=getattr(torch, dtype))])
    return model, torch.optim.SGD(model.parameters(), 1 / 64)


def take_turns(directory, index, dtype, max_missed_rounds, **options):
    """Decrease this site's elements in two bursts, while the other site's script is busy.

    Return the final values.
    """
    model, optimizer = make_model(dtype)
    _sharded._MAX_MISSED_ROUNDS = max_missed_rounds
    model[0].grad, root = torch.zeros_like(model[0]), pathlib.Path(directory).parent
    model[0].grad[index:][CHANGED] = 1
    with tacit.torch.Site(model, optimizer, EXACT, batch_size=1, min_sites=2, **options) as site:
        for turn in (index, index + 2):
            wait_until(lambda turn=turn: turn == 0 or (root / f"turn-{turn - 1}").exists(), 60)
            for _ in range(7):
                time.sleep(0.02)
                optimizer.step()
            # The last steps of both sites must not share a round, which would average them.
            if turn >= 2:
                model[0].grad.zero_()
                for _ in range(20):
                    time.sleep(0.02)
                    optimizer.step()
            if site._driver._thread is None:
                continue
            for _ in range(6):  # lets the last round of this turn complete
                offered_s = site._driver._thread._offered_s
                wait_until(
                    lambda offered_s=offered_s: site._driver._thread._offered_s > offered_s, 60
                )
            (root / f"turn-{turn}").touch()
        wait_until((root / "turn-3").exists, 60)
    return [
        [float(bound) for bound in model[0].detach()[offset:][CHANGED].aminmax()]
        for offset in range(3)
    ]


@pytest.mark.parametrize(
    ("dtype", "tolerance", "limit"),
    [("float32", 1e-3, 200), ("float32", 1e-3, 1), ("bfloat16", 2e-2, 200)],
)
def test_a_busy_script_neither_loses_its_change_nor_undoes_the_rounds_that_it_missed(
    cluster, dtype, tolerance, limit
):
    sites = [
        cluster.add(
            name,
            ranks=index + 1,
            program="site_state_test.take_turns",
            index=index,
            dtype=dtype,
            max_missed_rounds=limit,
        )
        for index, name in enumerate("ab")
    ]
    assert all(site.result() for site in sites), cluster.describe()
    first, second, untouched = sites[0].result()[0]
    assert first + second == pytest.approx([1 - 14 / 64] * 4, abs=tolerance) and untouched == [1, 1]


def run_random_rounds(weights, ranks):
    """Train with changing formats and slices.

    Each message returns as the next mean, sometimes while the script is busy.
    """
    choices, noise, model = (
        random.Random(0),
        torch.Generator().manual_seed(0),
        FlatView([weights], ranks),
    )
    state, mean, buffers = (
        _sharded.ShardedState(model, ranks, 0, on_device=False, row_moments=None),
        {},
        [],
    )
    for _ in range(12):
        weights += 0.02 * torch.randn(len(weights), generator=noise)
        layout, slices = (
            choices.choice([Format(1, 7), Format(3), Format(83), Format(1023)]),
            choices.choice([1, 1, 5]),
        )
        own = (SparseTerm * slices)()
        for k, (low, high) in enumerate(
            itertools.pairwise(len(weights) * k // slices for k in range(slices + 1))
        ):
            buffers.append(torch.zeros(layout.bytes(high - low), dtype=torch.uint8))
            own[k] = SparseTerm(
                low, high - low, layout.group_size, layout.levels, 1.5, buffers[-1].data_ptr()
            )
        if ranks.rank == 0:
            if len(buffers) % 3 == 0:
                state.run(Pass(PassKind.APPLY, **mean))
                mean = {}
            state.next_send = Pass(
                own=own, own_count=slices, factor=1, decay=0.99, share=0.15, lead=0.5, **mean
            )
        state.exchange(model, Offer(gives=True))
        mean = {"mean": own, "mean_count": slices}
    state.followers.stop()
    return weights


def hash_random_rounds():
    make_model()
    ranks, cases = Ranks(), itertools.product((2, 150_001), (torch.float32, torch.bfloat16))
    return [
        hash(tuple(run_random_rounds(torch.ones(size, dtype=dtype), ranks).tolist()))
        for size, dtype in cases
    ]


def test_rounds_do_not_depend_on_how_ranks_divide_the_blocks():
    assert job.run("site_state_test.hash_random_rounds", 3) == 3 * job.run(
        "site_state_test.hash_random_rounds", 1
    )


def test_an_error_in_a_pass_leaves_usable_weights():
    def fail(piece):
        piece.model.zero_()
        raise MemoryError

    with mock.patch.object(HostKernels, "sender", return_value=fail), pytest.raises(MemoryError):
        run_random_rounds(weights := torch.ones(1000), Ranks())
    assert (weights - 1).abs().max() < 0.2


def visit_shared_model(directory, **options):
    """Return whether each way of visiting the shared model shows it, and then restores the site's
    own.
    """

    def visit(fails=False, **kwargs):
        try:
            with site.shared_model(**kwargs):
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
        if dist.get_rank() == 0:
            visit(only_rank_0=True)
        site.close()
        if dist.get_rank() == 0:
            visit(only_rank_0=True)
        dist.barrier()
    return results


def test_ranks_divide_their_own_model_while_they_hold_the_shared_one(cluster):
    site = cluster.add("a", 2, program="site_state_test.visit_shared_model")
    assert site.result() == [[True] * 8, [True] * 4], cluster.describe()


def record_streams(directory, **options):
    """Return the stream of each access to the state, and of each wait.

    The state only claims to be on a GPU.
    """

    class Gpu(str):
        type = "cuda"

    @contextlib.contextmanager
    def use_stream(stream):
        with mock.patch.object(current, "stream", stream, create=True):
            yield

    def record(kind):
        events.append(
            (
                kind,
                getattr(current, "stream", "script"),
                threading.current_thread() is threading.main_thread(),
            )
        )

    events, current, part = [], threading.local(), _sharded.ShardedState._part
    _sharded.ShardedState._device = property(lambda _: Gpu("cpu"), lambda *_: None)
    _sharded.ShardedState._part = lambda *arguments: record("access") or part(*arguments)
    torch.cuda.Stream, torch.cuda.stream = lambda _: "background", use_stream
    torch.cuda.current_stream = lambda _: mock.Mock(synchronize=lambda: record("wait"))
    model, optimizer = make_model()
    model[0].grad = torch.ones(SIZE)
    with tacit.torch.Site(
        model, optimizer, EXACT, batch_size=1, lockstep=True, state_location="device", **options
    ) as site:
        for _ in range(6):
            optimizer.step()
            with site.shared_model():
                pass
    return events


def test_a_pass_completes_before_another_stream_uses_the_state(cluster):
    site = cluster.add("a", program="site_state_test.record_streams")
    assert site.result(), cluster.describe()
    events, pending = site.result()[0], set()
    assert {(stream, on_main_thread) for _, stream, on_main_thread in events} == {
        ("script", True),
        ("background", False),
    }
    for kind, stream, _ in events:
        pending = pending | {stream} if kind == "access" else pending - {stream}
        assert len(pending) <= 1


@pytest.mark.parametrize("has_equal_peers", [True, False])
def test_a_site_spends_little_time_on_waiting_for_late_rounds(has_equal_peers):
    waits = []
    with (
        mock.patch.object(_thread, "threading"),
        mock.patch.object(_thread, "time", monotonic=lambda: sum(waits)),
    ):
        thread = _thread.SiteThread(mock.MagicMock(), mock.MagicMock())
        # No round ever arrives.
        thread._changed.wait_for = lambda _, timeout_s: waits.append(timeout_s)
        thread._step_times.append(1)
        thread.advice["has_equal_peers"] = has_equal_peers
        for _ in range(1010):
            thread.align()
    assert thread.waited_s == (30 if has_equal_peers else 0)


def test_an_alias_of_a_channels_last_weight_can_be_written_back():
    weight = torch.ones(8, 4, 1, 1).to(memory_format=torch.channels_last)
    view = FlatView([weight], None)
    view.write(view.span, 0, view.read(view.span, 0, may_alias=True).add_(1))
    assert weight.eq(2).all()
