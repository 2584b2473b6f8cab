#!/usr/bin/python3
"""Compares tacit's simulated step times with the SimGrid network simulator for the same messages.

    scripts/bench smpi

Prints both step times and the speedup of tacit's simulator. SimGrid's bandwidth and latency factors
are calibrated for another cluster, so they are set to one.
"""

import json
import os
import pathlib
import subprocess
import tempfile
import time

HERE = pathlib.Path(__file__).parent
TACIT = os.environ["TACIT_PROGRAM"]
PARAMETERS, STEP_MS, LATENCY_US = 1_000_000, 5, 50
# Steps per node count and recipe. SimGrid needs minutes for one all-reduce of 256 nodes.
STEPS = {
    64: {"parallel": 12, "local": 12, "gossip-pga": 12, "gossip": 300, "gossip-ring": 300},
    256: {"parallel": 1, "gossip": 100, "gossip-ring": 100},
}
CALIBRATION = [
    "smpi/host-speed:10Gf",
    "smpi/simulate-computation:no",
    "smpi/bw-factor:0:1.0",
    "smpi/lat-factor:0:1.0",
    "network/model:CM02",
    "network/bandwidth-factor:1",
    "network/latency-factor:1",
    "network/crosstraffic:0",
    "network/weight-S:0",
]
PLATFORM = """<?xml version='1.0'?>
<!DOCTYPE platform SYSTEM "https://simgrid.org/simgrid.dtd">
<platform version="4.1">
  <cluster id="c" prefix="node-" suffix="" radical="0-{last}" speed="10Gf"
           bw="{bytes_per_s}Bps" lat="{link_us}us"
           sharing_policy="SPLITDUPLEX"/>
</platform>
"""


def run_simgrid(directory, recipe, nodes, gbit):
    """Returns simulated seconds per step and total wall time.

    A message crosses two links with half the latency each.
    """
    steps = STEPS[nodes][recipe]
    (directory / "cluster.xml").write_text(
        PLATFORM.format(last=nodes - 1, bytes_per_s=gbit * 1e9 / 8, link_us=LATENCY_US / 2)
    )
    (directory / "hosts").write_text("".join(f"node-{k}\n" for k in range(nodes)))
    command = [
        "smpirun",
        "-np",
        str(nodes),
        "-platform",
        "cluster.xml",
        "-hostfile",
        "hosts",
        "--log=root.thres:critical",
        *(f"--cfg={option}" for option in CALIBRATION),
        "./schedule",
        recipe,
        str(4 * PARAMETERS),
        str(steps),
        str(STEP_MS / 1e3),
    ]
    begin = time.perf_counter()
    output = subprocess.run(
        command,
        cwd=directory,
        check=True,
        text=True,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
    ).stdout
    return float(output.split()[-1]) / steps, time.perf_counter() - begin


def run_tacit(recipe, nodes, gbit):
    command = [
        TACIT,
        "simulate",
        recipe,
        "-n",
        str(nodes),
        "--parameters",
        str(PARAMETERS),
        "--gbit",
        str(gbit),
        "--latency-us",
        str(LATENCY_US),
        "--step-ms",
        str(STEP_MS),
        "--steps",
        str(STEPS[nodes][recipe]),
        "--json",
    ]
    begin = time.perf_counter()
    output = subprocess.run(command, check=True, text=True, stdout=subprocess.PIPE).stdout
    return json.loads(output)["methods"][0]["time_s"] / STEPS[nodes][
        recipe
    ], time.perf_counter() - begin


def main():
    print(
        "| nodes, Gbit/s | recipe | tacit ms | SimGrid ms | difference | simulator speedup |\n| "
        "--- | --- | --: | --: | --: | --: |"
    )
    with tempfile.TemporaryDirectory() as name:
        directory = pathlib.Path(name)
        subprocess.run(
            ["smpicxx", "-std=c++20", "-O2", HERE / "schedule.cpp", "-o", directory / "schedule"],
            check=True,
        )
        for nodes, gbit in ((64, 10), (64, 100), (256, 10), (256, 100)):
            for recipe in STEPS[nodes]:
                tacit_s, tacit_wall = run_tacit(recipe, nodes, gbit)
                simgrid_s, simgrid_wall = run_simgrid(directory, recipe, nodes, gbit)
                print(
                    f"| {nodes}, {gbit} | {recipe} | {1e3 * tacit_s:.3f} | {1e3 * simgrid_s:.3f} "
                    f"| {100 * (tacit_s / simgrid_s - 1):+.1f} % | "
                    f"{simgrid_wall / tacit_wall:.0f} |",
                    flush=True,
                )


if __name__ == "__main__":
    main()
