"""Measures the CPU time of a round of `auto` at 124M parameters, in copies of the model.

Prints the result as JSON.

Each site has one thread and sends a round in every step. The time is that of the whole process,
so it includes the guard, validation and TLS. A step only adds noise to the weights and
copies as many bytes, which is the unit; both are subtracted.
"""

import json
import multiprocessing
import os
import secrets
import statistics
import time

import torch

import tacit.torch
from harness import enter_host
from memory import CONFIG, HOSTS, METHOD, OPTIONS, make_model
from tacit.torch._sites._sharded import ShardedState

# All rows have weights after the warm-up.
WARM_UP, ROUNDS = 14, 16


def train(index, model, noise, turn, results):
    enter_host(index)
    optimizer, target, steps = torch.optim.AdamW(model.parameters()), noise.clone(), []
    # For the row weights; without gradients, the optimizer does nothing.
    for weights in model.parameters():
        optimizer.state[weights]["exp_avg_sq"] = torch.rand_like(weights)
    ShardedState.run = in_turn(turn, ShardedState.run)
    with tacit.torch.Site(
        model,
        optimizer,
        METHOD,
        join=HOSTS[0] if index else None,
        **OPTIONS | {"min_sites": len(HOSTS)},
    ):
        for step in range(WARM_UP + ROUNDS):
            process_s, thread_s = time.process_time(), time.thread_time()
            with turn, torch.no_grad():
                target.copy_(noise)
                copy_s = time.thread_time() - thread_s
                for weights in model.parameters():
                    weights += noise[100 * index + step :][: weights.numel()].view_as(weights)
            script_s = time.thread_time() - thread_s
            optimizer.step()
            steps.append((time.process_time() - process_s - script_s, copy_s))
    results.put(steps[WARM_UP:])


def in_turn(turn, function):
    """Real sites do not compete for a cache and for memory bandwidth."""

    def call(*arguments):
        with turn:
            return function(*arguments)

    return call


def main():
    torch.set_num_threads(1)
    os.environ["TACIT_SECRET"] = secrets.token_hex(32)
    model, results = make_model(0), multiprocessing.SimpleQueue()
    noise = 1e-4 * torch.randn(sum(p.numel() for p in model.parameters()))
    torch.multiprocessing.start_processes(
        train, (model, noise, multiprocessing.Lock(), results), CONFIG["sites"], start_method="fork"
    )
    round_s, copy_s = zip(*(step for _ in HOSTS for step in results.get()))
    print(
        json.dumps(
            {
                "round_s": round(statistics.fmean(round_s), 4),
                "copy_s": round(statistics.median(copy_s), 4),
            }
        )
    )


main()
