#!/usr/bin/python3
"""Gloo baseline. Usage: gloo_rank.py DIR RANK SIZE. Accepts the commands of commands.h.

Ranks rendezvous through a file in DIR. GLOO_SOCKET_IFNAME selects the network interface.
"""
import json
import sys
import time

import torch
import torch.distributed as dist


def check_input(rank, count):
    return (rank + 1) * (1 + torch.arange(count) % 7).float()


def time_rounds(x, rounds):
    dist.barrier()
    begin = time.perf_counter()
    for _ in range(rounds):
        dist.all_reduce(x)
    return time.perf_counter() - begin


def check(rank, size, count):
    x = check_input(rank, count)
    dist.all_reduce(x)
    expected = (size + 1) / 2 * (1 + torch.arange(count) % 7).float()
    return ((x / size - expected).abs() / expected).max().item()


def main():
    directory, rank, size = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
    torch.set_num_threads(1)
    dist.init_process_group("gloo", init_method=f"file://{directory}/rendezvous", rank=rank, world_size=size)
    with open(f"{directory}/to-{rank}") as commands, open(f"{directory}/from-{rank}", "w") as replies:
        print("{}", file=replies, flush=True)
        for line in commands:
            verb, operation, size_in_bytes, *counts = line.split()
            count = int(size_in_bytes) // 4
            if operation != "mean":
                reply = {"error": f"gloo_rank.py: unknown operation {operation}"}
            elif verb == "check":
                reply = {"max_error": check(rank, size, count)}
            else:
                rounds, batches = map(int, counts)
                x = torch.zeros(count)
                reply = {"seconds": [time_rounds(x, rounds) for _ in range(batches)]}
            print(json.dumps(reply), file=replies, flush=True)


if __name__ == "__main__":
    main()
