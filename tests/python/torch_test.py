"""tacit.torch beside PyTorch's own ways of training together, and what its users have run into."""

import json
import os
import pathlib
import re
import subprocess
import sys
import tempfile
import unittest
import unittest.mock

import pytest
import torch

import job

RECIPES = sorted(file.stem for file in (pathlib.Path(__file__).parents[2] / "recipes").glob("*.toml"))


LATE = {"delayed-local": {}, "streaming-diloco": {"schedule": "every(20)"}, "osgp": {},
        "local": {"lag": 4, "global_codec": "topk(density=0.1)"}}  # recipes whose rounds arrive some steps later


def gap(one, other):
    """Largest difference, relative to the largest number."""
    return max(abs(a - b) for a, b in zip(one, other)) / max(map(abs, one))


def play(*calls, **words):
    """What each call has returned on each rank."""
    return job.play([[name if "." in name else "training." + name, arguments] for name, arguments in calls], **words)


class BesidePyTorch(unittest.TestCase):
    def check(self, pairs, most):
        """Of PyTorch's own way and ours: both end with the same parameters."""
        ends = play(*((way, words) for pair in pairs for way, words in zip(("by_ddp", "by_tacit"), pair)))
        for pair, theirs, ours in zip(pairs, ends[::2], ends[1::2]):
            with self.subTest(pair[0]):
                for one, other in zip(theirs, ours):
                    self.assertEqual(len(one), len(other))
                    self.assertLess(gap(one, other), most)

    def test_parallel_is_ddp(self):
        self.check([({"optimizer": name}, {"optimizer": name}) for name in ("sgd", "adam")], 2e-5)

    def test_gradients_are_clipped_where_it_clips_them(self):
        self.check([({"max_norm": 0.3}, {"max_norm": 0.3})], 2e-5)

    def test_a_warm_up_and_a_period_are_its_post_local_sgd(self):
        recipe = {"recipe": "local", "schedule": "warmup(steps=8, then=every(4))"}
        self.check([({"optimizer": name, "local_after": 8, "period": 4}, {"optimizer": name, **recipe})
                    for name in ("sgd", "adam")], 2e-5)

    def test_fp16_is_its_fp16(self):
        self.check([({"how": "fp16"}, {"recipe": 'gradients = "fp16"'})], 1e-2)

    def test_low_rank_gradients_come_as_far_as_its_powersgd(self):
        theirs, ours = play(("loss_after", {"way": "by_ddp", "how": "powersgd", "steps": 200}),
                            ("loss_after", {"way": "by_hook", "recipe": "powersgd", "steps": 200}))
        self.assertLess(ours[0], 1.1 * theirs[0])


class Groups(unittest.TestCase):
    def test_every_recipe_gives_the_same_bits_over_torch_distributed(self):
        """Its buffers lie where the host cannot look, as on a GPU."""
        for ends in job.run("training.over_a_group", recipes=RECIPES, steps=12):
            for recipe, (own, theirs) in ends.items():
                with self.subTest(recipe):
                    self.assertEqual(own, theirs)

    @pytest.mark.full
    def test_rounds_are_as_light_as_pytorchs_own(self):
        page = (pathlib.Path(__file__).parents[2] / "docs/pytorch.md").read_text()
        said = {recipe: float(floats) for floats, recipes in re.findall(r"^\| ([\d.]+) \| (`.*) \|$", page, re.M)
                for recipe in re.findall("`(.*?)`", recipes)}
        self.assertEqual(sorted(said), RECIPES)
        del said["auto"]  # which goes by the clock
        for found in job.run("frameworks.costs", recipes=list(said), guard=False):
            (operations, passes), _ = found["gossip"]
            self.assertLessEqual(operations, 5)
            self.assertLessEqual(passes, 7.01)
            for recipe, floats in said.items():
                self.assertAlmostEqual(found[recipe][1], floats, delta=0.1, msg=recipe)
        for found in job.run("frameworks.costs", recipes=["local", "gossip", "parallel"], guard=True):
            for recipe, more in (("local", 1), ("gossip", 1), ("parallel", 0)):
                self.assertAlmostEqual(found[recipe][1], said[recipe] + more, delta=0.1, msg=recipe)

    def test_lanes_are_float32_whatever_the_program_makes_its_tensors_of(self):
        for own, theirs in job.run("trouble.in_bfloat16", ranks=2, recipe="gossip-pga"):
            self.assertEqual(own, theirs)

    def test_a_state_may_be_taken_on_one_rank_alone(self):
        """With a round in flight, of which the others' part is still to come."""
        ends = play(*(("trouble.saving", {"recipe": recipe, "savers": savers, **words})
                      for recipe, words in LATE.items() for savers in ([], [0], [0, 1, 2])), ranks=3, timeout=120)
        for recipe, nobody, first, all_of_them in zip(LATE, ends[::3], ends[1::3], ends[2::3]):
            with self.subTest(recipe):
                self.assertEqual(nobody, first)
                self.assertEqual(nobody, all_of_them)

    def test_a_state_with_a_round_in_flight_goes_on_with_the_same_bits(self):
        for way in ("trouble.goes_on_over_a_group", "training.goes_on"):
            ends = play(*((way, {"recipe": recipe, **words}) for recipe, words in LATE.items()), ranks=3, timeout=60)
            for recipe, end in zip(LATE, ends):
                with self.subTest(recipe, way=way):
                    for whole, parts in end:
                        self.assertEqual(whole, parts)


class Checkpoints(unittest.TestCase):
    def test_what_rank_0_has_saved_is_gone_on_with_by_all(self):
        """Also where a rank has what only it can make sense of, as what a codec had left to say."""
        first, *others = job.run("frameworks.from_rank_0", recipes=RECIPES)
        (whole,) = play(("by_tacit", {"seed": 1}))
        for recipe, (loaded, end, loss) in first.items():
            with self.subTest(recipe):
                self.assertLess(loss, 1.0)
                for other in others:
                    self.assertEqual(other[recipe][0], loaded)
                    self.assertEqual(other[recipe][2], loss)
                if recipe == "parallel":
                    self.assertEqual(end, whole[0])

    def test_torch_distributed_checkpoint_keeps_each_ranks_own(self):
        # It takes the optimizer's state for the same on all ranks, as it is where the models are.
        for recipe, optimizer in (("gossip-aga", "plain"), ("choco", "plain"), ("topk", "adam"), ("topk", "sgd")):
            with self.subTest(recipe, optimizer=optimizer), tempfile.TemporaryDirectory() as folder:
                words = {"recipe": recipe, "optimizer": optimizer, "folder": folder}
                for whole, parts, saved, loaded in job.run("frameworks.by_distributed_checkpoint", ranks=2, **words):
                    self.assertEqual(saved, loaded)
                    self.assertEqual(whole, parts)


@unittest.skipUnless(hasattr(torch.cpu.Stream, "record_event"), "this PyTorch cannot run fully_shard on the CPU")
class Shards(unittest.TestCase):
    """Two replicas of two ranks each."""

    @pytest.mark.full
    def test_give_the_numbers_of_whole_models(self):
        # The last three adapt to the loss and to how far models have parted.
        recipes = ["local", "gossip", "parallel", "diloco", "delayed-local", "gossip-aga",
                   'schedule = "variance(first=2, first_epoch=0)"', 'schedule = "fda(first=2)"']
        whole = play(*(("by_tacit", {"recipe": recipe}) for recipe in recipes), ranks=2)
        for rank, ends in enumerate(job.run("frameworks.in_shards", recipes=recipes)):
            for recipe, one in zip(recipes, whole):
                with self.subTest(recipe, rank=rank):
                    self.assertEqual(ends[recipe], one[rank // 2])

    def test_torch_distributed_checkpoint_keeps_them(self):
        for recipe, optimizer in (("gossip-aga", "plain"), ("diloco", "plain"), ("topk", "sgd")):
            with self.subTest(recipe), tempfile.TemporaryDirectory() as folder:
                words = {"recipe": recipe, "optimizer": optimizer, "folder": folder, "shards": True}
                for whole, parts, saved, loaded in job.run("frameworks.by_distributed_checkpoint", **words):
                    self.assertEqual(saved, loaded)
                    self.assertEqual(whole, parts)

    def test_replicas_that_pytorch_keeps_equal_are_refused(self):
        for said in job.run("frameworks.in_replicated_shards"):
            self.assertIn("mesh['shard']", said)


class Frameworks(unittest.TestCase):
    def test_ddp_around_a_model_no_longer_averages(self):
        for first in (True, False):
            for ends in job.run("frameworks.within_ddp", ranks=2, recipes=["local", "gossip-pga", "parallel"], first=first):
                for recipe, (within, plain) in ends.items():
                    with self.subTest(recipe, first=first):
                        self.assertEqual(within, plain)

    def test_a_model_may_be_compiled_as_one_graph(self):
        for plain, *ends in job.run("frameworks.compiled", ranks=2, recipe="local"):
            for end in ends:
                self.assertLess(gap(plain, end), 1e-5)

    def test_a_process_group_may_be_taken_down_at_the_end(self):
        self.assertEqual(job.run("frameworks.taken_down", ranks=2), ("finished", "finished"))

    def test_two_models_train_in_one_process(self):
        for together, alone in job.run("frameworks.two_at_once", ranks=2):
            self.assertEqual(together, alone)

    def test_variables_that_are_set_by_hand_belong_to_the_programs_own_group(self):
        first, other = job.run("frameworks.started_by_hand", ranks=2)
        self.assertEqual(first, other)

    def test_what_is_asked_of_the_optimizer_is_answered_by_the_wrapped_one(self):
        self.assertEqual(job.run("frameworks.attributes", ranks=1)[0], [["stepped"] * 3, "train", True, False])

    def test_a_base_model_is_compared_and_not_sent(self):
        for kind in ("uint8", "float32", "bfloat16"):
            (sent, first), (_, other) = job.run("frameworks.beside_a_base", ranks=2, kind=kind)
            self.assertLess(sent, 6000)  # 10,000 numbers would be more
            self.assertEqual(first, other)
        (sent, first), (_, other) = job.run("frameworks.beside_a_base", ranks=2, kind="float32", differs=1)
        self.assertGreater(sent, 40000)
        self.assertEqual(first, other)
        for said in job.run("frameworks.beside_a_base", ranks=2, kind="uint8", differs=1):
            self.assertIn("load the same model on all of them", said)

    def test_buffers_are_those_of_rank_0(self):
        self.assertEqual(job.run("frameworks.with_buffers", ranks=2), ([0, 0, 0], [0, 0, 0]))

    def test_convolutions_may_lie_in_channels_last(self):
        for recipe in ("gossip-pga", "parallel"):
            for last, usual in job.run("frameworks.channels_last", ranks=2, recipe=recipe):
                self.assertLess(gap(last, usual), 1e-5)

    def test_messages_to_hundreds_of_peers_go_out_in_groups_that_match(self):
        """NCCL can hang where one group has too many."""
        import torch.distributed as dist
        from tacit import group, lent, native
        size, posted = 100, {}
        memory = group.Memory(torch.device("cpu"))
        buffer = lent.Buffer(memory.make(1), 1)
        for here in range(size):
            others = [peer for peer in range(size) if peer != here]
            messages = (lent.Message * len(others))(*(lent.Message(peer, native.FLOAT32, buffer, None, 0) for peer in others))
            calls = posted[here] = []
            with unittest.mock.patch.multiple(
                    dist, get_rank=lambda _: here, get_world_size=lambda _: size, get_backend=lambda _: "nccl",
                    get_global_rank=lambda _, rank: rank, P2POp=lambda kind, _, peer, *__: (kind is dist.isend, peer),
                    batch_isend_irecv=lambda part: calls.append(part) or []):
                group.Network(object(), memory).post(0, messages, len(others), messages, len(others))
        for here, calls in posted.items():
            self.assertEqual(sum(map(len, calls)), 2 * (size - 1))
            for number, part in enumerate(calls):
                self.assertLessEqual(len(part), 2 * 32)
                for sends, peer in part:
                    self.assertIn((not sends, here), posted[peer][number])


class Examples(unittest.TestCase):
    """With the frameworks themselves: a program is started, and once more to go on where it was."""

    def play(self, framework, name="", times=2):
        example = pathlib.Path(__file__).parents[2] / "examples" / f"{name or 'with_' + framework}.py"
        with tempfile.TemporaryDirectory() as folder:
            for _ in range(times):
                done = subprocess.run([job.PROGRAM, "launch", "-n", "2", "--", sys.executable, "-B", example], cwd=folder,
                                      capture_output=True, text=True, timeout=900, env={**os.environ, "OMP_NUM_THREADS": "1"})
                self.assertEqual(done.returncode, 0, done.stderr[-3000:])
                yield done.stdout + done.stderr

    @pytest.mark.full
    def test_adapters(self):
        (said,) = self.play("peft", "lora", 1)
        before, after = map(float, re.search(r"loss ([\d.]+), then ([\d.]+)", said).groups())
        self.assertLess(after, before)

    @pytest.mark.full
    def test_accelerate(self):
        for said in self.play("accelerate"):
            self.assertRegex(said, r"2 nodes, (9\d|100)\.\d % right")

    @pytest.mark.full
    def test_lightning(self):
        first, second = self.play("lightning")
        self.assertIn("Restored all states", second)
        for said in first, second:
            self.assertRegex(said, r"right .* (0\.9\d+|1\.0) ")

    def test_transformers(self):
        first, second = (float(re.search(r"'eval_loss': ([\d.]+)", said)[1]) for said in self.play("transformers"))
        self.assertLess(second, first)


class Data(unittest.TestCase):
    def test_ranks_with_the_same_batches_are_told_so_once(self):
        for tells_loss in (False, True):
            said, *others = job.run("frameworks.warned_of_batches", ranks=3, same=True, tells_loss=tells_loss)
            self.assertRegex(said[0], "^ranks 0, 1, 2 train on the same batches.*tacit.torch.Sampler")
            self.assertEqual([len(said), others], [1, [[], []]])
            self.assertEqual(job.run("frameworks.warned_of_batches", ranks=3, same=False, tells_loss=tells_loss), ([], [], []))

    def test_a_sampler_deals_every_sample_once_an_epoch(self):
        from tacit.torch import Sampler
        ranks = [Sampler(range(103), rank=rank, ranks=4) for rank in range(4)]
        first, second = ([list(one) for one in ranks] for _ in range(2))
        for dealt in first, second:
            self.assertEqual([len(one) for one in dealt], [25] * 4)
            self.assertEqual(len(set().union(*dealt)), 100)
        self.assertNotEqual(first, second)
        ranks[0].set_epoch(0)
        self.assertEqual(list(ranks[0]), first[0])
        self.assertEqual(list(Sampler(range(5), shuffle=False, rank=1, ranks=2)), [1, 3])

    def test_a_sampler_goes_on_in_place_on_any_number_of_ranks(self):
        from tacit.torch import Sampler
        for after in (4, 2, 5):
            ranks, taken = [Sampler(range(100), rank=rank, ranks=4) for rank in range(4)], set()
            for one in ranks:
                list(one)
                samples = iter(one)
                taken.update(next(samples) for _ in range(12))  # a loader's workers are two ahead
            states = [one.state_dict(taken=10) for one in ranks]
            self.assertEqual(states, [{"epoch": 1, "samples": 40}] * 4)
            over = Sampler(range(100), rank=0, ranks=after)
            over.load_state_dict({"epoch": 1, "samples": 100})
            self.assertEqual((over.state_dict()["epoch"], len(over)), (2, 100 // after))
            taken, whole = set(), set(range(100))
            for rank in range(4):
                again = Sampler(range(100), rank=rank, ranks=4)
                again.set_epoch(1)
                samples = iter(again)
                taken.update(next(samples) for _ in range(10))
            rest = set()
            for rank in range(after):
                one = Sampler(range(100), rank=rank, ranks=after)
                one.load_state_dict(states[0])
                self.assertEqual(len(one), 60 // after)
                rest.update(one)
                self.assertEqual(len(one), 100 // after)
            self.assertEqual(taken | rest, whole)
            self.assertFalse(taken & rest)


class Members(unittest.TestCase):
    """Of jobs that may go on without some of their ranks."""

    def test_those_who_are_left_go_on_and_the_lost_one_comes_back(self):
        for recipe in ("parallel", "gossip-pga"):
            with self.subTest(recipe):
                ranks = job.run("trouble.surviving", 3, flags=("--least", "2", "--respawn", "1"), recipe=recipe, loss="killed")
                self.assertGreaterEqual(ranks[1][0], 19)  # one step before the others, who have reached step 20
                for _, average, size, dealt, _ in ranks:
                    self.assertEqual((average, size, dealt), (ranks[0][1], 3, 3))
                told = " ".join(ranks[0][4])
                self.assertIn("2 go on", told)
                self.assertIn("has joined; 3 go on", told)

    def test_a_rank_may_leave(self):
        first, left, last = job.run("trouble.surviving", 3, flags=("--least", "2"), recipe="local", loss="leaves")
        self.assertEqual(left, ["left"])
        self.assertEqual(first[1:4], last[1:4])
        self.assertEqual(first[2:4], [2, 2])
        self.assertIn("has left; 2 go on", first[4][0])

    def test_averages_weigh_the_samples_that_ranks_learn_from(self):
        for recipe in ("parallel", 'schedule = "every(1)"'):
            for ours, alone in job.run("trouble.unequal", 2, recipe=recipe):
                self.assertLess(gap(ours, alone), 1e-5, recipe)


class Streams(unittest.TestCase):
    def test_the_library_works_between_what_the_program_has_begun_and_what_it_begins_then(self):
        """Wherever the program is in each step. There is no GPU here: its calls are noted down."""
        from tacit import Session, group, native
        calls, now = [], ["first"]

        class Noted(str):
            def wait_stream(self, other):
                calls.append(f"{self} waits for {other}")

        with unittest.mock.patch.object(torch.cuda, "current_stream", lambda device: Noted(now[0])):
            stream = group.Stream(torch.device("cuda"))
            run = Session("local")
            run.around = stream.between
            run.bind(native.PARAMETERS, [torch.zeros(2)])
            run.start()
            for now[0] in ("first", "second", "third"):
                run.begin_step(0.1)
                calls.append("update")
                run.end_step()
            run.end()
        there, back = (lambda one: f"first waits for {one}"), (lambda one: f"{one} waits for first")
        second, third = ([there(one), back(one)] for one in ("second", "third"))
        self.assertEqual(calls, ["update", *second, "update", *second, *third, "update", *third, *third])


class Convolutions(unittest.TestCase):
    def test_have_the_right_gradients_once_a_model_is_wrapped(self):
        self.assertLess(job.run("trouble.convolved", ranks=1)[0], 1e-3)

    def test_are_done_without_onednn_where_it_computes_wrong_ones(self):
        """As that of Debian 13 on some processors."""
        from tacit import convolutions, native
        onednn = torch.backends.mkldnn
        self.addCleanup(setattr, onednn, "enabled", onednn.enabled)
        self.addCleanup(convolutions._check_once.cache_clear)
        convolutions._check_once.cache_clear()
        with unittest.mock.patch.object(convolutions, "_gradient", lambda: torch.tensor([0.06 if onednn.enabled else 1.0])):
            convolutions.check(torch.nn.Linear(3, 3))
            self.assertTrue(onednn.enabled)
            with self.assertWarnsRegex(native.Warning, "oneDNN"):
                convolutions.check(torch.nn.Conv2d(3, 3, 3))
            self.assertFalse(onednn.enabled)


class Hooks(unittest.TestCase):
    def test_a_rate_of_0_leaves_models_as_they_are(self):
        for now, before in job.run("trouble.still", ranks=2, recipe="topk"):
            self.assertEqual(now, before)

    def test_ddp_with_a_hook_is_the_wrapper_whatever_the_buckets(self):
        recipes = ("parallel", "topk")
        ends = play(*((way, {"recipe": recipe}) for recipe in recipes for way in ("by_hook", "by_tacit")))
        for recipe, by_hook, by_tacit in zip(recipes, ends[::2], ends[1::2]):
            with self.subTest(recipe):
                self.assertEqual(by_hook, by_tacit)

    def test_what_a_hook_remembers_goes_on_with_the_same_bits(self):
        self.assertEqual(*play(("by_hook", {"recipe": "topk", "stop": 17}), ("by_hook", {"recipe": "topk"})))

    def test_recipes_that_let_models_differ_are_none_for_hooks(self):
        for said in job.run("training.by_hook_gossip", ranks=2):
            self.assertIn("tacit.torch.Optimizer", said)


class Training(unittest.TestCase):
    def test_within_averaged_the_model_is_the_mean_and_then_its_own_again(self):
        ranks = job.run("training.averages")
        mean = [sum(values) / 4 for values in zip(*(one["before"] for one in ranks))]
        means = [sum(values) / 4 for values in zip(*(one["own"][0] for one in ranks))]
        for one in ranks:
            self.assertLess(gap(mean, one["average"]), 1e-6)
            self.assertEqual(one["before"], one["after"])
            self.assertLess(gap(means, one["statistics"][0]), 1e-6)
            self.assertTrue(all(value > 0 for value in one["statistics"][1]))

    def test_a_trainer_that_makes_its_steps_itself_only_mixes(self):
        for recipe in ("gossip-aga", "delayed-local", "diloco"):
            with self.subTest(recipe):
                self.assertEqual(*play(("by_trainer", {"recipe": recipe}), ("by_tacit", {"recipe": recipe})))

    def test_gradients_that_leave_early_are_the_same(self):
        parts = {"recipe": 'gradients = "bf16(bucket=0.0001)"'}  # nine
        whole, by_hook, early = play(("by_tacit", parts), ("by_hook", parts), ("trouble.early", parts))
        self.assertEqual(whole, by_hook)
        for rank, (end, said) in enumerate(early):
            self.assertEqual(whole[rank], end)
            self.assertRegex(str(said), "a second time in one step.*leave `early` out")

    def test_a_loss_is_read_only_where_somebody_wants_it_and_gradients_may_be_freed(self):
        for read, held in job.run("trouble.left_alone", ranks=2):
            self.assertEqual(read, {"local": 8, "gossip-aga": 20, "parallel": 8})  # first batches are compared
            self.assertEqual(held, 0)

    def test_runs_end_with_the_functions_that_made_them(self):
        """Model and optimizer are gone by then, and other ranks still have batches, except in the last run."""
        with tempfile.TemporaryDirectory() as folder:
            script = pathlib.Path(folder, "script.py")
            script.write_text(f"""
import sys
sys.path.append({str(pathlib.Path(__file__).parent)!r})
from training import rank
import tacit, training
def main(uneven):
    model = training.network()
    mine = tacit.torch.Optimizer(training.made(model), model, "local")
    for step in range(5 + 20 * rank() * uneven):
        training.loss_of(model, step).backward()
        mine.step()
for uneven in (True, True, False):  # as a sweep does
    main(uneven)
""")
            done = subprocess.run([job.PROGRAM, "launch", "-n", "2", "--", sys.executable, "-B", script], capture_output=True, text=True, timeout=100)
            self.assertEqual((done.returncode, "end()" in done.stderr), (0, False), done.stderr)

    def test_a_state_dict_goes_on_with_the_same_bits(self):
        recipes = ("gossip-aga", "choco")
        for recipe, ends in zip(recipes, play(*(("goes_on", {"recipe": recipe}) for recipe in recipes))):
            with self.subTest(recipe):
                for whole, parts in ends:
                    self.assertEqual(whole, parts)

    def test_ranks_with_more_batches_hold_up_nobody_whatever_the_recipe(self):
        first, *others = job.run("trouble.uneven", recipes=RECIPES)
        for ends in (first, *others):
            self.assertTrue(all(abs(x) < 100 for end in ends.values() for x in end))
            self.assertEqual(ends, first)

    def test_parameters_without_a_gradient_are_averaged_like_others(self):
        for first, *others in play(("trouble.frozen", {}), ("trouble.thawing", {}), ranks=3):
            for other in others:
                self.assertEqual(first, other)

    def test_a_model_may_move_after_its_optimizer_was_wrapped(self):
        ends = job.run("trouble.moved", ranks=2)
        mean = [sum(values) / 2 for values in zip(*(own for own, _ in ends))]
        for _, average in ends:
            self.assertLess(gap(mean, average), 1e-6)

    def test_an_overflow_on_one_rank_hangs_and_spoils_nobody(self):
        ways = [("trouble.overflow", {"recipe": recipe}) for recipe in ("parallel", "topk", "local")]
        for ends in play(*ways):
            self.assertTrue(all(abs(x) < 100 for end in ends for x in end))

    def test_a_scaler_of_pytorch_2_may_skip_a_step_on_one_rank(self):
        for recipe in ("parallel", "local"):
            for end in job.run("frameworks.scaled", ranks=2, recipe=recipe):
                self.assertTrue(all(abs(x) < 100 for x in end))

    def test_an_overflow_in_a_step_that_ends_in_an_average_parts_nobody(self):
        """Outer steps go by the learning rate."""
        first, other = job.run("trouble.overflow", ranks=2, recipe="slowmo", schedule="every(4)", outer_every=1)
        self.assertEqual(first, other)

    def test_schedulers_closures_and_groups_work_as_before(self):
        ranks = job.run("training.companions", ranks=2)
        self.assertLess(ranks[0]["losses"][-1], ranks[0]["losses"][0])
        self.assertEqual(ranks[0]["rates"], [0.025, 0.025])
        self.assertEqual(ranks[0]["model"], ranks[1]["model"])

    @pytest.mark.full
    def test_a_rate_may_fall_to_0_and_rise_again(self):
        for ends in job.run("trouble.annealed", recipes=RECIPES):
            for recipe, end in ends.items():
                with self.subTest(recipe):
                    self.assertLess(max(map(abs, end)), 2)

    def test_copies_in_more_bits_are_averaged_where_the_optimizer_steps_on_them(self):
        places = ("state", "groups", "attributes")
        *ends, flat, parallel = play(*(("copies.kept", {"where": place}) for place in (*places, "flat")),
                                     ("copies.kept", {"where": "groups", "recipe": "parallel"}), ranks=2)
        for place, (one, other) in zip(places, ends):
            with self.subTest(place):
                self.assertNotEqual(one[2], other[2])
                for step in (3, 4, 7, 8):
                    self.assertEqual(one[step], other[step])
        self.assertIn("on a copy of each", flat[0])
        for said in parallel:
            self.assertIn("averages models", said)

    def test_rank_0_is_warned_of_what_the_command_line_would_print(self):
        first, other = job.run("trouble.warned", ranks=2)
        said = "nothing is exchanged: every node trains alone; give gradients, a topology or a schedule"
        self.assertEqual(first, [["Warning", said, "trouble.py"], [said]])
        self.assertEqual(other, [[]])

    def test_a_program_is_warned_while_it_trains(self):
        with tempfile.TemporaryDirectory() as folder:
            known = job.run("trouble.unsaved", ranks=1, folder=folder)[0]
        self.assertEqual(known[8], [])
        self.assertIn("no checkpoint of step 10", known[12][0])

    def test_resume_auto_begins_a_run_or_goes_on_with_it(self):
        with tempfile.TemporaryDirectory() as folder:
            for began in job.run("trouble.resumed", ranks=2, folder=folder):
                self.assertEqual(began, [0, 20])
            lines = [json.loads(line) for line in pathlib.Path(folder, "run.jsonl").read_text().splitlines()]
            self.assertEqual([one["step"] for one in lines if one["type"] == "sample"], [*range(0, 45, 5), 41])

    def test_momentum_is_kept_averaged_or_reset_with_the_models(self):
        for optimizer in ("sgd", "adam"):
            kept, averaged, reset = play(*(("moments", {"optimizer": optimizer, "momentum": policy})
                                           for policy in ("keep", "average", "reset")), ranks=2)
            with self.subTest(optimizer):
                mean = [sum(values) / 2 for values in zip(*(rank[7][1:] for rank in kept))]
                for rank in averaged:
                    self.assertLess(gap(mean, rank[7][1:]), 1e-5)
                for rank in reset:
                    self.assertEqual(set(rank[7][1:]), {0.0})
                    self.assertIn(rank[10][0], (-1, 3))  # the steps that Adam counts

    def test_ctrl_c_is_heard_while_others_are_waited_for(self):
        (here, _, seconds), (there, said, _) = job.run("trouble.interrupted", ranks=2)
        self.assertEqual((here, there), ("KeyboardInterrupt", "Error"))
        self.assertLess(seconds, 1.4)
        self.assertRegex(said, "rank 0.*interrupted")

    def test_mistakes_are_answered_with_what_to_do(self):
        wrong = {"no length": "steps=", "no loss": "adapts to the loss", "no model": "whose optimizer was wrapped", "sparse": "sparse=False",
                 "thawed": "wrap while it is trainable", "closed": "has been closed"}
        for answer, said in zip(wrong.values(), play(*(("trouble.complaint", {"case": case}) for case in wrong), ranks=1)):
            self.assertIn(answer, said[0])
        for said in job.run("trouble.complaint", ranks=2, case="other shapes"):
            self.assertRegex(said, "shape of 0.weight.*16x10.*17x10")
        self.assertRegex(job.run("trouble.complaint", ranks=2, case="other types")[0], "type of 0.weight.*float32.*float64")
        said = job.run("trouble.complaint", ranks=2, case="gone")
        self.assertIn("rank 1 exited or closed its session without calling end()", said[0])
