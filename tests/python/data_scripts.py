"""A training script whose data and schedule are generated. It runs with and without tacit."""

import copy
import dataclasses
import itertools
import pathlib
import random
from unittest import mock

import numpy as np
import torch
from torch.optim import lr_scheduler
from torch.utils import data

import tacit.torch
from sites import wait_until
from tacit.torch._device._stopwatch import Stopwatch

SAMPLES = 120
TRAINING_SAMPLES = 96  # the others are held out
MICRO_BATCH = 8
EPOCHS = 3


class TrainingSplit(data.DistributedSampler):
    def __iter__(self):
        return (index for index in super().__iter__() if index < TRAINING_SAMPLES)

    def __len__(self):
        return TRAINING_SAMPLES


class LazySampler(data.RandomSampler):
    """Draws from NumPy's global generator for each sample."""

    def __iter__(self):
        left = list(range(len(self)))
        while left:
            yield left.pop(np.random.randint(len(left)))


class Buckets:
    """A batch sampler with unequal batches, which draws from Python's generator in `iter`."""

    def __iter__(self):
        order = iter(random.sample(range(TRAINING_SAMPLES), TRAINING_SAMPLES))
        return iter([list(itertools.islice(order, size)) for size in 4 * (5, 8, 11)])

    def __len__(self):
        return 12


class Stream(data.IterableDataset):
    def __iter__(self):
        worker = data.get_worker_info()
        own = torch.arange(TRAINING_SAMPLES)
        own = own[worker.id :: worker.num_workers] if worker else own
        yield from own[torch.randperm(len(own))].tolist()

    def __len__(self):
        return TRAINING_SAMPLES


class Prefetcher:
    """A wrapper that reads one batch ahead, like timm's."""

    def __init__(self, loader):
        self.loader = loader

    def __len__(self):
        return len(self.loader)

    def __iter__(self):
        for batch, _ in itertools.pairwise(itertools.chain(self.loader, [None])):
            yield batch


class Mirror:
    """A wrapper that copies the loader's attributes, like Fabric's."""

    def __init__(self, loader):
        vars(self).update(vars(loader))
        self._dataloader = loader

    def __len__(self):
        return len(self._dataloader)

    def __iter__(self):
        yield from self._dataloader


class Opaque:
    """A loader in which tacit cannot find a DataLoader."""

    def __init__(self, loader):
        self._get = lambda: loader

    def __len__(self):
        return len(self._get())

    def __iter__(self):
        return iter(self._get())


class Subclass(data.DataLoader):
    def __iter__(self):
        yield from super().__iter__()


def sampled(sampler):
    return {"dataset": range(SAMPLES), "batch_size": MICRO_BATCH, "sampler": sampler}


TRAINING = range(TRAINING_SAMPLES)
SAMPLERS = {  # each takes a generator or None, and returns a DataLoader's arguments
    "sequential": lambda _: sampled(data.SequentialSampler(TRAINING)),
    "shuffle": lambda g: sampled(None) | {"dataset": range(99), "shuffle": True, "generator": g},
    "random": lambda g: sampled(data.RandomSampler(TRAINING, generator=g)),
    "subset": lambda g: sampled(data.SubsetRandomSampler(range(20, 112), g)),
    "weighted": lambda g: sampled(data.WeightedRandomSampler(TRAINING, 72, generator=g)),
    "distributed subclass": lambda _: sampled(TrainingSplit(range(SAMPLES), 1, 0, seed=5)),
    "lazy subclass": lambda _: sampled(LazySampler(TRAINING)),
    "batch": lambda g: {
        "dataset": range(SAMPLES),
        "batch_sampler": data.BatchSampler(data.RandomSampler(range(99), generator=g), 8, True),
    },
    "buckets": lambda _: {"dataset": range(SAMPLES), "batch_sampler": Buckets()},
    "stream": lambda _: {"dataset": Stream(), "batch_size": MICRO_BATCH},
}
LOADERS = {
    "plain": data.DataLoader,
    "subclass": Subclass,
    "timm": lambda **arguments: Prefetcher(data.DataLoader(**arguments)),
    "fabric": lambda **arguments: Mirror(data.DataLoader(**arguments)),
    "nested": lambda **arguments: Prefetcher(Mirror(data.DataLoader(**arguments))),
    "opaque": lambda **arguments: Opaque(data.DataLoader(**arguments)),
}
CHOICES = {
    "sampler": list(SAMPLERS),
    "loader": list(LOADERS),
    "has_generator": [False, True],
    "workers": ["none", "none", "two", "persistent"],
    "accumulation": ["none", "by script", "by site"],
    "scheduler": ["step", "epoch", "both", "every third step"],
    "resume": ["never", "never", "after an epoch", "within an epoch"],
    "restores_random_state": [False, True],
    "seeds": ["equal", "by site", "by epoch"],
    "draws_noise": [False, False, True],
}


@dataclasses.dataclass(frozen=True)
class Scenario:
    sampler: str
    loader: str
    has_generator: bool
    workers: str
    accumulation: str
    scheduler: str
    resume: str
    restores_random_state: bool
    seeds: str
    draws_noise: bool

    @property
    def is_reproducible(self):
        """Whether the order is independent of the steps' random numbers."""
        uses_generator = self.sampler in ("shuffle", "random", "subset", "weighted", "batch")
        is_fixed = self.sampler in ("sequential", "distributed subclass")
        return not self.draws_noise or is_fixed or (self.has_generator and uses_generator)


def generate(seed, count=10):
    """Return scenarios in which each choice occurs, in random combinations."""
    generator = random.Random(seed)
    while True:
        columns = [generator.sample((count * values)[:count], count) for values in CHOICES.values()]
        scenarios = list(itertools.starmap(Scenario, zip(*columns)))
        # Finished batches that exceed the script's batch size are refused.
        if all((one.sampler, one.loader) != ("buckets", "opaque") for one in scenarios):
            return scenarios


def seed_all(value):
    for seed in (torch.manual_seed, np.random.seed, random.seed):
        seed(value)


def run(scenario, index, make_site, checkpoint):
    """Train until the end or an interruption. Return a record of each step, and a checkpoint."""
    seed_all(3 + index * (scenario.seeds == "by site"))
    generator = torch.Generator().manual_seed(7)
    arguments = SAMPLERS[scenario.sampler](generator if scenario.has_generator else None)
    loader = LOADERS[scenario.loader](
        num_workers=0 if scenario.workers == "none" else 2,
        persistent_workers=scenario.workers == "persistent",
        **arguments,
    )
    count = 1 if scenario.accumulation == "none" else 3
    steps_per_epoch = -(-len(loader) // count)
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    schedulers = {"epoch": lr_scheduler.StepLR(optimizer, 1, 0.5)}
    schedulers["step"] = lr_scheduler.ExponentialLR(optimizer, 0.9)
    saved = [model, optimizer, *schedulers.values()]
    for one, state in zip(saved, checkpoint.get("states", ())):
        one.load_state_dict(state)
    setters = generator.set_state, torch.set_rng_state, np.random.set_state, random.setstate
    getters = generator.get_state, torch.get_rng_state, np.random.get_state, random.getstate
    if scenario.restores_random_state:
        for restore, state in zip(setters, checkpoint.get("random", ())):
            restore(state)

    records = []
    optimizer.register_step_post_hook(
        lambda *_: records[-1].update(lr=optimizer.param_groups[0]["lr"])
    )
    site = make_site and make_site(
        model,
        optimizer,
        batch_size=count * MICRO_BATCH,
        scheduler=list(schedulers.values()),
        state=checkpoint.get("site"),
    )
    follows_site = site and scenario.accumulation == "by site"
    if site:
        site.shard(loader, accumulation_steps=count if follows_site else None)

    step = checkpoint.get("step", 0)
    stops = {"after an epoch": steps_per_epoch, "within an epoch": steps_per_epoch + 2}
    stop = None if checkpoint else stops.get(scenario.resume)
    for epoch in range(step // steps_per_epoch, EPOCHS):
        if scenario.seeds == "by epoch":
            seed_all(100 + epoch)
        if isinstance(arguments.get("sampler"), data.DistributedSampler):
            arguments["sampler"].set_epoch(epoch)
        done = step % steps_per_epoch * count
        batches = []
        for position, batch in enumerate(loader):
            if position < done:
                continue
            model(batch[:, None] / SAMPLES).square().mean().backward()
            batches.append(batch.tolist())
            is_complete = len(batches) == (site.accumulation_steps if follows_site else count)
            if not is_complete and position + 1 < len(loader):
                continue
            records.append({"batches": batches})
            if scenario.draws_noise:
                numbers = torch.rand(len(batch)).tolist()
                records[-1]["noise"] = [numbers[0], np.random.rand(), random.random()]
            optimizer.step()
            optimizer.zero_grad()
            batches = []
            step += 1
            is_third = scenario.scheduler == "every third step" and step % 3 == 0
            if is_third or scenario.scheduler in ("step", "both"):
                schedulers["step"].step()
            if step == stop and step % steps_per_epoch:
                break
        if scenario.scheduler in ("epoch", "both") and step % steps_per_epoch == 0:
            schedulers["epoch"].step()
        records[-1]["ends_epoch"] = step % steps_per_epoch == 0
        if step == stop:
            break
    if site:
        site.end()
    checkpoint = {
        "step": step,
        "states": copy.deepcopy([one.state_dict() for one in saved]),
        "random": [get() for get in getters],
        "site": site and site.state_dict(),
    }
    records[-1]["samples_afterwards"] = sum(map(len, loader))
    return records, checkpoint


def train(scenario, index=0, make_site=None):
    records, checkpoint = run(scenario, index, make_site, {})
    if scenario.resume != "never":
        records += run(scenario, index, make_site, checkpoint)[0]
    return records


def train_as_site(directory, seed, index, min_sites, **options):
    """Return the records of each scenario."""

    def make_site(*arguments, **keywords):
        name = f"ready-{next(jobs)}"  # all sites must have left the previous job
        pathlib.Path(directory, name).touch()
        root = pathlib.Path(directory).parent
        wait_until(lambda: len(list(root.glob(f"*/{name}"))) == min_sites, 60)
        return tacit.torch.Site(*arguments, min_sites=min_sites, **keywords, **options)

    jobs = itertools.count()
    # Equal step times keep the parts fixed. A change would not reach batches that are prefetched.
    with mock.patch.object(Stopwatch, "stop", return_value=0.005):
        return [train(scenario, index, make_site) for scenario in generate(seed)]


def train_without_tacit(seed):
    return [train(scenario) for scenario in generate(seed)]
