"""Measures the memory and time of rounds for models of GPT-2's size, on two hosts with a rate-limited link.

Times are in copies: the time to copy the float32 model once, in the same run. See docs/results/benchmarks.md.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
DEFAULTS = {"millions": 124, "dtype": "float32", "method": "auto", "backend": "tcp", "mbit": 1000, "step_s": 0.5, "steps": 40,
            "checkpoint": ""}
# A round of this recipe takes about two seconds, and the run ends between rounds.
OVERLAP = {"backend": "gloo", "steps": 38}
OVERLAP_RECIPE = 'schedule = "every(10)"\nglobal_codec = "bf16"\ndelay = {}'
CASES = {
    "auto": {"checkpoint": "safetensors"},
    "auto-100mbit": {"mbit": 100},
    "auto-gloo": {"backend": "gloo", "mbit": 100, "checkpoint": "dcp"},
    "auto-short-steps": {"step_s": 0.2, "steps": 80},
    "auto-350m": {"millions": 350, "steps": 70, "checkpoint": "safetensors"},
    "local": {"method": 'schedule = "every(8)"', "steps": 18, "checkpoint": "safetensors"},
    "blocking": {**OVERLAP, "method": OVERLAP_RECIPE.format(0)},
    "overlapped": {**OVERLAP, "method": OVERLAP_RECIPE.format(8)},
}


def measure(case):
    with tempfile.TemporaryDirectory() as directory:
        config = {**DEFAULTS, **case, "directory": directory}
        variables = [f"{name}={os.environ[name]}" for name in ("TACIT_LIBRARY", "PYTHONPATH")]
        done = subprocess.run([ROOT / "scripts/hosts", "-n", "2", "--rate", f"{config['mbit']}mbit", "--",
                               os.environ["TACIT_PROGRAM"], "launch", "-H", "10.77.0.1,10.77.0.2", "--no-prefix", "--",
                               "env", *variables, "GLOO_SOCKET_IFNAME=eth0", sys.executable, "-B",
                               Path(__file__).with_name("model_size_rank.py"), json.dumps(config)], capture_output=True, text=True)
    if done.returncode != 0:
        sys.exit(done.stderr[-3000:])
    return json.loads(done.stdout)


def report(results):
    print("| Case | Period | MB per round | Blocked, copies | CPU, copies | Step time | Extra bytes per parameter: training, peak |")
    print("| --- | --: | --: | --: | --: | --: | --: |")
    for name, run in results.items():
        if name in ("blocking", "overlapped"):
            continue
        memory = {phase: size / run["parameters"] for phase, size in run["extra_bytes"].items()}
        print(f"| {name} | {run['period']:.1f} | {run['mb_per_round']:.1f} | {statistics.median(run['blocked_s']) / run['copy_s']:.1f} "
              f"| {run['round_cpu_s'] / run['copy_s']:.1f} | {run['step_s'] / run['plain_step_s'] - 1:+.0%} "
              f"| {memory['training']:.1f}, {max(memory.values()):.1f} |")
    if {"blocking", "overlapped"} <= set(results):
        hidden = 1 - results["overlapped"]["waited_s"] / results["blocking"]["waited_s"]
        print(f"\nOver Gloo, a delay hides {hidden:.0%} of the waiting time.")


def main():
    parser = argparse.ArgumentParser("scripts/bench model-size", description=__doc__)
    parser.add_argument("cases", nargs="*", metavar="CASE", help=f"{', '.join(CASES)} (default: all)")
    parser.add_argument("--results", type=Path, default=ROOT / "bench/results/model-size.json", metavar="FILE")
    arguments = parser.parse_args()
    if unknown := set(arguments.cases) - set(CASES):
        parser.error(f"unknown case {unknown.pop()}; choose from {', '.join(CASES)}")
    results = json.loads(arguments.results.read_text()) if arguments.results.exists() else {}
    for name in arguments.cases or CASES:
        results[name] = measure(CASES[name])
        arguments.results.write_text(json.dumps(results, indent=1) + "\n")
    report({name: results[name] for name in CASES if name in results})


if __name__ == "__main__":
    main()
