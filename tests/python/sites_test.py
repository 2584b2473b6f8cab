"""Tests jobs of sites, each with its own processes."""

import os
import pathlib
import re
import shutil
import signal
import subprocess
import sys
import time
import urllib.request

import pytest

import job
import tacit
from site_faults import inject_faults, start_together
from sites import Cluster, free_port, wait_until

DILOCO = '''schedule = "every(8)"
outer = "nesterov(lr=0.7, momentum=0.5)"'''


def generations(site, since):
    return {event["generation"] for event in site.recent("generation", since)}


def last(site, key="samples"):
    return site.recent(key)[-1][key]


@pytest.mark.parametrize(
    "method", ["auto", "local", pytest.param(DILOCO, id="diloco", marks=pytest.mark.full)]
)
def test_a_job_starts_with_one_site_and_grows(cluster, method):
    sites = []
    for name in "abcd":
        sites.append(cluster.add(name, method=method))
        cluster.await_training(*sites)
        wait_until(lambda: last(sites[0], "loss") < 0.3, 60, cluster.describe)
    assert sites[0].first_loss > 0.6
    assert sites[-1].first_loss < 0.45  # it has received the trained model
    results = cluster.finish(*sites)
    assert not any(result["skipped_steps"] for result in results)
    assert cluster.check_shared_models() > 0 and "buffers" not in sites[0].output


@pytest.mark.parametrize(
    "options",
    [
        {"method": "sparseloco", "step_s": 0.002},
        {"dtype": "bfloat16"},
        {"batch_norm": True},
        {"streams": 3},
    ],
    ids=lambda options: next(iter(options)),
)
def test_sites_learn_one_model_through_a_restart(cluster, options):
    first, second = sites = [cluster.add(name, **options) for name in "ab"]
    cluster.await_training(*sites)
    second.kill()
    cluster.await_training(first, second.start())
    wait_until(
        lambda: last(second, "loss") < 0.3 and cluster.check_shared_models() > 0,
        60,
        cluster.describe,
    )
    cluster.finish(*sites)
    assert "buffers" not in first.output


def test_either_of_two_sites_may_be_killed_although_one_refuses_connections(cluster):
    first, second = (
        cluster.add("a", save_every=10**9, job_name="run-7"),
        cluster.add("b", accepts=False, save_every=10**9),
    )
    cluster.await_training(first, second)
    second.kill()
    cluster.await_training(first)
    cluster.await_training(first, second.start())
    first.kill()
    wait_until(lambda: "training is paused" in second.output, 30, cluster.describe)
    samples = last(second)
    cluster.await_training(first.start(), second)
    # It has no checkpoint, so it got the waiting site's model.
    assert first.recent("samples")[0]["samples"] >= samples
    assert "site a is joining job run-7" in first.output
    assert 16 * int(re.search(r"skips from step 0 to step (\d+)", first.output)[1]) >= samples
    cluster.finish(first, second)


def test_one_open_port_connects_four_sites_of_which_any_may_be_killed(cluster):
    first, *others = sites = [
        cluster.add(name, accepts=name == "a", save_every=5) for name in "abcd"
    ]
    cluster.await_training(*sites)
    others[0].kill()
    cluster.await_training(first, *others[1:])
    others[0].start()
    cluster.await_training(*sites)
    first.kill()
    wait_until(
        lambda: all("not a majority" in site.output for site in others), 60, cluster.describe
    )
    samples = max(map(last, others))
    cluster.await_training(first.start(), *others)  # the coordinator now refuses connections
    assert last(first) > samples
    cluster.finish(*sites)
    assert not any("while the job was ending" in site.output for site in sites), cluster.describe()


@pytest.mark.full
def test_a_majority_returns_through_a_reachable_site_that_is_not_a_member_yet(cluster):
    sites = []
    # The last name hashes to the rank of c, so that site has another one.
    for name in ("a", "b", "c", "d", "c65"):
        sites.append(cluster.add(name, accepts=name == "a", save_every=5))
        cluster.await_training(*sites)
    survivor = sites.pop(1)
    for site in sites:
        site.kill()
    wait_until(lambda: "not a majority" in survivor.output, 60, cluster.describe)
    cluster.await_training(survivor, sites[0].start(), sites[-1].start())
    cluster.finish(survivor, sites[0], sites[-1])


@pytest.mark.full
def test_a_first_site_that_has_rejoined_through_another_site_keeps_its_vote(cluster):
    cluster.options["heartbeat_timeout_s"] = 8
    a, b = (cluster.add(name) for name in "ab")
    cluster.await_training(a, b)
    c = cluster.add("c")
    cluster.await_training(a, b, c)
    a.kill()
    cluster.await_training(b, c)
    a.variables["TACIT_JOIN"] = f"127.0.0.1:{b.proxy_port}"
    cluster.await_training(a.start(), b, c)
    # The coordinator, b, loses a first. In a generation of b and c, the latter would break a tie.
    c.send_signal(signal.SIGSTOP)
    a.kill()
    wait_until(lambda: "not a majority" in b.output, 60, cluster.describe)
    cluster.await_training(a.start(), b)
    cluster.finish(a, b)


@pytest.mark.full
@pytest.mark.parametrize("cause", ["leave", "diverge"])
def test_sites_wait_for_a_forwarding_site_that_has_exited(cluster, cause):
    first, *others = sites = [
        cluster.add(name, accepts=name == "a", save_every=5) for name in "abc"
    ]
    cluster.await_training(*sites)

    def exit_and_return():
        pauses = {site: site.output.count("not a majority") for site in others}
        cluster.close_delay_s = 1  # the others have time to start a generation before it exits
        (first.directory / cause).touch()
        first.result()
        cluster.close_delay_s = 0
        wait_until(
            lambda: all(site.output.count("not a majority") > pauses[site] for site in others),
            60,
            cluster.describe,
        )
        (first.directory / cause).unlink()
        first.start()
        cluster.await_training(*sites)

    exit_and_return()  # as the coordinator
    exit_and_return()  # as another member
    # This would be the reason for a generation without it.
    assert not any("site a failed" in site.output for site in others), cluster.describe()
    cluster.finish(*sites)


@pytest.mark.full
def test_a_second_reachable_site_takes_over_the_forwarding(cluster):
    first, *others = sites = [cluster.add(name, accepts=name in "ad") for name in "abcd"]
    cluster.await_training(*sites)
    first.kill()
    cluster.await_training(*others)
    cluster.finish(*others)


def test_only_the_first_of_two_sites_trains_during_a_partition(cluster):
    first, second = cluster.add("a"), cluster.add("b")
    cluster.await_training(first, second)
    second.is_cut_off = True
    cluster.await_training(first)
    wait_until(lambda: "not a majority" in second.output, 30, cluster.describe)
    steps = last(second, "steps")
    cluster.await_training(first)
    assert last(second, "steps") == steps
    second.is_cut_off = False
    cluster.await_training(first, second)
    cluster.finish(first, second)


def test_a_first_site_that_restarts_during_a_partition_merges_with_the_job(cluster):
    first, *others = sites = [cluster.add(name, save_every=5) for name in "abc"]
    cluster.await_training(*sites)
    first.kill()
    first.is_cut_off = True
    cluster.await_training(first.start())
    cluster.await_training(*others)
    samples = last(others[0])
    first.is_cut_off = False
    cluster.await_training(*sites)
    assert "the job has split" in first.output and last(first) > samples
    cluster.finish(*sites)


def restart_across_a_partition(cluster, a, b, c):
    """Move b from the side of a, which breaks their tie, to that of c, which was cut off before."""
    cluster.await_training(a, b, c)
    c.is_cut_off = True
    cluster.await_training(a, b)
    wait_until(lambda: "not a majority" in c.output, 60, cluster.describe)
    b.kill()
    a.is_cut_off = True
    c.is_cut_off = False
    b.variables["TACIT_JOIN"] = f"127.0.0.1:{c.proxy_port}"
    cluster.await_training(b.start(), c)


@pytest.mark.full
@pytest.mark.parametrize("slow_name", ["a", "c"])
def test_two_majorities_merge_and_keep_the_more_advanced_model(cluster, slow_name):
    a, b, c = sites = [
        cluster.add(name, step_s=0.1 if name == slow_name else 0.005) for name in "abc"
    ]
    slow, fast = (a, c) if slow_name == "a" else (c, a)
    restart_across_a_partition(cluster, *sites)
    cluster.await_training(a)
    # The slow part needs a minute to make up for this lead.
    wait_until(lambda: last(fast) > last(slow) + 16 * 600, 120, cluster.describe)
    samples, since = last(fast), time.time()
    a.is_cut_off = False
    cluster.await_training(*sites)
    merged = [event for event in slow.recent("samples", since) if len(event["sites"]) == 3]
    assert merged[0]["samples"] >= samples, cluster.describe()
    assert any("the job has split" in site.output for site in sites), cluster.describe()
    cluster.finish(*sites)


@pytest.mark.full
def test_min_sites_keeps_a_second_majority_from_training(cluster):
    a, b, c = sites = [cluster.add(name, min_sites=2) for name in "abc"]
    restart_across_a_partition(cluster, *sites)
    samples = last(c)
    a.is_cut_off = False
    cluster.await_training(*sites)
    assert all(len(event["sites"]) > 1 for event in a.recent("sites"))
    assert last(a) > samples, cluster.describe()
    cluster.finish(*sites)


def test_a_site_joins_although_only_the_coordinator_can_dial(cluster):
    first, second = cluster.add("a", save_every=5), cluster.add("b", accepts=False)
    cluster.await_training(first, second)
    first.kill()
    cluster.await_training(first.start(), second)  # the second site is now the coordinator
    third = cluster.add("c")
    cluster.await_training(first, second, third)
    cluster.finish(first, second, third)


def test_resets_and_short_outages_do_not_change_the_members(tmp_path):
    with Cluster(tmp_path, heartbeat_timeout_s=10) as cluster:
        sites = [cluster.add("a"), cluster.add("b", accepts=False), cluster.add("c")]
        cluster.await_training(*sites)
        since = time.time()
        for site in sites:
            site.is_cut_off = True
            cluster.reset(site)
            time.sleep(1)
            site.is_cut_off = False
            cluster.await_training(*sites)
        assert all(
            len(event["sites"]) == 3 for site in sites for event in site.recent("sites", since)
        )
        assert len(generations(sites[0], since)) > 2
        assert not any("dropped" in site.output for site in sites)
        results = cluster.finish(*sites)
        assert not any(result["skipped_steps"] for result in results)


def test_data_keeps_sites_alive_while_their_heartbeats_are_delayed(cluster):
    sites = [cluster.add(name, method='schedule = "every(2)"', min_sites=2) for name in "ab"]
    cluster.await_training(*sites)
    since = time.time()
    cluster.starve_control_connection(2 * cluster.options["heartbeat_timeout_s"])
    cluster.await_training(*sites)
    assert len(generations(sites[0], since)) == 1, cluster.describe()
    cluster.finish(*sites)


def test_progress_and_the_scheduler_keep_up_while_a_round_is_delayed(tmp_path):
    with Cluster(tmp_path, heartbeat_timeout_s=10, steps=150, min_sites=2) as cluster:
        first, second = cluster.add("a", step_s=0.01, save_every=10**9), cluster.add("b")
        while first.is_running():
            second.is_cut_off = not second.is_cut_off and bool(first.recent("samples"))
            time.sleep(0.5)
        second.is_cut_off = False
        assert [result["steps"] for result in cluster.finish(first, second)] == [150, 150]


def test_the_first_site_returns_at_another_address_through_a_list_with_an_unknown_name(cluster):
    first, second = cluster.add("a"), cluster.add("b")
    cluster.await_training(first, second)
    first.kill()
    wait_until(lambda: "training is paused" in second.output, 30, cluster.describe)
    moved = cluster.add("moved", start=False, join=f"gone.invalid,127.0.0.1:{second.proxy_port}")
    moved.name = "a"
    cluster.await_training(moved.start(), second)
    cluster.finish(moved, second)


def test_a_stopped_coordinator_is_dropped_and_rejoins_by_itself(cluster):
    first, *others = sites = [cluster.add(name) for name in "abc"]
    cluster.await_training(*sites)
    first.send_signal(signal.SIGSTOP)
    cluster.await_training(*others)
    first.send_signal(signal.SIGCONT)
    cluster.await_training(*sites)
    cluster.finish(*sites)


def test_a_stalled_site_that_returns_after_the_end_of_the_job_fails_promptly(cluster):
    first, *others = sites = [cluster.add(name, stall_timeout_s=3) for name in "abc"]
    cluster.await_training(*sites)
    (first.directory / "pause").touch()
    cluster.await_training(*others)
    cluster.finish(*others)
    (first.directory / "pause").unlink()
    assert first.result(cluster.options["timeout_s"] / 2) is None
    assert re.search("PeerLostError: .* has probably finished", first.output), first.output


@pytest.mark.parametrize(
    "parallel",
    [pytest.param("fsdp", marks=pytest.mark.fsdp), pytest.param("ddp", marks=pytest.mark.full)],
)
def test_two_sites_continue_when_one_rank_of_the_third_is_killed(cluster, parallel):
    *others, third = sites = [cluster.add(name, ranks=2, parallel=parallel) for name in "abc"]
    cluster.await_training(*sites)
    os.kill(third.pids[-1], signal.SIGKILL)
    assert third.result() is None
    cluster.await_training(*others)
    cluster.await_training(*others, third.start())
    cluster.finish(*sites)


def test_status_shows_which_site_holds_up_the_others(cluster):
    def table():
        return subprocess.check_output(
            [job.PROGRAM, "status", f"localhost:{first.port}"],
            text=True,
            env=os.environ | {"TACIT_SECRET": first.secret},
        )

    def await_status(pattern):
        wait_until(lambda: re.search(pattern, table(), re.DOTALL), 30, table, interval_s=0.5)

    first, second = (cluster.add(name, heartbeat_timeout_s=60) for name in "ab")
    cluster.await_training(first, second)
    second.is_cut_off = True
    await_status(r"Waiting for site b\..*\na +\S+ +waiting")
    (first.directory / "pause").touch()
    second.is_cut_off = False
    await_status(r"Waiting for site a\..*\na +\S+ +training.*\nb +\S+ +waiting")
    (first.directory / "pause").unlink()
    await_status(r"samples/s\.\n.*training.*training")


def test_status_shows_the_speed_and_traffic_of_each_site(cluster):
    def table():
        output = subprocess.check_output(command, text=True, env=environment)
        return {
            cells[0]: cells
            for cells in map(str.split, output.splitlines())
            if "training" in cells and float(cells[5]) > 0
        }

    def page():
        with urllib.request.urlopen(url) as response:
            return response.read().decode()

    sites = [cluster.add("fast", step_s=0.02), cluster.add("slow", step_s=0.2)]
    command, environment = (
        [job.PROGRAM, "status", f"localhost:{sites[1].port}"],
        os.environ | {"TACIT_SECRET": sites[1].secret},
    )
    cluster.await_training(*sites)
    rows = wait_until(lambda: len(found := table()) == 2 and found, 30, cluster.describe)
    # Samples per second.
    assert float(rows["slow"][4]) <= 16 / 0.2 < float(rows["fast"][4]) <= 16 / 0.02

    with subprocess.Popen(
        [*command, f"--serve={free_port()}"], stdout=subprocess.PIPE, text=True, env=environment
    ) as server:
        try:
            url = server.stdout.readline().strip()
            assert all(text in page() for text in (">fast<", ">slow<", "samples/s"))
            cluster.finish(*sites)
            wait_until(lambda: "No answer" in page(), 30, page)
        finally:
            server.terminate()


@pytest.mark.fsdp
def test_sites_may_differ_in_ranks_and_sharding(cluster):
    sites = [
        cluster.add("a", ranks=3, parallel="fsdp"),
        cluster.add("b"),
        cluster.add("c", ranks=2, parallel="ddp"),
    ]
    cluster.await_training(*sites)
    results = cluster.finish(*sites)
    assert not any(result["skipped_steps"] for result in results)


def test_a_job_restarts_from_any_checkpoint_with_another_number_of_sites(tmp_path):
    for name in ("before", "after"):
        (tmp_path / name).mkdir()
    with Cluster(tmp_path / "before", save_every=5) as cluster:
        sites = [cluster.add(name) for name in "abc"]
        cluster.await_training(*sites)
        wait_until(lambda: last(sites[2]) > 16 * 200, 60)
    with Cluster(tmp_path / "after") as cluster:
        first, second = (
            cluster.add("d", min_sites=2, job_name=sites[2].job_name),
            cluster.add("e", start=False),
        )
        shutil.copy(sites[2].directory / "checkpoint.pt", second.directory)
        cluster.await_training(first, second.start())
        assert first.recent("samples")[0]["samples"] >= sites[2].recent("samples")[-2]["samples"]
        assert first.first_loss < 0.45 < sites[0].first_loss
        cluster.finish(first, second)


def test_unsent_steps_are_discarded_when_a_more_advanced_model_arrives(cluster):
    first, second = (
        cluster.add(name, program="sites.drift", start=name == "a", samples=samples)
        for name, samples in (("a", 0), ("b", 10**6))
    )
    wait_until((first.directory / "has_stepped").exists, 60, cluster.describe)
    assert second.start().result() == first.result() == [[5.0] * 4], cluster.describe()


@pytest.mark.parametrize("location", ["groups", "state", "attributes"])
def test_master_weights_receive_the_updates_of_all_sites(cluster, location):
    first, second = (
        cluster.add(name, program="sites.train_master_weights", location=location, index=index)
        for index, name in enumerate("ab")
    )
    assert first.result() and first.result() == second.result(), cluster.describe()
    # Each site moves its weight by 0.09, before averaging.
    assert all(0.9 < weight < 0.98 for weight in first.result()[0])


def test_a_site_with_a_shorter_run_is_reported_and_waits_for_the_others(cluster):
    first = cluster.add("a", steps=10**5, stall_timeout_s=2)
    cluster.await_training(first)
    second = cluster.add("b", steps=10, stall_timeout_s=2, timeout_s=3)
    wait_until(
        lambda: "stops at step 100000, but site b at step 10," in first.output, 60, cluster.describe
    )
    time.sleep(5)
    cluster.finish(first, second)


def test_incompatible_sites_are_refused_without_disturbing_the_job(cluster):
    first = cluster.add("a")
    cluster.await_training(first)
    stranger = cluster.add("stranger", start=False)
    stranger.secret = "77" * 32
    refused = {
        "the peer has a different secret": stranger.start(),
        "`the checksum of the frozen parameters` is": cluster.add("frozen", frozen_seed=1),
        "`shape of 1.weight` is 64x32": cluster.add("wide", width=128),
        "`schedule` is": cluster.add("local", method="local"),
        "a site is a group of ranks already": cluster.add("groups", method="hierarchical"),
    }
    for message, site in refused.items():
        assert site.result() is None and "ConfigError" in site.output and message in site.output, (
            site.output
        )
    cluster.await_training(first)
    assert generations(first, 0) == {1}


def test_another_release_is_refused(cluster, tmp_path, monkeypatch):
    first = cluster.add("a")
    cluster.await_training(first)
    # A compiler may store a short string in pieces of four bytes.
    prefix, rest = tacit.__version__[:4], tacit.__version__[4:]
    library = pathlib.Path(os.environ["TACIT_LIBRARY"]).read_bytes()
    (tmp_path / "other.so").write_bytes(library.replace(prefix.encode(), b"9.9."))
    monkeypatch.setenv("TACIT_LIBRARY", str(tmp_path / "other.so"))
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(sys.path))
    # The fork server has loaded the original library.
    second = cluster.add("b", program=["-c", "import sites; sites.train('.')"])
    assert (
        second.result() is None
        and f"9.9.{rest} on site b" in second.output
        and "`version` is" in second.output
    ), second.output
    cluster.await_training(first)
    assert generations(first, 0) == {1}


def test_unsupported_layouts_are_refused_on_all_ranks(cluster):
    results = cluster.add("a", ranks=2, program="sites.try_unsupported_layouts").result()
    assert results, cluster.describe()
    for stages, partial, unwrapped, with_masters in results:
        assert "pipeline" in stages
        assert "only some ranks" in partial
        assert "DistributedDataParallel" in unwrapped
        assert with_masters == unwrapped


def test_warns_of_sites_with_identical_batches_or_different_buffers(cluster):
    sites = [
        cluster.add(name, data_seed=seed, random_buffer=True)
        for name, seed in zip("abc", (1, 2, 1))
    ]
    wait_until(
        lambda: "this site and site a train on the same batches" in sites[2].output,
        60,
        cluster.describe,
    )
    assert (
        "buffers differ from those of site" in sites[2].output
        and "same batches" not in sites[1].output
    )


def test_five_sites_start_at_once(tmp_path):
    start_together(tmp_path, seed=0)


@pytest.mark.full
@pytest.mark.parametrize("seed", [0, 1, 2, 5])
def test_survives_random_faults(tmp_path, seed):
    counts = inject_faults(tmp_path, seed, 18)
    assert counts["compared models"] > 0 and counts["during joins"] > 0


@pytest.mark.full
@pytest.mark.parametrize("codec", ["dense", "topk(density=0.25)"])
def test_diloco_survives_random_faults(tmp_path, codec):
    assert (
        inject_faults(tmp_path, 1, 12, f'{DILOCO}\nglobal_codec = "{codec}"')["compared models"] > 0
    )
