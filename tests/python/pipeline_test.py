"""Rounds and checkpoints of models that span many chunks.

The functions without `test_` run on the ranks of a job.
"""

import json
import pathlib
import resource
from unittest import mock

import pytest
import torch
import torch.distributed as dist

import job
import tacit.torch
from tacit._ffi._native import Status
from tacit.torch._device import _group
from tacit.torch._replica._checksums import checksum
from training import Run, default_group, rank

SIZE = 200_003
METHODS = {
    "lookahead": tacit.Recipe("auto", schedule="every(2)", delay=2),
    "lookahead with a short delay": tacit.Recipe("auto", schedule="every(3)", delay=1),
    "local": tacit.LocalSGD(period=2),
    "gossip": tacit.Recipe("gossip-pga", schedule="every(5)"),
    "delayed": tacit.Recipe("local", schedule="every(3)", delay=2, global_codec="bf16"),
    "delayed random-k": tacit.Recipe("local", schedule="every(3)", delay=2, global_codec="randk"),
    "streaming": tacit.Recipe(
        "streaming-diloco", schedule="every(4)", fragments=2, delay=2, outer="slowmo"
    ),
}
PLAN_KEYS = ("step", "to", "bits", "overlaps", "scatters")
PLANS = {
    "changing plans": [
        (0, 1, 0.3, True, True),
        (5, 2, 1.5, True, False),
        (8, 1, 1, False, True),
        (9, 1, 4, True, True),
    ]
}


def on_ranks(function, ranks=2, **arguments):
    return job.run(f"pipeline_test.{function.__name__}", ranks, **arguments)


def method_named(name):
    """Return one of METHODS, or `auto` with one of PLANS."""
    if name not in PLANS:
        return METHODS[name]
    path = pathlib.Path(f"plans-{rank()}.jsonl")
    path.write_text(
        "\n".join(
            json.dumps({"type": "period", **dict(zip(PLAN_KEYS, plan))}) for plan in PLANS[name]
        )
    )
    return tacit.Auto(replay=str(path.replace(f"{name}.jsonl")))


class Vector(Run):
    """Trains a vector that is divided into tensors.

    If they are `strided`, the library accesses them as it would a GPU's.
    """

    def __init__(self, method, sizes=(SIZE,), dtype="float32", strided=False, **settings):
        parts = torch.linspace(-1, 1, sum(sizes), dtype=getattr(torch, dtype)).split(list(sizes))
        model = torch.nn.ParameterList(
            part.repeat_interleave(2)[::2] if strided else part.clone() for part in parts
        )
        super().__init__(method, model, torch.optim.SGD(model.parameters(), 0.125), **settings)
        self.session = self.site.session

    def train(self, steps, first=None):
        first = self.site.step if first is None else first
        for step in range(first, first + steps):
            noise = torch.randn(
                len(self.flat()), generator=torch.Generator().manual_seed(100 * step + rank())
            )
            for parameter, part in zip(self.model, noise.split([len(p) for p in self.model])):
                parameter.grad = (parameter.detach() + part).to(parameter.dtype)
            self.optimizer.step()
        return self

    def push(self, steps, gradient):
        for _ in range(steps):
            self.model[0].grad = torch.full_like(self.model[0], gradient)
            self.optimizer.step()
        return self

    def flat(self):
        return torch.cat([parameter.detach() for parameter in self.model])

    def end(self):
        """Return a hash of the final model."""
        self.site.end()
        return str(checksum(self.flat()))


def vary_threads_and_tensors(size=2_300_000):
    for name in ("lookahead", "local"):
        torch.set_num_threads(1)
        expected = Vector(METHODS[name], (size,)).train(4).end()
        with mock.patch.object(torch, "get_num_threads", lambda: 3):
            assert (
                Vector(METHODS[name], (5, 70_000, 0, size - 70_008, 3)).train(4).end() == expected
            ), name


def test_results_do_not_depend_on_threads_or_tensor_boundaries():
    on_ranks(vary_threads_and_tensors)


def train_with_changing_plans():
    method = method_named("changing plans")
    return [
        Vector(method, **settings).train(12).end()
        for settings in ({}, {"backend": "torch"}, {"strided": True})
    ]


def test_all_kinds_of_sparse_round_give_one_model_on_all_ranks_and_engines():
    assert (
        len({digest for digests in on_ranks(train_with_changing_plans, 3) for digest in digests})
        == 1
    )


def resume(names, **settings):
    for method in map(method_named, names):
        expected = Vector(method, **settings).train(12).end()
        run = Vector(method, **settings).train(4)
        checkpoint = run.checkpoint()
        assert (
            run.train(8).end()
            == expected
            == Vector(method, checkpoint=checkpoint, **settings).train(8).end()
        ), method


@pytest.mark.parametrize(
    "names, settings",
    [
        ([*METHODS, *PLANS], {}),
        (
            ["lookahead", "local", "gossip"],
            {"dtype": "bfloat16", "backend": "torch", "strided": True},
        ),
    ],
)
def test_saving_changes_nothing_and_resumes_bitwise(names, settings):
    on_ranks(resume, 3, names=names, **settings)


def compress_a_large_model(codec):
    """Return the models of an uninterrupted run over TCP, and of a resumed run over a process
    group.
    """
    settings = {
        "method": tacit.Recipe("local", schedule="every(1)", global_codec=codec),
        "sizes": (1000, 1 << 22, 3000),
    }
    run = Vector(**settings).train(1)
    checkpoint = run.checkpoint()
    return run.train(1).end(), Vector(
        **settings, checkpoint=checkpoint, backend="torch", strided=True
    ).train(1).end()


@pytest.mark.full
@pytest.mark.parametrize("codec", ["qsgd", "sign", "powersgd"])
def test_a_codec_gives_one_large_model_on_all_ranks_and_engines(codec):
    assert (
        len(
            {
                model
                for models in on_ranks(compress_a_large_model, 3, codec=codec)
                for model in models
            }
        )
        == 1
    )


def retry_steps():
    for name, method in {
        **METHODS,
        "parallel": tacit.Synchronous(),
        "every step": tacit.LocalSGD(period=1),
    }.items():
        run, path = Vector(method), f"state-{rank()}"
        for first, steps in ((0, 1), (1, 1), (2, 2), (4, 1), (5, 3)):
            run.session.save(path)
            results = set()
            for _ in range(3):
                run.session.load(path)
                results.add(str(checksum(run.train(steps, first).flat())))
            assert len(results) == 1, (name, first)
        run.end()


def test_steps_can_be_retried_from_a_saved_state():
    on_ranks(retry_steps, 3)


def bytes_at_start():
    """Return the bytes sent to start from equal weights, and from weights that differ in one
    element.
    """
    totals = []
    for difference in (0, rank()):
        model = torch.nn.ParameterList([torch.ones(SIZE)])
        model[0].data[-1] += difference
        with mock.patch.object(
            _group._Network, "send", autospec=True, side_effect=_group._Network.send
        ) as send:
            with Run("local", model, backend="torch").site:
                totals.append(sum(call.args[-1] for call in send.call_args_list))
                assert model[0].eq(1).all()
    return totals


def test_only_weights_that_differ_are_broadcast():
    equal, different = on_ranks(bytes_at_start)[0]
    assert 0 < equal < SIZE / 10 and different > 4 * SIZE


def lose_a_peer_in_a_round(method, size, fraction):
    """Fail once a fraction of the model's bytes has been sent. Return the range of the weights."""

    def failing_send(network, peer, address, count):
        sent.append(count)
        return (
            Status.PEER_LOST
            if sum(sent) > fraction * 4 * size
            else send(network, peer, address, count)
        )

    sent, send = [], _group._Network.send
    with mock.patch.object(_group._Network, "send", failing_send):
        run = Vector(method, (size,), backend="torch", guard=False)
    run.model[0].data.zero_()
    with pytest.raises(tacit.PeerLostError):
        run.push(1, -8 * (rank() + 1))
    return [value.item() for value in run.model[0].aminmax()]


@pytest.mark.parametrize(
    "method, size",
    [('schedule = "every(1)"', SIZE), pytest.param("gossip", 40_000_000, marks=pytest.mark.full)],
)
def test_a_lost_peer_does_not_leave_a_partly_mixed_model(method, size):
    assert on_ranks(lose_a_peer_in_a_round, method=method, size=size, fraction=0.9) == (
        [1, 1],
        [2, 2],
    )


def fill_the_disk():
    expected = Vector(METHODS["lookahead"]).train(8).end()
    run, path = Vector(METHODS["lookahead"]).train(2), pathlib.Path(f"state-{rank()}")
    run.session.save(path)
    before, limits = path.read_bytes(), resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (SIZE, limits[1]))
    for save in (lambda: run.session.save(path), run.checkpoint):
        run.train(1)
        with pytest.raises(tacit.Error, match="cannot write"):
            save()
    resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert path.read_bytes() == before and run.train(4).end() == expected


def test_a_full_disk_keeps_the_previous_checkpoint_and_training_continues():
    on_ranks(fill_the_disk)


def load_mismatched_states():
    """Return the errors, and whether training continues as if nothing had been loaded."""
    method, errors = METHODS["lookahead"], []
    cases = {
        "own": (method, SIZE, 8),
        "earlier": (method, SIZE, 6),
        "model": (method, SIZE + 1, 8),
        "recipe": ("local", SIZE, 8),
    }
    for name, (recipe, size, steps) in cases.items():
        with Vector(recipe, (size,)).train(steps).site as site:
            site.session.save(f"{name}-{rank()}")
    run = Vector(method).train(3)
    for name in list(cases)[1:]:
        with pytest.raises(tacit.Error) as error:
            run.session.load(f"{name}-1" if rank() else "own-0")
        errors.append(str(error.value))
    return errors, run.train(9).end() == Vector(method).train(12).end()


def test_all_ranks_reject_a_state_of_another_step_model_or_recipe():
    (first, first_continues), (second, second_continues) = on_ranks(load_mismatched_states)
    assert first_continues and second_continues
    assert (
        "from step 8, but that of rank 1 is from step 6" in first[0]
        and "of rank 0 is from step 8" in second[0]
    )
    assert all("rank 1 could not read its state" in error for error in first[1:])
    assert "different shapes" in second[1] and "different recipe" in second[2]


def fail_after_loading_has_begun():
    run = Vector(METHODS["lookahead"], strided=True)
    run.session.save("state")
    with (
        mock.patch("tacit.torch._device._staging.copy", side_effect=MemoryError),
        pytest.raises(tacit.Error),
    ):
        run.session.load("state")
    with pytest.raises(tacit.Error, match="loaded only in part"):
        run.train(1)


def test_training_cannot_continue_from_a_partly_loaded_state():
    on_ranks(fail_after_loading_has_begun, 1)


def keep_the_shared_model():
    """Return the distance that eight equal steps have moved the model, in steps."""
    run = Vector(METHODS["lookahead"], global_codec="sparse(density=1)")
    before = run.flat()
    run.push(4, 1).session.average_model()
    run.push(4, 1).end()
    return float((before - run.flat()).mean()) / 0.125


def test_training_can_continue_from_the_shared_model():
    assert on_ranks(keep_the_shared_model) == pytest.approx((8, 8), abs=0.01)


def load_rank_0s_state():
    """Return the fraction of the shared model that then changes without gradients."""
    method = tacit.Recipe(METHODS["lookahead"], global_codec="sparse(density=0.01)")
    run = Vector(method).train(6)
    dist.broadcast_object_list(saved := [run.checkpoint()], 0, default_group())
    run.end()
    run = Vector(method, checkpoint=saved[0]).push(8, 0)
    run.end()
    return float(((run.flat() - saved[0]["model"]["0"]).abs() > 1e-4).float().mean())


def test_the_residuals_of_rank_0s_state_are_reset():
    assert all(
        changed == pytest.approx(0.01, abs=0.001) for changed in on_ranks(load_rank_0s_state)
    )


def corrupt_during_a_delay(name):
    """Return the largest weight after one rank's weights explode while a round is in flight."""
    run = Vector(METHODS[name]).train(6)
    if rank() == 1:
        run.model[0].data[-5:] = 1e30
    run.train(6).end()
    return float(run.flat().abs().max())


@pytest.mark.parametrize("name", ["lookahead", "delayed", "streaming", "gossip"])
def test_the_guard_rejects_an_update_that_is_corrupt_in_its_last_chunk(name):
    assert max(on_ranks(corrupt_during_a_delay, 3, name=name)) < 3


def close_and_keep_running(default_device):
    run = Vector(METHODS["local"], backend="torch")
    if rank() == 1:
        with torch.device(default_device):
            run.site.close()
        return
    with pytest.raises(tacit.PeerLostError, match="rank 1"):
        run.train(2)


@pytest.mark.parametrize("default_device", ["cpu", "meta"])
def test_a_rank_that_closes_its_site_fails_the_others_of_a_process_group(default_device):
    on_ranks(close_and_keep_running, timeout=60, default_device=default_device)


def average_a_large_model(method, backend):
    run = Vector(method, (70_000_001,), guard=False, backend=backend, stop_check_every=3)
    run.model[0].data.zero_()
    with run.push(2, -8 * (rank() + 1)).site:
        return [value.item() for value in run.model[0].aminmax()]


@pytest.mark.full
@pytest.mark.parametrize(
    "method, backend", [('schedule = "every(1)"', "tcp"), ("gossip", "tcp"), ("gossip", "torch")]
)
def test_a_round_in_segments_covers_the_whole_model(method, backend):
    assert on_ranks(average_a_large_model, method=method, backend=backend) == ([3, 3], [3, 3])
