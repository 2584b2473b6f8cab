"""Tests that a script keeps its own data, random numbers and schedule."""

import itertools
import os
import pathlib
import random
import time

import pytest
import torch
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader

import data_scripts
import job
import tacit.torch
from sites import free_port, wait_until
from tacit.torch._sites._batches import Portion, Selection


def samples_of(*records):
    return sorted(sample for one in records for batch in one["batches"] for sample in batch)


def check_scenario(scenario, expected, sites):
    assert all(len(records) == len(expected) for records in sites)
    own_epoch = []
    sites_epoch = []
    for step, (own, *parts) in enumerate(zip(expected, *sites)):
        for key in ("lr", "ends_epoch", "samples_afterwards"):
            assert [part.get(key) for part in parts] == len(parts) * [own.get(key)], (step, key)
        assert len(samples_of(*parts)) == len(samples_of(own)), step
        if scenario.is_reproducible:
            assert samples_of(*parts) == samples_of(own), step
        if all(len(batch) == 8 for batch in own["batches"]):
            assert all(len(batch) % 2 == 0 for part in parts for batch in part["batches"]), step
        if scenario.draws_noise:
            assert len({number for part in parts for number in part["noise"]}) == 3 * len(parts)
        own_epoch.append(own)
        sites_epoch += parts
        if "ends_epoch" in own:  # or the script is interrupted
            samples = samples_of(*sites_epoch)
            assert scenario.sampler == "weighted" or len(set(samples)) == len(samples), step
            if len(samples) == data_scripts.TRAINING_SAMPLES and scenario.sampler != "batch":
                assert samples == samples_of(*own_epoch), step
            own_epoch = []
            sites_epoch = []


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.full) for seed in range(1, 8))]
)
def test_generated_scripts_keep_their_batches_and_learning_rates(cluster, seed):
    count = 2 + seed % 2
    cluster.options |= {"seed": seed, "min_sites": count}
    sites = [
        cluster.add(f"site{index}", program="data_scripts.train_as_site", index=index)
        for index in range(count)
    ]
    (expected,) = job.run("data_scripts.train_without_tacit", ranks=1, seed=seed)
    results = cluster.results(sites)
    for scenario, own, *records in zip(data_scripts.generate(seed), expected, *results):
        print(scenario)
        check_scenario(scenario, own, records)
    for text in (
        "learning rate at step",
        "shuffle differently",
        "same batches",
        "skips from",
        "Traceback",
    ):
        assert not any(text in site.output for site in sites), cluster.describe()


def make_script():
    model = torch.nn.Linear(1, 1)
    return model, torch.optim.SGD(model.parameters(), 0.1)


def lone_site(model, optimizer, batch_size=4, **options):
    return tacit.torch.Site(model, optimizer, batch_size=batch_size, port=free_port(), **options)


def test_a_batch_function_with_arguments_is_an_error():
    with lone_site(*make_script()) as site:
        get_batch = site.shard(lambda split="train": torch.zeros(4, 1))
        with pytest.raises(tacit.ConfigError, match="takes no arguments"):
            get_batch("validation")


def test_a_lone_site_draws_the_same_numbers_as_the_script():
    def train(is_site):
        torch.manual_seed(1)
        model, optimizer = make_script()
        loader = DataLoader(range(16), 4, shuffle=True)
        site = is_site and lone_site(model, optimizer)
        for _ in range(3):
            for batch in site.shard(loader) if site else loader:
                yield batch.tolist(), torch.rand(2).tolist()
                optimizer.step()
            list(DataLoader(range(4)))  # a validation draws a seed too
        if site:
            site.end()

    assert list(train(True)) == list(train(False))


@pytest.mark.parametrize(
    ("use", "remedy"),
    [
        (lambda site, loader: site.shard(iter(loader)), r"call site.shard\(loader\) once"),
        (lambda site, loader: site.shard(list(loader)), r"site.shard\(iter\(batches\)\)"),
        (lambda site, loader: site.shard(torch.zeros(8, 4)), "pass a DataLoader"),
        (lambda site, loader: site.shard(loader, accumulation_steps=4), "shorten the dataset"),
        (lambda site, loader: site.shard(loader, accumulation_steps=3), "all 3 micro-batches"),
        (lambda site, loader: site.shard(loader, accumulation_steps=0), "must be positive"),
        (
            lambda site, loader: next(site.shard(x for x in site.shard(loader))),
            "pass only one of them",
        ),
    ],
)
def test_data_that_cannot_be_divided_is_refused_with_a_remedy(use, remedy):
    with pytest.raises(tacit.ConfigError, match=remedy), lone_site(*make_script()) as site:
        use(site, DataLoader(range(10)))


class Endless(DataLoader):
    """Starts one iterator in its constructor, as timm's MultiEpochsDataLoader does."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.length = super().__len__()
        vars(self)["batch_sampler"] = itertools.cycle(self.batch_sampler)
        self.iterator = super().__iter__()

    def __len__(self):
        return self.length

    def __iter__(self):
        return itertools.islice(self.iterator, len(self))


class Augmented(torch.utils.data.Dataset):
    def __len__(self):
        return 48

    def __getitem__(self, index):
        return index + random.random()


def reused_buffer():
    buffer = torch.zeros(6)
    for batch in torch.arange(48).split(6):
        yield buffer.copy_(batch)


def iterate_epochs(directory, kind, **options):
    """Return the batches of two epochs over 48 samples, with an unseeded script."""
    torch.seed()
    if kind.startswith("own"):  # the first shuffle precedes shard()
        data_scripts.seed_all(0)
    model, optimizer = make_script()
    inner = DataLoader(range(48), 12, shuffle=True)
    endless = Endless(range(48), 12)
    sources = {
        "same loader": lambda: inner,
        "new loader": lambda: DataLoader(range(48), 12, shuffle=True),
        "new wrapper": lambda: data_scripts.Prefetcher(inner),
        "generator": lambda: (batch for loader in [inner] for batch in loader),
        "own shuffle": lambda: iter(torch.randperm(48).split(12)),
        "own list": lambda: DataLoader(random.sample(range(48), 48), 12),
        "endless": lambda: endless,
        "unbatched": lambda: DataLoader(torch.arange(48).view(4, 12), None, shuffle=True),
        "augmented": lambda: DataLoader(
            Augmented(), 12, num_workers=1, generator=torch.Generator().manual_seed(0)
        ),
        "reused buffer": reused_buffer,
    }
    count = 2 if kind == "reused buffer" else 1
    epochs = [[], []]
    with tacit.torch.Site(model, optimizer, batch_size=12, **options) as site:
        for batches in epochs:
            for batch in site.shard(sources[kind](), accumulation_steps=count):
                assert site.accumulation_steps == 1
                batches.append(batch.tolist())
                torch.rand(random.randrange(9))
                optimizer.step()
    return epochs


def iterate_on_two_sites(cluster, kind, **options):
    cluster.options |= {"kind": kind, "min_sites": 2, **options}
    program = "site_data_test.iterate_epochs"
    return cluster.results([cluster.add(name, program=program) for name in "ab"])


@pytest.mark.parametrize(
    "kind",
    [
        "same loader",
        "new loader",
        "new wrapper",
        "generator",
        "endless",
        "own shuffle",
        "own list",
        "unbatched",
        "reused buffer",
    ],
)
def test_a_source_may_be_sharded_in_each_epoch(cluster, kind):
    for first, second in zip(*iterate_on_two_sites(cluster, kind)):
        assert len(first) == len(second) == 4
        assert sorted(itertools.chain(*first, *second)) == list(range(48))


def test_workers_have_their_own_noise_although_the_loader_has_a_generator(cluster):
    first, second = (epochs[0] for epochs in iterate_on_two_sites(cluster, "augmented"))
    assert len({round(sample % 1, 9) for sample in itertools.chain(*first, *second)}) == 48


def test_parts_are_a_multiple_that_the_user_sets(cluster):
    sites = iterate_on_two_sites(cluster, "same loader", part_multiple=4)
    assert [set(map(len, epochs[0])) for epochs in sites] == [{8}, {4}]


def take_batches_of_four(directory, **options):
    model, optimizer = make_script()
    with tacit.torch.Site(model, optimizer, batch_size=4, **options) as site:
        for _ in site.shard(DataLoader(range(8), 4)):
            optimizer.step()


@pytest.mark.parametrize(("multiple", "hints"), [(None, 1), (1, 0)])
def test_even_parts_that_cannot_follow_the_speeds_are_explained(cluster, multiple, hints):
    cluster.options |= {"min_sites": 2, "part_multiple": multiple}
    sites = [cluster.add(name, program="site_data_test.take_batches_of_four") for name in "ab"]
    cluster.results(sites)
    assert [site.output.count("TACIT_PART_MULTIPLE=1") for site in sites] == [hints, hints]


def test_the_processes_of_a_launch_take_the_batches_of_one_order_in_turn():
    first, second = job.run("site_data_test.iterate_epochs", 2, directory="", kind="same loader")
    assert len(first[0]) == len(second[0]) == 4
    assert sorted(itertools.chain(*first[0][:2], *second[0][:2])) == list(range(48))


def grow_batch(directory, kind, **options):
    """Return the job's step and the batch of each step. Site b is slower."""
    torch.seed()
    model, optimizer = make_script()
    source = DataLoader(range(48), 6, shuffle=True) if kind == "loader" else reused_buffer()
    records = []
    with tacit.torch.Site(model, optimizer, batch_size=6, batch="grow", **options) as site:
        for batch in site.shard(source):
            time.sleep(0.1 if directory.endswith("b") else 0)
            optimizer.step()
            records.append((site.step, batch.tolist()))
        assert site.finished and site.samples == 6 * site.step
    return records


@pytest.mark.parametrize(("kind", "steps"), [("loader", 8), ("reused buffer", 4)])
def test_sites_with_a_grown_batch_take_every_step_with_different_batches(cluster, kind, steps):
    cluster.options |= {"kind": kind, "steps": steps, "min_sites": 2}
    sites = [cluster.add(name, program="site_data_test.grow_batch") for name in "ab"]
    first, second = map(dict, cluster.results(sites))
    assert list(first) == list(second) == list(range(1, steps + 1))
    samples = [sample for step in first for sample in first[step] + second[step]]
    assert len(samples) == 12 * steps
    assert sorted(samples[:48]) == sorted(samples[-48:]) == list(range(48))


def zip_loaders(directory=None, validates=False, **options):
    """Return each step's batches from two loaders, as a site if there is a directory."""
    torch.manual_seed(1)
    model, optimizer = make_script()
    loaders = [DataLoader(range(16), 4, shuffle=True), DataLoader(range(40), 8, shuffle=True)]
    site = directory and tacit.torch.Site(model, optimizer, batch_size=12, min_sites=2, **options)
    if site:
        loaders = [site.shard(loader) for loader in loaders]
    steps = []
    for _ in range(3):
        for batches in zip(*loaders):
            steps.append([batch.tolist() for batch in batches])
            optimizer.step()
        if validates:
            list(DataLoader(range(4)))
    if site:
        site.end()
    return steps


@pytest.mark.parametrize("validator", [None, "a", "b"])
def test_zipped_loaders_keep_their_batches_even_if_one_site_validates(cluster, validator):
    program = "site_data_test.zip_loaders"
    sites = [cluster.add(name, program=program, validates=name == validator) for name in "ab"]
    for expected, first, second in zip(zip_loaders(), *cluster.results(sites), strict=True):
        assert all(first + second)
        assert [one + other for one, other in zip(first, second)] == expected


def slow_down_for_second(directory):
    """Give site b time to start. It can join only while site a takes steps."""
    if not pathlib.Path(directory, "../b/started").exists():
        time.sleep(0.5)


def restart_with_iterators(directory, **options):
    """Return the samples by epoch. Site b fails in epoch 2, and restarts when the job is in 3."""
    torch.seed()
    model, optimizer = make_script()
    loader = DataLoader(range(160), 8, shuffle=True)
    path = pathlib.Path(directory, "checkpoint.pt")
    invited = pathlib.Path(directory, "../invited")
    arrived = pathlib.Path(directory, "../arrived")
    first_epoch, state = torch.load(path) if path.exists() else (0, None)
    if state:
        wait_until(invited.exists, 60)
    epochs = {}
    with tacit.torch.Site(model, optimizer, batch_size=8, state=state, **options) as site:
        pathlib.Path(directory, "started").touch()
        for epoch in range(first_epoch, 7):
            if epoch == 3:
                invited.touch()
            for batch in site.shard(batch for one in [loader] for batch in one):
                if state:
                    arrived.touch()
                elif epoch == 2 and directory.endswith("b"):
                    os._exit(1)
                epochs.setdefault(epoch, []).extend(batch.tolist())
                slow_down_for_second(directory)
                time.sleep(1 if invited.exists() and not arrived.exists() else 0.03)
                optimizer.step()
            with site.shared_model():
                torch.save((epoch + 1, site.state_dict()), path)
    return epochs


def test_a_restarted_site_with_an_iterator_per_epoch_returns_to_the_order_of_the_job(cluster):
    sites = [cluster.add(name, program="site_data_test.restart_with_iterators") for name in "ab"]
    assert sites[1].result() is None
    sites[1].start()
    first, second = cluster.results(sites)
    assert min(second) == "2"
    assert sorted(first["6"] + second["6"]) == list(range(160))


def repeat_an_interrupted_epoch(directory, **options):
    """Return the samples of an epoch that resumes from the random state at its start."""

    def train(batches):
        for batch in batches:
            torch.rand(len(batch))
            optimizer.step()
            yield from batch.tolist()

    model, optimizer = make_script()
    loader = DataLoader(range(64), 8, shuffle=True)
    with tacit.torch.Site(model, optimizer, batch_size=8, **options) as site:
        list(train(site.shard(loader)))
        random_state = torch.get_rng_state()
        samples = list(train(itertools.islice(loader, 3)))
    torch.set_rng_state(random_state)
    with tacit.torch.Site(
        model, optimizer, batch_size=8, state=site.state_dict(), **options
    ) as site:
        return samples + list(train(itertools.islice(site.shard(loader), 3, None)))


def test_an_epoch_is_complete_if_the_script_restores_its_random_state(cluster):
    program = "site_data_test.repeat_an_interrupted_epoch"
    first, second = cluster.results(
        [cluster.add(name, program=program, min_sites=2) for name in "ab"]
    )
    assert sorted(first + second) == list(range(64))


def draw_after_restoring(directory, **options):
    generator = torch.Generator().manual_seed(5)
    torch.rand(99, generator=generator)
    with tacit.torch.Site(*make_script(), batch_size=8, min_sites=2, **options) as site:
        get_batch = site.shard(lambda: torch.rand(8))
        torch.set_rng_state(generator.get_state())
        return get_batch().tolist(), torch.rand(8, generator=generator).tolist()


def test_the_order_follows_a_state_that_is_restored_before_the_first_batch(cluster):
    sites = [cluster.add(name, program="site_data_test.draw_after_restoring") for name in "ab"]
    (first, expected), (second, _) = cluster.results(sites)
    assert first + second == expected


@pytest.mark.parametrize(
    ("sizes", "expected_size", "warnings"),
    [
        (6 * [8], 16, 1),
        (6 * [14], 16, 0),
        (6 * [0], 16, 0),
        (6 * [256], 512, 0),
        ([2, 16, 2, 16, 2, 16, 2], 16, 0),
    ],
)
def test_micro_batches_that_are_too_small_for_a_sites_weight_are_reported(
    sizes, expected_size, warnings, caplog
):
    selection = Selection(prefers_pairs=True)
    pairs = expected_size // 2
    selection.portion = Portion(splits=True, stop=7 * pairs // 8, total=pairs, sites=2)
    for size in sizes:
        selection.split(torch.zeros(size), expected_size)
    text = "computes 50% of each step but is weighted as if it computed 88%"
    assert caplog.text.count(text) == len(caplog.records) == warnings


def test_a_batch_is_not_split_along_time():
    selection = Selection()
    selection.portion = Portion(splits=True, total=2, sites=2)
    with pytest.raises(tacit.ConfigError, match="put the samples first"):
        selection.split(torch.zeros(12, 16), 16)


def test_stored_batches_are_reported(caplog):
    model, optimizer = make_script()
    with lone_site(model, optimizer) as site:
        for _ in itertools.islice(itertools.cycle(site.shard(DataLoader(range(8), 4))), 30):
            optimizer.step()
    assert caplog.text.count("itertools.cycle") == 1


STEPS_PER_EPOCH = 40
EPOCHS = 6


def train_epochs(
    directory, interval, passes_scheduler=True, absence=None, lr=1, awaits_second=False, **options
):
    """Train with an ordinary loop, which knows nothing of the job's step, and saves no site.

    Return the script's epoch, the samples and the optimizer's learning rate in each of the job's
    steps.
    """
    torch.seed()
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr)
    scheduler = lr_scheduler.ExponentialLR(optimizer, 0.995 if interval == "step" else 0.3)
    loader = DataLoader(range(8 * STEPS_PER_EPOCH), 8, shuffle=True)
    path = pathlib.Path(directory, "checkpoint.pt")
    first_epoch, *states = torch.load(path) if path.exists() else [0]
    for one, state in zip((optimizer, scheduler), states):
        one.load_state_dict(state)
    rates = []
    optimizer.register_step_post_hook(lambda *_: rates.append(optimizer.param_groups[0]["lr"]))
    invited = pathlib.Path(directory, "../invited")
    arrived = pathlib.Path(directory, "../arrived")
    if absence == "late" or first_epoch:
        wait_until(invited.exists, 100)

    options["scheduler"] = scheduler if passes_scheduler else None
    steps = {}
    with tacit.torch.Site(model, optimizer, batch_size=8, **options) as site:
        site.shard(loader)
        pathlib.Path(directory, "started").touch()
        assert site.step == first_epoch * STEPS_PER_EPOCH
        for epoch in range(first_epoch, EPOCHS):
            sizes = []
            for batch in loader:
                step = site.step
                sizes.append(len(batch))
                if directory.endswith("b") and (absence != "restart" or first_epoch):
                    arrived.touch()
                if awaits_second:
                    slow_down_for_second(directory)
                time.sleep(1 if invited.exists() and not arrived.exists() else 0.03)
                optimizer.step()
                if interval == "step":
                    scheduler.step()
                steps[step] = {"epoch": epoch, "samples": batch.tolist(), "lr": rates[-1]}
                if step == 2.25 * STEPS_PER_EPOCH:
                    invited.touch()
                if absence == "restart" and not first_epoch and epoch == 1 and len(sizes) == 5:
                    os._exit(1)
            assert sizes
            if interval == "epoch":
                scheduler.step()
            torch.save([epoch + 1, optimizer.state_dict(), scheduler.state_dict()], path)
    return steps


def train_two_sites(cluster, absence=None, **second_options):
    program = "site_data_test.train_epochs"
    first = cluster.add("a", program=program, awaits_second=absence != "late")
    second = cluster.add("b", program=program, absence=absence, **second_options)
    if absence == "restart":
        assert second.result() is None
        second.start()
    return cluster.results([first, second])


@pytest.mark.parametrize(
    ("absence", "interval"),
    [
        ("late", "epoch"),
        ("restart", "step"),
        pytest.param("late", "step", marks=pytest.mark.full),
        pytest.param("restart", "epoch", marks=pytest.mark.full),
    ],
)
def test_an_absent_site_returns_to_the_epoch_order_and_rate_of_the_job(cluster, absence, interval):
    cluster.options["interval"] = interval
    first, second = train_two_sites(cluster, absence)
    assert list(map(int, first)) == list(range(EPOCHS * STEPS_PER_EPOCH))
    assert min(map(int, second)) > 2 * STEPS_PER_EPOCH
    assert all(second[step]["lr"] == pytest.approx(first[step]["lr"]) for step in second)
    last_epoch = list(first)[-STEPS_PER_EPOCH:]
    assert all(second[step]["epoch"] == EPOCHS - 1 for step in last_epoch)
    samples = [steps[step]["samples"] for steps in (first, second) for step in last_epoch]
    assert sorted(itertools.chain(*samples)) == list(range(8 * STEPS_PER_EPOCH))
    assert "learning rate at step" not in cluster.sites["b"].output


@pytest.mark.parametrize("cause", [{"absence": "late"}, {"lr": 3}], ids=["late", "argument"])
def test_a_learning_rate_that_differs_is_corrected_and_reported(cluster, cause):
    cluster.options |= {"interval": "step", "passes_scheduler": False}
    first, second = train_two_sites(cluster, **cause)
    assert "on site a, so this site steps with that site's" in cluster.sites["b"].output
    assert [one["lr"] for one in first.values()] == pytest.approx([0.995**k for k in range(240)])
    recent = [one["lr"] for one in first.values()][-80:]  # reports take up to two seconds
    assert second["239"]["lr"] in recent


def test_a_wrong_learning_rate_is_an_error_once_no_site_can_correct_it(cluster):
    cluster.options |= {"step_s": 0.02, "record_every": 10**9}
    first = cluster.add("a")
    second = cluster.add("b", lr=0.0003)
    wait_until(lambda: "steps with that site's" in second.output, 60, cluster.describe)
    (first.directory / "leave").touch()
    assert second.result() is None
    assert "is 0.0003 instead of the job's 0.003, and no site is left" in second.output


def shuffle_with_seed(directory, seed, **options):
    model, optimizer = make_script()
    generator = torch.Generator().manual_seed(seed)
    with tacit.torch.Site(model, optimizer, batch_size=4, min_sites=2, **options) as site:
        for _ in site.shard(DataLoader(range(400), 4, shuffle=True, generator=generator)):
            time.sleep(0.02)
            optimizer.step()


def test_samplers_with_different_generators_are_reported(cluster):
    program = "site_data_test.shuffle_with_seed"
    sites = [cluster.add(name, program=program, seed=seed) for seed, name in enumerate("ab")]
    cluster.results(sites)
    assert "this site and site b shuffle differently" in sites[0].output
