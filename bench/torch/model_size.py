"""Measures the memory and time of rounds for models of GPT-2's size, on two hosts with a rate-limited link.

Times are in copies: the time to copy the float32 model once, in the same run. See docs/results/benchmarks.md.
"""

import argparse
import json
import statistics
import tempfile
from pathlib import Path

from harness import ROOT, launcher_for, on_hosts

DEFAULTS = {"millions": 124, "dtype": "float32", "method": "auto", "backend": "tcp", "mbit": 1000, "step_s": 0.5, "steps": 40,
            "checkpoint": False}
# A round of this recipe takes about two seconds on the link, and the run ends between rounds.
DELAYED = {"backend": "torch", "steps": 38, "method": 'schedule = "every(10)"\nglobal_codec = "bf16"\ndelay = 8'}
CASES = {
    "auto": {"checkpoint": True},
    "auto-100mbit": {"mbit": 100},
    "auto-short-steps": {"step_s": 0.2, "steps": 80},
    "auto-350m": {"millions": 350, "step_s": 0.5 * 350 / 124, "checkpoint": True},  # the same compute per parameter
    "local": {"method": 'schedule = "every(8)"', "steps": 24, "checkpoint": True},
    "gossip-pga": {"method": "gossip-pga", "steps": 12, "checkpoint": True},
    "gloo-auto": {"backend": "torch", "mbit": 5, "checkpoint": True},
    "gloo-delayed": DELAYED,
}


def measure(case):
    with tempfile.TemporaryDirectory() as directory:
        config = {**DEFAULTS, **case, "directory": directory}
        return on_hosts(2, [f"--rate={config['mbit']}mbit"], Path(__file__).with_name("model_size_rank.py"), json.dumps(config),
                        launcher=launcher_for(["10.77.0.1", "10.77.0.2"]))


def figures(run):
    memory = {phase: size / run["parameters"] for phase, size in run["extra_bytes"].items()}
    return (run["period"], run["mb_per_round"], statistics.median(run["blocked_s"]) / run["copy_s"],
            run["round_cpu_s"] / run["copy_s"], run["step_s"] / run["plain_step_s"] - 1, memory["training"], max(memory.values()))


def report(results):
    """Prints the medians over the runs of each case."""
    print("| Case | Runs | Period | MB per round | Blocked, copies | CPU, copies | Step time | Extra bytes per parameter |")
    print("| --- | --: | --: | --: | --: | --: | --: | --- |")
    for name, runs in results.items():
        if not DELAYED.items() <= CASES[name].items():
            medians = map(statistics.median, zip(*map(figures, runs)))
            print("| {} | {} | {:.1f} | {:.1f} | {:.1f} | {:.1f} | {:+.0%} | {:.1f}, peak {:.1f} |".format(name, len(runs), *medians))
    print("\n| Case | Seconds on the link | Seconds waiting | Hidden |\n| --- | --: | --: | --: |")
    for name, runs in results.items():
        if CASES[name].get("backend") == "torch":
            transfer_s, waited_s = (statistics.median(run[key] for run in runs) for key in ("transfer_s", "waited_s"))
            print(f"| {name} | {transfer_s:.1f} | {waited_s:.2f} | {1 - waited_s / transfer_s:.0%} |")


def main():
    parser = argparse.ArgumentParser("scripts/bench model-size", description=__doc__)
    parser.add_argument("cases", nargs="*", metavar="CASE", help=f"{', '.join(CASES)} (default: all)")
    parser.add_argument("--runs", type=int, default=1, help="runs of each case (default: %(default)s)")
    parser.add_argument("--results", type=Path, default=ROOT / "bench/results/model-size.json", metavar="FILE")
    arguments = parser.parse_args()
    if unknown := set(arguments.cases) - set(CASES):
        parser.error(f"unknown case {unknown.pop()}; choose from {', '.join(CASES)}")
    results = json.loads(arguments.results.read_text()) if arguments.results.exists() else {}
    for name in arguments.cases or CASES:
        results[name] = [measure(CASES[name]) for _ in range(arguments.runs)]
        arguments.results.write_text(json.dumps(results, indent=1) + "\n")
    report({name: results[name] for name in CASES if name in results})


if __name__ == "__main__":
    main()
