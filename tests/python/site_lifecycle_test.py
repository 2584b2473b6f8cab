"""Tests which job a site belongs to, and how sites join it, leave it and finish it."""

import contextlib
import os
import pathlib
import re
import signal
import subprocess
import sys
import time

import pytest
import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

import job
import tacit.torch
from sites import SECRET, Cluster, free_port, train, wait_until
from tacit.torch._sites._model import SiteModel

NEVER = 10**9


def first_samples(site):
    return site.recent("samples")[0]["samples"]


def status_at(site):
    environment = os.environ | {"TACIT_SECRET": SECRET}
    return subprocess.check_output(
        [job.PROGRAM, "status", f"localhost:{site.port}"], text=True, env=environment
    )


def regression(sharded=False):
    """Return a model, its optimizer and a function that trains for one step."""

    def step():
        inputs = torch.randn(8, 16)
        optimizer.zero_grad()
        (model(inputs) - inputs).square().mean().backward()
        time.sleep(0.01)
        optimizer.step()

    torch.manual_seed(os.getpid())
    model = torch.nn.Linear(16, 16, bias=False)
    if sharded:
        dist.init_process_group("gloo")
        fully_shard(model, mesh=dist.device_mesh.init_device_mesh("cpu", (dist.get_world_size(),)))
    optimizer = torch.optim.Adam(model.parameters(), 0.02)
    return model, optimizer, step


def save(site, model):
    with site.shared_model():
        weight = (
            model.weight.full_tensor() if hasattr(model.weight, "full_tensor") else model.weight
        )
        return {"weight": weight.tolist(), "site": site.state_dict()}


def error_of(saved):
    return float((torch.tensor(saved["weight"]) - torch.eye(16)).square().sum(1).mean())


def test_an_accidental_restart_starts_a_new_job_and_the_survivor_keeps_its_model(cluster):
    first, second = cluster.add("a", save_every=NEVER), cluster.add("b", step_s=0.1)
    cluster.await_training(first, second)
    first.kill()
    wait_until(lambda: "training is paused" in second.output, 30, cluster.describe)
    wait_until(
        lambda: "If a has failed, restart it" in status_at(second),
        30,
        cluster.describe,
        interval_s=0.5,
    )
    first.options |= {"save_every": 5, "step_s": 0.002}
    first.start()
    wait_until(lambda: first.recent("samples"), 30, cluster.describe)
    assert (
        first_samples(first) <= 5 * 16
        and first.first_loss > 0.6
        and first.job_name != second.job_name
    )
    remedy = f"restart site a with TACIT_JOB_NAME={second.job_name}"
    wait_until(lambda: remedy in first.output and remedy in second.output, 30, cluster.describe)
    assert remedy in status_at(first)

    samples = second.recent("samples")[-1]["samples"]
    wait_until(
        lambda: first.recent("samples")[-1]["samples"] > samples + 16 * 300, 60, cluster.describe
    )
    first.kill()
    first.variables = {"TACIT_JOB_NAME": second.job_name}
    second.is_cut_off = True
    first.start()
    time.sleep(5)  # longer than a first site looks for its job
    assert not first.recent("samples")
    second.is_cut_off = False
    cluster.await_training(first, second)
    # The other job's checkpoint has seen more, but is ignored.
    assert samples <= first_samples(first) < samples + 16 * 200
    assert "its weights are replaced" in first.output
    cluster.finish(first, second)


def test_a_site_with_the_checkpoint_of_another_job_is_refused(cluster):
    first, second = cluster.add("a", save_every=NEVER), cluster.add("b", save_every=5)
    cluster.await_training(first, second)
    for site in (first, second):
        site.kill()
    cluster.await_training(first.start())
    assert second.start().result(20) is None
    remedy = f"restart site b with TACIT_JOB_NAME={first.job_name}"
    assert "ConfigError" in second.output and remedy in second.output
    wait_until(lambda: remedy in first.output, 30, cluster.describe)
    assert all(event["sites"] == ["a"] for event in first.recent("sites"))


def train_with_arguments(directory, arguments=(), earlier_sites=0, **options):
    sys.argv[1:] = arguments
    for _ in range(earlier_sites):
        tacit.torch.Site(*regression()[:2], batch_size=8, port=free_port()).end()
    return train(directory, **options)


def start_under_slurm(site, slurm_job, restarts, **options):
    site.kill()
    site.program, site.options = (
        "site_lifecycle_test.train_with_arguments",
        site.cluster.options | {"save_every": NEVER, **options},
    )
    site.variables = {
        "SLURM_JOB_ID": str(slurm_job),
        "SLURM_RESTART_COUNT": str(restarts),
        "TORCHELASTIC_ERROR_FILE": f"/tmp/{time.time()}/attempt_0/0/error.json",
    }
    return site.start()


def test_only_a_requeue_of_the_same_experiment_rejoins(cluster):
    first, second = cluster.add("a", start=False), cluster.add("b")
    cluster.await_training(start_under_slurm(first, 7, 1), second)
    cluster.await_training(start_under_slurm(first, 7, 1))
    cluster.await_training(start_under_slurm(first, 8, 2))
    cluster.await_training(start_under_slurm(first, 7, 2, arguments=["--lr=0.1"]))
    cluster.await_training(start_under_slurm(first, 7, 2, earlier_sites=1))
    cluster.await_training(start_under_slurm(first, 7, 2), second)
    cluster.finish(first, second)


def test_a_restart_that_torchrun_does_not_count_rejoins(cluster):
    first, second = cluster.add("a", start=False, save_every=NEVER), cluster.add("b", step_s=0.002)
    first.variables = {
        "TORCHELASTIC_ERROR_FILE": "/tmp/run_x7/attempt_0/0/error.json",
        "TORCHELASTIC_RESTART_COUNT": "0",
    }
    cluster.await_training(first.start(), second)
    first.kill()
    cluster.await_training(first.start(), second)


@pytest.mark.parametrize("is_dropped", [False, True], ids=["member", "dropped"])
def test_a_requeue_during_a_partition_merges_with_its_job(cluster, is_dropped):
    first, second = cluster.add("a", start=False), cluster.add("b", step_s=0.002)
    cluster.await_training(start_under_slurm(first, 7, 0), second)
    wait_until(lambda: second.recent("samples")[-1]["samples"] > 16 * 300, 60, cluster.describe)
    name = second.job_name
    if is_dropped:  # it then only probes, and opens no callbacks
        second.send_signal(signal.SIGSTOP)
        cluster.await_training(first)
        first.kill()
        second.send_signal(signal.SIGCONT)
    second.is_cut_off = True
    cluster.await_training(start_under_slurm(first, 7, 1, step_s=0.1))
    second.is_cut_off = False
    cluster.await_training(first, second)
    assert first.job_name == name and "has a more advanced model" in first.output
    assert min(event["samples"] for event in second.recent("samples", first.started)) > 16 * 300
    # The restarted job reuses the generation and the sample counts of the rounds that were lost.
    first.events = first.recent("samples")
    cluster.finish(first, second)


@pytest.mark.full
@pytest.mark.parametrize(
    "launcher",
    [
        [
            sys.executable,
            "-m",
            "torch.distributed.run",
            "--standalone",
            "--local_addr=127.0.0.1",
            "--max-restarts=1",
            "--no-python",
        ],
        [job.PROGRAM, "launch", "-n", "1", "--max-restarts=1", "--"],
    ],
    ids=["torchrun", "tacit"],
)
def test_a_launcher_restarts_the_first_site_into_its_job(cluster, launcher):
    command = [
        *launcher,
        sys.executable,
        "-c",
        f"import sites; sites.train('.', save_every={NEVER})",
    ]
    first = cluster.add(
        "a", start=False, program=["-c", f"import os; os.execvp({command[0]!r}, {command})"]
    )
    first.variables = {"PYTHONPATH": os.pathsep.join(sys.path)}
    sites = [first.start(), cluster.add("b")]
    cluster.await_training(*sites)
    first.send_signal(signal.SIGKILL)
    wait_until(lambda: "site a is joining job" in first.output, 60, cluster.describe)
    cluster.await_training(*sites)


def test_a_site_joins_although_its_first_address_has_another_secret(cluster):
    first, stranger = cluster.add("a"), cluster.add("stranger", start=False, join="")
    stranger.secret = "77" * 32
    cluster.await_training(stranger.start())
    cluster.await_training(
        first,
        cluster.add("b", join=f"127.0.0.1:{stranger.proxy_port},127.0.0.1:{first.proxy_port}"),
    )


def test_a_site_joins_although_its_first_address_has_another_job(cluster):
    first, other = cluster.add("a"), cluster.add("other", join="")
    for site in (other, first):
        cluster.await_training(site)
    second = cluster.add(
        "b", start=False, join=f"127.0.0.1:{other.proxy_port},127.0.0.1:{first.proxy_port}"
    )
    second.variables = {"TACIT_JOB_NAME": first.job_name}
    cluster.await_training(first, second.start())


def join_slowly(directory, **options):
    """Train a model of 2 MB until two sites have taken some steps together."""
    pathlib.Path(directory, "0.pid").write_text(str(os.getpid()))
    torch.manual_seed(os.getpid())
    model = torch.nn.Linear(1000, 500)
    optimizer, joint_steps = torch.optim.SGD(model.parameters()), 0
    with tacit.torch.Site(model, optimizer, batch_size=1, **options) as site:
        while joint_steps < 100:
            time.sleep(0.04)
            optimizer.step()
            joint_steps += len(site.sites) == 2
    return model.weight.sum().item()


@pytest.mark.parametrize("method", ["auto", pytest.param("local", marks=pytest.mark.full)])
def test_a_slow_transfer_of_the_model_does_not_time_out(tmp_path, method):
    with Cluster(
        tmp_path, method=method, stall_timeout_s=2, timeout_s=3, heartbeat_timeout_s=5
    ) as cluster:
        first = cluster.add("a", program="site_lifecycle_test.join_slowly")
        first.bytes_per_s = 200_000
        wait_until(lambda: "has started" in first.output, 60, cluster.describe)
        second = cluster.add("b", program="site_lifecycle_test.join_slowly")
        wait_until(
            lambda: "site b has joined" in first.output or not first.is_running(),
            60,
            cluster.describe,
        )
        first.bytes_per_s = None
        assert first.result() and first.result() == second.result(), cluster.describe()
        assert "dropped" not in first.output
        if method == "auto":
            assert "downloading the job's model" in second.output
        else:  # the rounds outpace the download, so the job pauses
            assert "waiting for site b to load the model" in first.output


def join_with_checkpoint(directory, state, **options):
    """Join `join_slowly`. Return the job's samples, and whether the model is unchanged."""
    model = torch.nn.Linear(1000, 500)
    weight = torch.nn.init.ones_(model.weight).detach().clone()
    with tacit.torch.Site(
        model, torch.optim.SGD(model.parameters()), batch_size=1, state=state, **options
    ) as site:
        return site.samples, torch.equal(model.weight, weight)


def test_a_checkpoint_without_a_job_name_does_not_replace_the_model_of_a_job(cluster):
    cluster.add("a", program="site_lifecycle_test.join_slowly")
    site = cluster.add(
        "b", program="site_lifecycle_test.join_with_checkpoint", state={"samples": NEVER}
    )
    ((samples, is_unchanged),) = site.result()
    assert samples < NEVER and not is_unchanged and "was not saved by a site" in site.output


def interrupt_join(cluster, samples):
    """Return a site from which the job's only other site has departed during the transfer of the
    model.
    """
    cluster.options |= {"job_name": "run", "method": "local"}
    first = cluster.add(
        "a", program="site_lifecycle_test.join_slowly", stall_timeout_s=2, state={"samples": 1000}
    )
    first.bytes_per_s = 100_000
    wait_until(lambda: "has started" in first.output, 60, cluster.describe)
    second = cluster.add(
        "b",
        program="site_lifecycle_test.join_with_checkpoint",
        state={"job_name": "run", "samples": samples},
    )
    wait_until(lambda: "waiting for site b to load" in first.output, 60, cluster.describe)
    first.send_signal(signal.SIGINT)
    assert first.result() is None
    return second


def test_a_site_does_not_continue_a_job_whose_model_it_has_not_received(cluster):
    site = interrupt_join(cluster, samples=0)
    wait_until(lambda: "before this site had received it" in site.output, 30, cluster.describe)
    assert "has started" not in site.output


def test_a_site_reports_that_it_falls_back_to_its_checkpoint(cluster):
    site = interrupt_join(cluster, samples=7)
    assert site.result() == [[7, True]], cluster.describe()
    assert "left before it had sent its model, so the job continues from step 7" in site.output


@pytest.mark.parametrize("names", ["ab", "abc"])
def test_the_last_site_continues_after_all_others_have_left(cluster, names):
    *others, last = sites = [
        cluster.add(name, accepts=name != names[-1], save_every=5) for name in names
    ]
    cluster.await_training(*sites)
    for _ in range(2):  # the second time, the last site is the coordinator
        for site in others:
            (site.directory / "leave").touch()
        cluster.await_training(last, seconds=30)
        for site in others:
            assert site.result() == [None]
            (site.directory / "leave").unlink()
        cluster.await_training(*(site.start() for site in others), last)
    assert "has left" in last.output and not re.search(r"rank \d", last.output)
    cluster.finish(*sites)


def count_until_terminated(directory, last_step, **options):
    """Receive SIGTERM after `last_step` steps with another site, or else outlast that site.

    Return the number of those steps and the exit code.
    """
    model, optimizer, step = regression("RANK" in os.environ)
    site = tacit.torch.Site(model, optimizer, batch_size=1, **options)
    while len(site.sites) < 2:
        step()
    steps = 0
    try:
        while len(site.sites) > 1:
            steps += 1
            if steps == last_step:
                for _ in range(2):  # from a scheduler and from torchrun
                    signal.raise_signal(signal.SIGTERM)
            step()
    except SystemExit as error:
        return steps, error.code
    site.end()
    assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL
    return steps, 0


@pytest.mark.parametrize("ranks", [1, pytest.param(2, marks=pytest.mark.full)])
def test_a_terminated_first_site_delivers_its_steps_and_leaves(cluster, ranks):
    first, second = (
        cluster.add(
            name, count, program="site_lifecycle_test.count_until_terminated", last_step=last
        )
        for name, count, last in (("a", ranks, 40), ("b", 1, None))
    )
    assert first.result() == ranks * [[40, 143]], cluster.describe()
    ((steps, code),) = second.result()
    assert steps >= 40 and code == 0
    assert "may be lost" not in first.output and "site a has left" in second.output


def push_until_terminated(
    directory, index, terminated, count, preset, keys, save_s=0, only_step=None, **options
):
    """Increase one row of the weights by 1 in each step, or in `only_step`.

    The first sites receive SIGTERM in the 40th step that all sites take together.
    """
    model = torch.nn.ParameterList([torch.ones(count, 1 << 16)])
    optimizer, steps = torch.optim.SGD(model.parameters(), 1), 0
    site = tacit.torch.Site(model, optimizer, tacit.Recipe(preset, **keys), batch_size=1, **options)
    while len(site.sites) < count:
        time.sleep(0.02)
        optimizer.step()
    optimizer.step()  # the others wait for a new site's first report
    pathlib.Path(directory, "started").touch()
    wait_until(pathlib.Path(directory).with_name("go").exists, 60)
    try:
        while steps < 30 or len(site.sites) > count - terminated:
            steps += 1
            if index < terminated and steps == 40:
                signal.raise_signal(signal.SIGTERM)
            time.sleep(0.02)
            model[0].grad = torch.zeros_like(model[0])
            model[0].grad[index] = -1 if only_step in (None, steps) else 0
            optimizer.step()
        site.end()
    except SystemExit:
        signal.raise_signal(signal.SIGTERM)
        time.sleep(save_s)
    with site.shared_model():
        return {"steps": steps, "changes": (model[0].mean(1) - 1).tolist()}


def terminate(cluster, preset, terminated=1, count=2, bytes_per_s=0, **keys):
    cluster.options |= {"preset": preset, "keys": keys, "terminated": terminated, "count": count}
    sites = [
        cluster.add("abc"[index], program="site_lifecycle_test.push_until_terminated", index=index)
        for index in range(count)
    ]
    wait_until(
        lambda: all((site.directory / "started").exists() for site in sites), 60, cluster.describe
    )
    sites[0].bytes_per_s = bytes_per_s
    cluster.sent_bytes.clear()
    (cluster.directory / "go").touch()
    assert all(site.result() for site in sites), cluster.describe()
    return [site.result()[0] for site in sites]


def test_a_terminated_site_ends_a_long_period_with_one_round(cluster):
    first, second = terminate(cluster, "diloco", bytes_per_s=500_000, schedule="every(5000)")
    assert first["steps"] == 40 and min(second["changes"]) > 0
    assert cluster.sent_bytes[cluster.sites["b"]] < 1.2 * 4 * 2**17


@pytest.mark.full
@pytest.mark.parametrize(
    ("preset", "terminated", "count"), [("sparseloco", 1, 3), ("local", 2, 3), ("auto", 1, 2)]
)
def test_the_steps_of_terminated_sites_reach_the_others(cluster, preset, terminated, count):
    results = terminate(cluster, preset, terminated, count, schedule="every(5000)")
    assert (
        all(result["steps"] == 40 for result in results[:terminated])
        and min(results[-1]["changes"]) > 0
    )
    assert "may be lost" not in cluster.describe()


@pytest.mark.full
def test_a_terminated_site_leaves_a_streaming_job_in_good_order(cluster):
    first, second = terminate(cluster, "streaming-diloco")
    assert first["steps"] == 40
    assert min(second["changes"]) > 0
    assert "site a has left" in cluster.sites["b"].output


@pytest.mark.full
def test_a_terminated_site_on_its_own_can_save_all_its_steps(cluster):
    assert terminate(cluster, "local", count=1, schedule="every(5000)")[0]["changes"] == [40]


@pytest.mark.full
def test_a_last_round_that_takes_too_long_costs_the_other_site_no_steps(cluster):
    # Until after the grace period.
    cluster.options |= {"streams": 1, "heartbeat_timeout_s": 30, "save_s": 4}
    _, second = terminate(cluster, "local", bytes_per_s=10_000, schedule="every(5000)")
    assert second["changes"] == [0, second["steps"]] and "may be lost" in cluster.sites["a"].output


@pytest.mark.full
@pytest.mark.parametrize(
    ("preset", "keys"),
    [
        ("local", {"schedule": "every(70)"}),
        ("local", {"topology": "ring"}),
        ("local", {"schedule": "every(35)", "delay": 34}),
        ("parallel", {}),
    ],
    ids=str,
)
def test_a_terminated_site_stays_until_its_steps_are_averaged(cluster, preset, keys):
    cluster.options["only_step"] = 40
    _, second = terminate(cluster, preset, **keys)
    # These are the sites' weights in the average, which follow their samples.
    assert min(second["changes"]) > 0 and sum(second["changes"]) == pytest.approx(1)
    assert "may be lost" not in cluster.describe()


def save_after_error(directory, sharded, **options):
    """Train until an error.

    Return its type, the shared model after it, and the last one that was saved before it.
    """
    pathlib.Path(directory, f"{os.environ.get('RANK', 0)}.pid").write_text(str(os.getpid()))
    model, optimizer, step = regression(sharded)
    try:
        with tacit.torch.Site(model, optimizer, batch_size=8, **options) as site:
            while True:
                step()
                if error_of(before := save(site, model)) < 0.05 and len(site.sites) >= options.get(
                    "min_sites", 2
                ):
                    pathlib.Path(directory, "trained").touch()
    except tacit.Error as error:
        torch.nn.init.zeros_(model.weight)
        return type(error).__name__, before, save(site, model)


@pytest.mark.parametrize(
    ("method", "ranks"),
    [("auto", 1), ("local", 1), pytest.param("auto", 2, marks=pytest.mark.fsdp)],
)
def test_the_shared_model_can_be_saved_after_an_error(cluster, method, ranks):
    options = {"program": "site_lifecycle_test.save_after_error", "method": method}
    first = cluster.add("a", sharded=False, **options)
    wait_until(lambda: "has started" in first.output, 60, cluster.describe)
    second = cluster.add("b", ranks, sharded=ranks > 1, timeout_s=3, **options)
    wait_until((second.directory / "trained").exists, 60, cluster.describe)
    first.kill()
    assert second.result(), cluster.describe()
    for error, before, after in second.result():
        # The script counts the step in which the error occurs.
        assert after["site"].pop("script_samples") >= before["site"].pop("script_samples")
        assert error == "TimeoutError" and error_of(after) < 0.1
        # That step may have applied one more round before it waited in vain.
        assert after == before or after["site"]["samples"] > before["site"]["samples"]


@pytest.mark.full
def test_sites_can_save_the_model_after_losing_the_only_reachable_one(cluster):
    cluster.options |= {"method": "auto", "sharded": False, "min_sites": 4, "timeout_s": 15}
    first, *others = (
        cluster.add(name, accepts=name == "a", program="site_lifecycle_test.save_after_error")
        for name in "abcd"
    )
    wait_until(
        lambda: all((site.directory / "trained").exists() for site in others), 60, cluster.describe
    )
    first.kill()
    for site in others:
        ((error, _, saved),) = site.result()
        assert error == "TimeoutError" and error_of(saved) < 0.1 and "not a majority" in site.output


def close_one_rank(directory, **options):
    model, optimizer, step = regression(sharded=True)
    site = tacit.torch.Site(model, optimizer, batch_size=8, **options)
    while error_of(save(site, model)) > 0.1:
        step()
    if dist.get_rank() == 0:
        site.close()
    return save(site, model)


@pytest.mark.fsdp
def test_the_shared_model_can_be_saved_after_one_rank_has_closed(cluster):
    one, other = cluster.add("a", 2, program="site_lifecycle_test.close_one_rank").result()
    assert one == other and error_of(one) < 0.2


@pytest.mark.full
def test_a_site_that_is_dropped_while_finishing_ends_with_a_warning(cluster):
    first, second = cluster.add("a"), cluster.add("b")
    cluster.await_training(first, second)
    (first.directory / "pause").touch()
    (second.directory / "stop").touch()
    time.sleep(1)
    second.send_signal(signal.SIGSTOP)
    (first.directory / "pause").unlink()
    cluster.await_training(first)
    cluster.finish(first)
    second.send_signal(signal.SIGCONT)
    assert second.result(), cluster.describe()
    assert "lost its connection while the job was ending" in second.output


def fail_in_final_comparison(directory, cause, **options):
    """Site a fails after the last round, when the sites read their models to compare them."""
    directory = pathlib.Path(directory)
    first = directory.parent / "a"
    (directory / "pid").write_text(str(os.getpid()))

    def read(*arguments, **values):
        SiteModel._read = original_read
        if directory.name == "a" and cause == "error":
            raise RuntimeError("cannot read the model")
        if directory.name == "b" and cause == "interrupt":
            time.sleep(1)  # until site a waits for this one
            os.kill(int((first / "pid").read_text()), signal.SIGINT)
            wait_until(lambda: "KeyboardInterrupt" in (first / "output").read_text(), 60)
        return original_read(*arguments, **values)

    original_read = SiteModel._read
    model, optimizer, step = regression()
    with tacit.torch.Site(model, optimizer, batch_size=8, min_sites=3, **options) as site:
        while site.step < 100:
            step()
        SiteModel._read = read
    return save(site, model)


@pytest.mark.full
@pytest.mark.parametrize("cause", ["error", "interrupt"])
def test_sites_keep_their_model_if_the_forwarding_site_fails_after_the_last_round(cluster, cause):
    program = "site_lifecycle_test.fail_in_final_comparison"
    first, *others = (
        cluster.add(name, accepts=name == "a", program=program, cause=cause, timeout_s=600)
        for name in "abc"
    )
    assert first.result() is None
    for site in others:
        (saved,) = site.result(90)
        assert error_of(saved) < 0.2 and "while the job was ending" in site.output


def train_past_the_end(directory, late_steps, resumed=None, **options):
    """Train until step `steps`, and then with a harmful learning rate. Return the final model."""
    model, optimizer, step = regression()
    if resumed:
        model.load_state_dict({"weight": torch.tensor(resumed["weight"])})
    with tacit.torch.Site(
        model, optimizer, batch_size=8, state=resumed and resumed["site"], min_sites=2, **options
    ) as site:
        while not site.finished:
            step()
        last_step = site.step
        optimizer.param_groups[0]["lr"] = -1
        for _ in range(late_steps):
            step()
    final = save(site, model)
    for _ in range(late_steps):
        step()
    return {**final, "last step": last_step, "is kept": save(site, model) == final}


def test_a_finished_job_is_final_and_resumes_with_more_steps(cluster):
    first, second = sites = [
        cluster.add(
            name, program="site_lifecycle_test.train_past_the_end", steps=151, late_steps=late_steps
        )
        for name, late_steps in (("a", 0), ("b", 100))
    ]
    assert first.result() and second.result(), cluster.describe()
    (final,) = first.result()
    assert (
        error_of(final) < 0.3
        and final["last step"] == 151
        and second.result() == [final]
        and final["is kept"]
    )
    for report in ("are undone (1 so far)", "are undone (100 so far)", "change only its own model"):
        assert report in second.output and report not in first.output

    second.options |= {"resumed": final, "late_steps": 0}
    assert second.start().result() == [final] and "has already finished" in second.output

    for site in sites:
        site.options |= {"resumed": final, "steps": 400, "late_steps": 0}
        site.start()
    (resumed,) = first.result()
    assert second.result() == [resumed] and resumed["site"]["samples"] >= 400 * 8
    assert resumed["weight"] != final["weight"] and error_of(resumed) < 0.3


@pytest.mark.parametrize("guard", [True, False])
def test_a_non_finite_update_is_an_error_only_without_the_guard(guard):
    model, optimizer, step = regression()
    outcome = contextlib.nullcontext() if guard else pytest.raises(tacit.Error, match="not finite")
    with (
        outcome,
        tacit.torch.Site(
            model, optimizer, tacit.LocalSGD(period=1), batch_size=8, port=free_port(), guard=guard
        ) as site,
    ):
        for _ in range(30):
            step()
        optimizer.param_groups[0]["lr"] = torch.nan
        step()
    assert error_of(save(site, model)) < 2


def test_an_invalid_job_name_is_an_error():
    model, optimizer, _ = regression()
    with pytest.raises(tacit.ConfigError, match="job_name must consist of"):
        tacit.torch.Site(model, optimizer, batch_size=8, port=free_port(), job_name="my run")


def test_a_joining_site_waits_for_the_only_source_to_return_from_a_preemption(cluster):
    first = cluster.add("a", save_every=10)
    wait_until((first.directory / "checkpoint.pt").exists, 60, cluster.describe)
    second = cluster.add("b", start=False)
    second.bytes_per_s = 4000
    second.start()
    wait_until(lambda: "downloading the job's model" in second.output, 60, cluster.describe)
    first.send_signal(signal.SIGTERM)
    first.result()
    second.bytes_per_s = None
    first.start()
    cluster.await_training(first, second)
    cluster.finish(first, second)


def count_sockets(site):
    descriptors = pathlib.Path(f"/proc/{site.pids[0]}/fd").iterdir()
    return sum(path.is_socket() for path in descriptors)


@pytest.mark.full
def test_a_site_closes_the_connections_of_failovers(cluster):
    first, second, third = sites = [cluster.add(name, accepts=name == "a") for name in "abc"]
    cluster.await_training(*sites)
    before = count_sockets(second)
    for site in 2 * [third, first]:
        site.is_cut_off = True
        time.sleep(2 * cluster.options["heartbeat_timeout_s"])
        site.is_cut_off = False
        cluster.await_training(*sites)
        wait_until(lambda: count_sockets(second) <= before, 60, cluster.describe)


def test_a_site_closes_the_connections_of_status_queries(cluster):
    site = cluster.add("a")
    cluster.await_training(site)
    before = count_sockets(site)
    status_at(site)
    wait_until(lambda: count_sockets(site) == before, 30)
