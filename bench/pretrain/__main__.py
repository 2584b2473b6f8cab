"""Pretrains transformers on four corpora, with sites on rate-limited TCP links.

Times include joining the job and ending it.

real    11M parameters on two sites with one core each, at R = 100, against one machine and
        torchft's DiLoCo (40 minutes)
padded  the workload `corpora` of the efficiency benchmark on four sites, at R = 30, with
        padded steps (10 minutes)

Results are cached, so an interrupted benchmark resumes. See docs/results/benchmarks.md.
"""

import argparse
import json
import os
import secrets
import statistics
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import corpora
from harness import on_hosts, parse_with_cache, slow_link
from runs import median_and_range
from study import relative_time
from time_to_loss import describe, overran, print_table

COLUMNS = ["Method", "Runs", "Loss", "Seconds", "MB sent", "Efficiency"]
TUNING_STEPS, STEPS = 320, 960
LRS = (0.00025, 0.0005, 0.001, 0.002)
# Two sites need 67 steps for an all-reduce, and 17 for one of four fragments. A shorter period
# makes them wait.
DILOCO = [
    {"period": 80, "fragments": 4, "delay": 19, "momentum": momentum}
    for momentum in (0.3, 0.6, 0.8, 0.9)
]


def measure(cache, workload, method, hosts=1, link=(), seed=0, **setting):
    config = {"workload": workload, "method": method, "seed": seed, **dict(sorted(setting.items()))}
    if (key := describe(config)) not in cache.results:
        print(key, file=sys.stderr)
        config |= {"backend": "", "untimed": -1, "eval_stride": 4 if workload == "gpt-11m" else 1}
        cache.add(
            key,
            on_hosts(
                hosts, link, Path(__file__).with_name("time_to_loss_rank.py"), json.dumps(config)
            ),
        )
    return {**cache.results[key], "key": key}


def alone(cache, workload, settings):
    """Trains on one host each, two at a time.

    With `batches`, that takes the steps of synchronous training on as many hosts.
    """
    with ThreadPoolExecutor(2) as pool:
        return list(
            pool.map(lambda setting: measure(cache, workload, "one-worker", **setting), settings)
        )


def link_for(ratio, parameters, step_s):
    return slow_link(1.5 * 32 * parameters / (ratio * step_s))


def real(cache):
    trials = [
        {"batches": batches, "lr": lr, "steps": TUNING_STEPS} for batches in (2, 1) for lr in LRS
    ]
    ranked = sorted(
        zip(trials, alone(cache, "gpt-11m", trials)), key=lambda trial: trial[1]["loss"]
    )
    lr, own_lr = (
        next(trial["lr"] for trial, _ in ranked if trial["batches"] == batches)
        for batches in (2, 1)
    )
    lengths = STEPS, 2 * TUNING_STEPS, TUNING_STEPS
    one, *synchronous = alone(
        cache,
        "gpt-11m",
        [
            {"batches": 1, "lr": own_lr, "steps": STEPS},
            *({"batches": 2, "lr": lr, "steps": steps} for steps in lengths),
        ],
    )
    step_s = one["time_s"] / STEPS
    curve = [{**run, "time_s": steps * step_s} for steps, run in zip(lengths, synchronous)]

    def on_sites(method, steps, **setting):
        return measure(
            cache,
            "gpt-11m",
            method,
            2,
            link_for(100, one["parameters"], step_s),
            lr=lr,
            steps=steps,
            **setting,
        )

    rows = {"auto": on_sites("auto", STEPS)}
    diloco = min(DILOCO, key=lambda setting: on_sites("torchft", TUNING_STEPS, **setting)["loss"])
    rows[f"torchft DiLoCo, {describe(diloco)}"] = on_sites("torchft", STEPS, **diloco)
    rows |= {
        f"One machine, lr={own_lr}": one,
        f"One machine, twice the batch, lr={lr}": synchronous[0],
    }
    # Longer runs may prefer a lower rate than the trials.
    longer = [{"lr": own_lr / 2, "steps": steps} for steps in (STEPS, STEPS + 2 * TUNING_STEPS)]
    rows |= {
        f"One machine, {describe(setting)}": run
        for setting, run in zip(longer, alone(cache, "gpt-11m", longer))
    }
    table = [table_row(f"Synchronous, infinitely fast link, lr={lr}", curve[:1], curve)]
    table += [table_row(name, cache.all_results(run["key"]), curve) for name, run in rows.items()]
    print_table(COLUMNS, table)


def table_row(name, runs, curve):
    efficiencies = [relative_time(run, curve) for run in runs]
    efficiency = median_and_range((one.value for one in efficiencies), ".2f")
    if any(one.bound for one in efficiencies):
        efficiency += ", including bounds"
    return [
        name,
        len(runs),
        median_and_range((run["loss"] for run in runs), ".3f"),
        median_and_range((run["time_s"] for run in runs), ".0f"),
        median_and_range((run["bytes"] / 1e6 for run in runs), ".0f"),
        efficiency,
    ]


def padded(cache):
    step_s, curve = 0.06, []
    for steps, lr in ((600, 0.008), (1000, 0.004)):  # as tuned by the efficiency benchmark
        runs = alone(
            cache,
            "gpt-168k",
            [{"batches": 4, "lr": lr, "steps": steps, "seed": seed} for seed in range(5)],
        )
        curve.append(
            {"loss": statistics.fmean(run["loss"] for run in runs), "time_s": steps * step_s}
        )
    link = link_for(30, runs[0]["parameters"], step_s)
    runs = [
        measure(cache, "gpt-168k", "auto", 4, link, seed, lr=lr, steps=steps, step_s=step_s)
        for seed in range(5)
    ]
    if busy := "|".join(str(seed) for seed, run in enumerate(runs) if overran(run)):
        sys.exit(
            "The machine was too busy for the padding. Repeat with --rerun '168k method=auto "
            f"seed=({busy})'."
        )
    repeats = [one for run in runs for one in cache.all_results(run["key"]) if not overran(one)]
    print_table(COLUMNS, [table_row("auto, five seeds", repeats, curve)])
    print(f"\nSynchronous training ends at a loss of {curve[-1]['loss']:.3f}.")


def main():
    parts = {"real": real, "padded": padded}
    parser = argparse.ArgumentParser(
        "scripts/bench pretrain", description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("part", choices=parts, nargs="?", default="real")
    arguments, cache = parse_with_cache(parser, "pretrain")
    if "TACIT_DATA" not in os.environ:
        sys.exit(
            "Set TACIT_DATA to the directory that contains tinyshakespeare/, wikitext-2/ and "
            "warandpeace/."
        )
    if arguments.rerun:
        cache.expire(arguments.rerun)
    os.environ["TACIT_SECRET"] = secrets.token_hex(32)
    corpora.prepare()
    parts[arguments.part](cache)


if __name__ == "__main__":
    main()
