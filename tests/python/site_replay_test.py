"""A job of sites replays bitwise from its decision logs."""

import json
import os
import pathlib
import signal
import time
import zlib

import pytest

from sites import Cluster, wait_until


def train(directory, step_s, method, lr=0.01, **options):
    """Train until a site has reached the step in its file `last_step`. Trace every step."""
    import torch

    import tacit.torch

    directory = pathlib.Path(directory)
    (directory / "0.pid").write_text(str(os.getpid()))
    torch.manual_seed(zlib.crc32(directory.name.encode()))
    model = torch.nn.Sequential(
        torch.nn.Linear(32, 64), torch.nn.Dropout(0.1), torch.nn.Linear(64, 7)
    )
    optimizer = torch.optim.AdamW(model.parameters(), lr)

    def checksum():
        return zlib.crc32(b"".join(p.detach().numpy().tobytes() for p in model.parameters()))

    def is_over():
        file = directory / "last_step"
        return site.finished or (file.exists() and site.step >= int(file.read_text() or 10**9))

    with tacit.torch.Site(model, optimizer, method, batch_size=24, **options) as site:
        next_batch = site.shard(lambda: torch.randn(24, 32))
        while not is_over():
            inputs = next_batch()
            optimizer.zero_grad()
            loss = (model(inputs) - inputs[:, :7]).square().mean()
            loss.backward()
            time.sleep(step_s * len(inputs) / 8)
            optimizer.step()
            agreed = site.agree(loss.item()) if site.step % 25 == 0 else None
            with open(directory / "trace", "a") as file:
                print(
                    json.dumps([site.step, site.sites, len(inputs), agreed, checksum()]), file=file
                )
    return checksum()


def trace(site):
    file = site.directory / "trace"
    return list(map(json.loads, file.read_text().split("\n")[:-1])) if file.exists() else []


def await_steps(site, members, count=30):
    first = len(trace(site))
    wait_until(
        lambda: sum(step[1] == list(members) for step in trace(site)[first:]) >= count,
        90,
        site.cluster.describe,
    )


def cluster_in(directory, **options):
    directory.mkdir()
    return Cluster(directory, **options)


@pytest.mark.parametrize(
    "method",
    ["auto", *(pytest.param(name, marks=pytest.mark.full) for name in ("local", "gossip-pga"))],
)
def test_a_run_with_joins_and_failures_replays_bitwise(tmp_path, method):
    program = "site_replay_test.train"
    logs = str(tmp_path / "logs")
    with cluster_in(tmp_path / "run", method=method, decision_log=logs) as cluster:
        a = cluster.add("a", program=program, step_s=0.01)
        await_steps(a, "a", 5)
        b = cluster.add("b", program=program, step_s=0.01)
        c = cluster.add("c", program=program, step_s=0.03)
        await_steps(a, "abc", 60)
        cluster.reset(b)
        await_steps(a, "abc")
        c.kill()
        steps_before_kill = len(trace(c))
        await_steps(a, "ab")
        c.start()
        await_steps(a, "abc")
        a.send_signal(signal.SIGTERM)
        await_steps(b, "bc")
        (b.directory / "last_step").write_text("0")
        final_models = cluster.results([b, c])
        traces = [trace(site) for site in (a, b, c)]

    with cluster_in(tmp_path / "replay", method=method, replay=logs) as cluster:
        a, b, c = (cluster.add(name, program=program, step_s=0) for name in "abc")
        (b.directory / "last_step").write_text(str(traces[1][-1][0]))
        assert c.result(120) is None
        assert "has stopped here" in c.output, cluster.describe()
        # The kill may have come between a step and its trace.
        untraced = len(trace(c)) - steps_before_kill
        c.start()
        assert cluster.results([b, c]) == final_models
        replayed = [trace(site) for site in (a, b, c)]
    assert untraced in (0, 1)
    del replayed[2][steps_before_kill : steps_before_kill + untraced]
    assert replayed == traces
    size = sum(file.stat().st_size for file in pathlib.Path(logs).glob("b.*"))
    assert size < 20_000 + 500 * len(traces[1])  # the model has 10,000 bytes
