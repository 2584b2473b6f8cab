"""Measures the memory and the transfers of a site that trains 124M parameters with `auto`.

Prints the result as JSON.

The site joins a job whose other site only simulates its steps. Memory is the peak resident set of
the site's largest rank, minus that of the same script without tacit. The state is on the "device",
so the code path is that of a GPU without Triton. That is slow on a CPU, so the plan is fixed.
"""

import collections
import contextlib
import json
import multiprocessing
import os
import resource
import secrets
import sys
import tempfile

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

import tacit.torch
from harness import enter_host
from tacit.torch._device import _staging
from tacit.torch._sites._sharded import ShardedState

CONFIG, HOSTS = json.loads(sys.argv[1]), os.environ["TACIT_HOSTS"].split()
WIDTH, LAYERS, TOKENS, ROUNDS = 768, 12, 50257, 3
PLAN = tempfile.NamedTemporaryFile("w", buffering=1)
print(json.dumps({"type": "period", "to": 1, "bits": CONFIG["bits"], "overlaps": True}), file=PLAN)
METHOD = tacit.Recipe("auto", schedule=f'auto(replay="{PLAN.name}")')
OPTIONS = {
    "batch_size": 1,
    "min_sites": 2,
    "batch": "grow",
    "stall_timeout_s": 600,
    "heartbeat_timeout_s": 60,
}


def make_model(seed):
    torch.manual_seed(seed)
    blocks = (torch.nn.TransformerEncoderLayer(WIDTH, 12, 4 * WIDTH) for _ in range(LAYERS))
    return torch.nn.Sequential(torch.nn.Embedding(TOKENS, WIDTH), *blocks)


def count_transfers(rounds):
    """Append the bytes of each pass that sends a round: its messages, its copies to and from the
    host, and its collectives.
    """

    def counted(function, key, size):
        def call(*args, **kwargs):
            counts[key] += size(*args)
            return function(*args, **kwargs)

        return call

    def take_update(state, model, update, original=ShardedState._take_update):
        message = sum(term.layout.bytes(len(term.span)) for term in update.own)
        counts.clear()
        result = original(state, model, update)
        rounds.append({"message": message, **counts})
        return result

    counts = collections.Counter()
    ShardedState._take_update = take_update
    _staging.copy = counted(_staging.copy, "host", lambda target, _: target.nbytes)
    for name in ("reduce", "broadcast"):
        setattr(
            dist,
            name,
            counted(getattr(dist, name), "collectives", lambda tensor, *_: tensor.nbytes),
        )


def peak():
    return 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss


def train(rank, uses_tacit, directory, results):
    enter_host(1)
    dist.init_process_group(
        "gloo", f"file://{directory}/store", rank=rank, world_size=CONFIG["ranks"]
    )
    model, rounds = make_model(1), []
    if CONFIG["parallel"] == "fsdp":
        for module in (*model, model):
            fully_shard(module, mesh=dist.device_mesh.init_device_mesh("cpu", (CONFIG["ranks"],)))
    else:
        model = torch.nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-4, fused=True)
    count_transfers(rounds)
    site = uses_tacit and tacit.torch.Site(
        model, optimizer, METHOD, join=HOSTS[0], state_location="device", **OPTIONS
    )
    steps = 0
    while (len(rounds) if site else steps) < ROUNDS:
        optimizer.zero_grad()
        model(torch.randint(TOKENS, (8, 1))).sin().mean().backward()
        optimizer.step()
        steps += 1
    training = peak()
    with site.shared_model() if site else contextlib.nullcontext():
        torch.save(model.state_dict(), os.devnull)
    results.put(
        {
            "training": training,
            "saving": peak(),
            "rounds": rounds[:ROUNDS],
            "rank": rank,
            "parameters": sum(p.numel() for p in model.parameters()),
        }
    )
    dist.barrier()


def simulate_steps():
    enter_host(0)
    model = make_model(0)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-4)
    model[1](torch.randn(8, WIDTH)).sum().backward()
    with tacit.torch.Site(model, optimizer, METHOD, **OPTIONS):
        while True:
            optimizer.step()


def run(uses_tacit):
    results = multiprocessing.SimpleQueue()
    with tempfile.TemporaryDirectory() as directory:
        torch.multiprocessing.start_processes(
            train, (uses_tacit, directory, results), CONFIG["ranks"], start_method="fork"
        )
    return sorted(
        (results.get() for _ in range(CONFIG["ranks"])), key=lambda result: result["rank"]
    )


def main():
    torch.set_num_threads(1)
    os.environ.update(TACIT_SECRET=secrets.token_hex(32), GLOO_SOCKET_IFNAME="lo")
    plain = run(False)
    multiprocessing.Process(target=simulate_steps, daemon=True).start()
    ranks = run(True)
    messages = [one["message"] for one in ranks[0]["rounds"]]
    # A pass sends one message, and applies the previous round's.
    print(
        json.dumps(
            {
                **{
                    key: max(a[key] - b[key] for a, b in zip(ranks, plain))
                    for key in ("training", "saving")
                },
                "parameters": ranks[0]["parameters"],
                "messages": sum(messages[-2:]),
                "host": sum(rank["rounds"][-1]["host"] for rank in ranks),
                "collectives": ranks[0]["rounds"][-1].get("collectives", 0),
            }
        )
    )


if __name__ == "__main__":
    main()
