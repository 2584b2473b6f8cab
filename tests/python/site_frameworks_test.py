"""Tests sites against the real frameworks, mostly by running the examples and comparing the files
that they save.
"""

import json
import os
import pathlib
import re
import signal
import subprocess

import pytest
import torch
from safetensors.torch import load_file

from site_frameworks import language_model
from sites import wait_until

EXAMPLES = pathlib.Path(__file__).resolve().parents[2] / "examples/sites"


def resumed_at(output):
    return int(re.findall(r"checkpoint of step (\d+)", output)[-1])


def are_equal(first, *others):
    return all(
        first.keys() == other.keys() and all(torch.equal(first[key], other[key]) for key in first)
        for other in others
    )


@pytest.mark.parametrize("trl", [False, pytest.param(True, marks=pytest.mark.full)])
def test_trainers_divide_one_epoch_and_save_the_shared_model(cluster, trl):
    sites = [
        cluster.add(name, program="site_frameworks.train_with_trainer", trl=trl, min_sites=2)
        for name in "ab"
    ]
    first, second = results = cluster.results(sites)
    file = "adapter_model.safetensors" if trl else "model.safetensors"
    assert are_equal(*(load_file(site.directory / file) for site in sites))
    assert (
        len(first["seen"] + second["seen"]) < 1.02 * 2400
        and len({*first["seen"], *second["seen"]}) > 0.98 * 2400
    )
    assert all(
        result["lrs"][-1] == 0 and len(result["lrs"]) == 300 and result["collectives"] == 0
        for result in results
    )
    evaluated = first["losses"].keys() & second["losses"].keys()
    assert (trl or len(evaluated) > 3) and all(
        first["losses"][samples] == second["losses"][samples] for samples in evaluated
    )

    def by_samples(site):
        states = {
            path.parent: json.loads(path.read_text())
            for path in site.directory.glob("checkpoint-*/trainer_state.json")
        }
        return {
            state["stateful_callbacks"]["SiteCallback"]["site"]["samples"]: path
            for path, state in states.items()
        }

    saved = [by_samples(site) for site in sites]
    common = saved[0].keys() & saved[1].keys()
    assert len(common) > (0 if trl else 5)
    assert all(
        are_equal(*(load_file(paths[samples] / file) for paths in saved)) for samples in common
    )


def logged_scalars(site):
    """Return the last value of each of tacit's scalars in a site's TensorBoard file."""
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    events = EventAccumulator(str(next(site.directory.rglob("events.out.*")))).Reload()
    return {
        tag.partition("tacit/")[2]: events.Scalars(tag)[-1].value
        for tag in events.Tags()["scalars"]
        if "tacit/" in tag
    }


@pytest.mark.full
@pytest.mark.parametrize("kind", ["streaming-sft", "grpo"])
def test_trl_divides_its_data_and_logs_the_job_to_tensorboard(cluster, kind):
    sites = [
        cluster.add(name, program="site_frameworks.train_with_trl", kind=kind, min_sites=2)
        for name in "ab"
    ]
    first, second = cluster.results(sites)
    seen = first["seen"] + second["seen"]
    assert len(seen) - len(set(seen)) + len(set(seen) ^ set(range(240))) < 0.02 * 240, (
        cluster.describe()
    )
    assert first["sizes"] == second["sizes"] == ([4] if kind == "grpo" else [])
    scalars = logged_scalars(sites[0])
    assert (
        scalars["sites"] == 2
        and scalars["share/a"] + scalars["share/b"] == pytest.approx(1)
        and 0 <= scalars["waiting"] < 1
    )
    assert all(
        scalars[name] > 0 for name in ("samples_per_s", "sent_mb", "period", "bits_per_parameter")
    )


@pytest.mark.full
@pytest.mark.parametrize("framework", ["trainer", "lightning"])
@pytest.mark.parametrize("batch", ["divide", "grow"])
def test_a_late_site_follows_the_epochs_and_selects_the_same_model(cluster, framework, batch):
    cluster.options["batch"] = batch
    sites = [cluster.add(name, program=f"site_frameworks.select_with_{framework}") for name in "ab"]
    first, late = cluster.results(sites)
    assert first["evaluated"] == list(range(20, 221, 20)), cluster.describe()
    assert (
        3 < len(late["evaluated"]) < 10
        and late["evaluated"] == first["evaluated"][-len(late["evaluated"]) :]
    )
    assert (
        first["best"] == late["best"]
        and first["best"][0] == 180
        and first["lr"] == pytest.approx(late["lr"])
    )
    assert framework == "trainer" or logged_scalars(sites[0])["sites"] == 2


@pytest.mark.full
@pytest.mark.parametrize("ranks", [1, 2])
@pytest.mark.parametrize("framework", ["lightning", "accelerate"])
def test_a_framework_divides_its_accumulation_steps_first(cluster, framework, ranks):
    sites = [
        cluster.add(
            name, ranks, program=f"site_frameworks.accumulate_with_{framework}", min_sites=2
        )
        for name in "ab"
    ]
    for result in cluster.results(sites):
        assert result["gradients"] == 2 * [1, 1, 1, 1, 1, 0.5 if framework == "lightning" else 1]
    # The first epoch.
    batches = [
        batch for site in sites for result in site.result() for batch in result["batches"][:11]
    ]
    assert set(map(len, batches)) == {4} and sorted(k for batch in batches for k in batch) == list(
        range(88 * ranks)
    )


@pytest.mark.full
@pytest.mark.parametrize("accumulation", [1, 2])
def test_accelerate_resumes_with_the_rest_of_its_epoch(cluster, accumulation):
    site = cluster.add("a", program="site_frameworks.resume_accelerate", accumulation=accumulation)
    assert cluster.results([site]) == [list(range(88))]


@pytest.mark.full
def test_lightning_keeps_the_order_of_its_loader(cluster):
    ((own, as_site),) = cluster.results(
        [cluster.add("a", program="site_frameworks.shuffle_with_lightning")]
    )
    assert as_site == own


def test_a_trainer_resumes_within_an_epoch_and_stops_early(cluster):
    (result,) = cluster.results([cluster.add("a", program="site_frameworks.resume_trainer")])
    assert result == {"seen": list(range(400)), "epochs until the early stop": 2}


@pytest.mark.full
def test_lightning_stops_before_min_steps_and_detects_identical_batches(cluster):
    sites = [
        cluster.add(name, program="site_frameworks.train_with_lightning", min_sites=2)
        for name in "ab"
    ]
    first, second = cluster.results(sites)
    assert first == second and "train on the same batches" in sites[0].output


@pytest.mark.full
def test_a_lightning_site_handles_sigterm_like_any_other(cluster):
    site = cluster.add("a", program="site_frameworks.terminate_lightning")
    assert cluster.results([site]) == [143]
    assert "has received SIGTERM, and leaves the job" in site.output


def test_accelerate_can_prepare_a_site_again_after_an_error(cluster):
    site = cluster.add("a", program="site_frameworks.prepare_after_error")
    assert cluster.results([site]) == [["a"]]


def test_accelerate_saves_from_the_main_process_alone(cluster):
    sites = [
        cluster.add(name, ranks=2, program="site_frameworks.save_with_accelerate", min_sites=2)
        for name in "ab"
    ]
    assert cluster.results(sites) == [True, True]


@pytest.mark.full
def test_trainers_continue_without_a_killed_one(cluster):
    sites = [
        cluster.add(
            name, program="site_frameworks.train_with_trainer", dies_at=20 if name == "c" else None
        )
        for name in "abc"
    ]
    cluster.results(sites[:2])
    assert sites[2].result() is None
    assert are_equal(*(load_file(site.directory / "model.safetensors") for site in sites[:2]))


@pytest.mark.full
@pytest.mark.parametrize("batch", ["divide", "grow"])
@pytest.mark.parametrize(
    ("script", "load"),
    [
        ("with_fsdp.py", lambda out: torch.load(out / "checkpoint.pt")["model"]),
        ("with_accelerate.py", lambda out: load_file(out / "model.safetensors")),
        ("with_lightning.py", lambda out: torch.load(out / "last.ckpt")["state_dict"]),
    ],
)
def test_example_trains_one_model_and_resumes(cluster, script, load, batch, monkeypatch):
    def program(steps):
        return [EXAMPLES / script, "--min-sites=2", f"--steps={steps}"]

    monkeypatch.setenv("TACIT_BATCH", batch)
    first = cluster.add(
        "a", ranks=2 if script == "with_fsdp.py" or batch == "divide" else 1, program=program(1200)
    )
    ranks = first.ranks + (batch == "grow")
    second = cluster.add("b", ranks=ranks, program=program(1200))
    for output in cluster.results([first, second]):
        assert float(re.findall(r"accuracy ([\d.]+)%", output)[-1]) > 90
        assert "learning rate at step" not in output
    assert are_equal(*(load(site.directory / "trained") for site in (first, second)))

    first.program = [EXAMPLES / script, "--steps=1500"]
    output = cluster.results([first.start()])[0]
    assert resumed_at(output) == 1200


@pytest.mark.full
def test_trainer_example(cluster, tmp_path):
    from transformers import ByT5Tokenizer

    language_model().save_pretrained(tmp_path / "small")
    ByT5Tokenizer().save_pretrained(tmp_path / "small")
    program = [
        EXAMPLES / "with_trainer.py",
        __file__,
        __file__,
        "--model",
        tmp_path / "small",
        "--lr=0.01",
    ]
    sites = [
        cluster.add(name, ranks, program=[*program, "--min-sites=2"])
        for name, ranks in (("a", 1), ("b", 2))
    ]
    losses = [
        float(re.search(r"validation loss ([\d.]+)", output)[1])
        for output in cluster.results(sites)
    ]
    assert losses[0] < 5.8 and losses[1] == pytest.approx(losses[0], rel=0.01)
    assert are_equal(
        *(load_file(site.directory / "finetuned/adapter_model.safetensors") for site in sites)
    )

    sites[1].program = [*program, "--sequences=2400"]
    cluster.sites = {"b": sites[1], "a": sites[0]}  # the second one starts the job
    output = cluster.results([sites[1].start()])[0]
    assert resumed_at(output) == 250


def ray_workers(site):
    found = subprocess.run(
        ["pgrep", "-f", "^ray::RayTrainWorker"], capture_output=True, text=True
    ).stdout.split()
    marker = f"TACIT_PORT={site.port}\0".encode()
    return [
        int(pid) for pid in found if marker in pathlib.Path(f"/proc/{pid}/environ").read_bytes()
    ]


@pytest.mark.full
def test_ray_restarts_a_first_site_without_a_checkpoint_into_its_job(cluster):
    # Pauses before its first checkpoint.
    first = cluster.add("a", program=[EXAMPLES / "with_ray.py", "--min-sites=2"])
    wait_until(lambda: "waiting to start" in first.output, 300, cluster.describe)
    os.kill(max(ray_workers(first)), signal.SIGKILL)
    wait_until(lambda: first.output.count("has started job") == 2, 300, cluster.describe)
    assert len(set(re.findall(r"has started job ([^\s,]+)", first.output))) == 1


@pytest.mark.full
def test_ray_restarts_a_site_that_has_lost_a_worker(cluster, monkeypatch):
    def members():
        done = subprocess.run(
            [os.environ["TACIT_PROGRAM"], "status", f"localhost:{sites[0].port}", "--json"],
            capture_output=True,
            env=os.environ | {"TACIT_SECRET": sites[0].secret},
        )
        known = json.loads(done.stdout or "{}").get("sites", [])
        return {
            site["name"]: site.get("report", {}).get("steps", 0)
            for site in known
            if site["is_member"]
        }

    # Ray accepts one report per interval, which paces the epochs.
    monkeypatch.setenv("RAY_TRAIN_HEALTH_CHECK_INTERVAL_S", "2")
    sites = [
        cluster.add(name, program=[EXAMPLES / "with_ray.py", "--steps=3000", "--min-sites=2"])
        for name in "abc"
    ]
    wait_until(
        lambda: len(steps := members()) == 3 and steps["c"] > 200,
        300,
        cluster.describe,
        interval_s=1,
    )
    before = members()
    os.kill(max(ray_workers(sites[2])), signal.SIGKILL)
    wait_until(lambda: sites[0].output.count("site c has joined") > 1, 300, cluster.describe)
    assert all(members()[name] > before[name] for name in "ab")
    paths = [
        re.search(r"accuracy (?:9\d|100)\.\d%, checkpoint (\S+)", output)[1]
        for output in cluster.results(sites, 500)
    ]
    assert are_equal(*(torch.load(pathlib.Path(path, "checkpoint.pt"))["model"] for path in paths))
