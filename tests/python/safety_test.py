"""Ordinary scripts and ordinary mistakes must train the right model, or fail with an error that
names the fix.

The functions without `test_` run on the ranks of a job.
"""

import contextlib
import copy
import gc
import math
import os
import pathlib
import pickle
import subprocess
import sys
import time
from unittest import mock

import numpy
import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

import job
import tacit.torch
from sites import free_port, site_options
from tacit.torch._device import _binder
from training import (
    Run,
    default_group,
    loss_of,
    make_model,
    make_optimizer,
    make_site,
    rank,
    recorded_warnings,
    values_of,
)


def on_ranks(function, ranks=2, **arguments):
    return job.run(f"safety_test.{function.__name__}", ranks, **arguments)


def for_each(function, cases, ranks=2):
    """Run the function once per dictionary of arguments, all in one job.

    Return each case with its results by rank.
    """
    return zip(
        cases, job.run_all([[f"safety_test.{function.__name__}", case] for case in cases], ranks)
    )


def collectives_so_far(process_group):
    return process_group._get_sequence_number_for_group()


# DistributedDataParallel


def count_ddp_collectives(ddp_first, options):
    process_group = default_group()
    model = make_model(norm=True)
    if ddp_first:
        ddp = DistributedDataParallel(model, **options)
    site = make_site(model, optimizer := make_optimizer(model), "local")
    if not ddp_first:
        ddp = DistributedDataParallel(model, **options)
    before = collectives_so_far(process_group)
    for step in range(8):
        optimizer.zero_grad()
        for last in (False, True):
            # As nanoGPT does; a static graph needs the first.
            ddp.require_backward_grad_sync = last or step == 0
            loss_of(ddp, step).backward()
        optimizer.step()
    during = collectives_so_far(process_group) - before
    site.end()
    loss_of(ddp, 0).backward()
    return during, collectives_so_far(process_group) - before


def test_ddp_sends_nothing_until_the_end():
    cases = [
        {"ddp_first": first, "options": options}
        for first in (False, True)
        for options in ({}, {"find_unused_parameters": True}, {"static_graph": True})
    ]
    for case, results in for_each(count_ddp_collectives, cases):
        for during, after in results:
            assert during == 0, case
            assert after > 0, case


def synchronize_a_part_of_a_ddp_model():
    default_group()
    ddp = DistributedDataParallel(make_model())
    with pytest.raises(tacit.ConfigError, match=r"no longer synchronizes 2\.weight"):
        Run("parallel", ddp.module[0])


def test_a_site_must_cover_all_of_a_ddp_model():
    on_ranks(synchronize_a_part_of_a_ddp_model)


LATE_IMPORT_SCRIPT = """
import torch
torch.distributed.init_process_group("gloo")
ddp = torch.nn.parallel.DistributedDataParallel(model := torch.nn.Linear(2, 2))
import tacit.torch
with tacit.torch.Site(model, torch.optim.SGD(model.parameters(), 0.1), "local",
                      batch_size=1, backend="tcp"):
    ddp(torch.ones(2))
"""


@pytest.mark.full
def test_a_ddp_wrapper_that_the_site_cannot_know_is_an_error(tmp_path):
    assert "ConfigError" in launch(tmp_path, LATE_IMPORT_SCRIPT).stderr


def clip(variant):
    """Accumulate two batches and clip. Return the model."""

    def checkpointed(x):
        for layer in model:
            x = checkpoint(layer, x.requires_grad_(), use_reentrant=True)
        return x

    default_group()
    model = make_model()
    optimizer = make_optimizer(model)
    forward = DistributedDataParallel(model) if "ddp" in variant else checkpointed
    with (
        contextlib.nullcontext()
        if variant == "ddp"
        else make_site(model, optimizer, "parallel", max_norm=0.3)
    ):
        for step in range(12):
            optimizer.zero_grad()
            for part in range(2):
                loss_of(forward, 2 * step + part).backward()
            if variant == "ddp":
                torch.nn.utils.clip_grad_norm_(model.parameters(), 0.3)
            optimizer.step()
    return values_of(model)


def test_clipping_under_parallel_matches_ddp():
    (_, expected), *others = for_each(
        clip, [{"variant": variant} for variant in ("ddp", "tacit with ddp", "checkpointed")]
    )
    for case, results in others:
        assert results[0] == results[1] == pytest.approx(expected[0], abs=1e-5), case


def run_unequal_backward_passes():
    run = Run("parallel")
    with run.site:
        for _ in range(1 + rank()):
            loss_of(run.model, 0).backward()
        run.optimizer.step()
        return values_of(run.model)


def test_ranks_may_have_unequal_numbers_of_backward_passes():
    first, second = on_ranks(run_unequal_backward_passes)
    assert first == second


def use_a_backend_that_lacks_the_other_ranks():
    ddp = DistributedDataParallel(make_model(), process_group=default_group())
    with (
        mock.patch.dict(os.environ, clear=True),
        pytest.raises(tacit.ConfigError, match="the backend has 1 ranks"),
    ):
        Run("local", ddp)


def test_ddp_is_not_turned_off_for_a_backend_that_lacks_its_ranks():
    on_ranks(use_a_backend_that_lacks_the_other_ranks)


# 16-bit weights


class StochasticSGD(torch.optim.SGD):
    @torch.no_grad()
    def step(self):
        for p in self.param_groups[0]["params"]:
            bits = (p.float() - self.defaults["lr"] * p.grad.float()).view(torch.int32)
            p.copy_(((bits + torch.randint_like(bits, 1 << 16)) & -(1 << 16)).view(torch.float32))


def fraction_of_small_updates_kept(method, **settings):
    torch.manual_seed(rank())
    model = torch.nn.Linear(64, 64, bias=False).bfloat16()
    torch.nn.init.normal_(model.weight, std=0.02)
    site = make_site(
        model, optimizer := StochasticSGD(model.parameters(), 1e-5), method, **settings
    )
    before = model.weight.detach().float()
    for _ in range(240):
        model.weight.grad = torch.full_like(model.weight, 0.25)
        optimizer.step()
    site.end()
    return float((before - model.weight.detach()).mean()) / (240 * 1e-5 * 0.25)


def test_bf16_weights_keep_small_updates():
    sparse = (
        'schedule = "every(6)"\nglobal_codec = "sparse(density=0.2)"\ndelay = 6\n'
        'delay_correction = "lookahead"'
    )
    cases = [{"method": method} for method in ("local", "delayed-local", "gossip", sparse)]
    cases.append({"method": "local", "backend": "torch"})
    for case, results in for_each(fraction_of_small_updates_kept, cases, ranks=4):
        assert results[0] == pytest.approx(1, abs=0.05), case


def resume_bf16(stop):
    def start(checkpoint=None):
        model = make_model().bfloat16()
        model.register_forward_pre_hook(lambda _, inputs: inputs[0].bfloat16())
        return Run("local", model, checkpoint=checkpoint)

    run = start().train(stop)
    checkpoint = run.checkpoint()
    return run.train(20).end(), start(checkpoint).train(20).end()


def test_bf16_weights_resume_bitwise():
    for whole, resumed in on_ranks(resume_bf16, 3, stop=15):
        assert whole == resumed


# Corrupt ranks


def corrupt_last_rank(method, factor, at=40, **settings):
    """Return the final loss, the final model and the warnings."""
    model = make_model()
    with recorded_warnings() as messages:
        run = Run(method, model, torch.optim.AdamW(model.parameters(), 0.02), **settings).train(at)
        if rank() == run.site.session.size - 1:
            model[2].weight.data.mul_(float(factor))
        run.train(100 - at).end()
    return loss_of(model, 10_000, rank_of_data=0, size=500).item(), values_of(model), messages


@pytest.mark.parametrize("ranks", [2, pytest.param(3, marks=pytest.mark.full)])
def test_a_corrupt_rank_is_named_and_restored(ranks):
    methods = [
        {"method": method}
        for method in ("local", "delayed-local", "gossip", "sgp-push", "auto", "parallel", "topk")
    ]
    methods += [
        {"method": "streaming-diloco", "schedule": "every(20)"},
        {"method": "local", "optimizer_state": "average"},
        {"method": "local", "backend": "torch"},
        {"method": "local", "at": 2},
    ]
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
        site = make_site(model, optimizer := torch.optim.SGD(model.parameters(), 0), method)
        for step in range(120):
            optimizer.param_groups[0]["lr"] = 0 if step < 3 else 1e-5 if step < jump_at else 0.02
            x = torch.randn(16, 8) * 0.3 ** rank()
            optimizer.zero_grad()
            (model(x).squeeze() - x @ target).square().mean().backward()
            optimizer.step()
        site.end()
    return [message for message in messages if "rank" in message]


def test_healthy_non_iid_runs_are_not_rejected():
    cases = [
        {"method": method, "init": init, "jump_at": jump_at}
        for method in ("local", "gossip", "auto", "parallel")
        for init, jump_at in ((0, 60), (1, 60), (1, 0))
    ]
    for case, results in for_each(train_on_skewed_data, cases, ranks=3):
        assert results == ([], [], []), case


def train_with_one_nan_gradient(method):
    model = make_model()
    with recorded_warnings() as messages:
        run = Run(method, model, torch.optim.AdamW(model.parameters(), 0.02))
        model[0].weight.register_hook(
            lambda gradient: gradient * math.nan if (rank(), run.site.step) == (1, 30) else gradient
        )
        run.train(60).end()
    return run.loss.item(), messages


def test_a_nan_gradient_is_skipped():
    cases = [{"method": method} for method in ("parallel", "local", "auto", "d2")]
    for case, results in for_each(train_with_one_nan_gradient, cases):
        assert all(loss < 1 for loss, _ in results), case
        assert [message[:31] for message in results[1][1]] == ["rank 1 had a non-finite or outl"], (
            case
        )


# Changes to the model during training


@pytest.mark.parametrize("backend", [None, "tcp"])
def test_weights_cannot_be_loaded_as_an_update(model, backend):
    other = make_model(seed=5)
    with (
        Run("diloco", model, backend=backend, port=None if backend else free_port()).site,
        pytest.raises(tacit.ConfigError, match="before creating"),
    ):
        model.load_state_dict(other.state_dict())
    assert values_of(model) == values_of(make_model())
    model.load_state_dict(other.state_dict())


def swap_weights_for_evaluation(swaps):
    run = Run(tacit.DiLoCo(period=4)).train(6)
    if swaps and rank() == 0:
        assert b"tacit" not in pickle.dumps(run.model)
        for clone in (copy.deepcopy(run.model), pickle.loads(pickle.dumps(run.model))):
            clone.load_state_dict(run.model.state_dict())
            loss_of(clone, 0)
    with run.site.shared_model():
        if swaps and rank() == 0:
            run.model.load_state_dict(make_model(seed=5).state_dict())
    return run.train(6).end()


def test_weights_may_be_swapped_and_copied_on_one_rank():
    (_, swapped), (_, plain) = for_each(
        swap_weights_for_evaluation, [{"swaps": True}, {"swaps": False}]
    )
    assert swapped == plain


def freeze_during_training(method):
    if method == "auto":  # a compressed round would still apply earlier updates after the freeze
        method = tacit.Recipe("auto", schedule="auto(sensitivity=1e12)")
    run = Run(
        method,
        model := make_model(),
        torch.optim.AdamW(model[0].parameters(), 0.01, weight_decay=0.1),
    )
    run.optimizer.add_param_group({"params": model[2].parameters()})
    with run.train(3).site:
        frozen, head = values_of(model[0].requires_grad_(False)), values_of(model[2])
        run.train(3)
        return values_of(model[0]) == frozen, values_of(model[2]) != head


def test_frozen_layers_stay_and_groups_from_generators_train():
    for case, results in for_each(
        freeze_during_training, [{"method": method} for method in ("parallel", "topk", "auto")]
    ):
        assert results == ([True, True], [True, True]), case


def train_a_parameter_outside_the_model():
    model, scale = make_model(), torch.nn.Parameter(torch.ones(()))
    with (
        Run("parallel", model, torch.optim.SGD([*model.parameters(), scale], 0.1))
        .train(5, lambda x: scale * model(x))
        .site
    ):
        return scale.item()


def test_parameters_outside_the_model_are_synchronized():
    first, second = on_ranks(train_a_parameter_outside_the_model)
    assert first == second != 1


# The end of training


def final_state(method, slow=False):
    run = Run(method, model := make_model(norm=True), "adam")
    for _ in range(4 + 3 * rank()):
        time.sleep(0.02 * slow)
        run.train(1)
    is_last = values_of(model) == run.end()
    if rank() == 0:
        run.checkpoint()
    return {
        name: value.tolist()
        for name, value in model.state_dict().items()
        if value.is_floating_point()
    }, is_last


def test_all_ranks_hold_the_same_model_after_end():
    cases = [
        {"method": method} for method in ("parallel", "local", "gossip", "delayed-local", "a2sgd")
    ]
    for case, results in for_each(final_state, [*cases, {"method": "auto", "slow": True}], ranks=3):
        assert all(state == results[0][0] for state, _ in results), case
        if case["method"] == "parallel":
            assert results[2][1], "the rank with the most data has the final model"


def count_open_files(backend):
    counts = []
    # Reserving a port opens a file, so all are reserved before the first count.
    runs = [{"backend": backend} if backend else site_options() for _ in range(6)]
    for options in runs:
        Run("auto", **options).train(1).end()
        gc.collect()
        counts.append(len(os.listdir("/proc/self/fd")))
    return counts


@pytest.mark.parametrize("backend", [None, "torch"])
def test_a_sweep_does_not_accumulate_connections(backend):
    assert all(
        counts[-1] <= counts[1] + 2 for counts in on_ranks(count_open_files, backend=backend)
    )


def start_with_an_unwritable_directory():
    with pytest.raises(tacit.Error, match="rank 0" if rank() else "/dev/null"):
        Run("parallel", backend="torch", output_dir="/dev/null/run").train(1)


def test_a_rank_that_cannot_start_fails_the_others():
    on_ranks(start_with_an_unwritable_directory, timeout=60)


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
    return subprocess.run(
        [
            job.PROGRAM,
            "launch",
            "-n",
            "2",
            "--",
            sys.executable,
            "-B",
            "script.py",
            *map(str, arguments),
        ],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=timeout,
    )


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


def resume_with_statistics():
    run = Run(method := tacit.LocalSGD(period=100), make_model(norm=True)).train(5)
    own, saved = copy.deepcopy(run.model.state_dict()), [run.checkpoint()]
    run.end()
    for expected in (own, saved[0]["model"]):
        with Run(method, model := make_model(norm=True), checkpoint=saved[0]).site:
            torch.testing.assert_close(model.state_dict(), expected, rtol=0, atol=0)
        dist.broadcast_object_list(saved, 0, default_group())


def test_ranks_resume_with_their_own_models_or_from_rank_0s_checkpoint_with_the_shared_one():
    on_ranks(resume_with_statistics)


def load_truncated_state(truncated_on):
    run, path, message = Run(tacit.DiLoCo(period=4)).train(2), pathlib.Path(f"state-{rank()}"), None
    run.site.session.save(path)
    run.train(3)
    if rank() in truncated_on:
        path.write_bytes(path.read_bytes()[:-100])
    try:
        if truncated_on:
            run.site.session.load(path)
    except tacit.Error as error:
        message = str(error)
    return message, run.train(5).end()


def test_a_truncated_state_is_an_error_and_changes_nothing():
    (_, plain), (_, both), (_, one) = for_each(
        load_truncated_state, [{"truncated_on": ranks} for ranks in ([], [0, 1], [1])]
    )
    assert all("is truncated or corrupt" in message for message, _ in both)
    assert "rank 1 could not read" in one[0][0] and "truncated" in one[1][0]
    assert all(model == plain[0][1] for _, model in both + one)


def round_trip_a_large_state():
    model = torch.nn.Linear(1 << 15, (1 << 15) + 64, bias=False, device="meta").to_empty(
        device="cpu"
    )
    model.weight.data.copy_(torch.arange(len(model.weight)).unsqueeze(1))
    with contextlib.closing(Run("local", model, guard=False).site) as site:
        state = _binder.save_state(site.session)
        model.weight.data.zero_()
        _binder.load_state(site.session, state)
    return state.nbytes, all(bool((row == k).all()) for k, row in enumerate(model.weight.data))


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
optimizer = torch.optim.SGD(model.parameters(), 1e-3)
state = torch.load(f"{rank}.pt") if resumes else None
site = tacit.torch.Site(model, optimizer, batch_size=1, backend="tcp", state=state)

def step(number):
    torch.manual_seed(2 * number + rank)
    tokens = torch.randint(50000, (1, 8))
    optimizer.zero_grad()
    model(tokens, labels=tokens).loss.backward()
    optimizer.step()

if not resumes:
    for number in range(2):
        step(number)
    with site.shared_model():
        torch.save(site.state_dict(), f"{rank}.pt")
step(2)
print("model", sum(map(checksum, model.parameters())))
site.end()
"""


@pytest.mark.full
def test_gpt2_resumes_in_new_processes(tmp_path):
    try:
        whole, resumed = (
            launch(tmp_path, GPT2_SCRIPT, mode, timeout=600) for mode in ("save", "resume")
        )
        assert (whole.returncode, resumed.returncode) == (0, 0), whole.stderr + resumed.stderr
        # The parameters, the shared model and the residual.
        assert (tmp_path / "0.pt").stat().st_size > 3 * 4 * 124e6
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
    run = Run(method, model, make_optimizer(model[2])).train(1, lambda x: model(x) * math.nan)
    assert values_of(make_model()) == values_of(model) != run.train(1).end()


def test_adapters_added_during_training_are_an_error(model):
    run = Run("local", model)
    model.requires_grad_(False).append(torch.nn.Linear(3, 3))
    with pytest.raises(tacit.ConfigError, match=r"3\.weight was added"):
        run.train(1)


@pytest.mark.parametrize("call", ["end", "checkpoint"])
def test_updates_without_the_optimizer_are_an_error_and_are_kept(model, call):
    run = Run("auto", model, backend=None, port=free_port())
    run.checkpoint()
    model[0].bias.data.fill_(5)
    with pytest.raises(tacit.ConfigError, match="never stepped"):
        getattr(run, call)()
    assert model[0].bias.eq(5).all()


def test_a_state_without_its_weights_warns(model):
    run = Run("local", model).train(3)
    run.end()
    for resumed in (model, make_model()):
        with (
            recorded_warnings() as messages,
            make_site(resumed, make_optimizer(resumed), "local", state=run.site.state_dict()),
        ):
            assert any("load them" in message for message in messages) == (resumed is not model)


def test_a_pickled_model_needs_only_its_own_classes(model):
    with (
        Run("local", model).site,
        torch.serialization.safe_globals([type(layer) for layer in model.modules()]),
    ):
        torch.save(model, "model.pt")
        assert values_of(torch.load("model.pt", weights_only=True)) == values_of(model)


def test_lasting_nans_are_an_error(model):
    with pytest.raises(tacit.Error, match="last 100 gradients"):
        Run("local", model).train(100, lambda x: model(x) * math.nan)


def test_gradients_must_not_change_between_the_optimizers_that_average_them(model):
    first, second = make_optimizer(model[0]), make_optimizer(model[2])
    with contextlib.closing(make_site(model, [first, second], "parallel")):
        loss_of(model, 0).backward()
        for optimizer in (first, second, first):
            optimizer.step()
        model.zero_grad()
        loss_of(model, 1).backward()
        with pytest.raises(tacit.ConfigError, match="have changed since"):
            second.step()


@pytest.mark.parametrize("backend", [None, "tcp"])
def test_a_step_that_calls_that_of_its_base_class_counts_once(model, backend):
    class Derived(type(make_optimizer(model))):
        def step(self):
            super().step()

    with (
        Run(
            "local",
            model,
            Derived(model.parameters(), 0.1),
            backend=backend,
            port=None if backend else free_port(),
        )
        .train(3)
        .site as site
    ):
        assert site.step == 3


def test_a_buffer_that_changes_warns(model):
    model.register_buffer("codebook", torch.zeros(3))
    with recorded_warnings() as messages:
        Run("parallel", model).train(2, lambda x: model(x) + model.codebook.add_(0.1)).end()
    assert any("buffers have changed" in message for message in messages)


def test_two_sites_must_not_share_parameters(model):
    with (
        Run("local", model, make_optimizer(model[0])).site,
        pytest.raises(tacit.ConfigError, match="all optimizers to one site"),
    ):
        Run("local", model, make_optimizer(model[2]))


def test_swapped_and_missing_arguments_show_the_usage(model):
    for arguments in (make_optimizer(model), model), (model, "auto"):
        with pytest.raises(TypeError, match=r"Site\(model, optimizer"):
            tacit.torch.Site(*arguments, batch_size=1)


def test_settings_accept_none_paths_and_a_timeout(model):
    method = pathlib.Path("custom.toml")
    method.write_text('schedule = "every(2)"')
    Run(method, output_dir=None, timeout_s=12.5).train(2).end()
    assert list(pathlib.Path().iterdir()) == [method]


def test_momentum_of_matrix_only_optimizers_can_be_averaged(model):
    class MatrixOnly(torch.optim.SGD):
        def step(self):
            assert all(p.dim() == 2 for p in self.param_groups[0]["params"])
            super().step()

    inner = MatrixOnly([model[0].weight, model[2].weight], 0.1, momentum=0.9)
    with Run("local", model, inner, optimizer_state="average").train(7).site as site:
        assert site._driver.model.state_names == ["momentum_buffer"]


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
