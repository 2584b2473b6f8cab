"""Measures jobs of sites on virtual hosts. Results are cached, so an interrupted benchmark resumes.

lora        Trainer with LoRA on four sites behind firewalls, with a failure and a late join,
            against an undisturbed run
join        a third site joins at 124M parameters and 100 Mbit/s
late        time to a loss if a site joins during the run
links       time and loss with one open port, and with one slow uplink
speeds      throughput and time to a loss if a third site has a third of the speed
traffic     bytes between sites with one and with two ranks each, and a packet capture
goodput     the work that reaches the model with one failure a minute, against torchft
preemption  the same at 124M parameters and 100 Mbit/s, with one failure in five minutes
throughput  the rate of uncompressed rounds on a long link, against iperf3
memory      the extra memory of a site at 124M parameters, and the bytes that a round moves
            within it
rounds      the CPU time of a round at 124M parameters
faults      random faults in jobs of two to four sites
starts      100 jobs whose five sites start at once, beside a busy process for each core
"""

import argparse
import collections
import contextlib
import json
import multiprocessing
import os
import statistics
import sys
import tempfile
from pathlib import Path

from harness import ROOT, download, on_hosts, parse_with_cache, slow_link
from runs import print_repeated_runs

sys.path.append(str(ROOT / "tests/python"))

RATIO, RTT_MS = 30, 50
SMALL_PARAMETERS, SMALL_STEP_S = 108_672, 0.1  # of small_model.py
# An all-reduce between two sites takes RATIO steps.
SMALL_BIT_PER_S = 32 * SMALL_PARAMETERS / (RATIO * SMALL_STEP_S)
LATE_S = 40  # a third of the time that divided.py takes on one site
LORA_MODEL, LORA_BIT_PER_S = "distilbert/distilgpt2", 300_000
SEEDS, FAULT_JOBS, FAULTS_PER_JOB = range(3), 10, 63
STARTS = 100


def measure(cache, script, hosts, link, **config):
    """Returns the result of a script that runs inside of scripts/hosts."""
    key = f"{script} {json.dumps(config)}"
    if key not in cache.results:
        print(key, file=sys.stderr)
        cache.add(
            key, on_hosts(hosts, link, Path(__file__).with_name(f"{script}.py"), json.dumps(config))
        )
    return cache.results[key]


def small_model(cache, **config):
    return measure(
        cache,
        "small_model",
        len(config["speeds"]),
        slow_link(SMALL_BIT_PER_S, RTT_MS),
        step_s=SMALL_STEP_S,
        **config,
    )


def lora(cache):
    os.environ["PRETRAINED"] = download(LORA_MODEL)
    print(
        "| Run | Sequences | Validation loss | Adapters | R | Goodput | Of the sites that stay | "
        "Round trip under load |"
    )
    print("| --- | --: | --: | --- | --: | --: | --: | --: |")
    for name, disturbed in (("Undisturbed", False), ("Failure and late join", True)):
        run = measure(
            cache,
            "lora",
            4,
            slow_link(LORA_BIT_PER_S, RTT_MS),
            disturbed=disturbed,
            bit_per_s=LORA_BIT_PER_S,
        )
        print(
            f"| {name} | {run['sequences']} | {run['loss']:.4f} | {run['distinct_adapters']} "
            f"distinct of {run['sites']} | {run['ratio']:.0f} | {run['goodput']:.2f} | "
            f"{run['staying_goodput']:.2f} | {run['round_trip_ms']:.0f} ms |"
        )


def join(cache):
    print(
        *(
            f"{name}: {value}"
            for name, value in measure(cache, "join", 3, ["--rate=100mbit"], step_s=1).items()
        ),
        sep="\n",
    )


def time_to(curve, loss):
    """Returns the time at which a curve of (seconds, loss) first reaches a loss, interpolated."""
    if curve[0][1] <= loss:
        return curve[0][0]
    for (before_s, above), (after_s, below) in zip(curve, curve[1:]):
        if below <= loss:
            return before_s + (after_s - before_s) * (above - loss) / (above - below)
    return float("inf")


def divided(cache, **config):
    return measure(
        cache,
        "divided",
        len(config["starts_s"]),
        slow_link(SMALL_BIT_PER_S, RTT_MS),
        batch_s=2 * SMALL_STEP_S,
        **config,
    )


def late(cache):
    """The time to the same loss is interpolated between complete runs, of which the second has 20%
    more steps.
    """
    print(
        "| Sites | Final loss | Seconds | To within 1% of the loss | To the same loss |\n| --- | "
        "--: | --: | --: | --: |"
    )
    for sites in (1, 2):
        for name, starts_s in (
            (sites, sites * [0]),
            (f"{sites}, then {sites + 1}", sites * [0] + [LATE_S // sites]),
        ):
            cells = []
            for seed in SEEDS:
                _, target = divided(cache, starts_s=sites * [0], seed=seed)["curve"][-1]
                curve = divided(cache, starts_s=starts_s, seed=seed)["curve"]
                seconds, loss = curve[-1]
                longer = (
                    divided(cache, starts_s=starts_s, seed=seed, steps=720)["curve"]
                    if loss > target
                    else curve
                )
                times = (
                    seconds,
                    time_to(curve, 1.01 * target),
                    time_to([curve[-1], longer[-1]], target),
                )
                cells.append([f"{loss:.3f}", *(f"{t:.0f}" for t in times)])
            print(f"| {name} | {' | '.join(map(', '.join, zip(*cells)))} |")


def links(cache):
    print(
        "| Network | kB per step from the first site | Final loss | Seconds |\n| --- | --: | --: "
        "| --: |"
    )
    for name, config in (
        ("All ports open", {}),
        ("One open port", {"has_one_port": True}),
        (
            "One uplink at a quarter of the rate",
            {"last_uplink_bit_per_s": round(SMALL_BIT_PER_S / 4)},
        ),
    ):
        run = divided(cache, starts_s=[0, 0, 0], **config)
        seconds, loss = run["curve"][-1]
        print(f"| {name} | {run['bytes_per_step'] / 1e3:.1f} | {loss:.3f} | {seconds:.0f} |")


def speeds(cache):
    print(
        "| Data | Sites | Throughput | Final loss | Seconds to the target |\n| --- | --- | --: | "
        "--: | --: |"
    )
    for iid in (True, False):
        runs = {
            name: [
                small_model(cache, speeds=speeds, iid=iid, seed=seed, seconds=100) for seed in SEEDS
            ]
            for name, speeds in (("1 : 1", [1, 1]), ("1 : 1 : 1/3", [1, 1, 1 / 3]))
        }
        # The curves are flat at their ends.
        targets = [1.01 * run["curve"][-1][1] for run in runs["1 : 1"]]
        for name, results in runs.items():
            times = [time_to(run["curve"], target) for run, target in zip(results, targets)]
            print(
                f"| {'IID' if iid else 'Non-IID'} | {name} | "
                f"{statistics.fmean(run['throughput'] for run in results):.1%} | "
                f"{', '.join(format(run['curve'][-1][1], '.3f') for run in results)} | "
                f"{', '.join(f'{t:.0f}' for t in times)} |"
            )


def traffic(cache):
    print(
        "| Method | Ranks per site | Bytes per step | Per round | Other ports | Plaintext |\n| "
        "--- | --- | --: | --: | --- | --- |"
    )
    for method in ("auto", 'schedule = "every(50)"'):
        for name, ranks, parallel in (
            ("1", 1, None),
            ("2, DDP", 2, "ddp"),
            ("2, FSDP2", 2, "fsdp"),
        ):
            run = small_model(
                cache,
                speeds=[1, 1],
                seconds=60,
                method=method,
                ranks=ranks,
                parallel=parallel,
                captures=True,
            )
            print(
                f"| {'auto' if method == 'auto' else 'local'} | {name} | "
                f"{run['bytes_per_step']:,.0f} | {run['bytes_per_round']:,.0f} | "
                f"{run['other_ports'] or 'none'} | {run['plaintext'] or 'none'} |"
            )


def goodput(cache):
    for library in ("tacit", "torchft"):
        run = measure(
            cache,
            "goodput",
            3,
            slow_link(SMALL_BIT_PER_S, RTT_MS),
            library=library,
            step_s=SMALL_STEP_S,
        )
        print(f"{library}: {run['goodput']:.2f}")


def preemption(cache):
    for library in ("tacit", "torchft"):
        run = measure(
            cache, "goodput", 3, ["--rate=100mbit"], library=library, step_s=1, is_large=True
        )
        print(f"{library}: {run['goodput']:.2f}")


def throughput(cache):
    for mbit_per_s in (100, 200):
        run = measure(
            cache,
            "throughput",
            2,
            [f"--rate={mbit_per_s}mbit", "--rtt-ms=100"],
            mbit_per_s=mbit_per_s,
        )
        print(
            f"{mbit_per_s} Mbit/s: iperf3 {run['iperf3']}, tacit {run['tacit']} "
            f"({run['tacit'] / run['iperf3']:.0%})"
        )


def memory(cache):
    os.environ["MALLOC_MMAP_THRESHOLD_"] = str(1 << 20)  # freed tensors then leave the resident set
    print(
        "| Ranks | Bits per parameter | Training | Saving | Messages | To and from the host | "
        "Collectives |"
    )
    print("| --- | --: | --: | --: | --: | --: | --: |")
    for ranks, name, bits in (
        (2, "DDP", 1.2),
        (2, "FSDP2", 1.2),
        (2, "DDP", 4.5),
        (1, "DDP", 1.2),
        (1, "FSDP2", 1.2),
    ):
        run = measure(
            cache,
            "memory",
            2,
            ["--rate=1gbit"],
            ranks=ranks,
            parallel=name.lower().rstrip("2"),
            bits=bits,
        )
        cells = (
            f"{run[key] / 1e6:,.0f}"
            for key in ("training", "saving", "messages", "host", "collectives")
        )
        print(f"| {ranks}, {name} | {bits} | {' | '.join(cells)} |")


def rounds(cache):
    print(
        "| Sites | Bits per parameter | Round (ms) | Copy (ms) | Copies |\n| --: | --: | --: | "
        "--: | --: |"
    )
    for sites, bits in ((4, 0.1), (4, 0.5), (2, 0.1), (2, 1.2), (2, 4.5)):
        run = measure(cache, "round_cost", sites, ["--rate=10gbit"], sites=sites, bits=bits)
        print(
            f"| {sites} | {bits} | {1e3 * run['round_s']:,.0f} | {1e3 * run['copy_s']:.0f} | "
            f"{run['round_s'] / run['copy_s']:.1f} |"
        )


def faults(cache):
    from site_faults import inject_faults

    totals = collections.Counter()
    for seed in range(FAULT_JOBS):
        if (key := f"faults seed={seed}") not in cache.results:
            with tempfile.TemporaryDirectory() as directory, contextlib.redirect_stdout(sys.stderr):
                cache.add(key, inject_faults(directory, seed, FAULTS_PER_JOB))
        totals.update(cache.results[key])
    print(", ".join(f"{name}: {count}" for name, count in totals.items()))


def spin():
    while True:
        pass


def starts(cache):
    from site_faults import start_together

    if "starts" not in cache.results:
        load = [multiprocessing.Process(target=spin, daemon=True) for _ in range(os.cpu_count())]
        for process in load:
            process.start()
        successes = 0
        for seed in range(STARTS):
            with tempfile.TemporaryDirectory() as directory:
                try:
                    start_together(directory, seed)
                    successes += 1
                except (AssertionError, TimeoutError) as error:
                    print(error, file=sys.stderr)
        for process in load:
            process.terminate()
        cache.add("starts", {"successes": successes})
    print(f"{cache.results['starts']['successes']} of {STARTS} starts have succeeded")


def main():
    parts = {
        function.__name__: function
        for function in (
            lora,
            join,
            late,
            links,
            speeds,
            traffic,
            goodput,
            preemption,
            throughput,
            memory,
            rounds,
            faults,
            starts,
        )
    }
    parser = argparse.ArgumentParser(
        "scripts/bench sites",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("parts", nargs="*", metavar="PART", help="the parts to run (default: all)")
    arguments, cache = parse_with_cache(parser, "sites")
    if unknown := set(arguments.parts) - set(parts):
        parser.error(f"unknown part {unknown.pop()}; choose from {', '.join(parts)}")
    if "TACIT_DATA" not in os.environ and set(arguments.parts or parts) - {
        "join",
        "preemption",
        "memory",
        "rounds",
        "faults",
        "starts",
    }:
        sys.exit("Set TACIT_DATA to the directory that contains tinyshakespeare/ and wikitext-2/.")
    if arguments.rerun:
        cache.expire(arguments.rerun)
    for name in arguments.parts or parts:
        parts[name](cache)
        print(flush=True)
    print_repeated_runs(cache)


main()
