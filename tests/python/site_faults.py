"""Injects random faults into a job of sites."""

import collections
import os
import pathlib
import random
import signal
import statistics
import time

import torch

from sites import Cluster, wait_until

KINDS = ["kill", "preemption", "stall", "reset", "partition", "corruption", "wrong secret"]


def begin_fault(cluster, kind, site):
    """Return the function that ends the fault."""
    if kind == "kill":
        site.kill()
        return site.start
    if kind == "preemption":
        site.send_signal(signal.SIGTERM)
        return lambda: (site.result(), site.start())
    if kind == "stall":
        site.send_signal(signal.SIGSTOP)
        return lambda: site.send_signal(signal.SIGCONT)
    if kind == "partition":
        site.is_cut_off = True
        return lambda: setattr(site, "is_cut_off", False)
    if kind == "reset":
        cluster.reset(site)
    elif kind == "corruption":
        cluster.corrupt(site)
    else:
        stranger = cluster.sites["stranger"]
        rejections = stranger.output.count("has a different secret") if stranger.processes else 0
        assert (
            stranger.start().result() is None
            and stranger.output.count("has a different secret") > rejections
        ), stranger.output
    return lambda: None


def begin_slow_join(cluster, site, generator):
    """Restart a site behind a slow link, and return at a random time after it has contacted the
    job.
    """
    site.kill()
    time.sleep(generator.uniform(0, 2))
    site.bytes_per_s, sent = 8000, cluster.sent_bytes[site]
    site.start()
    wait_until(lambda: cluster.sent_bytes[site] > sent, 30, cluster.describe)
    time.sleep(generator.uniform(0.3, 3))


def saved_samples(site):
    return torch.load(site.directory / "checkpoint.pt")["site"]["samples"]


def checkpoint_loss(site):
    """Return the loss of the shared model that a site has saved last."""
    model = torch.nn.Sequential(
        torch.nn.Linear(32, 32), torch.nn.Linear(32, 64), torch.nn.ReLU(), torch.nn.Linear(64, 7)
    )
    model.load_state_dict(torch.load(site.directory / "checkpoint.pt")["model"])
    inputs = torch.randn(256, 32)
    return (model(inputs) - inputs[:, :7]).square().mean().item()


def start_together(directory, seed):
    """Start five sites in a random order. All must take every step, and end with one model."""
    with Cluster(directory, min_sites=5, steps=10, heartbeat_timeout_s=10) as cluster:
        sites = [cluster.add(name, start=False) for name in "abcde"]
        for site in random.Random(seed).sample(sites, len(sites)):
            site.start()
        results = cluster.results(sites, 120)
        assert {result["steps"] for result in results} == {10}, cluster.describe()
        assert len({result["checksum"] for result in results}) == 1, cluster.describe()
        assert not any("warning" in site.output for site in sites), cluster.describe()


def resources_of(site):
    """Return the resident megabytes, the threads and the file descriptors of a site's rank 0."""
    process = pathlib.Path(f"/proc/{site.pids[0]}")
    pages = int((process / "statm").read_text().split()[1])
    counts = (len(os.listdir(process / name)) for name in ("task", "fd"))
    return [round(pages * os.sysconf("SC_PAGE_SIZE") / 1e6, 2), *counts]


def soak(directory, faults, interval_s=60):
    """Run three sites with one fault per interval. The first forwards, and only the last restarts.

    Return the number of rounds, and the resources of the first two sites after each fault.
    """
    generator = random.Random(0)
    options = {"heartbeat_timeout_s": 4, "width": 512, "step_s": 0.05, "record_every": 20}
    with Cluster(directory, **options) as cluster:
        sites = [cluster.add(name, accepts=name == "a") for name in "abc"]
        cluster.add("stranger", start=False).secret = "77" * 32
        cluster.await_training(*sites)
        begin_s = time.monotonic()
        resources = {site.name: [] for site in sites[:2]}
        for index in range(faults):
            kind = KINDS[index % len(KINDS)]
            victim = sites[-1] if kind in ("kill", "preemption") else generator.choice(sites)
            end = begin_fault(cluster, kind, victim)
            time.sleep(generator.uniform(0, 2 * options["heartbeat_timeout_s"]))
            end()
            time.sleep(max(0, begin_s + (index + 1) * interval_s - time.monotonic()))
            cluster.await_training(*sites)
            for site in sites[:2]:
                resources[site.name].append(resources_of(site))
            print(kind, victim.name, *(one[-1] for one in resources.values()), flush=True)
        return {"rounds": cluster.finish(*sites)[0]["rounds"], "resources": resources}


def inject_faults(directory, seed, count, method="auto"):
    """Run a job of two to four sites, of which up to three refuse connections.

    Return the number of faults by kind.

    A quarter of the faults overlap with one on another site, and up to a third with a join. After
    each, all sites must train together again, from a model that is at least as advanced as every
    checkpoint. Sites that have seen the same samples must have identical models throughout.
    """
    generator, counts = random.Random(seed), collections.Counter()
    with Cluster(
        directory, method=method, heartbeat_timeout_s=1.5, stall_timeout_s=10, save_every=10
    ) as cluster:
        sites = [
            cluster.add(name, accepts=name in ("a" if seed % 2 else "ac"))
            for name in "abcd"[: 2 + seed % 3]
        ]
        cluster.add("stranger", start=False).secret = "77" * 32
        cluster.await_training(*sites)
        wait_until(lambda: sites[0].recent("loss")[-1]["loss"] < 0.2, 60, cluster.describe)
        plan = [KINDS[k % len(KINDS)] for k in range(count)]
        generator.shuffle(plan)
        while plan:
            kinds = [plan.pop()]
            if plan and plan[-1] in KINDS[:5] and generator.random() < 0.25:
                kinds.append(plan.pop())
            victims, ends = generator.sample(sites, len(kinds)), []
            before, since = {site: saved_samples(site) for site in sites}, time.time()
            joiner = generator.choice(sites[1:])
            if generator.random() < 1 / 3:
                print(f"{time.time():.1f}: join of {joiner.name}", flush=True)
                begin_slow_join(cluster, joiner, generator)
            if kinds[0] != "wrong secret":
                counts["during joins"] += not joiner.recent("first_loss")
                counts["in jobs with forwarding"] += len(kinds) * (
                    sum(not site.accepts for site in sites) > 1
                )
            print(
                f"{time.time():.1f}:",
                ", ".join(f"{kind} of {site.name}" for kind, site in zip(kinds, victims)),
                flush=True,
            )
            for kind, site in zip(kinds, victims):
                ends.append(begin_fault(cluster, kind, site))
                time.sleep(
                    generator.uniform(0, 4 if kind in ("kill", "stall", "partition") else 0.2)
                )
            for end in ends:
                end()
            joiner.bytes_per_s = None
            counts.update(kinds)
            saved = max(map(saved_samples, sites))
            cluster.await_training(*sites)
            wait_until(
                lambda saved=saved: all(
                    site.recent("samples")[-1]["samples"] > saved for site in sites
                ),
                5,
                cluster.describe,
            )
            for site in sites:
                assert (
                    min(event["samples"] for event in site.recent("samples", since)) >= before[site]
                ), cluster.describe()
                # Its own model includes a lookahead, which can overshoot for one round.
                own_loss = statistics.median(event["loss"] for event in site.recent("loss")[-3:])
                assert checkpoint_loss(site) < 0.4 and own_loss < 0.4, cluster.describe()
        # Rounds may resume before the last fault drops a site, which would miss the final model.
        time.sleep(3 * cluster.options["heartbeat_timeout_s"])
        cluster.await_training(*sites)
        cluster.finish(*sites)
        return {
            **counts,
            "compared models": cluster.check_shared_models(),
            "jobs started": sites[0].output.count("has started job"),
        }
