"""tacit.torch compared with PyTorch's own distributed training, and combined with its features and with frameworks."""

import concurrent.futures
import contextlib
import functools
import itertools
import json
import math
import os
import pathlib
import re
import socket
import subprocess
import sys
from unittest import mock

import pytest
import torch
import torch.distributed as dist

import job
import tacit
from master_weights import MasterSGD
from tacit._ffi import _callbacks, _native
from tacit.torch import Sampler
from tacit.torch._device import _group, _staging
from tacit.torch._replica._masters import MasterWeights
from training import recorded_warnings

ROOT = pathlib.Path(__file__).parents[2]
RECIPES = sorted(file.stem for file in (ROOT / "recipes").glob("*.toml"))
# Methods whose rounds complete several steps after they start.
DELAYED = {"delayed-local": {}, "streaming-diloco": {"schedule": "every(20)"}, "osgp": {},
           "local": {"delay": 4, "global_codec": "topk(density=0.1)"}}


def auto_with_plan(directory, bits):
    """Return `auto` with a fixed message size. With 0 bits, it averages gradients."""
    plans = directory / "run.jsonl"
    plans.write_text(json.dumps({"type": "period", "step": 0, "to": 1, "bits": bits, "overlaps": True}))
    return (ROOT / "recipes/auto.toml").read_text().replace('schedule = "auto"', f"""schedule = 'auto(replay="{plans}")'""")


def relative_error(expected, actual):
    """Return the largest difference, relative to the largest expected value."""
    return max(abs(a - b) for a, b in zip(expected, actual, strict=True)) / max(map(abs, expected))


def mean(vectors):
    return [sum(values) / len(values) for values in zip(*vectors)]


def run_all(*calls, **kwargs):
    """Make the (function, arguments) calls in one job, and return each one's results by rank. The default module is `training`."""
    return job.run_all([[name if "." in name else "training." + name, arguments] for name, arguments in calls], **kwargs)


def launch(*command, cwd):
    done = subprocess.run([job.PROGRAM, "launch", "-n", "2", "--", sys.executable, "-B", *command], cwd=cwd, capture_output=True,
                          text=True, timeout=900, env={**os.environ, "OMP_NUM_THREADS": "1"})
    assert done.returncode == 0, done.stderr[-3000:]
    return done.stdout + done.stderr


def torchrun(*command, cwd):
    """Run a script on two hosts of two ranks each, and return the output of the first."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    options = ["--nnodes=2", "--nproc_per_node=2", "--master_addr=127.0.0.1", f"--master_port={port}"]
    environment = {**os.environ, "OMP_NUM_THREADS": "1", "HF_HOME": str(cwd), "PYTHONDONTWRITEBYTECODE": "1"}
    with concurrent.futures.ThreadPoolExecutor() as pool:
        hosts = list(pool.map(lambda host: subprocess.run(
            [sys.executable, "-m", "torch.distributed.run", *options, f"--node_rank={host}", *command], cwd=cwd, env=environment,
            capture_output=True, text=True, timeout=900), range(2)))
    assert all(done.returncode == 0 for done in hosts), [done.stderr[-3000:] for done in hosts]
    return hosts[0].stdout


class TestAgainstPyTorch:
    def check(self, pairs, tolerance):
        """Assert that each pair of arguments, for PyTorch and for tacit, gives the same parameters."""
        results = run_all(*(call for pair in pairs for call in zip(("train_with_ddp", "train_with_tacit"), pair)))
        for pair, expected, actual in zip(pairs, results[::2], results[1::2]):
            assert max(map(relative_error, expected, actual)) < tolerance, pair

    def test_synchronous_training_matches_ddp(self):
        self.check([({"optimizer": name}, {"optimizer": name}) for name in ("sgd", "adam")], 2e-5)

    def test_max_norm_matches_clipping_under_ddp(self):
        self.check([({"max_norm": 0.3}, {"max_norm": 0.3})], 2e-5)

    def test_local_sgd_with_warmup_matches_post_local_sgd(self):
        method = {"method": "local", "schedule": "warmup(steps=8, then=every(4))"}
        self.check([({"optimizer": name, "local_after": 8, "period": 4}, {"optimizer": name, **method})
                    for name in ("sgd", "adam")], 2e-5)

    def test_fp16_matches_the_fp16_hook(self):
        self.check([({"hook": "fp16"}, {"method": 'gradients = "fp16"'})], 1e-2)

    def test_powersgd_reaches_the_loss_of_the_powersgd_hook(self):
        expected, actual = run_all(("held_out_loss", {"function": "train_with_ddp", "hook": "powersgd", "steps": 200}),
                                   ("held_out_loss", {"function": "train_with_hook", "method": "powersgd", "steps": 200}))
        assert actual[0] < 1.1 * expected[0]


class TestProcessGroups:
    def test_every_recipe_is_bitwise_identical_over_tcp_and_a_process_group(self):
        for results in job.run("training.train_over_tcp_and_group", methods=RECIPES, steps=12):
            for recipe, (over_tcp, over_group) in results.items():
                assert over_tcp == over_group, recipe

    @pytest.mark.full
    def test_memory_matches_the_documentation(self):
        rows = re.findall(r"^\| `([a-z`, -]+)` \| (\d+) \|", (ROOT / "docs/guides/pytorch.md").read_text(), re.MULTILINE)
        documented = {recipe: int(size) for recipes, size in rows for recipe in recipes.split("`, `")}
        assert {"auto", "local"} <= set(documented)
        documented["gossip-pga"] += 4  # the receive buffer holds one segment, which is all of this model
        probe = 1 + 5e-7  # the receive buffer of the largest link probe: a quarter of the model, and one more element
        for held in job.run("frameworks.bytes_per_parameter", ranks=2, methods=list(documented)):
            assert documented["auto"] <= held["auto"] <= documented["auto"] + probe
            assert held == pytest.approx({**documented, "auto": held["auto"]}, abs=0.1)

    def test_buffers_are_float32_regardless_of_the_default_dtype(self):
        for over_tcp, over_group in job.run("edge_cases.train_with_bfloat16_default", ranks=2, method="gossip-pga"):
            assert over_tcp == over_group

    def test_one_rank_can_save_while_a_round_is_in_flight(self):
        results = run_all(*(("edge_cases.saving", {"method": method, "savers": savers, **keys})
                            for method, keys in DELAYED.items() for savers in ([], [0], [0, 1, 2])), ranks=3, timeout=120)
        for method, no_rank, one_rank, all_ranks in zip(DELAYED, results[::3], results[1::3], results[2::3]):
            assert no_rank == one_rank == all_ranks, method

    @pytest.mark.parametrize("function", ["edge_cases.resume_over_group", "training.resume"])
    def test_resuming_with_a_round_in_flight_is_bitwise_identical(self, function):
        results = run_all(*((function, {"method": method, **keys}) for method, keys in DELAYED.items()), ranks=3, timeout=120)
        for method, ranks in zip(DELAYED, results):
            assert all(uninterrupted == resumed for uninterrupted, resumed in ranks), method

    def test_end_after_destroying_the_group_is_an_error(self):
        for message in job.run("frameworks.destroy_group", ranks=2):
            assert "call end() before destroy_process_group()" in message

    def test_messages_to_many_peers_are_posted_in_matching_batches(self):
        """NCCL can hang on a batch that is too large."""
        size, posted = 100, {}
        device = _group.Device(torch.device("cpu"))
        buffer = _callbacks.Buffer(device.allocate(1), 1)

        def post(rank):
            messages = [_callbacks.Message(peer, _native.FLOAT32, buffer, None, 0) for peer in range(size) if peer != rank]
            with mock.patch.object(_group.Network, "is_connected"), mock.patch.multiple(
                    dist, get_rank=lambda _: rank, get_world_size=lambda _: size, get_backend=lambda _: "nccl",
                    get_global_rank=lambda _, peer: peer, P2POp=lambda function, _, peer, *__: (function is dist.isend, peer),
                    batch_isend_irecv=lambda batch: posted.setdefault(rank, []).append(batch) or []):
                _group.Network(mock.Mock(_device_types=[]), device).post(0, messages, size - 1, messages, size - 1)

        for rank in range(size):
            post(rank)
        for rank in range(size):
            assert sum(map(len, posted[rank])) == 2 * (size - 1)
            for index, batch in enumerate(posted[rank]):
                assert len(batch) <= 2 * 32
                assert all((not is_send, rank) in posted[peer][index] for is_send, peer in batch)


class TestCheckpoints:
    def test_resuming_from_a_state_dict_is_bitwise_identical(self):
        for ranks in run_all(*(("resume", {"method": method}) for method in ("gossip-aga", "choco"))):
            assert all(uninterrupted == resumed for uninterrupted, resumed in ranks)

    def test_all_ranks_can_resume_from_rank_0s_state(self):
        """This includes methods with per-rank state, such as error-feedback residuals."""
        first, *others = job.run("frameworks.resume_from_rank_0", methods=RECIPES)
        for recipe, (loaded, _, loss) in first.items():
            assert loss < 1.0, recipe
            assert all((other[recipe][0], other[recipe][2]) == (loaded, loss) for other in others), recipe
        assert first["parallel"][1] == job.run("training.train_with_tacit", seed=1)[0]

    # It stores one rank's optimizer moments, so methods that let models differ use a stateless optimizer here.
    @pytest.mark.parametrize("method, optimizer", [("gossip-aga", "plain"), ("choco", "plain"), ("topk", "adam"), ("topk", "sgd")])
    def test_distributed_checkpoint_keeps_each_ranks_state(self, tmp_path, method, optimizer):
        for uninterrupted, resumed, saved, loaded in job.run("frameworks.resume_with_dcp", ranks=2, method=method,
                                                             optimizer=optimizer, directory=str(tmp_path)):
            assert saved == loaded and uninterrupted == resumed

    def test_distributed_checkpoint_without_the_option_warns(self):
        from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict, set_optimizer_state_dict
        model = torch.nn.Linear(2, 2)
        with recorded_warnings() as messages, tacit.torch.Optimizer(torch.optim.Adam(model.parameters()), model) as optimizer:
            set_optimizer_state_dict(model, optimizer, get_optimizer_state_dict(model, optimizer))
        assert any("distributed_checkpoint=True" in message for message in messages)

    def test_resume_auto_starts_or_continues_a_run(self, tmp_path):
        assert job.run("edge_cases.resumed", ranks=2, directory=str(tmp_path)) == ([0, 20], [0, 20])
        records = map(json.loads, (tmp_path / "run.jsonl").read_text().splitlines())
        assert [record["step"] for record in records if record["type"] == "metrics"] == [*range(0, 45, 5), 41]

    def test_a_failed_checkpoint_warns_during_training(self, tmp_path):
        (warnings,) = job.run("edge_cases.checkpoint_warnings", ranks=1, directory=str(tmp_path))
        assert warnings[8] == [] and re.search("checkpoint.*step 10", warnings[12][0])


@pytest.mark.skipif(not hasattr(torch.cpu.Stream, "record_event"), reason="this PyTorch cannot run fully_shard on the CPU")
class TestShardedModels:
    """Two replicas of two shards each."""

    @pytest.mark.full
    def test_match_unsharded_models(self):
        # The last three adapt to the loss or to the consensus distance.
        methods = ["local", "gossip", "parallel", "diloco", "delayed-local", "gossip-aga",
                   'schedule = "variance(initial_period=2, first_epoch=0)"', 'schedule = "fda(initial_period=2)"']
        unsharded = run_all(*(("train_with_tacit", {"method": method}) for method in methods), ranks=2)
        for rank, results in enumerate(job.run("frameworks.train_sharded", methods=methods, deterministic=True)):
            for method, expected in zip(methods, unsharded):
                assert results[method] == expected[rank // 2], (method, rank)

    @pytest.mark.parametrize("method, optimizer", [("gossip-aga", "plain"), ("diloco", "plain"), ("topk", "sgd")])
    def test_resume_with_distributed_checkpoint(self, tmp_path, method, optimizer):
        for uninterrupted, resumed, saved, loaded in job.run("frameworks.resume_with_dcp", method=method, optimizer=optimizer,
                                                             directory=str(tmp_path), shards=True):
            assert saved == loaded and uninterrupted == resumed

    def test_sparse_rounds_keep_the_replicas_identical(self):
        """The codec's chunks depend on the sharding, so results only approximate those of unsharded models."""
        lookahead = 'global_codec = "sparse(density=1, bits=4)"\ndelay = 1\ndelay_correction = "lookahead"\nrescale = "adaptive"\n'
        fixed, planned = (f'{lookahead}schedule = "{schedule}"' for schedule in ("every(1)", "auto(max_mbit_per_s=10)"))
        first, *others = job.run("frameworks.train_sharded", methods=["auto", fixed, planned])
        assert all(other == first for other in others)
        assert relative_error(job.run("training.train_with_tacit", ranks=2, method=fixed)[0], first[fixed]) < 0.05

    @pytest.mark.parametrize("method, max_norm, in_loss", [
        *itertools.product(["local", "parallel", "auto, 0 bits", "auto, 4 bits"], [0, 0.1], [False]),
        ("d2", 0, False), ("local", 0, True)])
    def test_an_overflow_in_one_shard_affects_its_whole_replica(self, tmp_path, method, max_norm, in_loss):
        if method.startswith("auto"):
            method = auto_with_plan(tmp_path, bits=int(method.split()[1]))
        settings = {"method": method, "max_norm": max_norm, "in_loss": in_loss}
        one, both = run_all(*(("frameworks.overflow_in_shards", {**settings, "ranks": ranks}) for ranks in ([1], [0, 1])),
                            timeout=60)
        assert one == both
        assert all(models[-1] == one[0][-1] and math.isfinite(sum(models[-1])) for models in one)
        if method == "local":
            assert [models[1] == models[0] for models in one] == [True, True, False, False]

    @pytest.mark.parametrize("before", ["wrap", "end"])
    def test_an_evaluation_does_not_change_the_result(self, before):
        expected, actual = run_all(*(("frameworks.evaluate_sharded", {"before": when}) for when in (None, before)))
        assert actual == expected

    def test_no_shard_is_loaded_if_one_is_corrupt(self):
        reasons = ["another shard", "rank 1 could not read", "another shard", "is corrupt"]
        for reason, (error, is_unchanged) in zip(reasons, job.run("frameworks.load_one_corrupt_shard")):
            assert reason in error and is_unchanged

    def test_hybrid_sharding_is_rejected(self):
        assert all("mesh['shard']" in message for message in job.run("frameworks.wrap_hybrid_sharded"))


class TestFrameworks:
    @pytest.mark.parametrize("ddp_first", [True, False])
    def test_ddp_around_the_model_has_no_effect(self, ddp_first):
        for results in job.run("frameworks.train_inside_ddp", ranks=2, methods=["local", "gossip-pga", "parallel"],
                               first=ddp_first):
            for method, (with_ddp, without_ddp) in results.items():
                assert with_ddp == without_ddp, method

    def test_the_model_compiles_as_one_graph(self):
        for eager, *compiled in job.run("frameworks.compiled", ranks=2, method="local"):
            assert all(relative_error(eager, model) < 1e-5 for model in compiled)

    def test_two_models_train_in_one_process(self):
        assert all(together == separately for together, separately in job.run("frameworks.train_two_models", ranks=2))

    def test_does_not_take_the_port_of_the_scripts_process_group(self):
        first, second = job.run("frameworks.train_without_launcher", ranks=2)
        assert first == second

    def test_attributes_are_forwarded_to_the_wrapped_optimizer(self):
        assert job.run("frameworks.attributes", ranks=1)[0] == [["stepped"] * 3, "train", True]

    @pytest.mark.parametrize("precision", ["16-mixed", "bf16-mixed"])
    def test_lightning_unscales_and_clips_and_skipped_steps_reach_the_session(self, precision):
        pytest.importorskip("lightning")
        for rank, (norms, valid) in enumerate(job.run("frameworks.clip_under_lightning", ranks=2, precision=precision)):
            assert valid == [(rank, step, precision) != (1, 2, "16-mixed") for step in range(6)]
            assert norms[0] < 10

    def test_frozen_layers_are_sent_only_if_they_differ(self):
        for dtype in ("uint8", "float32", "bfloat16"):
            (sent, first), (_, second) = job.run("frameworks.train_adapter", ranks=2, dtype=dtype)
            assert sent < 6000 and first == second  # the layer has 10,000 elements
        (sent, first), (_, second) = job.run("frameworks.train_adapter", ranks=2, dtype="float32", differs=1)
        assert sent > 40000 and first == second
        for message in job.run("frameworks.train_adapter", ranks=2, dtype="uint8", differs=1):
            assert "load the same model on all ranks" in message

    @pytest.mark.parametrize("state_on_device", [False, True])
    def test_the_default_device_has_no_effect(self, tmp_path, state_on_device):
        results = run_all(*(("frameworks.train_with_default_device",
                             {"device": device, "method": method, "state_on_device": state_on_device})
                            for method in ("parallel", "diloco", auto_with_plan(tmp_path, bits=0.3))
                            for device in ("cpu", "meta")), ranks=2)
        assert results[::2] == results[1::2]

    def test_buffers_come_from_rank_0(self):
        assert job.run("frameworks.with_buffers", ranks=2) == ([0, 0, 0], [0, 0, 0])

    @pytest.mark.parametrize("method", ["gossip-pga", "parallel"])
    def test_channels_last_matches_contiguous_format(self, method):
        assert all(relative_error(*models) < 1e-5 for models in job.run("frameworks.channels_last", ranks=2, method=method))


class TestExamples:
    """The framework examples run twice, and the second run resumes from the first."""

    @pytest.mark.full
    def test_lora(self, tmp_path):
        before, after = re.search(r"loss ([\d.]+) -> ([\d.]+)", launch(ROOT / "examples/lora.py", cwd=tmp_path)).groups()
        assert float(after) < float(before)

    @pytest.mark.full
    def test_finetune(self, tmp_path):
        from transformers import AutoTokenizer, ByT5Tokenizer, GPT2Config, GPT2LMHeadModel
        config = GPT2Config(vocab_size=384, n_positions=128, n_embd=32, n_layer=1, n_head=2, bos_token_id=1, eos_token_id=1)
        GPT2LMHeadModel(config).save_pretrained(tmp_path / "small")
        ByT5Tokenizer().save_pretrained(tmp_path / "small")
        command = [ROOT / "examples/finetune.py", __file__, __file__, "--model", "small", "--lr", "0.01", "--save-every", "20"]
        outputs = [launch(*command, "--steps", "25", cwd=tmp_path)]
        (tmp_path / "finetuned/checkpoint-1-40.safetensors").touch()  # as if rank 0 had been killed before saving its own
        outputs.append(launch(*command, "--steps", "60", cwd=tmp_path))
        first, second = (float(re.search(r"validation loss ([\d.]+)", output)[1]) for output in outputs)
        step, loss = re.search(r"step (\d+): loss ([\d.]+)", outputs[1]).groups()
        assert step == "21" and float(loss) < first + 0.5 and second < first < 4
        AutoTokenizer.from_pretrained(tmp_path / "finetuned/model")

    @pytest.mark.full
    def test_imagenet(self, tmp_path):
        from PIL import Image
        from transformers import AutoModelForImageClassification
        for split, label, number in itertools.product(("train", "val"), range(2), range(16)):
            (directory := tmp_path / split / str(label)).mkdir(parents=True, exist_ok=True)
            Image.fromarray((torch.randint(128, (40, 48, 3)) + 128 * label).byte().numpy()).save(directory / f"{number}.jpg")
        command = [ROOT / "examples/imagenet.py", ".", "--epochs=2", "--batch-size=4", "--image-size=32", "--loader-workers=0"]
        first, second = torchrun(*command, cwd=tmp_path).splitlines()
        assert first.startswith("epoch 1: loss") and second.startswith("epoch 2: loss")
        (tmp_path / "resnet50/model").rename(tmp_path / "uninterrupted")
        assert torchrun(*command, "--resume=1", cwd=tmp_path).splitlines() == [second]
        expected, resumed = (AutoModelForImageClassification.from_pretrained(tmp_path / name)
                             for name in ("uninterrupted", "resnet50/model"))
        assert resumed.num_parameters() == 25_557_032 - 998 * 2049  # with two classes instead of 1,000
        images = torch.randn(2, 3, 32, 32)
        assert torch.equal(resumed(images).logits, expected(images).logits)

    @pytest.mark.full
    def test_bert(self, tmp_path):
        from transformers import AutoModelForMaskedLM, BertConfig, BertTokenizer
        words = sorted(set(re.findall(r"[a-z]+|\S", pathlib.Path(__file__).read_text().lower())))
        vocabulary = {word: index for index, word in enumerate(["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *words])}
        BertTokenizer(vocab=vocabulary).save_pretrained(tmp_path / "small")
        BertConfig(vocab_size=len(vocabulary), hidden_size=32, num_hidden_layers=1, num_attention_heads=2,
                   intermediate_size=64).save_pretrained(tmp_path / "small")
        command = [ROOT / "examples/bert.py", __file__, "--model=small", "--method=gossip-aga", "--steps=45", "--batch-size=8",
                   "--length=32", "--lr=0.05", "--save-every=15"]
        first, _, last = map(float, re.findall(r"training loss (\S+)", torchrun(*command, cwd=tmp_path)))
        (resumed,) = map(float, re.findall(r"training loss (\S+)", torchrun(*command, "--resume=30", cwd=tmp_path)))
        assert last < min(first, math.log(len(vocabulary)) - 1) and resumed == pytest.approx(last, abs=0.2)
        AutoModelForMaskedLM.from_pretrained(tmp_path / "bert/model")

    @pytest.mark.full
    def test_accelerate(self, tmp_path):
        for _ in range(2):
            assert re.search(r"2 ranks, accuracy (9\d|100)\.\d%", launch(ROOT / "examples/with_accelerate.py", cwd=tmp_path))

    @pytest.mark.full
    def test_lightning(self, tmp_path):
        outputs = [launch(ROOT / "examples/with_lightning.py", cwd=tmp_path) for _ in range(2)]
        assert "Restored all states" in outputs[1]
        assert all(re.search(r"accuracy .* (0\.9\d+|1\.0) ", output) for output in outputs)

    def test_transformers(self, tmp_path):
        outputs = [launch(ROOT / "examples/with_transformers.py", cwd=tmp_path) for _ in range(2)]
        first, second = (float(re.search(r"'eval_loss': ([\d.]+)", output)[1]) for output in outputs)
        assert second < first


class TestData:
    @pytest.mark.parametrize("passes_loss", [False, True])
    def test_identical_batches_warn_once(self, passes_loss):
        (warning,), *others = job.run("frameworks.data_warnings", ranks=3, same=True, passes_loss=passes_loss)
        assert re.match("ranks 0, 1, 2 train on the same batches.*tacit.torch.Sampler", warning) and others == [[], []]
        assert job.run("frameworks.data_warnings", ranks=3, same=False, passes_loss=passes_loss) == ([], [], [])

    def test_sampler_yields_each_sample_at_most_once_per_epoch(self):
        samplers = [Sampler(range(103), rank=rank, num_replicas=4) for rank in range(4)]
        first, second = ([list(sampler) for sampler in samplers] for _ in range(2))
        for shards in first, second:
            assert [len(shard) for shard in shards] == [25] * 4 and len(set().union(*shards)) == 100
        assert first != second
        samplers[0].set_epoch(0)
        assert list(samplers[0]) == first[0]
        assert list(Sampler(range(5), shuffle=False, rank=1, num_replicas=2)) == [1, 3]

    @pytest.mark.parametrize("new_size", [4, 2, 5])
    def test_sampler_resumes_mid_epoch_on_any_number_of_ranks(self, new_size):
        consumed, remaining, state = set(), set(), {"epoch": 1, "samples": 40}
        for rank in range(4):
            sampler = Sampler(range(100), rank=rank, num_replicas=4)
            list(sampler)
            indices = iter(sampler)
            consumed.update([next(indices) for _ in range(12)][:10])  # the loader has prefetched two
            assert sampler.state_dict(consumed=10) == state
        for rank in range(new_size):
            sampler = Sampler(range(100), rank=rank, num_replicas=new_size)
            sampler.load_state_dict(state)
            assert len(sampler) == 60 // new_size
            remaining.update(sampler)
            assert len(sampler) == 100 // new_size
        assert consumed | remaining == set(range(100)) and not consumed & remaining
        sampler.load_state_dict({"epoch": 1, "samples": 100})
        assert (sampler.state_dict()["epoch"], len(sampler)) == (2, 100 // new_size)

    def test_averages_are_weighted_by_batch_size(self):
        for method in ("parallel", 'schedule = "every(1)"'):
            assert all(relative_error(*models) < 1e-5 for models in job.run("edge_cases.unequal", 2, method=method)), method

    def test_every_recipe_handles_uneven_numbers_of_batches(self):
        first, *others = job.run("edge_cases.uneven", methods=RECIPES)
        assert all(abs(x) < 100 for model in first.values() for x in model)
        assert all(other == first for other in others)


class TestElasticMembership:
    @pytest.mark.parametrize("method", ["parallel", "gossip-pga"])
    @pytest.mark.parametrize("average_every", [1, 10])  # with 1, the rank joins just after a call of averaged()
    def test_training_continues_and_a_killed_rank_rejoins(self, method, average_every):
        ranks = job.run("edge_cases.train_elastic", 3, flags=("--min-ranks", "2", "--respawn", "1"), method=method,
                        failure="killed", average_every=average_every)
        assert ranks[1][0] >= 19  # one step behind the others, which have reached step 20
        for _, model, size, sampler_size, _ in ranks:
            assert (model, size, sampler_size) == (ranks[0][1], 3, 3)
        assert re.search(r"continuing with 2 .* joined; continuing with 3", " ".join(ranks[0][4]))

    def test_a_rank_can_be_killed_while_messages_are_encoded_in_the_background(self, tmp_path):
        plans = tmp_path / "run.jsonl"
        plans.write_text('{"type": "period", "step": 0, "to": 2, "bits": 1, "overlaps": true, "background": true}')
        method = f"""schedule = 'auto(replay="{plans}")'\nglobal_codec = "sparse"\ndelay = 1\ndelay_correction = "lookahead"\n"""
        ranks = job.run("edge_cases.train_elastic", 3, flags=("--min-ranks", "2", "--respawn", "1"), method=method,
                        failure="killed")
        assert all(result[1:3] == [ranks[0][1], 3] for result in ranks)

    def test_a_rank_can_leave(self):
        first, left, last = job.run("edge_cases.train_elastic", 3, flags=("--min-ranks", "2"), method="local", failure="leave")
        assert left == ["left"]
        assert first[1:4] == last[1:4] and first[2:4] == [2, 2]
        assert re.search(r" left; continuing with 2", first[4][0])


def test_library_work_is_ordered_with_the_scripts_cuda_streams(monkeypatch):
    """The parameter only claims to be on a GPU, and the streams are fakes that record their waits."""
    events, current, empty, copy = [], ["first"], torch.empty, _staging.copy

    class OnGpu(torch.nn.Parameter):
        device = torch.device("cuda", 0)

    class FakeStream(str):
        device = OnGpu.device

        def wait_stream(self, other):
            events.append(f"{self} waits for {other}")

    @contextlib.contextmanager
    def use_stream(stream):
        current.append(stream)
        yield
        current.pop()

    monkeypatch.setattr(torch.cuda, "current_stream", lambda device: FakeStream(current[-1]))
    monkeypatch.setattr(torch.cuda, "stream", use_stream)
    monkeypatch.setattr(torch, "empty", lambda *size, **options: empty(*size, **options | {"device": "cpu"}))
    monkeypatch.setattr(_staging, "copy", lambda *tensors: (events.append(f"copy on {current[-1]}"), copy(*tensors)))
    model = torch.nn.ParameterList([OnGpu(torch.zeros(2))])
    model[0].grad = torch.ones(2)
    with tacit.torch.Optimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, tacit.DiLoCo(period=1)) as optimizer:
        optimizer.register_step_post_hook(lambda *_: events.append(f"update on {current[-1]}"))
        for stream in ("second", "third"):
            events.clear()
            with use_stream(stream):
                optimizer.step()
            calls = f"(first waits for {stream};(copy on first;)*{stream} waits for first;)+"
            assert re.fullmatch(f"{calls}update on {stream};{calls}", ";".join(events) + ";") and "copy on first" in events
        events.clear()
        optimizer.step()
        assert set(events) == {"update on first", "copy on first"}


@pytest.mark.parametrize("default_device", ["cpu", "meta"])
def test_staged_copies_wait_for_their_transfers(monkeypatch, default_device):
    """A fake GPU performs each asynchronous copy as late as it may: when an event that follows it is awaited."""
    queued, done = [], []

    def run_until(count):
        for target, source in queued[len(done):count]:
            done.append(torch.Tensor.copy_(target, source))

    class Pinned(torch.Tensor):
        def copy_(self, source, non_blocking=False):
            queued.append((self, source)) if non_blocking else super().copy_(source)
            return self

    class OnGpu(Pinned):
        is_cuda = True

    def record_event():
        assert len(queued) - len(done) < 2 * _staging._IN_FLIGHT  # the pinned memory is bounded
        return mock.Mock(synchronize=functools.partial(run_until, len(queued)))

    monkeypatch.setattr(_staging, "_PIECE", 4)
    monkeypatch.setattr(torch, "empty", lambda size, pin_memory, **options: torch.zeros(size, **options).as_subclass(Pinned))
    monkeypatch.setattr(torch.cuda, "current_stream", lambda device: mock.Mock(record_event=record_event))
    values, sizes = torch.arange(1.0, 41), [17, 1, 22]
    host, gpu = values.clone(), [torch.zeros(size, dtype=torch.bfloat16).as_subclass(OnGpu) for size in sizes]
    with torch.device(default_device):
        _staging.copy(gpu, host.split(sizes))
        assert len(done) < len(queued)
        host.zero_()
        _staging.copy(host.split(sizes), gpu)
    assert torch.equal(host, values)


class TestConvolutions:
    def test_gradients_are_correct_after_wrapping(self):
        assert job.run("edge_cases.convolution_error", ranks=1)[0] < 1e-3


class TestCommHook:
    def test_zero_lr_leaves_the_model_unchanged(self):
        assert all(after == before for after, before in job.run("edge_cases.hook_with_zero_lr", ranks=2, method="topk"))

    @pytest.mark.parametrize("method", ["parallel", "topk"])
    def test_matches_the_wrapper_regardless_of_buckets(self, method):
        with_hook, with_wrapper = run_all(("train_with_hook", {"method": method}), ("train_with_tacit", {"method": method}))
        assert with_hook == with_wrapper

    def test_resuming_is_bitwise_identical(self):
        resumed, uninterrupted = run_all(("train_with_hook", {"method": "topk", "stop": 17}),
                                         ("train_with_hook", {"method": "topk"}))
        assert resumed == uninterrupted

    def test_rejects_methods_that_let_models_differ(self):
        assert all("tacit.torch.Optimizer" in message for message in job.run("training.hook_with_gossip", ranks=2))


class TestTraining:
    def test_averaged_swaps_in_the_mean_and_restores_the_local_model(self):
        ranks = job.run("training.averages")
        for rank in ranks:
            assert relative_error(mean(other["before"] for other in ranks), rank["average"]) < 1e-6
            assert relative_error(mean(other["local"][0] for other in ranks), rank["statistics"][0]) < 1e-6
            assert rank["before"] == rank["after"] and min(rank["statistics"][1]) > 0

    @pytest.mark.parametrize("method", ["gossip-aga", "delayed-local", "diloco"])
    def test_mix_matches_step(self, method):
        with_mix, with_step = run_all(("train_with_mix", {"method": method}), ("train_with_tacit", {"method": method}))
        assert with_mix == with_step

    def test_overlap_backward_gives_the_same_model_and_rejects_modified_gradients(self):
        bucketed = {"method": 'gradients = "bf16(bucket=0.0001)"'}  # nine buckets
        expected, with_hook, overlapped = run_all(("train_with_tacit", bucketed), ("train_with_hook", {**bucketed, "tcp": True}),
                                                  ("edge_cases.overlap", {**bucketed, "backend": "tcp"}))
        assert with_hook == expected
        for rank, (model, (second_backward, clipping)) in enumerate(overlapped):
            assert model == expected[rank]
            assert re.search("second time|twice|more than once", second_backward) and "turn off overlap_backward" in clipping

    def test_overlap_backward_works_with_the_state_on_the_device(self):
        for expected, model, errors in job.run("edge_cases.overlap_on_device", ranks=2, method='gradients = "bf16(bucket=0.0001)"'):
            assert relative_error(expected, model) < 0.01
            assert "second time" in errors[0] and "turn off overlap_backward" in errors[1]

    def test_loss_is_read_only_if_needed_and_gradients_can_be_freed(self):
        for reads, alive in job.run("edge_cases.count_loss_reads", ranks=2):
            assert reads == {"local": 8, "gossip-aga": 20, "parallel": 8}  # the first batches are compared between ranks
            assert alive == 0

    def test_a_dropped_run_ends_when_the_next_one_starts(self, tmp_path):
        """As in a sweep, the model and optimizer are freed while the other rank still has batches."""
        assert "end()" not in launch("-c", f"""
import sys
sys.path.append({str(pathlib.Path(__file__).parent)!r})
import tacit, training
def main(uneven):
    model = training.make_model()
    optimizer = tacit.torch.Optimizer(training.make_optimizer(model), model, "local")
    for step in range(5 + 20 * training.rank() * uneven):
        training.loss_of(model, step).backward()
        optimizer.step()
for uneven in (True, True, False):
    main(uneven)
""", cwd=tmp_path)

    def test_parameters_without_a_gradient_are_synchronized(self):
        for first, second, third in run_all(("edge_cases.partly_unused", {}), ("edge_cases.move_frozen_model", {}), ranks=3):
            assert first == second == third

    def test_the_model_may_be_reallocated_after_wrapping(self):
        ranks = job.run("edge_cases.moved", ranks=2)
        assert all(relative_error(mean(local for local, _ in ranks), average) < 1e-6 for _, average in ranks)

    def test_an_overflow_on_one_rank_neither_hangs_nor_spreads(self):
        for ranks in run_all(*(("edge_cases.overflow", {"method": method}) for method in ("parallel", "topk", "local"))):
            assert all(abs(x) < 100 for model in ranks for x in model)

    @pytest.mark.parametrize("method", ["parallel", "local"])
    def test_grad_scaler_may_skip_a_step_on_one_rank(self, method):
        assert all(abs(x) < 100 for model in job.run("frameworks.scaled", ranks=2, method=method) for x in model)

    def test_replicas_stay_identical_after_an_overflow_in_an_averaging_step(self):
        """SlowMo's outer step depends on the learning rate, which a skipped step must still report."""
        first, second = job.run("edge_cases.overflow", ranks=2, method="slowmo", schedule="every(4)", outer_every=1)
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
        *results, flat, parallel = run_all(*(("master_weights.train", case) for case in cases + unsupported), ranks=2)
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
        kept, averaged, reset = run_all(*(("moments", {"optimizer": optimizer, "policy": policy})
                                          for policy in ("keep", "average", "reset")), ranks=2)
        for rank in averaged:
            assert relative_error(mean(other[7][1:] for other in kept), rank[7][1:]) < 1e-5
        for rank in reset:
            assert set(rank[7][1:]) == {0.0}
            assert rank[10][0] in (-1, 3)  # Adam's step count

    @pytest.mark.parametrize("group", [False, True])
    def test_ctrl_c_interrupts_a_waiting_rank(self, group):
        (first, _, seconds), (second, message, _) = job.run("edge_cases.interrupted", ranks=2, group=group)
        assert (first, second) == ("KeyboardInterrupt", "PeerLostError") and seconds < 1.4
        assert re.search("rank 0.*interrupted", message)

    @pytest.mark.parametrize("case, ranks, pattern", [
        ("no steps", 1, "ConfigError: .*steps"),
        ("no loss", 1, "ConfigError: .*adapts to the loss"),
        ("no model", 1, "ConfigError: .*whose optimizer was wrapped"),
        ("sparse", 1, "ConfigError: .*sparse=False"),
        ("unfrozen", 1, "ConfigError: .*wrap while it is trainable"),
        ("closed", 1, "Error: .*has been closed"),
        ("other shapes", 2, "ConfigError: .*shape of 0.weight.*16x10.*17x10"),
        ("other types", 2, "ConfigError: .*type of 0.weight.*float32.*float64"),
        ("peer lost", 2, r"PeerLostError: .*rank 1 exited or closed its session without calling end\(\)")])
    def test_errors_have_the_right_type_and_name_the_fix(self, case, ranks, pattern):
        messages = job.run("edge_cases.error_message", ranks=ranks, case=case)
        for message in messages if case == "other shapes" else messages[:1]:
            assert re.match(pattern, message, re.DOTALL)


@pytest.mark.parametrize("replaces_masters", [False, True])
def test_a_replaced_tensor_is_not_mistaken_for_the_master_weight(replaces_masters):
    model = torch.nn.ParameterList([torch.ones(2, dtype=torch.bfloat16)])
    optimizer = MasterSGD(model, "attributes")
    masters = MasterWeights(optimizer, dict(model.named_parameters()), None)
    for _ in range(100):
        model[0].grad = torch.full_like(model[0], 0.002)  # one step is too small to change a bfloat16 weight
        optimizer.step()
        if replaces_masters:
            optimizer.copies = [optimizer.copies[0].clone()]
            del optimizer.state[model[0]]["mean"]
        masters.refresh()
        assert not replaces_masters or masters.tensors["0"] is optimizer.copies[0]
        masters.copy_to_parameters()
    assert model[0][0] < 0.96
