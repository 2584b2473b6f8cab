"""Tests the rules of docs/concepts/edits.md."""

import contextlib
import copy
import functools
import io
import os
import random

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import cuda_stand_in
import devices
import launch
from contract_test import ThirdPartySgd, checksum_of, validate
from tacit.torch._intercept._training import Training
from tacit.torch._job._settings import MachineSettings
from training import Weights, loss_of, make_model, make_optimizer, rank, take_step, train, values_of
from training_test import adam, optimizer_syncs, wide_model

CASES = int(os.environ.get("TACIT_TEST_SCRIPTS", 100))


def fixed_plan(period=1, density=0.02):
    schedule = f"every({period})"
    return {"method": launch.recipe("auto", schedule=schedule, delay=period, density=density)}


class Script:
    """A random script. `run` may add changes that DDP's result does not depend on."""

    EDITS = "clamp", "clamp_data", "mask", "reset_row", "shrink", "roll_back", "leftover_pass"
    HARMLESS = "evaluate", "evaluate_alone", "save", "swap_by_copy", "swap_by_data", "swap_by_load"

    def __init__(self, seed, period):
        choices = random.Random(seed)
        self.seed = seed
        self.period = period
        self.dtype = choices.choice([torch.float32, torch.float32, torch.bfloat16])
        self.optimizer_name = choices.choice(["adamw", "sgd", "third party"])
        self.passes = choices.choice([1, 1, 3])
        usual = choices.choice([None, None, "clamp", "clamp_data", "mask"])
        self.edits = [
            choices.choice(self.EDITS) if choices.random() < 0.2 else usual for _ in range(12)
        ]
        # An evaluation would change what another edit does to the masked weights.
        edits_last_layer = {"clamp_data", "shrink", "roll_back"} & set(self.edits)
        self.masks_in_forward = not edits_last_layer and choices.random() < 0.5

    def run(self, has_changes):
        """Return a checksum of the final model."""
        self.choices = random.Random(self.seed) if has_changes else None
        self.module = make_model(self.seed).to(self.dtype)
        self.initial = copy.deepcopy(self.module.state_dict())
        if self.masks_in_forward:
            self.module[2].register_forward_pre_hook(mask_in_forward)
        self.model = DistributedDataParallel(self.module)
        optimizer = self.create_optimizer()
        for step, edit in enumerate(self.edits):
            closure = functools.partial(self.compute_gradients, step)
            if self.choices and self.choices.random() < 0.5:
                optimizer.step(closure)
            else:
                closure()
                optimizer.step()
            self.maybe(*self.HARMLESS, *["reload"] * (self.period == 1))
            if edit:
                getattr(self, edit)()
            self.maybe(*self.HARMLESS, *["reload"] * (self.period == 1))
        closure()
        optimizer.step()
        return checksum_of(self.module.state_dict().values())

    def create_optimizer(self):
        if self.optimizer_name == "adamw":
            return torch.optim.AdamW(self.module.parameters(), 0.01, eps=1e-3)
        if self.optimizer_name == "sgd":
            return torch.optim.SGD(self.module.parameters(), 0.1, 0.9)
        return ThirdPartySgd(self.module.parameters(), {"lr": 0.1})

    def loss(self, model, batch):
        return loss_of(lambda inputs: model(inputs.to(self.dtype)).float(), batch)

    def compute_gradients(self, step):
        self.module.zero_grad()
        for index in range(self.passes):
            with self.model.no_sync() if index + 1 < self.passes else contextlib.nullcontext():
                loss = self.loss(self.model, 10 * step + index)
                if step > 1:  # by then, tacit has seen what the forward pass does
                    self.maybe("save")
                loss.backward()
            self.maybe("save", "evaluate", "evaluate_alone")

    def maybe(self, *changes):
        if self.choices and self.choices.random() < 0.4:
            getattr(self, self.choices.choice(changes))()

    # Edits, which both runs make.

    @torch.no_grad()
    def clamp(self):
        self.module[0].bias.clamp_(-0.2, 0.2)

    def clamp_data(self):
        self.module[2].weight.data.clamp_(-0.2, 0.2)

    def mask(self):
        self.module[0].weight.data[:, ::3] = 0

    def reset_row(self):
        self.module[0].weight.data[1] = 0.25

    def shrink(self):
        for parameter in self.module.parameters():
            parameter.data.mul_(0.99)

    def roll_back(self):
        self.module.load_state_dict(self.initial)

    def leftover_pass(self):
        with self.model.no_sync():
            self.loss(self.model, 999).backward()

    # Harmless changes.

    @torch.no_grad()
    def evaluate(self):
        self.loss(self.module.eval(), 0)
        self.module.train()

    def evaluate_alone(self):
        if rank() == 0:
            self.evaluate()

    def save(self):
        torch.save(self.module.state_dict(), io.BytesIO())

    def reload(self):
        self.module.load_state_dict(copy.deepcopy(self.module.state_dict()))

    @torch.no_grad()
    def swap_by_copy(self, alias=lambda parameter: parameter):
        stored = [parameter.clone() for parameter in self.module.parameters()]
        for parameter, average in zip(self.module.parameters(), self.initial.values()):
            alias(parameter).copy_(average + 0.5)
        self.evaluate()
        self.save()
        for parameter, values in zip(self.module.parameters(), stored):
            alias(parameter).copy_(values)

    def swap_by_data(self):
        if rank() == 0:
            self.swap_by_copy(lambda parameter: parameter.data)

    def swap_by_load(self):
        stored = copy.deepcopy(self.module.state_dict())
        self.module.load_state_dict({key: value + 0.5 for key, value in self.initial.items()})
        self.evaluate()
        self.module.load_state_dict(stored)


def mask_in_forward(layer, _):
    layer.weight.data[:, :4] = 0


def find_affected_scripts(seeds, period):
    """Return the seeds whose result depends on the harmless changes, or on the state's place."""
    network = Training.current.collectives.network
    affected = []
    for seed in seeds:
        script = Script(seed, period)
        network.machine_settings = MachineSettings("device")
        plain = script.run(has_changes=False)
        network.machine_settings = MachineSettings(["device", "host"][seed % 2])
        if script.run(has_changes=True) != plain:
            affected.append(seed)
    return affected


def check_scripts(seeds, period, machines=(1, 1), device="cpu"):
    flags = fixed_plan(period, density=0.1)
    options = {"seeds": list(seeds), "period": period}
    ranks = launch.attempt(find_affected_scripts, machines, flags, device, **options)
    assert launch.results_of(ranks) == sum(machines) * [[]]


@pytest.mark.parametrize("period", [1, 3])
def test_harmless_changes_leave_the_model_bitwise_equal(period):
    check_scripts(range(period, period + 4), period, (2, 1))


def test_state_in_host_memory_leaves_the_model_bitwise_equal(device):
    check_scripts([1], period=3, device=device)


@pytest.mark.full
@pytest.mark.parametrize("first", range(0, CASES, 25))
def test_harmless_changes_of_many_scripts(first):
    """One in 25 runs on a GPU, which is much slower here."""
    period = [1, 3][first // 25 % 2]
    check_scripts(range(first + 100, first + 124), period)
    device = cuda_stand_in.COMPUTING if cuda_stand_in.is_available() else "cpu"
    check_scripts([2 * first + 10_001], period, device=device)


def roll_back_after_spikes(uses_load):
    """Return the validation loss of a checkpoint, and the highest after each return to it."""
    model = DistributedDataParallel(wide_model())
    train(model, torch.optim.Adam(model.parameters(), 0.002), range(60))
    good = copy.deepcopy(model.state_dict())
    losses = [validate(model)]
    for steps in (1, 3, 20):
        train(model.train(), torch.optim.Adam(model.parameters(), 0.1), range(steps))
        if uses_load:
            model.load_state_dict(good)
        else:
            for parameter, saved in zip(model.parameters(), good.values()):
                parameter.data.copy_(saved)
        optimizer = torch.optim.Adam(model.parameters(), 1e-5)
        later = []
        for first in range(0, 30, 3):
            train(model.train(), optimizer, range(first, first + 3))
            later.append(validate(model))
        losses.append(max(later))
    return losses


@pytest.mark.parametrize("uses_load", [True, False], ids=["load", "copy"])
def test_a_rollback_drops_the_updates_of_any_spike(uses_load):
    ranks = launch.attempt(roll_back_after_spikes, flags=fixed_plan(), uses_load=uses_load)
    for before, *after in launch.results_of(ranks):
        assert max(after) < 1.05 * before


def swap_on_one_rank(ways):
    """Swap other weights in and out, each time with a load or with a copy to `data`."""
    model = DistributedDataParallel(make_model())
    optimizer = make_optimizer(model)
    other = copy.deepcopy(model.module.state_dict())
    for step in range(24):
        train(model, optimizer, [step])
        states = other, copy.deepcopy(model.module.state_dict())
        for way, state in zip(ways if step % 3 == 1 and rank() == 0 else (), states):
            if way == "load":
                model.module.load_state_dict(state)
            else:
                for name, parameter in model.module.named_parameters():
                    parameter.data.copy_(state[name])
    return values_of(model)


@pytest.mark.parametrize("method", ["auto", "local(period=8)"])
def test_a_swap_may_mix_a_load_and_a_copy(method):
    flags = launch.sparse() if method == "auto" else {"method": method}
    expected, *results = (
        launch.results_of(launch.attempt(swap_on_one_rank, flags=flags, ways=ways))
        for ways in ([], ["copy", "load"], ["load", "copy"])
    )
    assert results == [expected, expected]


def load_one_tensor():
    """Take one step, load a small tensor that no sample covers, and let the rounds run dry."""
    module = Weights(*torch.ones(19, 1000))
    model = DistributedDataParallel(module)
    optimizer = torch.optim.SGD(model.parameters(), 0.5)
    for step in range(40):
        take_step(model, optimizer, *torch.full((19, 1000), float(step == 0)))
        if step == 2:
            loaded = module.tensors[1].detach().clone()
            loaded[500] = 1.25
            module.load_state_dict({"tensors.1": loaded}, strict=False)
            expected = module.flat().tolist()
    return module.flat().tolist() == expected


def test_a_partial_load_is_a_rollback():
    flags = {"method": launch.planned({"bits": 1}, rescale="none")}
    assert launch.results_of(launch.attempt(load_one_tensor, flags=flags)) == [True, True]


def edit_with_pending_updates(edit):
    """Take one step, edit, and let the rounds run dry. Return the means of four parts."""
    module = Weights(*torch.ones(3, 1000))
    model = DistributedDataParallel(module, find_unused_parameters=True)
    optimizer = torch.optim.SGD(model.parameters(), 0.5)
    for step in range(40):
        take_step(model, optimizer, *torch.full((3, 1000), float(step == 0)))
        if step == 2 and edit == "freeze":
            module.tensors[0].requires_grad_(False).data.fill_(5)
        elif step == 2:
            module.tensors[0].data[:500] = {"reset": 5, "prune": 0}[edit]
    return [float(part.mean()) for part in module.flat().split([500, 500, 1000, 1000])]


@pytest.mark.parametrize("scatters", [False, True], ids=["all-gather", "reduce-scatter"])
@pytest.mark.parametrize(
    ("edit", "expected"),
    [("reset", [5, 0.5, 0.5, 0.5]), ("prune", [0, 0.5, 0.5, 0.5]), ("freeze", [5, 5, 0.5, 0.5])],
)
def test_another_edit_drops_only_the_updates_of_its_weights(edit, expected, scatters):
    flags = {"method": launch.planned({"bits": 1, "scatters": scatters}, rescale="none")}
    for means in launch.results_of(
        launch.attempt(edit_with_pending_updates, flags=flags, edit=edit)
    ):
        assert means == pytest.approx(expected, abs=0.01)


def unfreeze_with_pending_updates(rolls_back):
    """Take one step, add a tensor, and let the rounds run dry. Return the first tensor's mean."""
    module = Weights(*torch.ones(2, 1000))
    initial = copy.deepcopy(module.state_dict())
    model = DistributedDataParallel(module)
    optimizer = torch.optim.SGD([module.tensors[0]], 0.5)
    for step in range(80):
        take_step(model, optimizer, *torch.full((2, 1000), float(step == 0)))
        if step == 2:
            optimizer.add_param_group({"params": module.tensors[1]})
        if step == 2 and rolls_back:
            module.load_state_dict(initial)
    return float(module.tensors[0].data.mean())


@pytest.mark.parametrize(("rolls_back", "expected"), [(False, 0.5), (True, 1)])
def test_unfreezing_a_layer_keeps_the_unsent_updates_of_the_others(device, rolls_back, expected):
    flags = {"method": launch.planned({"bits": 0.25}, rescale="none")}
    ranks = launch.attempt(
        unfreeze_with_pending_updates, flags=flags, device=device, rolls_back=rolls_back
    )
    # The round in flight is lost, which has one in 28 elements.
    assert launch.results_of(ranks) == pytest.approx(2 * [expected], abs=0.025)


def skip_a_step(bad_ranks, scheduling="always", clears="optimizer"):
    module = wide_model()
    model = DistributedDataParallel(module)
    optimizer = adam(model.parameters())
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0.5, 1000)
    for step in range(30):
        assert step < 13 or scheduling == "always" or len(bad_ranks) == 3, "the error is late"
        (optimizer if clears == "optimizer" else model).zero_grad()
        (
            loss_of(model, step) * (torch.nan if step in (10, 29) and rank() in bad_ranks else 1)
        ).backward()
        is_finite = nn.utils.clip_grad_norm_(model.parameters(), 1).isfinite()
        if is_finite:
            optimizer.step()
        if is_finite or scheduling == "always":
            scheduler.step()
        dist.all_reduce(torch.ones(1))  # as for the logged loss
    model.zero_grad()
    return checksum_of(model.parameters()), validate(model)


@pytest.mark.parametrize(
    "options",
    [
        {"bad_ranks": [1]},
        {"bad_ranks": [2], "clears": "model"},
        {"bad_ranks": [0, 1, 2], "scheduling": "after a step"},
    ],
    ids=["one site", "zero_grad of the model", "all sites"],
)
def test_a_site_that_skips_a_step_takes_an_empty_one(options):
    first, *others = launch.results_of(
        launch.attempt(skip_a_step, (2, 1), launch.sparse(), **options)
    )
    assert [checksum for checksum, _ in others] == 2 * [first[0]] and first[1] < 0.6


def test_a_site_that_also_skips_its_scheduler_stops_the_job():
    options = {"bad_ranks": [2], "scheduling": "after a step"}
    for outcome in launch.attempt(skip_a_step, (2, 1), launch.sparse(), **options):
        assert "has also skipped scheduler.step()" in outcome["error"]


def skip_a_step_and_clamp(bad_rank, bad_step, always_clamps, is_sharded):
    """Return the checksums of the last steps' weights. The clamp changes some in every step."""
    module = wide_model()
    model = fully_shard(module) if is_sharded else DistributedDataParallel(module)
    optimizer = adam(model.parameters())
    checksums = []
    for step in range(70):
        optimizer.zero_grad()
        is_bad = step in (bad_step, 68) and rank() == bad_rank
        (loss_of(model, step) * (torch.nan if is_bad else 1)).backward()
        is_finite = bool(nn.utils.clip_grad_norm_(model.parameters(), 1).isfinite())
        if is_finite:
            optimizer.step()
        if is_finite or always_clamps:
            with torch.no_grad():
                for parameter in model.parameters():
                    parameter.mul_(0.999).clamp_(-0.3, 0.3)
        if bad_step + 26 <= step < 68:
            checksums.append(checksum_of(model.parameters()))
    return checksums


@pytest.mark.parametrize(
    ("machines", "bad_rank", "bad_step", "always_clamps", "is_sharded"),
    [((2, 1), 2, 13, True, False), ((2, 1), 1, 12, False, False), ((2, 2), 3, 15, True, True)],
    ids=["before zero_grad", "only after a step", "FSDP2"],
)
def test_a_site_that_skips_a_step_may_miss_an_edit(
    machines, bad_rank, bad_step, always_clamps, is_sharded
):
    options = {"bad_rank": bad_rank, "bad_step": bad_step, "always_clamps": always_clamps}
    ranks = launch.attempt(
        skip_a_step_and_clamp, machines, fixed_plan(), is_sharded=is_sharded, **options
    )
    checksums = launch.results_of(ranks)
    assert checksums[-1] == checksums[0]


def skip_steps(bad_steps, edit_interval):
    """Shrink the weights at intervals. Return a checksum of the final ones."""
    model = DistributedDataParallel(wide_model())
    optimizer = adam(model.parameters())
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0.5, 1000)
    for step in range(1, 131):
        optimizer.zero_grad()
        (loss_of(model, step) * (torch.nan if step in bad_steps and rank() == 1 else 1)).backward()
        if nn.utils.clip_grad_norm_(model.parameters(), 1).isfinite():
            optimizer.step()
            for parameter in model.parameters() if step % edit_interval == 0 else ():
                parameter.data.mul_(1 - 0.005 * edit_interval)
        scheduler.step()
    return checksum_of(model.parameters())


@pytest.mark.parametrize(
    ("bad_steps", "edit_interval"),
    [([39, 45], 1), ([40, 70], 1), ([40], 20)],
    ids=["at a report", "twice", "large edits"],
)
def test_the_sites_stay_equal_long_after_a_missed_edit(bad_steps, edit_interval):
    options = {"bad_steps": bad_steps, "edit_interval": edit_interval}
    first, second = launch.results_of(launch.attempt(skip_steps, (1, 1), fixed_plan(), **options))
    assert first == second


def test_an_edit_that_a_site_misses_at_the_end_is_reported():
    first, _ = launch.attempt(skip_steps, (1, 1), fixed_plan(), bad_steps=[125], edit_interval=1)
    assert "use those of the first site" in "".join(first["warnings"])


def skip_a_custom_schedule():
    model = DistributedDataParallel(make_model())
    optimizer = adam(model.parameters())
    for step in range(40):
        optimizer.zero_grad()
        (loss_of(model, step) * (torch.nan if (step, rank()) == (10, 1) else 1)).backward()
        if nn.utils.clip_grad_norm_(model.parameters(), 1).isfinite():
            optimizer.step()
            optimizer.param_groups[0]["lr"] *= 0.999


def test_a_site_that_also_skips_a_custom_schedule_stops_the_job():
    for result in launch.attempt(skip_a_custom_schedule, (1, 1), fixed_plan()):
        assert "has also skipped scheduler.step()" in result["error"]


def handle_bad_gradients(policy):
    """The second site has a bad batch in one step. Return a checksum, and any rollback's error."""
    model = DistributedDataParallel(make_model())
    optimizer = adam(model.parameters())
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0.5, 1000)
    backup = [parameter.detach().clone() for parameter in model.parameters()]
    error = 0
    for step in range(30):
        is_bad = step == 20 and (rank() == 1 or policy == "roll back")
        factor = 1e25 if policy == "overflowing norm" else torch.nan
        if step == 15:  # a leftover pass
            loss_of(model, 99).backward()
        optimizer.zero_grad()
        (loss_of(model, step) * (factor if is_bad else 1)).backward()
        is_finite = nn.utils.clip_grad_norm_(model.parameters(), 1).isfinite().float()
        if policy == "agree":
            dist.all_reduce(is_finite, dist.ReduceOp.MIN)
        if not is_finite and policy == "roll back":
            for parameter, saved in zip(model.parameters(), backup):
                parameter.data.copy_(saved)
        if not is_finite:
            optimizer.zero_grad()
        if policy == "drop a micro-batch":
            loss_of(model, 100 + step).backward()
        if is_finite or policy in ("step anyway", "drop a micro-batch"):
            optimizer.step()
        if is_finite or policy != "agree":
            scheduler.step()
        if step == 20 and policy == "roll back":
            error = max(
                float((p.data - old).abs().max()) for p, old in zip(model.parameters(), backup)
            )
    return checksum_of(model.parameters()), error


@pytest.mark.parametrize(
    "policy", ["agree", "step anyway", "drop a micro-batch", "overflowing norm", "roll back"]
)
def test_other_ways_to_handle_bad_gradients_keep_one_model(policy):
    ranks = launch.attempt(handle_bad_gradients, flags=launch.sparse(), policy=policy)
    first, second = launch.results_of(ranks)
    assert first == second and first[1] == 0


def perturb(noises):
    """Back up all weights, perturb the first few, and restore all. Return the final losses."""
    losses = []
    for noise, count in noises:
        model = DistributedDataParallel(wide_model())
        optimizer = adam(model.parameters())
        generator = torch.Generator().manual_seed(0)
        for step in range(40):
            backup = [p.detach().clone() for p in model.parameters()] if noise is not None else []
            for parameter in list(model.parameters())[:count]:
                parameter.data += noise * torch.randn(parameter.shape, generator=generator)
            optimizer.zero_grad()
            loss_of(model, step).backward()
            for parameter, saved in zip(model.parameters(), backup):
                parameter.data.copy_(saved)
            optimizer.step()
        losses.append(validate(model))
    return losses


def test_restoring_a_copy_of_the_shared_model_before_the_step_loses_nothing():
    noises = [(None, 0), (0, 0), (1e-3, 1), (3e-3, 6)]
    ranks = launch.attempt(perturb, flags=fixed_plan(period=4, density=0.1), noises=noises)
    plain, *others = launch.results_of(ranks)[0]
    assert others == pytest.approx(3 * [plain], rel=0.15)


def change_between_passes(change):
    model = DistributedDataParallel(wide_model())
    optimizer = adam(model.parameters())
    for step in range(30):
        optimizer.zero_grad()
        for index in range(2):
            loss_of(model, 2 * step + index).backward()
        for parameter in model.parameters():
            parameter.data.mul_(0.95) if change == "scale" else parameter.data.clamp_(-0.03, 0.03)
        optimizer.step()
    return checksum_of(model.parameters())


@pytest.mark.parametrize("change", ["scale", "clamp"])
def test_a_function_of_the_own_weights_does_not_enter_the_shared_model(change):
    ranks = launch.attempt(change_between_passes, flags=launch.sparse(), change=change)
    assert len(set(launch.results_of(ranks))) == 1


def discard_gradients_by_design():
    model = DistributedDataParallel(make_model())
    optimizer = adam(model.parameters())
    for step in range(10):
        (loss_of(model, step) * (torch.nan if (step, rank()) == (5, 1) else 1)).backward()
        train(model, optimizer, [step])
        optimizer.zero_grad()
    return optimizer_syncs()[0].steps


def test_gradients_that_a_script_always_discards_are_no_skipped_step():
    assert launch.run(discard_gradients_by_design, flags=launch.sparse()) == [10, 10]


def train_briefly(steps):
    model = DistributedDataParallel(Weights(torch.zeros(100, 1000)))
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    torch.manual_seed(0)
    direction = torch.randn(100, 1000)
    for _ in range(steps):
        take_step(model, optimizer, direction)
    model.state_dict()


@pytest.mark.parametrize(("steps", "count"), [(20, 1), (200, 0)])
def test_a_final_model_that_lacks_many_updates_gets_one_warning(steps, count):
    first, second = launch.attempt(train_briefly, flags=fixed_plan(density=0.01), steps=steps)
    assert (
        sum("has not been sent" in warning for warning in first["warnings"] + second["warnings"])
        == count
    )


def train_from_zero(spike_step):
    torch.manual_seed(0)
    module = nn.Sequential(nn.Linear(256, 256), nn.GELU(), nn.Linear(256, 2))
    nn.init.zeros_(module[-1].weight)
    model = DistributedDataParallel(module)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-5)
    for step in range(16):
        inputs = torch.randn(32, 256)
        optimizer.zero_grad()
        (model(inputs) - inputs[:, :2]).square().mean().backward()
        if step == spike_step:
            for state in optimizer.state.values():
                state["exp_avg"].mul_(30)
        optimizer.step()


@pytest.mark.parametrize("spike_step", [None, 8])
def test_only_a_real_spike_triggers_the_back_off(spike_step):
    first, _ = launch.attempt(train_from_zero, flags=fixed_plan(), spike_step=spike_step)
    assert any("suddenly grew" in warning for warning in first["warnings"]) == bool(spike_step)


def fill_the_gpu(free_bytes_per_parameter):
    """Return whether the shared model, the drift and the residual are in the GPU's memory."""
    size = 1 << 22
    peak = 4 << 30
    torch.empty(peak, dtype=torch.uint8, device=devices.current)  # the activations
    torch.cuda.empty_cache()
    momentum = 4 * size  # which SGD may allocate
    cuda_stand_in.set_capacity(int((peak + momentum + free_bytes_per_parameter * size) / 0.95))
    model = DistributedDataParallel(Weights(torch.zeros(size)))
    take_step(model, torch.optim.SGD(model.parameters()), torch.ones(1))
    pool = torch.cuda.memory_snapshot()
    vectors = optimizer_syncs()[0]._driver.lookahead.state.vectors
    return [
        any(0 <= vector.data_ptr() - segment["address"] < segment["total_size"] for segment in pool)
        for vector in (vectors.shared, vectors.drift, vectors.residual)
    ]


@pytest.mark.skipif(not cuda_stand_in.is_available(), reason="needs PyTorch for CUDA")
@pytest.mark.parametrize(("free", "count"), [(11, 3), (7, 2), (3, 0)])
def test_only_the_state_that_does_not_fit_moves_to_the_host(free, count):
    options = {"device": cuda_stand_in.COMPUTING, "free_bytes_per_parameter": free}
    first, _ = ranks = launch.attempt(fill_the_gpu, flags=launch.sparse(), **options)
    assert launch.results_of(ranks) == 2 * [count * [True] + (3 - count) * [False]]
    remedy = f"free {(10 - free) * 2**22 / 1e9:.2g} GB"
    assert any(remedy in message for message in first["warnings"]) == (count < 3)
