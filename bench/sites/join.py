"""Lets a third site join two that train 124M parameters, inside scripts/hosts.

Prints the result as JSON.

A sleep pads each step.
"""

import itertools
import json
import multiprocessing
import os
import secrets
import statistics
import subprocess
import sys
import time
import zlib

import torch
import torch._dynamo  # otherwise the joining site would import it

import tacit.torch
from harness import enter_host
from large_model import LargeModel

STEP_S, HOSTS = json.loads(sys.argv[1])["step_s"], os.environ["TACIT_HOSTS"].split()
WARM_UP_S, BEFORE_S, AFTER_S, BYTES_PER_S = 25, 30, 10, 100e6 / 8


def train(index, model, stop, results):
    enter_host(index)
    optimizer, steps, rounds = torch.optim.SGD(model.parameters(), 1e-4), [], {}
    time.sleep(WARM_UP_S + BEFORE_S if index == 2 else 0)
    begin_s = time.monotonic()
    with tacit.torch.Site(
        model, optimizer, batch_size=1, batch="grow", min_sites=2, join=HOSTS[0] if index else ""
    ) as site:
        joined_s = time.monotonic()
        uploaded = int(subprocess.check_output(["link", "bytes", str(index + 1)]).split()[-2])
        while not (stop.is_set() or (index == 2 and time.monotonic() > joined_s + AFTER_S)):
            model.set_gradients()
            time.sleep(STEP_S)
            optimizer.step()
            steps.append(time.monotonic())
            rounds.setdefault(site._driver.shared_samples, steps[-1])
        stop.set()
    results[index] = {
        "join": (begin_s, joined_s),
        "uploaded": uploaded,
        "steps": steps,
        "rounds": list(rounds.values()),
        "checksums": tuple(zlib.crc32(p.detach().numpy()) for p in model),
    }


def main():
    torch.set_num_threads(1)
    os.environ["TACIT_SECRET"] = secrets.token_hex(32)
    model = LargeModel()
    arguments = model, multiprocessing.Event(), multiprocessing.Manager().dict()
    torch.multiprocessing.start_processes(train, arguments, len(HOSTS), start_method="fork")
    *others, new = sites = [arguments[-1][index] for index in range(len(HOSTS))]
    (begin_s, joined_s), model_bytes = new["join"], sum(p.nbytes for p in model)

    def intervals(key, low_s, high_s):
        return [
            b - a
            for site in others
            for a, b in itertools.pairwise(site[key])
            if b > low_s and a < high_s
        ]

    before, during = (begin_s - BEFORE_S, begin_s), (begin_s, joined_s + 2 * STEP_S)
    result = {
        "step_rate": statistics.fmean(intervals("steps", *before))
        / statistics.fmean(intervals("steps", *during)),
        "usual_period_s": statistics.fmean(intervals("rounds", *before)),
        "longest_period_s": max(intervals("rounds", *during)),
        "join_s": joined_s - begin_s,
        "downloads": (joined_s - begin_s) * BYTES_PER_S / model_bytes,
        "uploaded_models": new["uploaded"] / model_bytes,
        "distinct_models": len({site["checksums"] for site in sites}),
    }
    print(json.dumps({key: round(value, 3) for key, value in result.items()}))


main()
