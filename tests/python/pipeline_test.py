"""Rounds and checkpoints of models that span many chunks. The functions without `test_` run on the ranks of a job."""

import contextlib
import copy
import json
import pathlib
import resource
import weakref
from unittest import mock

import pytest
import safetensors.torch
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict, set_optimizer_state_dict
from torch.multiprocessing.reductions import StorageWeakRef
from torch.utils._python_dispatch import TorchDispatchMode

import job
import tacit.torch
from tacit import selftest
from tacit._ffi._callbacks import BackgroundCall
from tacit.torch import _frozen, _state
from tacit.torch._device import _binder, _group
from tacit.torch._replica import _gradients
from training import default_group, on_device, rank, recorded_warnings

SIZE = 200_003
METHODS = {
    "lookahead": tacit.Recipe("auto", schedule="every(2)", delay=2),
    "lookahead with a short delay": tacit.Recipe("auto", schedule="every(3)", delay=1),
    "local": tacit.LocalSGD(period=2),
    "gossip": tacit.Recipe("gossip-pga", schedule="every(5)"),
    "delayed": tacit.Recipe("local", schedule="every(3)", delay=2, global_codec="bf16"),
    "delayed random-k": tacit.Recipe("local", schedule="every(3)", delay=2, global_codec="randk"),
    "streaming": tacit.Recipe("streaming-diloco", schedule="every(4)", fragments=2, delay=2, outer="slowmo"),
}
PLAN_KEYS = ("step", "to", "bits", "overlaps", "scatters", "background")
PLANS = {
    "changing plans": [(0, 1, 0.3, True, True), (5, 2, 1.5, True, False), (8, 1, 1, False, True), (9, 1, 4, True, True)],
    "background": [(0, 3, 0.3, True, False, True), (5, 2, 0.1, True, False, True), (8, 1, 1, True, False, True),
                   (9, 1, 1, False, False, False), (11, 3, 0.3, True, False, True)],
}


def on_ranks(function, ranks=2, **arguments):
    return job.run(f"pipeline_test.{function.__name__}", ranks, **arguments)


def method_named(name):
    """Return one of METHODS, or `auto` with one of PLANS."""
    if name not in PLANS:
        return METHODS[name]
    path = pathlib.Path(f"plans-{rank()}.jsonl")
    path.write_text("\n".join(json.dumps({"type": "period", **dict(zip(PLAN_KEYS, plan))}) for plan in PLANS[name]))
    return tacit.Auto(replay=str(path.replace(f"{name}.jsonl")))


def start(method, sizes=(SIZE,), dtype=torch.float32, **settings):
    model = torch.nn.ParameterList(part.clone() for part in torch.linspace(-1, 1, sum(sizes), dtype=dtype).split(list(sizes)))
    return model, tacit.torch.Optimizer(torch.optim.SGD(model.parameters(), 0.125), model, method, **settings)


def train(model, optimizer, steps):
    for step in steps:
        noise = torch.randn(len(flat(model)), generator=torch.Generator().manual_seed(100 * step + rank()))
        for parameter, part in zip(model, noise.split([len(p) for p in model])):
            parameter.grad = (parameter.detach() + part).to(parameter.dtype)
        optimizer.step()


def flat(model):
    return torch.cat([parameter.detach() for parameter in model])


def digest(model):
    return _frozen.checksum(flat(model))


def final_digest(method, steps=12, **settings):
    model, optimizer = start(method, **settings)
    with optimizer:
        train(model, optimizer, range(steps))
    return digest(model)


def vary_threads_and_tensors():
    size, results = 2_300_000, []
    for name in ("lookahead", "background", "local"):
        torch.set_num_threads(1)
        expected = final_digest(method_named(name), 4, sizes=(size,))
        with mock.patch.object(torch, "get_num_threads", lambda: 3):
            results.append(final_digest(method_named(name), 4, sizes=(5, 70_000, 0, size - 70_008, 3)) == expected)
    return results


def test_results_do_not_depend_on_threads_or_tensor_boundaries():
    assert on_ranks(vary_threads_and_tensors) == ([True] * 3, [True] * 3)


def train_with_changing_plans():
    method = method_named("changing plans")
    return [final_digest(method, **settings) for settings in ({"backend": "tcp"}, {"process_group": default_group()}, on_device())]


def test_all_kinds_of_sparse_round_give_one_model_on_all_ranks_and_engines():
    digests = [tuple(digest) for digests in on_ranks(train_with_changing_plans, 3) for digest in digests]
    assert len(set(digests)) == 1


def save(model, optimizer, library, path):
    if library == "safetensors":
        safetensors.torch.save_file(optimizer.state_tensors(), f"{path}-{rank()}")
    else:
        dcp.save(get_optimizer_state_dict(model, optimizer), checkpoint_id=path)


def load(model, optimizer, library, path):
    if library == "safetensors":
        optimizer.load_state_tensors(safetensors.torch.load_file(f"{path}-{rank()}"))
    else:
        dcp.load(state := get_optimizer_state_dict(model, optimizer), checkpoint_id=path)
        set_optimizer_state_dict(model, optimizer, state)


def resume(library, names, dtype):
    """Return the methods whose results change if they are saved inside averaged(), and then rolled back or resumed."""
    settings = {"dtype": getattr(torch, dtype), "backend": "tcp"}
    if library == "dcp":
        settings.update(on_device() if dtype == "bfloat16" else {"process_group": default_group()}, backend=None,
                        distributed_checkpoint=True)
    differing, _state._PIECE = [], 70_000
    for name in names:
        method = method_named(name)
        expected = final_digest(method, **settings)
        model, optimizer = start(method, **settings)
        train(model, optimizer, range(4))
        with tacit.torch.averaged(model):
            save(model, optimizer, library, name)
        results = []
        for is_new in (False, True):
            if is_new:
                model, optimizer = start(method, **settings)
            load(model, optimizer, library, name)
            with optimizer:
                train(model, optimizer, range(4, 12))
            results.append(digest(model))
        if results != [expected] * 2:
            differing.append(name)
    return differing


@pytest.mark.parametrize("library, dtype, names", [
    ("safetensors", "float32", [*METHODS, *PLANS]), ("dcp", "float32", ["lookahead", "local", *PLANS]),
    ("dcp", "bfloat16", ["lookahead", "local", "gossip"])])
def test_named_tensors_resume_bitwise(library, dtype, names):
    assert on_ranks(resume, 3, library=library, names=names, dtype=dtype) == ([], [], [])


def load_separate_pieces():
    settings, _state._PIECE = {"method": METHODS["lookahead"], "distributed_checkpoint": True}, 70_000
    model, optimizer = start(**settings)
    with optimizer:
        train(model, optimizer, range(4))
        state = copy.deepcopy(optimizer.state_dict())
    model, optimizer = start(**settings)
    with optimizer:
        with mock.patch.object(torch, "cat", side_effect=MemoryError):
            optimizer.load_state_dict(state)
        train(model, optimizer, range(4, 12))
    return digest(model) == final_digest(**settings)


def test_a_state_in_separate_pieces_is_loaded_without_joining_them():
    assert on_ranks(load_separate_pieces) == (True, True)


def compress_in_chunks(codec):
    """Return the models of an uninterrupted run over TCP, and of a resumed run on the device."""
    settings = {"method": tacit.Recipe("local", schedule="every(1)", global_codec=codec), "sizes": (1000, 1 << 22, 3000)}
    expected = final_digest(steps=2, backend="tcp", **settings)
    model, optimizer = start(**settings, **on_device())
    with optimizer:
        train(model, optimizer, range(1))
        optimizer.load_state_dict(optimizer.state_dict())
        train(model, optimizer, range(1, 2))
    return expected, digest(model)


@pytest.mark.full
@pytest.mark.parametrize("codec", ["qsgd", "sign", "powersgd"])
def test_a_codec_in_chunks_gives_one_model_on_all_ranks_and_engines(codec):
    assert len({tuple(model) for models in on_ranks(compress_in_chunks, 3, codec=codec) for model in models}) == 1


def choose_a_plan(directory):
    """Return the final model of a run whose steps are much shorter than a pass over the model."""
    model, optimizer = start(tacit.Auto(max_mbit_per_s=1000, max_period=4), sizes=(4_000_000,), output_dir=directory, guard=False)
    model[0].grad = torch.randn_like(model[0])
    with optimizer:
        for _ in range(40):
            optimizer.step()
    return digest(model)


def test_auto_encodes_in_the_background_if_compression_is_slow(tmp_path):
    first, second = on_ranks(choose_a_plan, directory=str(tmp_path))
    records = map(json.loads, (tmp_path / "run.jsonl").read_text().splitlines())
    assert first == second and [record for record in records if record["type"] == "period"][-1]["background"]


@pytest.mark.parametrize("value", [0.0, 1e6, float("inf"), float("nan")])
@pytest.mark.parametrize("index", [0, 50_001, SIZE - 1])
def test_the_gradient_norm_covers_every_element(value, index):
    parameter = torch.zeros(SIZE)
    parameter.grad = torch.randn(SIZE)
    parameter.grad[index] = value
    with mock.patch.object(torch, "get_num_threads", lambda: 1):
        assert _gradients.norm([parameter]) == pytest.approx(float(parameter.grad.double().norm()), rel=1e-5, nan_ok=True)


def load_stale_tensors():
    model, optimizer = start(METHODS["lookahead"])
    tensors = optimizer.state_tensors()
    train(model, optimizer, range(4))
    with pytest.raises(tacit.Error, match="training continued before it was written"):
        optimizer.load_state_tensors(tensors)
    optimizer.end()
    optimizer.session.close()
    return torch.equal(tensors["tacit.anchor"], flat(model))


def test_tensors_that_are_not_copies_are_checked_and_outlive_the_session():
    assert on_ranks(load_stale_tensors) == (True, True)


def retry_steps():
    """Return the cases in which steps give another result after going back to an earlier state."""
    wrong = []
    for name, method in {**METHODS, "parallel": tacit.Synchronous(), "every step": tacit.LocalSGD(period=1)}.items():
        model, optimizer = start(method, backend="tcp")
        with optimizer:
            for steps in (range(1), range(1, 2), range(2, 4), range(4, 5), range(5, 8)):
                state, results = copy.deepcopy(optimizer.state_dict()), set()
                for _ in range(3):
                    optimizer.load_state_dict(state)
                    train(model, optimizer, steps)
                    results.add(str(digest(model)))
                wrong += [(name, steps.start)] * (len(results) > 1)
    return wrong


def test_steps_can_be_retried_from_a_saved_state():
    assert not any(on_ranks(retry_steps, 3))


def test_a_background_call_frees_its_tensors_before_it_is_done():
    call = BackgroundCall(function := lambda: None)
    was_done = []
    weakref.finalize(function, lambda: was_done.append(call.done.is_set()))
    del function
    call.run()
    assert was_done == [False]


def bytes_at_start():
    """Return the bytes sent to start from equal weights, and from weights that differ in one element."""
    default_group()
    totals, post = [], _group.Network.post

    def counting_post(network, tag, sends, count, *receives):
        totals[-1] += sum(4 * sends[k].buffer.size + sends[k].size for k in range(count))
        post(network, tag, sends, count, *receives)

    for difference in (0, rank()):
        model = torch.nn.ParameterList([torch.ones(SIZE)])
        model[0].data[-1] += difference
        totals.append(0)
        with mock.patch.object(_group.Network, "post", counting_post):
            optimizer = tacit.torch.Optimizer(torch.optim.SGD(model.parameters(), 0.1), model, "local")
        assert model[0].eq(1).all()
        totals.append(0)  # the session keeps counting
        optimizer.end()
    return totals[::2]


def test_the_default_group_broadcasts_only_weights_that_differ():
    for equal, different in on_ranks(bytes_at_start):
        assert 0 < equal < SIZE / 10 and different > 4 * SIZE


def average_natively():
    """Return the difference from the deterministic result with unequal weights, and the number of native all-reduces."""
    default_group()
    models = []
    with mock.patch.object(dist, "all_reduce", wraps=dist.all_reduce) as all_reduce:
        for deterministic in (True, False):
            model, optimizer = start(METHODS["local"], batch_size=3 + rank(), deterministic=deterministic)
            with optimizer:
                train(model, optimizer, range(4 + 2 * rank()))  # the first ranks run out of data
            models.append(flat(model))
            assert all_reduce.called != deterministic
    return float((models[0] - models[1]).abs().max()), digest([models[1]])


def test_the_native_all_reduce_gives_the_weighted_average_on_all_ranks():
    results = on_ranks(average_natively, 3)
    assert all(error < 1e-5 and model == results[0][1] for error, model in results)


def lose_a_peer_in_a_round():
    """Fail the second half of an all-reduce. Return whether the model is the one from before the round."""
    model, optimizer = start(METHODS["local"], process_group=default_group(), deterministic=True, guard=False)
    train(model, optimizer, range(3))
    expected = flat(model) - 0.125 * model[0].grad
    with mock.patch.object(BackgroundCall, "result", autospec=True) as result, pytest.raises(tacit.PeerLostError):
        def fail_after_the_all_gather(call):
            call.done.wait()
            if result.call_count == 2:
                raise tacit.PeerLostError("lost")
        result.side_effect = fail_after_the_all_gather
        optimizer.step()
    return torch.equal(flat(model), expected)


def test_a_lost_peer_does_not_leave_a_partial_average():
    assert on_ranks(lose_a_peer_in_a_round) == (True, True)


@contextlib.contextmanager
def little_memory():
    limits = resource.getrlimit(resource.RLIMIT_AS)
    mapped = int(pathlib.Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
    resource.setrlimit(resource.RLIMIT_AS, (mapped + (4 << 20), limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_AS, limits)


def run_out_of_memory():
    default_group()
    model, optimizer = start(METHODS["lookahead"], sizes=(3_000_000,))
    train(model, optimizer, range(2))
    before = digest(model)
    with little_memory(), pytest.raises(tacit.Error, match="out of memory"):
        optimizer.state_tensors()
    unchanged = digest(model) == before
    train(model, optimizer, range(2, 4))
    optimizer.end()
    return unchanged


def test_training_continues_if_there_is_no_memory_for_a_checkpoint():
    assert on_ranks(run_out_of_memory) == (True, True)


def fill_the_disk_of_one_rank(directory):
    """Return the warnings, and whether a run that resumes from the last complete checkpoint gives the same model."""
    settings = {"method": METHODS["lookahead"], "output_dir": directory, "save_every": 4, "log_every": 4}
    model, optimizer = start(**settings)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    with recorded_warnings() as warnings, optimizer:
        train(model, optimizer, range(6))
        if rank() == 1:
            resource.setrlimit(resource.RLIMIT_FSIZE, (SIZE, limits[1]))
        train(model, optimizer, range(6, 11))
    resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    resumed, optimizer = start(**settings, resume="auto")
    with optimizer:
        train(resumed, optimizer, range(first_step := optimizer.session.stats()["steps"], 11))
    return warnings, first_step, digest(resumed) == digest(model)


def test_a_full_disk_keeps_the_previous_checkpoint(tmp_path):
    (warnings, *first), (_, *second) = on_ranks(fill_the_disk_of_one_rank, directory=str(tmp_path))
    assert "no checkpoint of step 8: rank 1 could not write" in warnings[0]
    assert first == second == [4, True]


def fail_to_allocate_in_a_round():
    default_group()
    model, optimizer = start(METHODS["lookahead"], state_location="device")
    train(model, optimizer, range(3))
    before = digest(model)
    model[0].grad = torch.zeros_like(model[0])
    with mock.patch("tacit.torch._device._sparse.encode", side_effect=MemoryError), pytest.raises((MemoryError, tacit.Error)):
        optimizer.step()
    with pytest.raises(tacit.Error):
        optimizer.state_tensors()
    return digest(model) == before


def test_a_failed_allocation_on_the_device_leaves_the_model_unchanged():
    assert on_ranks(fail_to_allocate_in_a_round) == (True, True)


class LimitedMemory(TorchDispatchMode):
    """Fails an operation if the live tensors that have been allocated in this context exceed `limit` bytes."""

    def __init__(self, limit):
        super().__init__()
        self.limit, self.sizes = limit, {}

    def __torch_dispatch__(self, operation, types, args=(), kwargs=None):
        result = operation(*args, **(kwargs or {}))
        if all(returned.alias_info is None for returned in operation._schema.returns):
            self.sizes = {storage: size for storage, size in self.sizes.items() if not storage.expired()}
            for tensor in result if isinstance(result, tuple) else [result]:
                if isinstance(tensor, torch.Tensor):
                    self.sizes[StorageWeakRef(tensor.untyped_storage())] = tensor.untyped_storage().nbytes()
            if sum(self.sizes.values()) > self.limit:
                raise MemoryError
        return result


@pytest.mark.parametrize("density, bits", [(0.01, 2), (0.4, 4), (1, 1), (1, 4)])
def test_a_round_on_the_device_needs_no_more_memory_than_it_reserves(density, bits):
    with selftest.process_group(torch.device("cpu")):
        model, optimizer = start(selftest.sparse(f"sparse(density={density}, bits={bits})"), **on_device())
        with optimizer:
            train(model, optimizer, range(5))
            with LimitedMemory(_binder._TEMPORARY_BYTES * SIZE):
                optimizer.step()


def fail_to_allocate_for_the_second_chunk():
    model = torch.nn.ParameterList([torch.ones(_group.CHUNK), torch.ones(1000, 1000).t()])  # the second needs a flat copy
    optimizer = tacit.torch.Optimizer(torch.optim.SGD(model.parameters(), 0.125), model, METHODS["lookahead"])
    for parameter in model:
        parameter.grad = torch.randn_like(parameter)
    optimizer.step()
    optimizer.zero_grad()
    before = model[0].detach().clone()
    with LimitedMemory(model[1].nbytes - 1), pytest.raises((MemoryError, tacit.Error)):
        optimizer.step()
    return torch.equal(model[0], before)


def test_an_allocation_that_would_fail_in_a_later_chunk_fails_before_the_first():
    assert on_ranks(fail_to_allocate_for_the_second_chunk) == (True, True)


def load_mismatched_states():
    """Return the errors, and whether training continues as if nothing had been loaded."""
    method, states = METHODS["lookahead"], {}
    for name, sizes in (("other model", (SIZE + 1,)), ("own", (SIZE,))):
        model, optimizer = start(method, sizes)
        with optimizer:
            train(model, optimizer, range(6))
            states["earlier"] = optimizer.state_dict()
            train(model, optimizer, range(6, 8))
            states[name] = optimizer.state_dict()
    states["other optimizer"] = {**states["own"], "param_groups": []}
    expected, errors = final_digest(method), []
    model, optimizer = start(method)
    with optimizer:
        train(model, optimizer, range(3))
        for name in ("earlier", "other model", "other optimizer"):
            with pytest.raises((tacit.Error, ValueError)) as error:
                optimizer.load_state_dict(states[name if rank() else "own"])
            errors.append(str(error.value))
        train(model, optimizer, range(3, 12))
    return errors, digest(model) == expected


def test_all_ranks_reject_a_state_of_another_step_model_or_optimizer():
    (first, first_continues), (second, second_continues) = on_ranks(load_mismatched_states)
    assert first_continues and second_continues
    assert "from step 8, but that of rank 1 is from step 6" in first[0] and "of rank 0 is from step 8" in second[0]
    assert all("rank 1 could not read its state" in error for error in first[1:])
    assert "different shapes" in second[1] and "parameter groups" in second[2]


def fail_after_loading_has_begun():
    model, optimizer = start(METHODS["lookahead"], **on_device())
    state = optimizer.state_dict()
    with mock.patch("tacit.torch._device._staging.copy", side_effect=MemoryError), pytest.raises((MemoryError, tacit.Error)):
        optimizer.load_state_dict(state)
    with pytest.raises(tacit.Error) as error:
        train(model, optimizer, range(1))
    return str(error.value)


def test_training_cannot_continue_from_a_partly_loaded_state():
    assert "loaded only in part" in on_ranks(fail_after_loading_has_begun, 1)[0]


def last_step_that_posts(codec):
    """The round is sent in step 9 and applied in step 17."""
    method = tacit.Recipe("local", schedule="every(10)", delay=8, global_codec=codec)
    with mock.patch.object(_group.Network, "post", autospec=True, side_effect=_group.Network.post) as post:
        model, optimizer = start(method, process_group=default_group(), deterministic=True, guard=False)
    counts = []
    with optimizer:
        for step in range(19):
            train(model, optimizer, [step])
            counts.append(post.call_count)
    return counts.index(counts[-1])


@pytest.mark.parametrize("codec, step", [("dense", 13), ("gaussiank", 10)])
def test_the_second_phase_of_a_delayed_round_starts_during_the_delay(codec, step):
    assert on_ranks(last_step_that_posts, codec=codec) == (step, step)


def keep_the_shared_model():
    """Return the distance that eight equal steps have moved the model, in steps."""
    model, optimizer = start(tacit.Recipe(METHODS["lookahead"], global_codec="sparse(density=1)"))
    before = flat(model)
    with optimizer:
        for step in range(8):
            if step == 4:
                optimizer.session.average_model()
            model[0].grad = torch.ones_like(model[0])
            optimizer.step()
    return float((before - flat(model)).mean()) / 0.125


def test_training_can_continue_from_the_shared_model():
    assert on_ranks(keep_the_shared_model) == pytest.approx((8, 8), abs=0.01)


def load_states_of_other_runs():
    """Return the fraction of the shared model that changes without gradients, after loading rank 0's state."""
    default_group()
    states, own = {}, tacit.Recipe(METHODS["lookahead"], global_codec="sparse(density=0.01)")
    for name, method in (("local", METHODS["local"]), ("own", own)):
        model, optimizer = start(method)
        with optimizer:
            train(model, optimizer, range(6))
            states[name] = optimizer.state_dict()
    model, optimizer = start(own)
    before = digest(model)
    with pytest.raises(tacit.Error, match="different recipe" if rank() else "rank 1 could not read its state"):
        optimizer.load_state_dict(states["local" if rank() else "own"])
    assert digest(model) == before
    first = [states["own"]]
    dist.broadcast_object_list(first)
    with optimizer:
        optimizer.load_state_dict(first[0])
        for _ in range(8):
            model[0].grad = torch.zeros_like(model[0])
            optimizer.step()
    return float(((flat(model) - first[0]["tacit"]["anchor"]).abs() > 1e-4).float().mean())


def test_all_ranks_reject_one_ranks_wrong_state_and_reset_the_residuals_of_rank_0s():
    assert all(changed == pytest.approx(0.01, abs=0.001) for changed in on_ranks(load_states_of_other_runs))


def corrupt_during_a_delay(name):
    """Return the largest weight after one rank's weights explode while a round is in flight."""
    model, optimizer = start(METHODS[name])
    with recorded_warnings(), optimizer:
        train(model, optimizer, range(6))
        if rank() == 1:
            model[0].data[-5:] = 1e30
        train(model, optimizer, range(6, 12))
    return float(flat(model).abs().max())


@pytest.mark.parametrize("name", ["lookahead", "delayed", "streaming", "gossip"])
def test_the_guard_rejects_an_update_that_is_corrupt_in_its_last_chunk(name):
    assert max(on_ranks(corrupt_during_a_delay, 3, name=name)) < 3


def close_and_keep_running(default_device):
    default_group()
    model, optimizer = start(METHODS["local"])
    if rank() == 1:
        with torch.device(default_device):
            optimizer.session.close()
        return ""
    with pytest.raises(tacit.PeerLostError) as error:
        train(model, optimizer, range(2))
    return str(error.value)


@pytest.mark.parametrize("default_device", ["cpu", "meta"])
def test_a_rank_that_closes_its_session_fails_the_others_on_the_default_group(default_device):
    assert "rank 1 failed" in on_ranks(close_and_keep_running, timeout=60, default_device=default_device)[0]


def average_a_large_model(method, backend):
    if backend is None:
        default_group()
    model, optimizer = start(method, sizes=(70_000_001,), guard=False, backend=backend)
    model[0].data.fill_(0)
    model[0].grad = torch.full_like(model[0], -8.0 * (rank() + 1))
    with optimizer:
        optimizer.step()
        optimizer.step()
        return model[0].aminmax().min.item(), model[0].aminmax().max.item()


@pytest.mark.full
@pytest.mark.parametrize("method, backend", [('schedule = "every(1)"', "tcp"), ("gossip", "tcp"), ("gossip", None)])
def test_a_round_in_segments_covers_the_whole_model(method, backend):
    assert on_ranks(average_a_large_model, method=method, backend=backend) == ([3, 3], [3, 3])


def lose_a_peer_in_the_second_segment():
    segments, post = [], _group.Network.post

    def failing_post(network, tag, sends, count, *receives):
        segments.extend(k for k in range(count) if sends[k].buffer.size > 10_000_000)
        if len(segments) == 2:
            raise tacit.PeerLostError("lost")
        post(network, tag, sends, count, *receives)

    with mock.patch.object(_group.Network, "post", failing_post):
        model, optimizer = start("gossip", sizes=(40_000_000,), process_group=default_group(), guard=False)
    model[0].data.fill_(0)
    model[0].grad = torch.full_like(model[0], -8.0 * (rank() + 1))
    with pytest.raises(tacit.PeerLostError):
        optimizer.step()
    return [value.item() for value in model[0].aminmax()]


@pytest.mark.full
def test_a_lost_peer_does_not_leave_a_partly_mixed_model():
    assert on_ranks(lose_a_peer_in_the_second_segment) == ([1, 1], [2, 2])
