"""Compares scripts and the simulator with the references in papers.py."""

import copy
import functools
import itertools
import json
import pathlib
import subprocess
import sys

import numpy as np
import pytest
import safetensors.torch
import torch
from torch.nn.parallel import DistributedDataParallel

import job
import launch
import papers
import tacit.torch
import training
from training import rank

sys.path.append(str(pathlib.Path(__file__).parents[1] / "golden"))
from key import Key
from networks import Resnet20

WORKERS, BATCH_SIZE, STEPS, IMAGES, SIZE, CLASSES, WIDTH = 4, 16, 32, 256, 8, 4, 4
LR, MILESTONE, TOLERANCE = 0.01, 16, 1e-4
# In about half of the runs, rounding flips a ReLU and errors grow from 1e-6 to 1e-2. A wrong method
# would affect all seeds.
SEEDS = range(16)
SGD = {"momentum": 0.9, "nesterov": True, "weight_decay": 0.01}
METHODS = {
    "parallel": (papers.parallel_sgd, {}),
    "gossip-pga": (functools.partial(papers.gossip_pga, period=6), {}),
    "gossip-aga": (
        functools.partial(papers.gossip_aga, initial_period=4, warmup=8),
        {"schedule": "aga(warmup=8, loss=batch)"},
    ),
    "lupa": (
        functools.partial(papers.lupa_sgd, initial_period=4),
        {"schedule": "lupa(initial_period=4)"},
    ),
    "adpsgd": (
        lambda workers, steps: papers.adpsgd(
            workers, steps, initial_period=2, sampling_steps=steps // 4
        ),
        {"schedule": "variance(initial_period=2, first_epoch=0)"},
    ),
    "a2sgd": (papers.a2sgd, {}),
}


def lr(step):
    return LR if step < MILESTONE else LR / 10


def initial_model(seed):
    torch.manual_seed(seed)
    return Resnet20(1, WIDTH, CLASSES)


@functools.cache
def dataset():
    """Return noisy 8-bit images of one pattern per class, and their labels."""
    generator, labels = np.random.default_rng(0), np.arange(IMAGES) % CLASSES
    patterns = generator.normal(128, 40, (CLASSES, 1, SIZE, SIZE))
    return generator.normal(patterns[labels], 30).clip(0, 255).astype(np.uint8), labels.astype(
        np.uint8
    )


def shuffled(key, count, position):
    """Return an element of the permutation of data/order.h, for a count that is a power of two."""
    low_bits = (count.bit_length() - 1) // 2
    high, low = divmod(position, 1 << low_bits)
    for round_number in range(0, 8, 2):
        high ^= int(key.bits(2 * low + (round_number << 40))) % (count >> low_bits)
        low ^= int(key.bits(2 * high + 1 + (round_number << 40))) % (1 << low_bits)
    return high << low_bits | low


@functools.cache
def batch(worker, step):
    """Return the batch that the built-in task gives a worker."""
    (images, labels), shard_size, indices = dataset(), IMAGES // WORKERS, []
    for position in range(step * BATCH_SIZE, (step + 1) * BATCH_SIZE):
        in_shard = shuffled(
            Key(0).at("batch").at(worker).at(position // shard_size),
            shard_size,
            position % shard_size,
        )
        indices.append(shuffled(Key(0).at("partition"), IMAGES, worker * shard_size + in_shard))
    normalized = (images[indices].astype(np.float32) - np.float32(images.mean())) * np.float32(
        1 / images.std()
    )
    return torch.from_numpy(normalized), torch.from_numpy(labels[indices]).long()


@functools.cache
def reference(method, seed=0):
    workers = papers.Workers(initial_model(seed), WORKERS, batch, lr, **SGD)
    METHODS[method][0](workers, STEPS)
    return workers


def relative_error(state, method, seed=0):
    """Return the largest error of the parameters or the statistics, relative to the distance that
    they have moved.
    """
    errors, expected, initial = (
        [],
        reference(method, seed).averaged_model().state_dict(),
        initial_model(seed).state_dict(),
    )
    for suffixes in (("weight", "bias"), "running_mean", "running_var"):
        names = [name for name in expected if name.endswith(suffixes)]
        actual, wanted, start = (
            torch.cat([torch.as_tensor(tensors[name]).flatten() for name in names])
            for tensors in (state, expected, initial)
        )
        errors.append(float((actual - wanted).norm() / (wanted - start).norm()))
    return max(errors)


def fit(module, steps, batch, lr):
    """Return the averaged model."""
    model = DistributedDataParallel(module, broadcast_buffers=False)
    optimizer = papers.sgd(model, lr=lr(0), **SGD)
    for step in range(steps):
        inputs, labels = batch(rank(), step)
        papers.set_lr(optimizer, lr(step))
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(inputs), labels).backward()
        optimizer.step()
    with tacit.torch.averaged_model():
        return copy.deepcopy(module)


def run_workers(function, method, steps, **arguments):
    """Return the first worker's result. Each is a site."""
    recipe = launch.recipe(method, **METHODS[method][1])
    flags = {"method": recipe, "steps": steps, "ranks_per_site": 1}
    return launch.results_of(launch.attempt(function, [WORKERS], flags, **arguments))[0]


def train_resnet(seed):
    model = fit(initial_model(seed), STEPS, batch, lr)
    return {name: tensor.tolist() for name, tensor in model.state_dict().items()}


def train_with_simulator(method, seed, directory):
    for split in ("train", "test"):
        for name, array in zip(("images", "labels"), dataset()):
            np.save(directory / f"{split}-{name}.npy", array)
    safetensors.torch.save_file(
        dict(initial_model(seed).named_parameters()), directory / "initial.safetensors"
    )
    data = f'arrays(path=".", height={SIZE}, width={SIZE}, classes={CLASSES})'
    options = ", ".join(f"{name}={json.dumps(value)}" for name, value in SGD.items())
    done = subprocess.run(
        [
            job.PROGRAM,
            "run",
            f"--method={launch.recipe(method, **METHODS[method][1])}",
            f"--task=resnet20(width={WIDTH}, batch={BATCH_SIZE}, data={data})",
            f"--inner=sgd(lr={LR}, {options}, schedule=step(milestones=[{MILESTONE}]))",
            f"--nodes={WORKERS}",
            f"--steps={STEPS}",
            "--init=initial.safetensors",
            "--eval-every=0",
            "--out=run",
            "--force",
        ],
        cwd=directory,
        capture_output=True,
        text=True,
    )
    if "requires libtorch" in done.stderr:
        pytest.skip("this build has no LibTorch tasks")
    assert done.returncode == 0, done.stderr
    return safetensors.torch.load_file(directory / "run/model.safetensors")


@pytest.mark.full
def test_the_tolerance_separates_the_methods_and_their_periods_adapt():
    for first, second in itertools.combinations(METHODS, 2):
        assert (
            relative_error(reference(first).averaged_model().state_dict(), second) > 10 * TOLERANCE
        )
    for method in ("gossip-aga", "lupa", "adpsgd"):
        assert len(set(np.diff(reference(method).averaged_at))) > 1, method


@pytest.mark.full
@pytest.mark.parametrize("method", METHODS)
def test_a_script_matches_plain_pytorch(method):
    models = (run_workers(train_resnet, method, STEPS, seed=seed) for seed in SEEDS)
    assert any(
        relative_error(model, method, seed) < TOLERANCE for seed, model in zip(SEEDS, models)
    )


@pytest.mark.full
@pytest.mark.parametrize("method", METHODS)
def test_the_simulator_matches_plain_pytorch(method, tmp_path):
    assert any(
        relative_error(train_with_simulator(method, seed, tmp_path), method, seed) < TOLERANCE
        for seed in SEEDS
    )


# Long runs amplify rounding errors, so only their final losses can be compared. A small network
# keeps them affordable.
LONG_STEPS, LONG_SEEDS = 400, range(3)


def long_lr(step):
    return 0.1 * 0.1 ** ((step >= LONG_STEPS // 2) + (step >= 3 * LONG_STEPS // 4))


def small_model(seed):
    torch.manual_seed(seed)
    return torch.nn.Sequential(
        torch.nn.Linear(8, 32, bias=False),
        torch.nn.BatchNorm1d(32),
        torch.nn.ReLU(),
        torch.nn.Linear(32, CLASSES),
    )


def quadrants(worker, step, size=BATCH_SIZE):
    """Return new random points, with labels that no linear model can predict."""
    points = torch.randn(size, 8, generator=torch.Generator().manual_seed(WORKERS * step + worker))
    return points, 2 * (points[:, 0] * points[:, 1] > 0) + (points[:, 2] * points[:, 3] > 0)


@torch.no_grad()
def held_out_loss(model):
    points, labels = quadrants(0, LONG_STEPS, 4000)
    return float(torch.nn.functional.cross_entropy(model.eval()(points), labels))


def final_losses():
    return [
        held_out_loss(fit(small_model(seed), LONG_STEPS, quadrants, long_lr)) for seed in LONG_SEEDS
    ]


@functools.cache
def final_reference_losses(method):
    losses = []
    for seed in LONG_SEEDS:
        workers = papers.Workers(small_model(seed), WORKERS, quadrants, long_lr, **SGD)
        METHODS[method][0](workers, LONG_STEPS)
        losses.append(held_out_loss(workers.averaged_model()))
    return np.array(losses)


@pytest.mark.full
@pytest.mark.parametrize("method", METHODS)
def test_the_final_loss_matches_plain_pytorch_within_seed_noise(method):
    expected = final_reference_losses(method)
    noise = expected.std(ddof=1)
    assert abs(np.mean(run_workers(final_losses, method, LONG_STEPS)) - expected.mean()) < noise
    other = final_reference_losses("a2sgd" if method == "parallel" else "parallel")
    assert abs(other.mean() - expected.mean()) > noise, "the test cannot tell the methods apart"


# Without ReLUs, the weights of each worker can be compared.


def train_with_scaler(steps):
    model = DistributedDataParallel(training.make_model())
    optimizer = papers.sgd(model, lr=0.1, momentum=0.9)
    scaler = torch.amp.GradScaler("cpu", growth_interval=7)
    for step in range(steps):
        optimizer.zero_grad()
        scaler.scale(training.loss_of(model, step)).backward()
        scaler.step(optimizer)
        scaler.update()
    return training.values_of(model)


PAPERS = {
    "gossip-pga": functools.partial(papers.gossip_pga, period=6),
    "gossip-aga(warmup=10, loss=batch)": functools.partial(
        papers.gossip_aga, initial_period=4, warmup=10
    ),
    "lupa": functools.partial(papers.lupa_sgd, initial_period=16),
    "adpsgd": functools.partial(papers.adpsgd, initial_period=4, sampling_steps=15),
    "a2sgd-periodic(period=64)": papers.a2sgd,
}


@pytest.mark.parametrize("method", PAPERS, ids=["pga", "aga", "lupa", "adpsgd", "a2sgd"])
def test_each_worker_of_a_small_model_matches_its_reference(method):
    steps = 60
    workers = papers.Workers(
        training.make_model(),
        WORKERS,
        lambda rank, step: training.batch(step, rank),
        lambda _: 0.1,
        momentum=0.9,
    )
    PAPERS[method](workers, steps)
    flags = {"method": method, "ranks_per_site": 1}
    if method == "adpsgd":
        flags["steps"] = steps
        workers.average(steps)  # the last step is known
    actual = launch.run(train_with_scaler, [WORKERS], flags, steps=steps)
    torch.testing.assert_close(torch.tensor(actual), workers.x, atol=1e-4, rtol=0)
