"""Trains from PyTorch on four hosts with rate-limited TCP links, and compares `auto` with other
methods and with the simulator.

R is the time of a float32 all-reduce of the trainable parameters divided by the compute time of a
step, which a sleep pads to a fixed length. Results are cached, so an interrupted benchmark resumes.
See docs/results/benchmarks.md.
"""

import argparse
import contextlib
import itertools
import json
import math
import os
import re
import secrets
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

from harness import ROOT, on_hosts, output_of, parse_with_cache, slow_link
from runs import print_repeated_runs
from study import Estimate, relative_time, time_to

NODES, RTT_MS = 4, 50
TIMED_STEPS, TIMED_LR = 50, 0.002  # of the runs that only measure a peer's step time
MAX_OVERRUN, ATTEMPTS = 0.02, 3  # of a run's time; see overran()
STEP_S = 0.05
LRS = (0.004, 0.008, 0.016)

# The transformer's target is the loss of DDP after TARGET_STEPS. Each length is a run with its own
# learning-rate schedule.
TARGET_STEPS, LENGTHS = 768, (512, 768, 1024, 1536, 2048, 3072)
AUTO_STEPS, PEER_STEPS = 1024, 2048  # the first lengths to try
# Sites, and the tcp backend, which the simulator's results are compared with.
AUTO = {"auto": {"backend": ""}, "auto-tcp": {}}
NAMES = {
    "auto": "tacit auto",
    "auto-tcp": "tacit auto, tcp",
    "one-worker": "One worker",
    "ddp": "DDP",
    "powersgd": "DDP with PowerSGD",
    "post-local": "PostLocalSGD",
    "torchft": "torchft DiLoCo",
}


def peer_settings(periods, diloco):
    return {
        "one-worker": [{"lr": lr} for lr in (0.008, 0.004, 0.002)],
        "ddp": [{}],
        "powersgd": [{"rank": rank} for rank in (2, 1, 4)],
        "post-local": [{"period": period} for period in periods],
        "torchft": [
            dict(zip(("period", "fragments", "delay"), setting), momentum=0.6) for setting in diloco
        ],
    }


# By R. An all-reduce takes about R steps, or a quarter of that for one of four fragments.
PEERS = {
    30: peer_settings((64, 32, 128, 256), ((64, 4, 10), (32, 4, 7), (32, 1, 0))),
    300: peer_settings((512, 256, 128), ((512, 4, 100), (256, 4, 63), (256, 1, 0))),
}


class Missing(Exception):
    """A result is not cached, and the command line or a busy machine rules out measuring it."""


@contextlib.contextmanager
def unless_missing(what):
    try:
        yield
    except Missing:
        print(f"Not measured: {what}", file=sys.stderr)


class Result(NamedTuple):
    time_s: Estimate
    setting: dict
    curve: list  # complete runs of different lengths
    timing: dict  # a run on the throttled link


def describe(config):
    return " ".join(f"{key}={value}" for key, value in config.items())


def without(config, *keys):
    return {key: value for key, value in config.items() if key not in keys}


def overran(result):
    """Returns whether the machine was too busy to finish the steps within their padding, which
    makes the time meaningless.
    """
    return "time_s" in result and result["overrun_s"] > MAX_OVERRUN * result["time_s"]


def simulated_s(config, parameters, bit_per_s):
    """Returns the time of a run of `auto` in the simulator, including calibration.

    It depends only on the model's size.
    """
    backend = (
        f"sim(nodes={NODES},step_ms={1e3 * config['step_s']},gbit_per_s={bit_per_s / 1e9},"
        f"latency_us={500 * config['rtt_ms']})"
    )
    with tempfile.TemporaryDirectory() as directory:
        run = output_of(
            os.environ["TACIT_PROGRAM"],
            "run",
            "--method",
            "auto",
            "--task",
            f"quadratic(dim={parameters})",
            "--inner",
            "adamw(lr=0.001)",
            "--backend",
            backend,
            "--steps",
            config["steps"],
            "--out",
            directory,
            "--json",
        )
    return round(run["time_s"], 2)


class Runs:
    """The runs, cached by their configuration.

    Without a `ratio`, a run is neither throttled nor padded.
    """

    def __init__(self, cache, only):
        self.cache = cache
        self.only = only

    def get(self, method, seed=0, **setting):
        config = {
            "workload": "transformer",
            "method": method,
            "seed": seed,
            **dict(sorted(setting.items())),
        }
        if "ratio" in config:
            config["step_s"] = STEP_S
        key = describe(config)
        attempts = ATTEMPTS if re.search(self.only, key) else 0
        while key not in self.cache.results or overran(self.cache.results[key]):
            if attempts == 0:
                raise Missing
            attempts -= 1
            print(key, file=sys.stderr)
            self.cache.add(key, self.execute(config))
        return self.cache.results[key]

    def execute(self, config):
        hosts, link = 1 if config["method"] == "one-worker" else NODES, []
        if "ratio" in config:
            parameters = self.get("one-worker", lr=0, steps=5)["parameters"]
            bit_per_s = round(
                2 * (NODES - 1) / NODES * 32 * parameters / (config["ratio"] * STEP_S)
            )
            link = slow_link(bit_per_s, config.get("rtt_ms", 0))
        result = on_hosts(
            hosts, link, Path(__file__).with_name("time_to_loss_rank.py"), json.dumps(config)
        )
        if config["method"] == "auto":
            result["simulated_s"] = simulated_s(config, parameters, bit_per_s)
        return result

    def tune(self, method, steps):
        """Returns the best learning rate and its loss."""
        losses = {lr: self.get(method, lr=lr, steps=steps)["loss"] for lr in LRS}
        return min(losses.items(), key=lambda entry: entry[1])


def reach(target, run_of, start):
    """Runs lengths from `start` until two of them bracket the target, and returns those runs."""
    runs, k = {}, LENGTHS.index(start)
    while 0 <= k < len(LENGTHS) and k not in runs:
        runs[k] = run_of(LENGTHS[k])
        k += (runs[k]["loss"] > target) - (runs[k]["loss"] < target)
    return list(runs.values())


def measure_auto(runs, ratio, rtt_ms, **setting):
    """Returns the result of `auto`, which adapts to the link and so must run on it from start to
    end.
    """
    lr, target = runs.tune("ddp", TARGET_STEPS)
    curve = reach(
        target,
        lambda steps: runs.get("auto", lr=lr, steps=steps, ratio=ratio, rtt_ms=rtt_ms, **setting),
        AUTO_STEPS,
    )
    return Result(time_to(target, curve), {"lr": lr}, curve, {**curve[0], "steps": AUTO_STEPS})


def measure_setting(runs, method, setting, best):
    """Returns the better of `best` and a peer's setting.

    Its loss does not depend on the link, so only steps are timed there.
    """
    target, period = runs.tune("ddp", TARGET_STEPS)[1], setting.get("period", 1)
    untimed, timed = period if method == "torchft" else 2, period * math.ceil(TIMED_STEPS / period)
    timing = runs.get(
        method,
        **without(setting, "lr", "momentum"),
        lr=TIMED_LR,
        steps=untimed + timed,
        untimed=untimed,
    )
    step_s, setting = timing["time_s"] / timed, without(setting, "ratio")

    def run_of(length):
        steps = period * math.ceil(length / period)
        return {**runs.get(method, **setting, steps=steps), "time_s": steps * step_s}

    start = TARGET_STEPS if method == "ddp" else PEER_STEPS
    if best:  # one run of about the same duration rules out most settings
        start = min(LENGTHS, key=lambda length: abs(math.log(length * step_s / best.time_s.value)))
        if run_of(start)["loss"] > target and relative_time(run_of(start), best.curve).value <= 1:
            return best
    curve = reach(target, run_of, start)
    result = Result(time_to(target, curve), setting, curve, {**timing, "steps": timed})
    return best if best and best.time_s.value <= result.time_s.value else result


def measure_peer(runs, method, ratio):
    """Returns the result of a peer's best setting, or None if none has been measured."""
    lr, best = runs.tune("ddp", TARGET_STEPS)[0], None
    for setting in PEERS[ratio][method]:
        with unless_missing(f"{method} {describe(setting)} at R = {ratio}"):
            best = measure_setting(runs, method, {"lr": lr, "ratio": ratio, **setting}, best)
    return best


def print_table(headers, rows):
    print(
        "",
        *(f"| {' | '.join(map(str, row))} |" for row in (headers, ["---"] * len(headers), *rows)),
        sep="\n",
    )


def format_time(time_s):
    return f"{time_s.bound} {time_s.value:,.0f}".strip()


def chart(results):
    """Returns an SVG chart with one panel of bars per ratio. Bars that do not fit are cut."""
    left, width, panel, row_height = 150, 250, 320, 26
    right, bottom = left + len(PEERS) * panel, 62 + row_height * len(NAMES)
    scale = width / (7 * min(result.time_s.value for result in results.values()))
    parts = [
        f'<text x="{left}" y="22" font-size="15">Seconds to the same loss: four hosts over '
        "TCP, steps padded to 50 ms</text>"
    ]
    for k, name in enumerate(NAMES.values()):
        parts.append(
            f'<text x="{left - 8}" y="{76 + row_height * k}" text-anchor="end">{name}</text>'
        )
    for column, ratio in enumerate(PEERS):
        x = left + column * panel
        parts.append(
            f'<text x="{x}" y="50" font-weight="bold">An all-reduce takes {ratio} steps</text>'
        )
        for k, method in enumerate(NAMES):
            if result := results.get((ratio, method)):
                y, length = 62 + row_height * k, round(min(width, scale * result.time_s.value), 1)
                color = "#d55e00" if method in AUTO else "#8a8a8a"
                parts += [
                    f'<rect x="{x}" y="{y}" width="{length}" height="19" fill="{color}"/>',
                    f'<text x="{x + length + 6}" y="{y + 14}">'
                    f"{format_time(result.time_s).replace('above', '&gt;')}</text>",
                ]
                if length == width:
                    parts.append(
                        f'<path d="M{x + width - 24} {y + 21}l8 -23" stroke="#fff" '
                        'stroke-width="5"/>'
                    )
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {right} {bottom}" '
        f'width="{right}" height="{bottom}" '
        'font-family="sans-serif" font-size="13" fill="#222">\n'
        '<rect width="100%" height="100%" fill="#fff"/>\n' + "\n".join(parts) + "\n</svg>\n"
    )


def report(runs):
    lr, target = runs.tune("ddp", TARGET_STEPS)
    print(
        f"\nTransformer: DDP reaches a loss of {target:.3f} in {TARGET_STEPS} steps, with a "
        f"learning rate of {lr}."
    )
    results, accuracy = {}, []
    for ratio, method in itertools.product(PEERS, NAMES):
        with unless_missing(f"{method} at R = {ratio}"):
            if (
                result := measure_auto(runs, ratio, 0, **AUTO[method])
                if method in AUTO
                else measure_peer(runs, method, ratio)
            ):
                results[ratio, method] = result
    print_table(
        ["R", "Method", "Best setting", "ms per step", "kB per step", "Seconds"],
        (
            [
                ratio,
                NAMES[method],
                describe(setting),
                f"{1e3 * run['time_s'] / run['steps']:,.0f}",
                f"{run['bytes'] / run['steps'] / 1e3:.1f}",
                format_time(time_s),
            ]
            for (ratio, method), (time_s, setting, _, run) in results.items()
        ),
    )
    for ratio, rtt_ms in itertools.product(PEERS, (0, RTT_MS)):
        with unless_missing(f"auto at R = {ratio} with a round trip of {rtt_ms} ms"):
            time_s, _, _, run = measure_auto(runs, ratio, rtt_ms)
            accuracy.append(
                [
                    ratio,
                    rtt_ms,
                    f"{run['time_s']:.1f}",
                    f"{run['simulated_s']:.1f}",
                    f"{run['time_s'] / run['simulated_s'] - 1:+.0%}",
                    format_time(time_s),
                ]
            )
    print_table(
        [
            "R",
            "Round trip, ms",
            f"Seconds for {AUTO_STEPS:,} steps",
            "Simulated",
            "Difference",
            "Seconds to the target",
        ],
        accuracy,
    )
    if results:
        (ROOT / "docs/images/time-to-loss.svg").write_text(chart(results))


def main():
    parser = argparse.ArgumentParser("scripts/bench time-to-loss", description=__doc__)
    parser.add_argument(
        "--only",
        default="",
        metavar="PATTERN",
        help="measure only runs whose key matches this regular expression",
    )
    parser.add_argument(
        "--report",
        dest="only",
        action="store_const",
        const="^$",
        help="only report the cached results",
    )
    arguments, cache = parse_with_cache(parser, "time-to-loss")
    if arguments.only != "^$" and "TACIT_DATA" not in os.environ:
        sys.exit("Set TACIT_DATA to the directory that contains tinyshakespeare/.")
    if arguments.rerun:
        cache.expire(arguments.rerun)
    os.environ["TACIT_SECRET"] = secrets.token_hex(32)
    with unless_missing("DDP"):
        report(Runs(cache, arguments.only))
    print_repeated_runs(cache)


if __name__ == "__main__":
    main()
