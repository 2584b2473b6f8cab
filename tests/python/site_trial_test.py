"""Tests the sockets, messages and errors that a user meets in a first trial."""

import contextlib
import json
import logging
import os
import pathlib
import re
import subprocess
import sys
import time

import pytest
import torch

import job
import tacit.torch
from sites import wait_until

# As in /proc/net/tcp and tcp6.
LOOPBACK = {"0100007F", "00000000000000000000000001000000"}
LISTENING = "0A"
# The gradient of a few samples can be four times as long as the last, which would log a warning.
BATCH_SIZE = 256


def listening_addresses(pid):
    descriptors = set()
    for path in pathlib.Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            descriptors.add(os.readlink(path))
    addresses = []
    for table in pathlib.Path("/proc/net").glob("tcp*"):
        for row in map(str.split, table.read_text().splitlines()[1:]):
            if row[3] == LISTENING and f"socket:[{row[9]}]" in descriptors:
                addresses.append(row[1].partition(":")[0])
    return addresses


def make_site(**options):
    torch.manual_seed(os.getpid())  # sites with equal batches would rightly warn
    model = torch.nn.Linear(4, 4)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    site = tacit.torch.Site(model, optimizer, batch_size=BATCH_SIZE, steps=20, **options)
    return model, optimizer, site


def train(directory=None, **options):
    """Log with levels, and print the listening addresses of this process and its launcher."""
    logging.basicConfig(level=logging.INFO, force=True)
    model, optimizer, site = make_site(**options)
    pids = [os.getpid()]
    if "TACIT_LAUNCH_ID" in os.environ:
        agent_status = pathlib.Path(f"/proc/{os.getppid()}/status").read_text()
        pids.append(re.search(r"PPid:\s+(\d+)", agent_status)[1])
    print("listening", json.dumps([one for pid in pids for one in listening_addresses(pid)]))
    with site:
        get_batch = site.shard(lambda: torch.randn(BATCH_SIZE, 4))
        while not site.finished:
            optimizer.zero_grad()
            model(get_batch()).square().mean().backward()
            time.sleep(0.01)
            optimizer.step()


@pytest.mark.parametrize("flags", ["--sites 2 --mbit 10", "-n 2", "-n 2 -x TACIT_BACKEND=torch"])
def test_a_local_launch_listens_on_loopback_only_and_logs_no_warning(flags):
    done = subprocess.run(
        [job.PROGRAM, "launch", *flags.split(), "--", sys.executable, "-B", __file__],
        env=os.environ | {"TACIT_SECRET": 32 * "ab"},
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert done.returncode == 0, done.stderr
    assert "WARNING" not in done.stderr
    first, second = map(json.loads, re.findall(r"listening (.*)", done.stdout))
    assert first and second
    assert {*first, *second} <= LOOPBACK


def test_sites_that_start_in_any_order_log_no_warning(cluster):
    sites = [
        cluster.add(name, program="site_trial_test.train", start=False, min_sites=3)
        for name in "abc"
    ]
    first, early, late = sites
    early.start()
    wait_until(lambda: "waiting for the job to start" in early.output, 60, cluster.describe)
    first.start()
    wait_until(lambda: "waiting to start, because the job" in first.output, 60, cluster.describe)
    late.start()
    for site in sites:
        assert site.result(), cluster.describe()
        assert "WARNING" not in site.output


def test_a_lost_site_is_reported_in_plain_words(cluster):
    first = cluster.add("a")
    second = cluster.add("b")
    cluster.await_training(first, second)
    second.kill()
    cluster.await_training(first)
    (line,) = re.findall(r"tacit: (.*); continuing with 1 site", first.output)
    assert set(line.split("; ")) <= {
        "site b has died or is unreachable",
        "site b: no heartbeat for 2 s: the process is stopped, hung or unreachable",
        "site b: its connection was lost, as reported by site a",
    }


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("job_name", "run"),
        ("port", 4711),
        ("advertise", "a"),
        ("batch", "grow"),
        ("batch", "keep-micro-batch"),
        ("part_multiple", 2),
        ("min_sites", 2),
        ("stall_timeout_s", 5),
        ("timeout_s", 5),
    ],
)
def test_an_option_that_a_backend_ignores_is_an_error(name, value):
    with pytest.raises(tacit.ConfigError, match=f"^{name}=.* has no effect"):
        make_site(backend="tcp(timeout_s=9)", **{name: value})


@pytest.mark.parametrize("batch", ["grow", "keep-micro-batch"])
def test_part_multiple_is_an_error_if_no_micro_batch_is_split(batch, monkeypatch):
    monkeypatch.setenv("TACIT_PART_MULTIPLE", "2")
    with pytest.raises(tacit.ConfigError, match=r"=2 \(TACIT_PART_MULTIPLE\) has no effect"):
        make_site(batch=batch)


def expect_no_effect(**options):
    with pytest.raises(tacit.ConfigError, match="has no effect"):
        make_site(**options)


@pytest.mark.parametrize(
    ("flags", "options"),
    [
        (("--min-ranks", "1"), {"streams": 2}),
        ((), {"batch": "grow"}),
        ((), {"stall_timeout_s": 5}),
    ],
)
def test_an_option_that_a_launch_ignores_is_an_error(flags, options):
    job.run("site_trial_test.expect_no_effect", 2, flags=flags, **options)


if __name__ == "__main__":
    train()
