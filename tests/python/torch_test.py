"""tacit.torch compared with PyTorch's own distributed training, and combined with its features and
with frameworks.
"""

import itertools
import json
import pathlib
import re
import shutil
import subprocess
import sys

import pytest
import torch

import job
from master_weights import MasterSGD
from tacit import ConfigError
from tacit.torch._replica._masters import MasterWeights

ROOT = pathlib.Path(__file__).parents[2]
RECIPES = sorted(file.stem for file in (ROOT / "recipes").glob("*.toml"))
# Methods whose rounds complete several steps after they start.
DELAYED = {
    "delayed-local": {},
    "streaming-diloco": {"schedule": "every(20)"},
    "osgp": {},
    "local": {"delay": 4, "global_codec": "topk(density=0.1)"},
}


def auto_with_plan(directory, bits):
    """Return `auto` with a fixed message size. With 0 bits, it averages gradients."""
    plans = directory / "run.jsonl"
    plans.write_text(
        json.dumps({"type": "period", "step": 0, "to": 1, "bits": bits, "overlaps": True})
    )
    return (
        (ROOT / "recipes/auto.toml")
        .read_text()
        .replace('schedule = "auto"', f"""schedule = 'auto(replay="{plans}")'""")
    )


def relative_error(expected, actual):
    """Return the largest difference, relative to the largest expected value."""
    return max(abs(a - b) for a, b in zip(expected, actual, strict=True)) / max(map(abs, expected))


def mean(vectors):
    return [sum(values) / len(values) for values in zip(*vectors)]


def run_all(*calls, **kwargs):
    """Make the (function, arguments) calls in one job, and return each one's results by rank.

    The default module is `training`.
    """
    return job.run_all(
        [[name if "." in name else "training." + name, arguments] for name, arguments in calls],
        **kwargs,
    )


class TestAgainstPyTorch:
    def check(self, pairs, tolerance):
        """Assert that each pair of arguments, for PyTorch and tacit, gives the same parameters."""
        results = run_all(
            *(call for pair in pairs for call in zip(("train_with_ddp", "train_with_tacit"), pair))
        )
        for pair, expected, actual in zip(pairs, results[::2], results[1::2]):
            assert max(map(relative_error, expected, actual)) < tolerance, pair

    def test_synchronous_training_matches_ddp(self):
        self.check([({"optimizer": name}, {"optimizer": name}) for name in ("sgd", "adam")], 2e-5)

    def test_max_norm_matches_clipping_under_ddp(self):
        self.check([({"max_norm": 0.3}, {"max_norm": 0.3})], 2e-5)

    def test_local_sgd_with_warmup_matches_post_local_sgd(self):
        method = {"method": "local", "schedule": "warmup(steps=8, then=every(4))"}
        self.check(
            [
                ({"optimizer": name, "local_after": 8, "period": 4}, {"optimizer": name, **method})
                for name in ("sgd", "adam")
            ],
            2e-5,
        )

    def test_fp16_matches_the_fp16_hook(self):
        self.check([({"hook": "fp16"}, {"method": 'gradients = "fp16"'})], 1e-2)

    def test_powersgd_reaches_the_loss_of_the_powersgd_hook(self):
        expected, actual = run_all(
            ("held_out_loss", {"function": "train_with_ddp", "hook": "powersgd", "steps": 200}),
            ("held_out_loss", {"function": "train_with_hook", "method": "powersgd", "steps": 200}),
        )
        assert actual[0] < 1.1 * expected[0]


class TestProcessGroups:
    def test_every_recipe_is_bitwise_identical_over_tcp_and_a_process_group(self):
        for results in job.run("training.train_over_tcp_and_group", methods=RECIPES, steps=12):
            for recipe, (over_tcp, over_group) in results.items():
                assert over_tcp == over_group, recipe

    def test_one_rank_can_save_while_a_round_is_in_flight(self):
        results = run_all(
            *(
                ("edge_cases.saving", {"method": method, "savers": savers, **keys})
                for method, keys in DELAYED.items()
                for savers in ([], [0], [0, 1, 2])
            ),
            ranks=3,
            timeout=120,
        )
        for method, no_rank, one_rank, all_ranks in zip(
            DELAYED, results[::3], results[1::3], results[2::3]
        ):
            assert no_rank == one_rank == all_ranks, method

    @pytest.mark.parametrize("backend", ["tcp", "torch"])
    def test_resuming_with_a_round_in_flight_is_bitwise_identical(self, backend):
        results = run_all(
            *(
                ("resume", {"method": name, "backend": backend, **keys})
                for name, keys in DELAYED.items()
            ),
            ranks=3,
        )
        for method, ranks in zip(DELAYED, results):
            assert all(uninterrupted == resumed for uninterrupted, resumed in ranks), method

    def test_the_script_may_destroy_its_group_before_end(self):
        first, second = job.run("frameworks.destroy_group", ranks=2)
        assert first == second

    @pytest.mark.full
    @pytest.mark.skipif(not shutil.which("mpirun"), reason="needs MPI")
    @pytest.mark.parametrize("backend", [None, pytest.param("mpi", marks=pytest.mark.mpi)])
    def test_a_script_runs_under_mpirun(self, tmp_path, backend):
        script = f"""
import json, os, sys
sys.path.append({str(job.HERE)!r})
import training
training.rank = lambda: int(os.environ["OMPI_COMM_WORLD_RANK"])
values = training.train_with_tacit("gossip-pga", backend={backend!r})
with open(str(training.rank()), "w") as file:
    json.dump(values, file)
"""
        subprocess.run(
            [
                "mpirun",
                "--allow-run-as-root",
                "--oversubscribe",
                "-n",
                "2",
                sys.executable,
                "-Bc",
                script,
            ],
            cwd=tmp_path,
            check=True,
            timeout=200,
        )
        for rank, expected in enumerate(
            job.run("training.train_with_tacit", 2, method="gossip-pga")
        ):
            assert relative_error(expected, json.loads((tmp_path / str(rank)).read_text())) < 1e-6


class TestCheckpoints:
    def test_resuming_from_a_state_dict_is_bitwise_identical(self):
        for ranks in run_all(
            *(("resume", {"method": method}) for method in ("gossip-aga", "choco"))
        ):
            assert all(uninterrupted == resumed for uninterrupted, resumed in ranks)

    def test_all_ranks_can_resume_from_rank_0s_state(self):
        """This includes methods with per-rank state, such as error-feedback residuals."""
        first, *others = job.run("frameworks.resume_from_rank_0", methods=RECIPES)
        for recipe, (loaded, _, loss) in first.items():
            assert loss < 1.0, recipe
            assert all(
                (other[recipe][0], other[recipe][2]) == (loaded, loss) for other in others
            ), recipe
        assert first["parallel"][1] == job.run("training.train_with_tacit", seed=1)[0]

    def test_a_resumed_run_continues_its_log(self, tmp_path):
        job.run("edge_cases.resumed", ranks=2, directory=str(tmp_path))
        records = map(json.loads, (tmp_path / "run.jsonl").read_text().splitlines())
        assert [record["step"] for record in records if record["type"] == "metrics"][:7] == [
            *range(0, 35, 5)
        ]


@pytest.mark.fsdp
class TestShardedModels:
    @pytest.mark.full
    def test_match_unsharded_models(self):
        # The last three adapt to the loss or to the consensus distance.
        methods = [
            "local",
            "gossip",
            "parallel",
            "diloco",
            "delayed-local",
            "gossip-aga",
            'schedule = "variance(initial_period=2, first_epoch=0)"',
            'schedule = "fda(initial_period=2)"',
        ]
        unsharded = run_all(
            *(("frameworks.train_unsharded", {"method": method}) for method in methods), ranks=2
        )
        for results in job.run("frameworks.train_sharded", methods=methods):
            for method, expected in zip(methods, unsharded):
                assert relative_error(expected[0], results[method]) < 1e-5, method

    @pytest.mark.parametrize("method", ["local", "parallel", "auto"])
    def test_an_overflow_in_one_shard_neither_hangs_nor_spreads(self, method):
        for models in run_all(
            *(
                ("frameworks.overflow_in_one_shard", {"method": method, "max_norm": norm})
                for norm in (0, 0.1)
            )
        ):
            assert models.count(models[0]) == 4 and all(abs(x) < 10 for x in models[0])

    def test_are_rejected_with_a_backend(self):
        assert all(
            "whole model" in error for error in job.run("frameworks.shard_with_a_backend", 2)
        )


class TestFrameworks:
    @pytest.mark.parametrize("ddp_first", [True, False])
    def test_ddp_around_the_model_has_no_effect(self, ddp_first):
        for results in job.run(
            "frameworks.train_inside_ddp",
            ranks=2,
            methods=["local", "gossip-pga", "parallel"],
            first=ddp_first,
        ):
            for method, (with_ddp, without_ddp) in results.items():
                assert with_ddp == without_ddp, method

    def test_the_model_compiles_as_one_graph(self):
        for eager, *compiled in job.run("frameworks.compiled", ranks=2, method="local"):
            assert all(relative_error(eager, model) < 1e-5 for model in compiled)

    def test_accelerate_saves_the_state_of_the_method(self):
        ((uninterrupted, resumed),) = job.run("frameworks.resume_with_accelerate", ranks=1)
        assert uninterrupted == resumed

    def test_lightning_reports_unscaled_losses_and_may_have_several_optimizers(self):
        pytest.importorskip("lightning")
        for ((losses, reported, step),) in run_all(
            *(("frameworks.train_with_lightning", {"optimizers": n}) for n in (1, 2)), ranks=1
        ):
            assert reported == losses and step == 6

    def test_two_models_train_in_one_process(self):
        assert all(
            together == separately
            for together, separately in job.run("frameworks.train_two_models", ranks=2)
        )

    def test_does_not_take_the_port_of_the_scripts_process_group(self):
        first, second = job.run("frameworks.train_without_launcher", ranks=2)
        assert first == second

    @pytest.mark.parametrize("backend", ["tcp", "torch"])
    def test_the_default_device_and_dtype_have_no_effect(self, tmp_path, backend):
        results = run_all(
            *(
                (
                    "edge_cases.train_with_defaults",
                    {"method": method, "device": device, "dtype": dtype, "backend": backend},
                )
                for method in ("parallel", "diloco", auto_with_plan(tmp_path, bits=0.3))
                for device, dtype in (("cpu", "float32"), ("meta", "bfloat16"))
            ),
            ranks=2,
        )
        assert results[::2] == results[1::2]

    @pytest.mark.parametrize("method", ["gossip-pga", "parallel"])
    def test_channels_last_matches_contiguous_format(self, method):
        assert all(
            relative_error(*models) < 1e-5
            for models in job.run("frameworks.channels_last", ranks=2, method=method)
        )


class TestData:
    def test_identical_batches_warn_once(self):
        (warning,), *others = job.run("frameworks.data_warnings", ranks=3, same=True)
        assert re.match("ranks 0, 1, 2 train on the same batches.*shard", warning) and others == [
            [],
            [],
        ]
        assert job.run("frameworks.data_warnings", ranks=3, same=False) == ([], [], [])

    def test_a_loader_is_divided_among_the_ranks(self):
        assert sorted(itertools.chain(*job.run("frameworks.sharded_indices"))) == list(range(100))

    def test_averages_are_weighted_by_batch_size(self):
        for method in ("parallel", 'schedule = "every(1)"'):
            assert all(
                relative_error(*models) < 1e-5
                for models in job.run("edge_cases.unequal", 2, method=method)
            ), method

    def test_every_recipe_handles_uneven_numbers_of_batches(self):
        first, *others = job.run("edge_cases.uneven", methods=RECIPES)
        assert all(abs(x) < 100 for model in first.values() for x in model)
        assert all(other == first for other in others)


class TestElasticMembership:
    @pytest.mark.parametrize("method", ["parallel", "gossip-pga"])
    # With 1, the rank joins just after a call of shared_model().
    @pytest.mark.parametrize("average_every", [1, 10])
    def test_training_continues_and_a_killed_rank_rejoins(self, method, average_every):
        ranks = job.run(
            "edge_cases.train_elastic",
            3,
            flags=("--min-ranks", "2", "--respawn", "1"),
            method=method,
            failure="killed",
            average_every=average_every,
        )
        assert ranks[1][0] >= 19  # one step behind the others, which have reached step 20
        for _, model, size, sites, _ in ranks:
            assert (model, size, sites) == (ranks[0][1], 3, 3)
        assert re.search(r"continuing with 2 .* joined; continuing with 3", " ".join(ranks[0][4]))

    def test_a_rank_can_be_killed_while_a_sparse_round_is_in_flight(self, tmp_path):
        ranks = job.run(
            "edge_cases.train_elastic",
            3,
            flags=("--min-ranks", "2", "--respawn", "1"),
            method=auto_with_plan(tmp_path, bits=1),
            failure="killed",
        )
        assert all(result[1:3] == [ranks[0][1], 3] for result in ranks)

    def test_a_rank_can_leave(self):
        first, left, last = job.run(
            "edge_cases.train_elastic",
            3,
            flags=("--min-ranks", "2"),
            method="local",
            failure="leave",
        )
        assert left == ["left"]
        assert first[1:4] == last[1:4] and first[2:4] == [2, 2]
        assert re.search(r" left; continuing with 2", first[4][0])


class TestCommHook:
    def test_zero_lr_leaves_the_model_unchanged(self):
        assert all(
            after == before
            for after, before in job.run("edge_cases.hook_with_zero_lr", ranks=2, method="topk")
        )

    @pytest.mark.parametrize(
        "method, tcp",
        [("parallel", False), ("topk", False), ('gradients = "bf16(bucket=0.0001)"', True)],
    )
    def test_matches_a_site_regardless_of_buckets(self, method, tcp):
        with_hook, with_site = run_all(
            ("train_with_hook", {"method": method, "tcp": tcp}),
            ("train_with_tacit", {"method": method}),
        )
        assert with_hook == with_site

    def test_resuming_is_bitwise_identical(self):
        resumed, uninterrupted = run_all(
            ("train_with_hook", {"method": "topk", "stop": 17}),
            ("train_with_hook", {"method": "topk"}),
        )
        assert resumed == uninterrupted

    def test_rejects_methods_that_let_models_differ(self):
        assert all(
            "tacit.torch.Site" in message
            for message in job.run("training.hook_with_gossip", ranks=2)
        )


class TestTraining:
    def test_shared_model_swaps_in_the_mean_and_restores_the_local_model(self):
        ranks = job.run("training.averages")
        for rank in ranks:
            assert relative_error(mean(other["before"] for other in ranks), rank["average"]) < 1e-6
            assert (
                relative_error(mean(other["local"][0] for other in ranks), rank["statistics"][0])
                < 1e-6
            )
            assert rank["before"] == rank["after"] and min(rank["statistics"][1]) > 0

    def test_loss_is_read_only_if_needed_and_gradients_can_be_freed(self):
        for reads, alive in job.run("edge_cases.count_loss_reads", ranks=2):
            assert reads == {"local": 0, "gossip-aga": 20, "parallel": 0}
            assert alive == 0

    def test_parameters_without_a_gradient_are_synchronized(self):
        for first, second, third in run_all(
            *(("edge_cases.partly_unused", {"method": m}) for m in ("local", "parallel")), ranks=3
        ):
            assert first == second == third

    def test_the_model_may_be_reallocated_during_training(self):
        ranks = job.run("edge_cases.moved", ranks=2)
        assert all(
            relative_error(mean(local for local, _ in ranks), average) < 1e-6
            for _, average in ranks
        )

    def test_an_overflow_on_one_rank_neither_hangs_nor_spreads(self):
        for ranks in run_all(
            *(
                ("frameworks.overflow", {"method": method})
                for method in ("parallel", "topk", "local")
            )
        ):
            assert all(abs(x) < 100 for model in ranks for x in model)

    def test_replicas_stay_identical_after_an_overflow_in_an_averaging_step(self):
        """SlowMo's outer step uses the learning rate, which a skipped step must still report."""
        first, second = job.run(
            "frameworks.overflow", ranks=2, method="slowmo", schedule="every(4)", outer_every=1
        )
        assert first == second

    def test_schedulers_closures_and_parameter_groups_work(self):
        first, second = job.run("training.use_optimizer_features", ranks=2)
        assert first["losses"][-1] < first["losses"][0]
        assert first["lrs"] == [0.025, 0.025] and first["model"] == second["model"]

    @pytest.mark.full
    def test_lr_may_fall_to_zero_and_rise_again(self):
        for results in job.run("edge_cases.annealed", methods=RECIPES):
            for recipe, model in results.items():
                assert max(map(abs, model)) < 2, recipe

    def test_master_weights_are_averaged(self):
        cases = [{"location": location} for location in ("state", "groups", "attributes")]
        cases += [{"location": location, "explicit": True} for location in ("groups", "attributes")]
        unsupported = [{"location": "flat"}, {"location": "groups", "method": "parallel"}]
        *results, flat, parallel = run_all(
            *(("master_weights.train", case) for case in cases + unsupported), ranks=2
        )
        for case, (first, second) in zip(cases, results):
            assert first[2] != second[2], case
            assert all(first[step] == second[step] for step in (3, 4, 7, 8)), case
        assert "one master weight per parameter" in flat[0]
        assert all("only averages models" in message for message in parallel)

    def test_rank_0_logs_the_warnings_of_the_method(self):
        (logged, in_stats), other = job.run("edge_cases.startup_warnings", ranks=2)
        assert len(logged) == 1 and "alone" in logged[0] and logged == in_stats
        assert other == [[], []]

    @pytest.mark.parametrize("optimizer", ["sgd", "adam"])
    def test_optimizer_state_is_kept_averaged_or_reset(self, optimizer):
        kept, averaged, reset = run_all(
            *(
                ("moments", {"optimizer": optimizer, "policy": policy})
                for policy in ("keep", "average", "reset")
            ),
            ranks=2,
        )
        for rank in averaged:
            assert relative_error(mean(other[7][1:] for other in kept), rank[7][1:]) < 1e-5
        for rank in reset:
            assert any(rank[6][1:]) and not any(rank[7][1:])
            assert rank[10][0] in (-1, 3)  # Adam's step count

    @pytest.mark.parametrize("backend", ["tcp", "torch"])
    def test_ctrl_c_interrupts_a_waiting_rank(self, backend):
        (first, _, seconds), (second, message, _) = job.run(
            "edge_cases.interrupted", ranks=2, backend=backend
        )
        assert (first, second) == ("KeyboardInterrupt", "PeerLostError") and seconds < 1.4
        assert re.search("rank 0.*interrupted", message)

    @pytest.mark.parametrize(
        "case, ranks, pattern",
        [
            ("no steps", 1, "ConfigError: .*steps"),
            ("no loss", 1, "ConfigError: .*adapts to the loss"),
            ("sparse", 1, "ConfigError: .*sparse=False"),
            ("unfrozen", 1, "ConfigError: .*while it is trainable"),
            ("other frozen weights", 2, "ConfigError: .*frozen parameters"),
            ("other buffers", 2, "ConfigError: .*buffers"),
            ("other shapes", 2, "ConfigError: .*shape of 0.weight.*16x10.*17x10"),
            ("other types", 2, "ConfigError: .*type of 0.weight.*float32.*float64"),
            (
                "peer lost",
                2,
                r"PeerLostError: .*rank 1 exited or closed its session without calling end\(\)",
            ),
        ],
    )
    def test_errors_have_the_right_type_and_name_the_fix(self, case, ranks, pattern):
        messages = job.run("edge_cases.error_message", ranks=ranks, case=case)
        for message in messages if case == "other shapes" else messages[:1]:
            assert re.match(pattern, message, re.DOTALL)


@pytest.mark.parametrize("dtype", ["bfloat16", "float32"])
@pytest.mark.parametrize("has_backend", [False, True])
def test_a_script_may_copy_its_master_weights_after_the_step(has_backend, dtype):
    options = {"has_backend": has_backend, "dtype": dtype}
    cases = [
        ["master_weights.train_and_copy", options | {"when": when, "frozen": frozen}]
        for when in ("within", "after")
        for frozen in (None, "all", "none")
    ]
    results = job.run_all(cases, 2)
    assert results == len(cases) * [2 * results[0][:1]]


@pytest.mark.parametrize("has_backend", [False, True])
def test_a_master_weight_may_share_the_memory_of_its_parameter(has_backend):
    options = {"has_backend": has_backend, "dtype": "mixed"}
    cases = [
        ["master_weights.train_and_copy", options | {"when": when, "clones": clones}]
        for when in ("within", "after")
        for clones in (True, False)
    ]
    results = job.run_all(cases, 2)
    assert results == len(cases) * [2 * results[0][:1]]


@pytest.mark.parametrize(
    ("when", "order", "frozen"),
    [("within", -1, None), ("after", -1, None), ("never", 1, None), ("within", 1, "some")],
)
def test_master_weights_that_are_swapped_or_never_copied_are_an_error(when, order, frozen):
    with pytest.raises(RuntimeError, match=r"ConfigError.*in the model's order"):
        job.run("master_weights.train_and_copy", 1, when=when, order=order, frozen=frozen)


def test_a_master_weight_may_keep_the_value_that_others_have_started_with():
    adapters = torch.nn.ParameterList([torch.zeros(2, dtype=torch.bfloat16) for _ in range(2)])
    used, unused = (p.detach().float() for p in adapters)
    optimizer = torch.optim.SGD([used, unused])
    masters = MasterWeights(optimizer, adapters, dict(adapters.named_parameters()), None)
    masters.before_step()
    used += 1
    masters.after_step()
    masters.refresh()
    assert masters.tensors["0"] is used


@pytest.mark.parametrize(
    ("start", "update"), [([0, 0], [1, -1]), ([1, -1], [1, 1]), ([1, 1], [1, -1])]
)
def test_swapped_master_weights_are_an_error_although_their_updates_cancel(start, update):
    model = torch.nn.ParameterList([torch.tensor(start, dtype=torch.bfloat16) for _ in range(2)])
    copies = [p.detach().float() for p in model]
    optimizer = torch.optim.SGD(copies[::-1])
    masters = MasterWeights(optimizer, model, dict(model.named_parameters()), None)
    masters.before_step()
    for p, copy, size in zip(model, copies, (0.125, 0.25)):
        p.data.copy_(copy.add_(torch.tensor(update), alpha=size))
    masters.after_step()
    with pytest.raises(ConfigError, match="in the model's order"):
        masters.refresh()


def test_a_tensor_that_matches_by_chance_does_not_overwrite_a_parameter():
    model = torch.nn.LayerNorm(2)
    bias = torch.zeros(2)
    masters = MasterWeights(torch.optim.SGD([bias]), model, dict(model.named_parameters()), None)
    bias += 1
    with pytest.raises(ConfigError, match="If they are not master weights"):
        masters.refresh()


@pytest.mark.parametrize("replaces_masters", [False, True])
def test_a_replaced_tensor_is_not_mistaken_for_the_master_weight(replaces_masters):
    model = torch.nn.ParameterList([torch.ones(2, dtype=torch.bfloat16)])
    optimizer = MasterSGD(model, "attributes")
    masters = MasterWeights(optimizer, model, dict(model.named_parameters()), None)
    for _ in range(100):
        # One step is too small to change a bfloat16 weight.
        model[0].grad = torch.full_like(model[0], 0.002)
        optimizer.step()
        if replaces_masters:
            optimizer.copies = [optimizer.copies[0].clone()]
            del optimizer.state[model[0]]["mean"]
        masters.refresh()
        assert not replaces_masters or masters.tensors["0"] is optimizer.copies[0]
        masters.copy_to_parameters()
    assert model[0][0] < 0.96
