"""One job of sites that train a small transformer, inside scripts/hosts.

A sleep pads each step in proportion to the site's part of the batch. Prints the result as JSON.
"""

import json
import math
import os
import pathlib
import re
import secrets
import subprocess
import sys
import tempfile
import time
import types

import torch
import torch._dynamo  # otherwise every rank's optimizer would import it, which takes seconds
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

import tacit.torch
from harness import enter_host, sent_bytes
from transformer import CONTEXT, Transformer

HOSTS, LR, EVALUATIONS = os.environ["TACIT_HOSTS"].split(), 0.006, 20


def sequences_of(config, model, index):
    """Returns a site's training sequences.

    Non-IID sites have disjoint parts of the text, which are different plays.
    """
    tokens = model.tokens[: len(model.tokens) * 9 // 10]
    if not config.iid:
        ends = [
            round(len(tokens) * sum(config.speeds[:k]) / sum(config.speeds))
            for k in (index, index + 1)
        ]
        tokens = tokens[ends[0] : ends[1]]
    return tokens.unfold(0, CONTEXT + 1, 1)


def train(config, model, index, rank):
    enter_host(index)
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="29500", GLOO_SOCKET_IFNAME="eth0")
    forward = model
    if config.parallel:
        dist.init_process_group("gloo", rank=rank, world_size=config.ranks)
        forward = (
            torch.nn.parallel.DistributedDataParallel(model)
            if config.parallel == "ddp"
            else fully_shard(model, mesh=dist.device_mesh.init_device_mesh("cpu", (config.ranks,)))
        )
    # The batch is what all sites together can compute in `step_s`.
    batch_size = sum(int(speed * model.BATCH) for speed in config.speeds)
    sample_s = config.step_s / model.BATCH
    steps = round(sum(config.speeds) * config.seconds / (batch_size * sample_s))
    optimizer = torch.optim.AdamW(model.parameters(), LR, betas=(0.9, 0.99))
    scheduler = torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda k: min(10 * (k + 1) / steps, 0.5 + 0.5 * math.cos(math.pi * k / steps))
    )
    site = tacit.torch.Site(
        forward,
        optimizer,
        config.method,
        batch_size=batch_size,
        part_multiple=1,
        steps=steps,
        scheduler=scheduler,
        join=HOSTS[0] if index else "",
        min_sites=len(config.speeds),
    )
    sequences, generator = (
        sequences_of(config, model, index),
        torch.Generator().manual_seed(1000 * config.seed + 10 * index + rank),
    )
    next_batch = site.shard(
        lambda: sequences[torch.randint(len(sequences), (batch_size,), generator=generator)]
    )
    evaluates = index == 0 and not config.captures
    bytes_by_round = {}  # the key is the number of samples in the shared model
    saved, samples, start_s, start_bytes = [], 0, time.monotonic(), sent_bytes()
    while not site.finished:
        begin_s = time.monotonic()
        batch = next_batch()
        deadline = begin_s + len(batch) * sample_s / config.speeds[index]
        optimizer.zero_grad()
        forward(batch).backward()
        time.sleep(max(0, deadline - time.monotonic()))
        optimizer.step()
        scheduler.step()
        samples += len(batch)
        if rank == 0:
            bytes_by_round.setdefault(site._driver.shared_samples, sent_bytes())
        if (
            evaluates
            and time.monotonic() - start_s > (len(saved) + 1) * config.seconds / EVALUATIONS
        ):
            with site.shared_model():
                saved.append(
                    (
                        time.monotonic() - start_s,
                        {name: value.clone() for name, value in model.state_dict().items()},
                    )
                )
    result = {
        "batches_per_s": samples / model.BATCH / (time.monotonic() - start_s),
        "bytes_per_step": (sent_bytes() - start_bytes) / steps,
    }
    if rank == 0:
        _, *totals = bytes_by_round.values()
        result["bytes_per_round"] = (totals[-1] - totals[0]) / (len(totals) - 1)
    site.end()
    if saved:
        saved.append(
            (
                time.monotonic() - start_s,
                {name: value.clone() for name, value in model.state_dict().items()},
            )
        )
        result["curve"] = [(round(seconds, 1), evaluate(model, state)) for seconds, state in saved]
    pathlib.Path(config.directory, f"{index}.{rank}").write_text(json.dumps(result))
    if config.parallel:
        dist.barrier()
    os._exit(0)


@torch.no_grad()
def evaluate(model, state):
    model.load_state_dict(state)
    held_out = model.tokens[len(model.tokens) * 9 // 10 :].unfold(0, CONTEXT + 1, CONTEXT)[:3000]
    return round(torch.stack([model(batch) for batch in held_out.split(100)]).mean().item(), 4)


def inspect_capture(file):
    """Returns the TCP ports other than tacit's that were connected to, and the plaintext markers
    that occur.
    """
    listing = subprocess.run(
        ["tcpdump", "-nr", file, "not arp and not port 29600"],
        capture_output=True,
        text=True,
        check=True,
    ).stdout
    data = pathlib.Path(file).read_bytes()
    markers = {
        "handshake": b"tacit\r\n",
        "data frame": b"\xc1\x7a\x01\x01\x03",
        "tensor name": b"attention.weight",
        "report": b"samples_per_s",
    }
    assert len(data) > 100_000
    return {
        "other_ports": sorted(set(re.findall(r"> [\d.]+\.(\d+):", listing))),
        "plaintext": [name for name, marker in markers.items() if marker in data],
    }


def main():
    defaults = {
        "iid": True,
        "seed": 0,
        "method": "auto",
        "ranks": 1,
        "parallel": None,
        "captures": False,
    }
    config = types.SimpleNamespace(**defaults | json.loads(sys.argv[1]))
    torch.set_num_threads(1)
    torch.manual_seed(config.seed)
    os.environ["TACIT_SECRET"] = secrets.token_hex(32)
    model = Transformer(
        pathlib.Path(os.environ["TACIT_DATA"], "tinyshakespeare/input.txt").read_text()
    )
    with tempfile.TemporaryDirectory() as config.directory:
        file = f"{config.directory}/capture"
        capture = config.captures and subprocess.Popen(
            ["tcpdump", "-i", "port1", "-Z", "root", "-w", file], stderr=subprocess.DEVNULL
        )
        torch.multiprocessing.start_processes(
            lambda k: train(config, model, *divmod(k, config.ranks)),
            nprocs=len(config.speeds) * config.ranks,
            start_method="fork",
        )
        sites = [
            json.loads(pathlib.Path(config.directory, f"{index}.0").read_text())
            for index in range(len(config.speeds))
        ]
        result = {
            "throughput": round(
                sum(site["batches_per_s"] for site in sites) * config.step_s / sum(config.speeds), 4
            ),
            "bytes_per_step": round(sites[0]["bytes_per_step"]),
            "bytes_per_round": round(sites[0]["bytes_per_round"]),
            "curve": sites[0].get("curve"),
        }
        if capture:
            capture.terminate()
            capture.wait()
            result |= inspect_capture(file)
    print(json.dumps(result))


if __name__ == "__main__":
    main()
