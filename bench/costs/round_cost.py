"""Usage: tacit launch round_cost.py LOCK_FILE.

Prints the CPU time of a round and that of a copy of the model, as JSON.

Each site has one thread. The time is that of the whole process, so it includes the guard, TLS
and the exchange between the shared and the own weights.
A step only adds noise to the weights and times a copy; both are subtracted.
"""

import contextlib
import fcntl
import json
import statistics
import sys
import time

import torch
import torch.distributed as dist

from model import make_model
from tacit.torch._sync._model import SiteModel
from tacit.torch._sync._sharded import ShardedState

# All rows have weights after the warm-up.
WARM_UP, ROUNDS = 14, 16


@contextlib.contextmanager
def turn(lock):
    """Keeps the other sites out, since real ones do not compete for memory bandwidth."""
    with open(lock) as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


def main(lock):
    ShardedState.run = turn(lock)(ShardedState.run)
    SiteModel.show = turn(lock)(SiteModel.show)
    dist.init_process_group("gloo")
    module = make_model()
    # Only one bias gets a gradient, so that the backward pass and the optimizer take no time.
    *others, bias = module.parameters()
    module.forward = bias.sum
    model = torch.nn.parallel.DistributedDataParallel(module, find_unused_parameters=True)
    optimizer = torch.optim.AdamW(model.parameters())
    for weights in others:  # for the row weights
        optimizer.state[weights]["exp_avg_sq"] = torch.rand_like(weights)
    noise = torch.randn(sum(p.numel() for p in model.parameters())).mul_(1e-4)
    target, steps = noise.clone(), []

    for step in range(WARM_UP + ROUNDS):
        process_s = time.process_time()
        optimizer.zero_grad()
        with model.no_sync() if step else contextlib.nullcontext():  # DDP would fill its buckets
            model().backward()
        with turn(lock), torch.no_grad():
            thread_s = time.thread_time()
            target.copy_(noise)
            copy_s = time.thread_time() - thread_s
            for weights in others:
                weights += noise[100 * dist.get_rank() + step :][: weights.numel()].view_as(weights)
            script_s = time.thread_time() - thread_s
        optimizer.step()
        steps.append((time.process_time() - process_s - script_s, copy_s))

    by_site = [None] * dist.get_world_size()
    dist.all_gather_object(by_site, steps[WARM_UP:])
    round_s, copy_s = zip(*(step for site in by_site for step in site))
    result = {"round_s": statistics.fmean(round_s), "copy_s": statistics.median(copy_s)}
    if dist.get_rank() == 0:
        print(json.dumps({key: round(value, 4) for key, value in result.items()}))
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
