"""Sites divide the batch of a small transformer, with default settings, inside scripts/hosts.

Prints the result as JSON.

A sleep pads each step in proportion to the site's part of the batch.
"""

import json
import math
import os
import pathlib
import secrets
import sys
import time
import types

import torch

import tacit.torch
from harness import ROOT, enter_host, sent_bytes
from small_model import HOSTS, LR, evaluate
from transformer import CONTEXT, Transformer

sys.path.append(str(ROOT / "tests/hosts"))

import firewalls

BATCH, STEPS = 24, json.loads(sys.argv[1]).get("steps", 600)
EVALUATED_STEPS = range(STEPS, 2 * STEPS // 3, -40)


def train(index, config, model):
    enter_host(index)
    time.sleep(config.starts_s[index])
    optimizer, start_s = (
        torch.optim.AdamW(model.parameters(), LR, betas=(0.9, 0.99)),
        time.monotonic(),
    )
    scheduler = torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda k: min(10 * (k + 1) / STEPS, 0.5 + 0.5 * math.cos(math.pi * k / STEPS))
    )
    site = tacit.torch.Site(
        model,
        optimizer,
        batch_size=BATCH,
        steps=STEPS,
        scheduler=scheduler,
        join=HOSTS[0] if index else "",
        min_sites=config.starts_s.count(0),
    )
    sequences = model.tokens[: len(model.tokens) * 9 // 10].unfold(0, CONTEXT + 1, 1)
    saved, steps_before_join = [], 0
    next_batch = site.shard(lambda: sequences[torch.randint(len(sequences), (BATCH,))])
    while not site.finished:
        begin_s, batch = time.monotonic(), next_batch()
        optimizer.zero_grad()
        model(batch).backward()
        time.sleep(max(0, begin_s + config.batch_s * len(batch) / BATCH - time.monotonic()))
        optimizer.step()
        scheduler.step()
        steps_before_join += len(site.sites) < len(HOSTS)
        if index == 0 and site.step in EVALUATED_STEPS:
            with site.shared_model():
                saved.append(
                    (
                        time.monotonic() - start_s,
                        {name: value.clone() for name, value in model.state_dict().items()},
                    )
                )
    site.end()
    if index == 0:
        print(
            json.dumps(
                {
                    "curve": [
                        (round(seconds, 1), evaluate(model, state)) for seconds, state in saved
                    ],
                    "bytes_per_step": sent_bytes() // STEPS,
                    "steps_before_join": steps_before_join,
                }
            ),
            flush=True,
        )


def main():
    config = types.SimpleNamespace(
        **{"seed": 0, "has_one_port": False, "last_uplink_bit_per_s": None}
        | json.loads(sys.argv[1])
    )
    for host in range(2, len(HOSTS) + 1) if config.has_one_port else ():
        firewalls.refuse_inbound(host)
    if config.last_uplink_bit_per_s:
        firewalls.run(
            len(HOSTS),
            *(
                f"tc qdisc replace dev eth0 root tbf rate {config.last_uplink_bit_per_s}bit "
                "burst 3028 limit 1514000"
            ).split(),
        )
    torch.set_num_threads(1)
    torch.manual_seed(config.seed)
    os.environ["TACIT_SECRET"] = secrets.token_hex(32)
    model = Transformer(
        pathlib.Path(os.environ["TACIT_DATA"], "tinyshakespeare/input.txt").read_text()
    )
    torch.multiprocessing.start_processes(train, (config, model), len(HOSTS), start_method="fork")


main()
