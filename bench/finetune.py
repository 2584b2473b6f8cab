"""Fine-tunes distilgpt2 on WikiText-2 with examples/finetune.py, and compares `auto` on a slow link
with DDP and one worker.

The run of `auto` is killed and resumed. Results are cached, so an interrupted benchmark resumes.
"""

import argparse
import json
import os
import re
import secrets
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from harness import ROOT, download, launcher_for, on_hosts, parse_with_cache, slow_link
from runs import print_repeated_runs

MODEL, PARAMETERS, RATIO = "distilbert/distilgpt2", 81_912_576, 100
EXAMPLE = [sys.executable, "-B", ROOT / "examples/finetune.py"]


def site_commands(hosts, arguments, directory):
    """Returns the commands that run the example as an independent site on each host."""
    return [
        [
            "on-host",
            str(index + 1),
            "env",
            f"TACIT_JOIN={hosts[0] if index else ''}",
            "GLOO_SOCKET_IFNAME=lo",
            "OMP_NUM_THREADS=1",
            *EXAMPLE,
            *arguments,
            f"--sites={len(hosts)}",
            f"--index={index}",
            f"--out={directory}/{index}",
        ]
        for index in range(len(hosts))
    ]


def launch(first, *others, kill_after=None):
    """Runs commands concurrently, and returns the output of the first."""
    jobs = [subprocess.Popen(first, stdout=subprocess.PIPE, text=True, start_new_session=True)]
    jobs += [
        subprocess.Popen(command, stdout=subprocess.DEVNULL, start_new_session=True)
        for command in others
    ]
    output = ""
    try:
        for line in jobs[0].stdout:
            print(line, end="", file=sys.stderr)
            output += line
            if line.startswith(f"step {kill_after}:"):
                return output
        if any(job.wait() for job in jobs):
            sys.exit("The example failed.")
        return output
    finally:
        for job in jobs:
            if job.poll() is None:
                os.killpg(job.pid, signal.SIGKILL)
                job.wait()


def train_on_hosts(method, steps, model):
    """Runs inside of scripts/hosts."""
    hosts, data = (
        os.environ["TACIT_HOSTS"].split(),
        Path(os.environ["TACIT_DATA"], "wikitext-2").resolve(),
    )
    save_every, start_s = max(1, steps // 2), time.monotonic()
    with tempfile.TemporaryDirectory() as directory:
        arguments = [
            data / "train.txt",
            data / "valid.txt",
            f"--model={model}",
            f"--steps={steps}",
            f"--save-every={save_every}",
        ]
        if method == "auto":
            os.environ.update(TACIT_SECRET=secrets.token_hex(32), TACIT_JOB_NAME="finetune")
            commands = site_commands(hosts, arguments, directory)
            output = launch(*commands, kill_after=save_every + 2) + launch(*commands)
        else:
            output = launch(
                [*launcher_for(hosts), *EXAMPLE, *arguments, f"--out={directory}", "--ddp"]
            )
    times = [
        float(seconds) for seconds in re.findall(r"^step .* ([\d.]+) s$", output, re.MULTILINE)
    ]
    return {
        "loss": float(re.search(r"validation loss (\S+)", output)[1]),
        "step_s": statistics.fmean(times or [0]),
        "time_s": round(time.monotonic() - start_s),
        "bytes": int(subprocess.check_output(["link", "bytes", "1"]).split()[0]),
    }


def measure(cache, method, steps, model, rate=None):
    key = f"{method} steps={steps}"
    if key not in cache.results:
        result = on_hosts(
            1 if method == "one-worker" else 2,
            slow_link(rate) if rate else [],
            __file__,
            "--train",
            method,
            "--steps",
            steps,
            "--model",
            model,
        )
        cache.add(key, {**result, "bit_per_s": rate})
    return cache.results[key]


def main():
    parser = argparse.ArgumentParser("scripts/bench finetune", description=__doc__)
    parser.add_argument(
        "--steps", type=int, default=300, help="steps of 512 tokens per host (default: %(default)s)"
    )
    parser.add_argument("--train", help=argparse.SUPPRESS)
    parser.add_argument("--model", help=argparse.SUPPRESS)
    arguments, cache = parse_with_cache(parser, "finetune")
    if arguments.train:
        return print(json.dumps(train_on_hosts(arguments.train, arguments.steps, arguments.model)))
    if "TACIT_DATA" not in os.environ:
        sys.exit("Set TACIT_DATA to the directory that contains wikitext-2/.")
    if arguments.rerun:
        cache.expire(arguments.rerun)

    model = download(MODEL)
    initial, alone = (measure(cache, "one-worker", steps, model) for steps in (0, arguments.steps))
    ddp = measure(cache, "ddp", arguments.steps, model)
    # Between two hosts, an all-reduce sends the model once in each direction.
    auto = measure(
        cache, "auto", arguments.steps, model, rate=32 * PARAMETERS / (RATIO * alone["step_s"])
    )

    print(
        "| Run | Validation loss | MB sent per host | Seconds per step | Seconds |\n| --- | --: "
        "| --: | --: | --: |"
    )
    print(f"| Pretrained model | {initial['loss']:.3f} | | | |")
    print(f"| DDP, unlimited link | {ddp['loss']:.3f} | {ddp['bytes'] / 1e6:,.0f} | | |")
    for name, run in {
        "One worker": alone,
        f"auto, {auto['bit_per_s'] / 1e6:.1f} Mbit/s": auto,
    }.items():
        print(
            f"| {name} | {run['loss']:.3f} | {run['bytes'] / 1e6:,.0f} | {run['step_s']:.1f} | "
            f"{run['time_s']:,} |"
        )
    print(
        f"\nCompared with DDP, the loss of auto differs by {auto['loss'] / ddp['loss'] - 1:+.2%}, "
        f"and it sends {ddp['bytes'] / auto['bytes']:.0f} times fewer bytes. It recovers "
        f"{(alone['loss'] - auto['loss']) / (alone['loss'] - ddp['loss']):.0%} of DDP's advantage "
        "over one worker."
    )
    print_repeated_runs(cache)


if __name__ == "__main__":
    main()
