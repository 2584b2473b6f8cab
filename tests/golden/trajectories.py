#!/usr/bin/env python3
"""Computes reference trajectories of tacit's methods on the noise-free quadratic task.

    trajectories.py          writes trajectories.json

Each record holds every node's x after the given number of steps, divided by its weight under
push-sum. The last record is taken after the round in flight and any deferred global average have
completed. `globals` counts global averages. `messages` and `bytes` are totals sent per node,
averaged over nodes. In recipes, GOLDEN stands for this directory.
"""

import dataclasses
import json
import pathlib

import numpy as np

import identities
from cases import CASES
from lookahead import LookaheadRun
from methods import Run
from powersgd import PowerSgd

MARGIN = 1e-6
RECORDED = (4, 31, 58)  # and the last step


def simulate(case, nodes, seed, start=0.0):
    recipe, task = case.recipe(), dataclasses.replace(case.task, nodes=nodes, seed=seed)
    run, results = (
        (LookaheadRun if recipe.delay_correction == "lookahead" else Run)(recipe, task, case.steps),
        {},
    )
    run.x += run.x.dtype.type(start)
    for step in range(case.steps):
        run.step(step)
        if step + 1 == case.steps:
            run.finish()
        if step + 1 in (*RECORDED, case.steps):
            results[str(step + 1)] = [[float(f"{v:.7g}") for v in row] for row in run.model()]
    return run, results


def is_stable(case, run):
    """Returns whether a 1e-6 perturbation of the start stays below 4e-6.

    Power iteration can amplify rounding errors.
    """
    if not isinstance(run.recipe.gradients, PowerSgd):
        return True
    perturbed, _ = simulate(case, run.n, run.task.seed, 1e-6)
    return np.abs(perturbed.x - run.x).max() < 4e-6


def make_record(case, nodes):
    """Returns the record for the first seed at which no decision is close to its threshold."""
    runs = (simulate(case, nodes, seed) for seed in range(7, 107))
    run, results = next(
        (run, results) for run, results in runs if run.margin() > MARGIN and is_stable(case, run)
    )
    return {
        "name": f"{case.name}, {nodes} nodes",
        "recipe": run.recipe.spec() | {"seed": run.task.seed},
        "task": run.task.spec,
        "nodes": nodes,
        "steps": case.steps,
        "x": results,
        "globals": run.globals,
        "messages": round(run.traffic.messages.mean(), 6),
        "bytes": round(run.traffic.bytes.mean(), 6),
    }


def main():
    identities.check()
    cases = [make_record(case, nodes) for case in CASES for nodes in case.nodes]
    lines = ",\n".join(json.dumps(case, separators=(",", ":")) for case in cases)
    pathlib.Path(__file__).with_name("trajectories.json").write_text(f"[\n{lines}\n]\n")


if __name__ == "__main__":
    main()
