"""Usage: tacit launch memory.py ddp|fsdp PERIOD.

Trains for a few rounds. Prints the first site's peak resident sets and its bytes per step, as JSON.
The rounds take the code path of a GPU without Triton, which is slow on a CPU.
"""

import collections
import json
import os
import resource
import sys

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from model import TOKENS, make_model
from tacit.torch._device import _staging
from tacit.torch._sync._model import SiteModel
from tacit.torch._sync._sharded import ShardedState

ROUNDS = 3


def count_transfers():
    """Makes the state behave as on a GPU. Returns a list that receives the bytes of each round."""

    def counted(function, key):
        def call(tensor, *args, **kwargs):
            counts[key] += tensor.nbytes
            return function(tensor, *args, **kwargs)

        return call

    def must_offload(model, location, original=SiteModel._must_offload):
        nonlocal is_offloaded
        is_offloaded = original(model, location)
        return is_offloaded

    def initialize(state, model, ranks, _, row_moments, original=ShardedState.__init__):
        original(state, model, ranks, not is_offloaded, row_moments)

    def take_update(state, model, update, original=ShardedState._take_update):
        counts.clear()
        result = original(state, model, update)
        if is_offloaded:  # the messages stay on the host; a GPU would send and receive the weights
            counts["host"] = 2 * 4 * len(model.local.span)
        rounds.append(counts.copy())
        return result

    rounds, counts = [], collections.Counter()
    is_offloaded = False
    SiteModel._must_offload = must_offload
    ShardedState.__init__ = initialize
    ShardedState._take_update = take_update
    _staging.copy = counted(_staging.copy, "host")
    dist.reduce = counted(dist.reduce, "collectives")
    dist.broadcast = counted(dist.broadcast, "collectives")
    return rounds


def peak():
    return 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss


def shard(model, sites, ranks):
    mesh = init_device_mesh("cpu", (sites, ranks), mesh_dim_names=("replicate", "shard"))
    for module in (*model, model):
        fully_shard(module, mesh=mesh if sites > 1 else mesh["shard"])
    return model


def main(parallel, period):
    dist.init_process_group("gloo")
    sites, ranks = int(os.environ["TACIT_SITES"]), int(os.environ["LOCAL_WORLD_SIZE"])
    if parallel == "fsdp":
        model = shard(make_model(), sites, ranks)
    else:
        model = torch.nn.parallel.DistributedDataParallel(make_model())
    optimizer = torch.optim.AdamW(model.parameters(), 1e-4, fused=True)
    torch.manual_seed(dist.get_rank())
    rounds = count_transfers()
    for _ in range(ROUNDS * period):
        optimizer.zero_grad()
        model(torch.randint(TOKENS, (8, 1))).sin().mean().backward()
        optimizer.step()
    torch.save(model.state_dict(), os.devnull)

    reports = [None] * dist.get_world_size()
    dist.all_gather_object(reports, (peak(), rounds[-1]["host"] if sites > 1 else 0))
    peaks, host = zip(*reports[:ranks])
    result = {"peak": peaks}
    if sites > 1:
        assert len(rounds) == ROUNDS
        result |= {"host": sum(host) // period, "collectives": rounds[-1]["collectives"] // period}
    if dist.get_rank() == 0:
        print(json.dumps(result))
    dist.destroy_process_group()


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
