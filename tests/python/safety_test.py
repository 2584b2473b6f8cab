"""Ordinary scripts and ordinary mistakes must train the right model, or fail with an error that names the fix.

The functions without `test_` run on the ranks of a job.
"""

import contextlib
import copy
import math
import pathlib
import pickle
import subprocess
import sys
import time

import numpy
import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

import job
import tacit.torch
from training import default_group, loss_of, make_model, make_optimizer, rank, recorded_warnings, values_of, wrap


def on_ranks(function, ranks=2, **arguments):
    return job.run(f"safety_test.{function.__name__}", ranks, **arguments)


def for_each(function, cases, ranks=2):
    """Run the function once per dictionary of arguments, all in one job. Return each case with its results by rank."""
    return zip(cases, job.run_all([[f"safety_test.{function.__name__}", case] for case in cases], ranks))


def train(model, optimizer, steps, first=0):
    for step in range(first, first + steps):
        optimizer.zero_grad()
        loss = loss_of(model, step)
        loss.backward()
        optimizer.step()
    return loss.item()


def collectives_so_far(process_group):
    return process_group._get_sequence_number_for_group()


# DistributedDataParallel


def count_ddp_collectives(ddp_first, options):
    process_group = default_group()
    model = make_model(norm=True)
    if ddp_first:
        ddp = DistributedDataParallel(model, **options)
    optimizer = tacit.torch.Optimizer(make_optimizer(model), model, "local")
    if not ddp_first:
        ddp = DistributedDataParallel(model, **options)
    before = collectives_so_far(process_group)
    for step in range(8):
        optimizer.zero_grad()
        for last in (False, True):
            ddp.require_backward_grad_sync = last  # as nanoGPT does
            loss_of(ddp, step).backward()
        optimizer.step()
    during = collectives_so_far(process_group) - before
    optimizer.end()
    if not options.get("static_graph"):  # its reducer has missed its first iteration
        loss_of(ddp, 0).backward()
    return during, collectives_so_far(process_group) - before


def test_ddp_sends_nothing_until_the_end():
    cases = [{"ddp_first": first, "options": options} for first in (False, True)
             for options in ({}, {"find_unused_parameters": True}, {"static_graph": True})]
    for case, results in for_each(count_ddp_collectives, cases):
        for during, after in results:
            assert during == 0, case
            assert after > 0 or case["options"].get("static_graph"), case


def train_two_sites(method):
    default_group()
    sites = [dist.new_group(ranks) for ranks in ([0, 1], [2, 3])]
    across = [dist.new_group(ranks) for ranks in ([0, 2], [1, 3])]
    ddp = DistributedDataParallel(make_model(), process_group=sites[rank() // 2])
    optimizer = tacit.torch.Optimizer(make_optimizer(ddp), ddp, method, process_group=across[rank() % 2])
    train(ddp, optimizer, 12)
    result = values_of(ddp)
    optimizer.end()
    return result


def test_ddp_over_another_group_keeps_working():
    for case, results in for_each(train_two_sites, [{"method": "local"}, {"method": "parallel"}], ranks=4):
        assert all(result == results[0] for result in results), case


def wrap_parts_of_a_ddp_model(parts):
    """Return the clipped gradient norms with one wrapped optimizer per part, or the error."""
    default_group()
    ddp = DistributedDataParallel(model := make_model())
    optimizers = [tacit.torch.Optimizer(make_optimizer(model[k]), model[k], "parallel") for k in parts] or [make_optimizer(model)]
    norms = []
    try:
        for step in range(3):
            model.zero_grad()
            loss_of(ddp, step).backward()
            norms.append(float(torch.nn.utils.clip_grad_norm_(model.parameters(), 0.3)))
            for optimizer in optimizers:
                optimizer.step()
    except tacit.Error as error:
        return str(error)
    finally:
        for k in parts:
            tacit.torch.end(model[k])
    return norms


def test_wrappers_must_cover_all_of_a_ddp_model():
    (_, plain), (_, both), (_, one) = for_each(wrap_parts_of_a_ddp_model, [{"parts": parts} for parts in ([], [0, 2], [0])])
    assert both[0] == both[1] == pytest.approx(plain[0], rel=1e-5)
    assert all("2.weight is trainable" in message for message in one)


def clip(variant):
    """Accumulate two batches, one of them an outlier in one step, and clip. Return the model, gradient norms and warnings."""
    default_group()
    model = make_model()
    forward = DistributedDataParallel(model) if "ddp" in variant else model
    optimizer = make_optimizer(model) if variant == "ddp" else tacit.torch.Optimizer(make_optimizer(model), model, "parallel")
    no_sync = forward.no_sync if "ddp" in variant else contextlib.nullcontext if variant == "always" else optimizer.no_sync
    if variant == "checkpointed":
        def forward(x):
            for layer in model:
                x = checkpoint(layer, x.requires_grad_(), use_reentrant=True)
            return x
    norms = []
    with recorded_warnings() as messages:
        for step in range(12):
            optimizer.zero_grad()
            with no_sync():
                loss_of(forward, 2 * step).backward()
            (loss_of(forward, 2 * step + 1) * (1e4 if (step, rank()) == (9, 1) else 1)).backward()
            norms.append(float(torch.nn.utils.clip_grad_norm_(model.parameters(), 0.3)))
            optimizer.step()
    if variant != "ddp":
        optimizer.end()
    return values_of(model), norms, messages


def test_clipping_under_parallel_matches_ddp():
    variants = ["ddp", "tacit with ddp", "no_sync", "always", "checkpointed"]
    (_, expected), *others = for_each(clip, [{"variant": variant} for variant in variants])
    for case, results in others:
        for model, norms, _ in results:
            assert model == pytest.approx(expected[0][0], abs=1e-5), case
            assert norms == pytest.approx(expected[0][1], rel=1e-4), case
        assert ["no_sync" in message for message in results[0][2]] == [True] * (case["variant"] == "always"), case


def run_unequal_backward_passes():
    model = make_model()
    optimizer = tacit.torch.Optimizer(make_optimizer(model), model, "parallel")
    try:
        for _ in range(1 + rank()):
            loss_of(model, 0).backward()
        optimizer.step()
    except tacit.Error as error:
        optimizer.session.close()
        return str(error)


def test_unequal_numbers_of_backward_passes_are_an_error():
    assert all("no_sync()" in message for message in on_ranks(run_unequal_backward_passes))


# 16-bit weights


class StochasticSGD(torch.optim.SGD):
    @torch.no_grad()
    def step(self):
        for p in self.param_groups[0]["params"]:
            bits = (p.float() - self.defaults["lr"] * p.grad.float()).view(torch.int32)
            p.copy_(((bits + torch.randint_like(bits, 1 << 16)) & -(1 << 16)).view(torch.float32))


def fraction_of_small_updates_kept(method, over_group=False):
    torch.manual_seed(rank())
    model = torch.nn.Linear(64, 64, bias=False).bfloat16()
    torch.nn.init.normal_(model.weight, std=0.02)
    optimizer = tacit.torch.Optimizer(StochasticSGD(model.parameters(), 1e-5), model, method,
                                      process_group=default_group() if over_group else None)
    before = model.weight.detach().float()
    for _ in range(240):
        model.weight.grad = torch.full_like(model.weight, 0.25)
        optimizer.step()
    optimizer.end()
    return float((before - model.weight.detach()).mean()) / (240 * 1e-5 * 0.25)


def test_bf16_weights_keep_small_updates():
    sparse = 'schedule = "every(6)"\nglobal_codec = "sparse(density=0.2, error_decay=1)"\ndelay = 6\ndelay_correction = "lookahead"'
    cases = [{"method": method} for method in ("local", "delayed-local", "gossip", sparse)]
    cases.append({"method": "local", "over_group": True})
    for case, results in for_each(fraction_of_small_updates_kept, cases, ranks=4):
        assert results[0] == pytest.approx(1, abs=0.05), case


def resume_bf16(stop):
    def start():
        model = make_model().bfloat16()
        model.register_forward_pre_hook(lambda _, inputs: inputs[0].bfloat16())
        return model, tacit.torch.Optimizer(make_optimizer(model), model, "local")

    model, optimizer = start()
    train(model, optimizer, stop)
    state = copy.deepcopy(optimizer.state_dict())
    train(model, optimizer, 20, stop)
    optimizer.end()
    resumed, optimizer = start()
    optimizer.load_state_dict(state)
    train(resumed, optimizer, 20, stop)
    optimizer.end()
    return values_of(model), values_of(resumed)


def test_bf16_weights_resume_bitwise():
    for whole, resumed in on_ranks(resume_bf16, 3, stop=15):
        assert whole == resumed


# Corrupt ranks


def corrupt_last_rank(method, factor, at=40, over_group=False, **settings):
    """Return the final loss, the final model and the warnings."""
    model = make_model()
    with recorded_warnings() as messages:
        optimizer = wrap(torch.optim.AdamW(model.parameters(), 0.02), model, method,
                         process_group=default_group() if over_group else None, **settings)
        for step in range(100):
            if step == at and rank() == optimizer.session.size - 1:
                model[2].weight.data.mul_(float(factor))
            train(model, optimizer, 1, step)
        optimizer.end()
    return loss_of(model, 10_000, rank_of_data=0, size=500).item(), values_of(model), messages


@pytest.mark.parametrize("ranks", [2, pytest.param(3, marks=pytest.mark.full)])
def test_a_corrupt_rank_is_named_and_restored(ranks):
    methods = [{"method": method} for method in ("local", "delayed-local", "gossip", "sgp-push", "auto", "parallel", "topk")]
    methods += [{"method": "streaming-diloco", "schedule": "every(20)"}, {"method": "local", "optimizer_state": "average"},
                {"method": "local", "over_group": True}, {"method": "local", "at": 2}]
    cases = [{**method, "factor": factor} for method in methods for factor in ("1e6", "nan")]
    for case, results in for_each(corrupt_last_rank, cases, ranks):
        for loss, model, _ in results:
            assert loss < 0.6, case
            assert model == results[0][1] and max(map(abs, model)) < 20, case
        for _, _, messages in results[0], results[-1]:
            assert any(f"of rank {ranks - 1} " in message for message in messages), (case, messages)


def train_on_skewed_data(method, init, jump_at):
    """Give each rank its own target and feature scale, and let the learning rate jump."""
    torch.manual_seed(rank())
    model = torch.nn.Linear(8, 1, bias=False)
    model.weight.data.mul_(init)
    target = 100 * torch.randn(8)
    with recorded_warnings() as messages:
        optimizer = tacit.torch.Optimizer(torch.optim.SGD(model.parameters(), 0), model, method)
        for step in range(120):
            optimizer.param_groups[0]["lr"] = 0 if step < 3 else 1e-5 if step < jump_at else 0.02
            x = torch.randn(16, 8) * 0.3 ** rank()
            optimizer.zero_grad()
            (model(x).squeeze() - x @ target).square().mean().backward()
            optimizer.step()
        optimizer.end()
    return [message for message in messages if "rank" in message]


def test_healthy_non_iid_runs_are_not_rejected():
    cases = [{"method": method, "init": init, "jump_at": jump_at} for method in ("local", "gossip", "auto", "parallel")
             for init, jump_at in ((0, 60), (1, 60), (1, 0))]
    for case, results in for_each(train_on_skewed_data, cases, ranks=3):
        assert results == ([], [], []), case


def train_with_one_nan_gradient(method):
    model = make_model()
    with recorded_warnings() as messages:
        optimizer = tacit.torch.Optimizer(torch.optim.AdamW(model.parameters(), 0.02), model, method)
        model[0].weight.register_hook(lambda gradient: gradient * math.nan if (rank(), step) == (1, 30) else gradient)
        for step in range(60):
            loss = train(model, optimizer, 1, step)
        optimizer.end()
    return loss, messages


def test_a_nan_gradient_is_skipped():
    cases = [{"method": method} for method in ("parallel", "local", "auto", "d2")]
    for case, results in for_each(train_with_one_nan_gradient, cases):
        assert all(loss < 1 for loss, _ in results), case
        assert [message[:31] for message in results[1][1]] == ["rank 1 had a non-finite or outl"], case


# Changes to the model after wrapping


def load_weights(method, when, ranks=(0, 1), **settings):
    """Load other weights before or after wrapping, or in the middle of training. Return the final model."""
    weights = make_model(seed=5).state_dict()
    model = make_model()
    if when == "before":
        model.load_state_dict(weights)
    optimizer = wrap(make_optimizer(model, "plain"), model, method, **settings)
    if when == "later":
        train(model, optimizer, 4)
    if when != "before" and rank() in ranks:
        model.load_state_dict(weights)
    train(model, optimizer, 20)
    optimizer.end()
    return values_of(model)


def test_weights_loaded_after_wrapping_are_not_an_update():
    for method in ({"method": "diloco", "schedule": "every(4)", "outer": "nesterov(momentum=0)"}, {"method": "parallel"},
                   {"method": "delayed-local", "schedule": "every(4)", "delay": 2}):
        cases = [{**method, "when": when} for when in ("before", "after", "later")] + [{**method, "when": "after", "ranks": [1]}]
        (_, expected), *others = for_each(load_weights, cases)
        for case, results in others:
            # A rank that has not loaded computes its first gradient with its old weights.
            assert results[0] == results[1] == pytest.approx(expected[0], abs=0.05 if "ranks" in case else 0), case


def load_rank_0s_checkpoint():
    model = make_model()
    optimizer = tacit.torch.Optimizer(make_optimizer(model), model, tacit.DiLoCo(period=4))
    train(model, optimizer, 6)
    saved = [copy.deepcopy(model.state_dict())]
    dist.broadcast_object_list(saved, 0, default_group())
    model.load_state_dict(saved[0])  # changes nothing on rank 0
    loaded = values_of(model)
    optimizer.end()
    return loaded, values_of(model)


def test_a_checkpoint_loaded_before_end_is_the_final_model():
    assert all(loaded == final for loaded, final in on_ranks(load_rank_0s_checkpoint))


def swap_weights_for_evaluation(swaps):
    model = make_model()
    optimizer = tacit.torch.Optimizer(make_optimizer(model), model, tacit.DiLoCo(period=4))
    train(model, optimizer, 6)
    if swaps and rank() == 0:
        own = copy.deepcopy(model.state_dict())
        model.load_state_dict(make_model(seed=5).state_dict())
        model.load_state_dict(own)
        assert b"tacit" not in pickle.dumps(model)
        copy.deepcopy(model).load_state_dict(own)
    with tacit.torch.averaged(model):
        if swaps and rank() == 0:
            model.load_state_dict(make_model(seed=5).state_dict())
    train(model, optimizer, 6, 6)
    optimizer.end()
    return values_of(model)


def test_weights_may_be_swapped_and_copied_on_one_rank():
    (_, swapped), (_, plain) = for_each(swap_weights_for_evaluation, [{"swaps": True}, {"swaps": False}])
    assert swapped == plain


def freeze_after_wrapping(method):
    if method == "auto":  # a compressed round would still apply earlier updates after the freeze
        method = tacit.Recipe("auto", schedule="auto(wait_fraction=1)")
    model = make_model()
    optimizer = tacit.torch.Optimizer(torch.optim.AdamW(model[0].parameters(), 0.01, weight_decay=0.1), model, method)
    optimizer.add_param_group({"params": model[2].parameters()})
    train(model, optimizer, 3)
    model[0].requires_grad_(False)
    frozen, head = values_of(model[0]), values_of(model[2])
    train(model, optimizer, 3, 3)
    result = values_of(model[0]) == frozen, values_of(model[2]) != head
    optimizer.end()
    return result


def test_frozen_layers_stay_and_groups_from_generators_train():
    for case, results in for_each(freeze_after_wrapping, [{"method": method} for method in ("parallel", "topk", "auto")]):
        assert results == ([True, True], [True, True]), case


def train_a_parameter_outside_the_model():
    model, scale = make_model(), torch.nn.Parameter(torch.ones(()))
    optimizer = tacit.torch.Optimizer(torch.optim.SGD([*model.parameters(), scale], 0.1), model, "parallel")
    train(lambda x: scale * model(x), optimizer, 5)
    result = scale.item()
    optimizer.end()
    return result


def test_parameters_outside_the_model_are_synchronized():
    first, second = on_ranks(train_a_parameter_outside_the_model)
    assert first == second != 1


# The end of training


def final_state(method, slow=False, **settings):
    model = make_model(norm=True)
    model.register_buffer("count", torch.tensor(2**40 + rank()))
    optimizer = wrap(make_optimizer(model, "adam"), model, method, **settings)
    for step in range(4 + 3 * rank()):
        time.sleep(0.02 * slow)
        train(model, optimizer, 1, step)
    last = values_of(model)
    optimizer.end()
    if rank() == 0:
        with tacit.torch.averaged(model):
            optimizer.state_dict()
    return {name: value.tolist() for name, value in model.state_dict().items()}, values_of(model) == last


def test_all_ranks_hold_the_same_model_after_end():
    cases = [{"method": method} for method in ("parallel", "local", "gossip", "delayed-local", "a2sgd")]
    for case, results in for_each(final_state, [*cases, {"method": "auto", "slow": True}], ranks=3):
        assert all(state == results[0][0] for state, _ in results), case
        assert results[0][0]["count"] == 2**40
        if case["method"] == "parallel":
            assert results[2][1], "the rank with the most data has the final model"


EXITING_SCRIPT = """
import array, os, sys, time
import tacit
rank, code, steps = int(os.environ["RANK"]), int(sys.argv[1]), int(sys.argv[2])
weights = array.array("f", [0])
session = tacit.Session("delayed-local")
session.bind(tacit.Role.PARAMETERS, [weights])
session.start()
for step in range(64):
    if rank == 1 and step == steps:
        sys.exit(code)
    time.sleep(0.005 * (rank == 0))
    if session.begin_step(0.1, rank + step):
        weights[0] += 1
        session.end_step()
print("finished", flush=True)
"""


def launch(tmp_path, script, *arguments, timeout=120):
    (tmp_path / "script.py").write_text(script)
    return subprocess.run([job.PROGRAM, "launch", "-n", "2", "--", sys.executable, "-B", "script.py", *map(str, arguments)],
                          cwd=tmp_path, capture_output=True, text=True, timeout=timeout)


@pytest.mark.parametrize("code", [0, 1])
def test_an_early_exit_without_end_is_a_failure(tmp_path, code):
    done = launch(tmp_path, EXITING_SCRIPT, code, 10)
    assert done.returncode != 0 and "finished" not in done.stdout
    assert code or "rank 1 exited or closed its session without calling end()" in done.stderr


def test_ranks_that_finish_together_need_no_end(tmp_path):
    done = launch(tmp_path, EXITING_SCRIPT, 0, 64)
    assert (done.returncode, done.stdout.count("finished")) == (0, 2), done.stderr
    assert "Error" not in done.stderr


# Checkpoints


def load_truncated_state(truncated_on):
    model = make_model()
    optimizer = tacit.torch.Optimizer(make_optimizer(model), model, tacit.DiLoCo(period=4))
    train(model, optimizer, 2)
    state = copy.deepcopy(optimizer.state_dict())
    train(model, optimizer, 3, 2)
    if rank() in truncated_on:
        state["tacit"]["metadata"] = state["tacit"]["metadata"][:-100]
    message = None
    try:
        if truncated_on:
            optimizer.load_state_dict(state)
    except tacit.Error as error:
        message = str(error)
    train(model, optimizer, 5, 5)
    optimizer.end()
    return message, values_of(model)


def test_a_truncated_state_is_an_error_and_changes_nothing():
    (_, plain), (_, both), (_, one) = for_each(load_truncated_state, [{"truncated_on": ranks} for ranks in ([], [0, 1], [1])])
    assert [message for message, _ in both] == ["the saved state is truncated or corrupt"] * 2
    assert "rank 1 could not read" in one[0][0] and "truncated" in one[1][0]
    assert all(model == plain[0][1] for _, model in both + one)


def round_trip_a_large_state():
    model = torch.nn.Linear(1 << 15, (1 << 15) + 64, bias=False, device="meta").to_empty(device="cpu")
    model.weight.data.copy_(torch.arange(len(model.weight)).unsqueeze(1))
    optimizer = tacit.torch.Optimizer(torch.optim.SGD(model.parameters(), 0.1), model, "local", guard=False)
    state = optimizer.state_dict()
    model.weight.data.zero_()
    optimizer.load_state_dict(state)
    optimizer.session.close()
    return state["tacit"]["parameters"].nbytes, all(bool((row == k).all()) for k, row in enumerate(model.weight.data))


@pytest.mark.full
def test_a_state_above_4_gib_round_trips():
    ((size, restored),) = on_ranks(round_trip_a_large_state, 1, timeout=600)
    assert size > 4 << 30 and restored


GPT2_SCRIPT = """
import os, sys, torch, transformers, tacit.torch
from tacit.torch._replica._checksums import checksum
torch.set_num_threads(1)
rank, resumes = int(os.environ["RANK"]), sys.argv[1] == "resume"
torch.manual_seed(resumes)
model = transformers.GPT2LMHeadModel(transformers.GPT2Config())
optimizer = tacit.torch.Optimizer(torch.optim.SGD(model.parameters(), 1e-3), model, "auto")

def step(number):
    torch.manual_seed(2 * number + rank)
    tokens = torch.randint(50000, (1, 8))
    optimizer.zero_grad()
    model(tokens, labels=tokens).loss.backward()
    optimizer.step()

if resumes:
    optimizer.load_state_dict(torch.load(f"{rank}.pt"))
else:
    for number in range(2):
        step(number)
    torch.save(optimizer.state_dict(), f"{rank}.pt")
step(2)
print("model", sum(sum(checksum(p)) for p in model.parameters()))
"""


@pytest.mark.full
def test_gpt2_resumes_in_new_processes(tmp_path):
    try:
        whole, resumed = (launch(tmp_path, GPT2_SCRIPT, mode, timeout=600) for mode in ("save", "resume"))
        assert (whole.returncode, resumed.returncode) == (0, 0), whole.stderr + resumed.stderr
        assert (tmp_path / "0.pt").stat().st_size > 3 * 4 * 124e6  # the parameters, the shared model and the residual
    finally:
        for file in tmp_path.glob("*.pt"):
            file.unlink()
    assert whole.stdout.count("model") == 2
    assert sorted(whole.stdout.splitlines()) == sorted(resumed.stdout.splitlines())


# Mistakes and arguments, on a single rank


@pytest.fixture
def model(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return make_model()


@pytest.mark.parametrize("method", ["parallel", "local"])
def test_a_nan_in_a_layer_outside_the_optimizer_skips_one_step_only(model, method):
    with recorded_warnings(), tacit.torch.Optimizer(make_optimizer(model[2]), model, method) as optimizer:
        train(lambda x: model(x) * math.nan, optimizer, 1)
        before = values_of(model[2])
        train(model, optimizer, 1)
        assert values_of(model[2]) != before


def test_adapters_added_after_wrapping_are_an_error(model):
    with tacit.torch.Optimizer(make_optimizer(model), model, "local") as optimizer:
        model.requires_grad_(False).append(torch.nn.Linear(3, 3))
        with pytest.raises(tacit.ConfigError, match=r"3\.weight was added.*trainer\.create_optimizer"):
            train(model, optimizer, 1)


def test_stepping_the_inner_optimizer_is_an_error(model):
    inner = make_optimizer(model)
    with tacit.torch.Optimizer(inner, model, "local"), pytest.raises(tacit.Error, match="Step the wrapper"):
        train(model, inner, 2)
    train(model, inner, 2)


def test_a_scheduler_may_be_on_the_inner_optimizer(model):
    with recorded_warnings() as messages, tacit.torch.Optimizer(inner := make_optimizer(model), model, "local") as optimizer:
        scheduler = torch.optim.lr_scheduler.StepLR(inner, 1)
        train(model, optimizer, 1)
        scheduler.step()
    assert messages == []


def test_a_buffer_that_changes_warns(model):
    model.register_buffer("codebook", torch.zeros(3))
    with tacit.torch.Optimizer(make_optimizer(model), model, "parallel") as optimizer, recorded_warnings() as messages:
        train(lambda x: model(x) + model.codebook.add_(0.1), optimizer, 17)
    assert any("codebook" in message for message in messages)


def test_two_wrappers_must_not_share_parameters(model):
    with tacit.torch.Optimizer(make_optimizer(model[0]), model, "local"), pytest.raises(tacit.ConfigError, match="submodule"):
        tacit.torch.Optimizer(make_optimizer(model[2]), model, "local")


def test_swapped_and_missing_arguments_show_the_usage(model):
    for arguments in (model, make_optimizer(model)), (make_optimizer(model), "auto"):
        with pytest.raises(TypeError, match=r"Optimizer\(optimizer, model"):
            tacit.torch.Optimizer(*arguments)


def test_settings_accept_none_paths_and_a_timeout(model):
    method = pathlib.Path("custom.toml")
    method.write_text('schedule = "every(2)"')
    with tacit.torch.Optimizer(make_optimizer(model), model, method, output_dir=None, timeout_s=12.5) as optimizer:
        train(model, optimizer, 2)
    assert list(pathlib.Path().iterdir()) == [method]


def test_momentum_of_matrix_only_optimizers_can_be_averaged(model):
    class MatrixOnly(torch.optim.SGD):
        def step(self):
            assert all(p.dim() == 2 for p in self.param_groups[0]["params"])
            super().step()

    inner = MatrixOnly([model[0].weight, model[2].weight], 0.1, momentum=0.9)
    with tacit.torch.Optimizer(inner, model, tacit.Recipe("local", optimizer_state="average")) as optimizer:
        train(model, optimizer, 7)
        assert optimizer._state_names == ["momentum_buffer"]


def test_rebinding_an_array_instead_of_updating_it_warns():
    weights = numpy.ones(4)
    session = tacit.Session("local")
    session.bind(tacit.Role.PARAMETERS, [weights])
    session.start()
    with recorded_warnings() as messages:
        for _ in range(40):
            if session.begin_step(0.1):
                weights = weights - 0.1
                session.end_step()
    session.end()
    assert any("in place" in message for message in messages)


def bind_a_jax_array():
    import jax.numpy
    with pytest.raises(tacit.ConfigError, match="immutable"):
        tacit.Session("local").bind(tacit.Role.PARAMETERS, {"w": jax.numpy.zeros(8)})


@pytest.mark.full
def test_jax_arrays_are_rejected():
    on_ranks(bind_a_jax_array, 1)
