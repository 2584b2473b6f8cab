"""Tests sites that download the job's model while its rounds continue."""

import itertools
import re
import shutil
import time

import pytest

from sites import wait_until

WIDTH = 8192
MODEL_BYTES = 4 * 40 * WIDTH
SPARSE = 'schedule = "every(8)"\nglobal_codec = "chunk_topk"'
DILOCO = 'schedule = "every({})"\nouter = "nesterov(momentum=0.5)"'


def add_slow_site(cluster, download_s):
    site = cluster.add("new", start=False)
    site.bytes_per_s = MODEL_BYTES / download_s
    site.start()
    wait_until(lambda: "downloading the job's model" in site.output, 60, cluster.describe)
    return site


def start_job(cluster, names):
    cluster.options["width"] = WIDTH
    sites = [cluster.add(name) for name in names]
    cluster.await_training(*sites)
    return sites


def await_join(cluster, site):
    wait_until(lambda: site.recent("first_loss") or not site.is_running(), 90, cluster.describe)
    site.bytes_per_s = None


@pytest.mark.parametrize(
    "names, method",
    [("a", "auto"), ("ab", "auto"), ("ab", SPARSE)],
    ids=["one site", "two sites", "SparseLoCo"],
)
def test_the_shared_model_advances_during_a_download(cluster, names, method):
    cluster.options["method"] = method
    sites = start_job(cluster, names)
    first, _, third = sites[0].recent("checksum")[-3:]
    step_s = (third["time"] - first["time"]) / (third["steps"] - first["steps"])
    new, since = add_slow_site(cluster, download_s=max(4, 120 * step_s)), time.time()
    await_join(cluster, new)
    assert cluster.sent_bytes[new] < 0.25 * MODEL_BYTES
    cluster.await_training(*sites, new)
    events = [
        event for event in sites[0].recent("checksum", since) if len(event["sites"]) == len(names)
    ]
    assert sum(a["checksum"] != b["checksum"] for a, b in itertools.pairwise(events)) > 5
    results = cluster.finish(*sites, new)
    assert not any(result["skipped_steps"] for result in results)


@pytest.mark.full
@pytest.mark.parametrize(
    "period, is_background",
    [(100, True), (4, False)],
    ids=["rare rounds", "rounds outpace the download"],
)
def test_a_site_receives_the_outer_momentum(cluster, period, is_background):
    cluster.options["method"] = DILOCO.format(period)
    sites = start_job(cluster, "ab")
    new = cluster.add("new", start=False)
    new.bytes_per_s = MODEL_BYTES
    await_join(cluster, new.start())
    assert (cluster.sent_bytes[new] < MODEL_BYTES) == is_background
    cluster.await_training(*sites, new)
    cluster.finish(*sites, new)


@pytest.mark.full
def test_a_site_learns_that_the_job_has_finished_during_its_download(cluster):
    cluster.options["stall_timeout_s"] = 4
    sites = start_job(cluster, "ab")
    new = add_slow_site(cluster, download_s=40)
    cluster.finish(*sites)
    assert new.result(20) is None and "the job has finished" in new.output


def admit_without_transfer(cluster, first, site):
    """Start a site that is admitted before it has the job's model, and hold up the
    transfer.
    """
    first.bytes_per_s = MODEL_BYTES / 30
    site.start()
    wait_until(lambda: cluster.sent_bytes[site] > 0.1 * MODEL_BYTES, 60, cluster.describe)
    return site


@pytest.mark.full
def test_a_slow_transfer_does_not_count_as_a_stall_of_the_script(cluster):
    cluster.options |= {"method": "gossip-pga", "stall_timeout_s": 2}
    (first,) = start_job(cluster, "a")
    first.bytes_per_s = MODEL_BYTES / 6
    await_join(cluster, new := cluster.add("b"))
    first.bytes_per_s = None
    cluster.await_training(first, new)
    assert "dropped" not in first.output
    cluster.finish(first, new)


@pytest.mark.full
def test_a_site_that_awaits_the_model_rejoins_through_a_site_that_has_a_checkpoint(cluster):
    cluster.options |= {"method": "gossip-pga", "save_every": 5}
    (first,) = start_job(cluster, "a")
    new = [cluster.add(name, start=False) for name in "bc"]
    shutil.copy(first.directory / "checkpoint.pt", new[1].directory)
    for site in new:
        admit_without_transfer(cluster, first, site)
    first.kill()
    cluster.await_training(*new)
    cluster.finish(*new)


@pytest.mark.full
def test_sites_that_await_the_model_do_not_evict_the_only_site_that_has_it(cluster):
    cluster.options["method"] = "gossip-pga"
    (first,) = start_job(cluster, "a")
    new = [admit_without_transfer(cluster, first, cluster.add(name, start=False)) for name in "bc"]
    first.is_cut_off = True
    wait_until(
        lambda: any("before this site had received it" in site.output for site in new),
        60,
        cluster.describe,
    )
    first.is_cut_off, first.bytes_per_s = False, None
    cluster.await_training(first, *new)
    assert "dropped" not in first.output
    cluster.finish(first, *new)


@pytest.mark.full
def test_a_download_continues_after_its_source_is_killed(cluster):
    source, *others = start_job(cluster, "abc")
    new = add_slow_site(cluster, download_s=30)

    def remaining():
        return [float(number) for number in re.findall(r"([\d.]+) MB left", new.output)]

    wait_until(lambda: remaining()[-1] < 0.6e-6 * MODEL_BYTES, 90, cluster.describe)
    source.kill()
    count = len(remaining())
    await_join(cluster, new)
    assert len(remaining()) > count and remaining() == sorted(remaining(), reverse=True), (
        cluster.describe()
    )
    assert "one machine" not in source.output
    cluster.await_training(*others, new)
    cluster.finish(*others, new)
