"""Kills one of three sites every minute, inside scripts/hosts. Prints the share of the live sites' capacity that reached the model.

A sleep pads each step, and a site's capacity is the speed of the same loop without either library. torchft runs Streaming DiLoCo,
with a period that is long enough to hide its communication.
"""

import datetime
import json
import multiprocessing
import os
import pathlib
import secrets
import statistics
import sys
import time
import timeit

import torch
import torch._dynamo  # otherwise every restarted site would import it
import torch.distributed as dist
from torchft import Manager, ProcessGroupGloo
from torchft.coordination import LighthouseServer
from torchft.local_sgd import DiLoCo

import tacit.torch
from harness import enter_host
from transformer import CONTEXT, Transformer

HOSTS, PORT = os.environ["TACIT_HOSTS"].split(), 29500
FAILURES, INTERVAL_S, DOWN_S, WARM_UP_S = 4, 60, 5, 20
PERIOD, FRAGMENTS, DELAY = 128, 4, 31


def join_with_tacit(model, optimizer, index):
    """Returns a function that counts the steps of all sites in the shared model."""
    site = tacit.torch.Site(model, optimizer, batch_size=1, join=HOSTS[0] if index else "")
    return lambda: site._driver._thread.samples


def join_with_torchft(model, optimizer, index):
    """Waits for all live sites, and like tacit does not transfer AdamW's state. The defaults heal too slowly on this link."""
    lighthouse = index or LighthouseServer(f"0.0.0.0:{PORT}", min_replicas=2, join_timeout_ms=30_000, heartbeat_timeout_ms=2000)
    store = dist.TCPStore(HOSTS[index], PORT + 1, is_master=True, wait_for_workers=False)
    manager = Manager(ProcessGroupGloo(datetime.timedelta(seconds=20)), lambda _: None, dict, 2, use_async_quorum=False, rank=0,
                      world_size=1, store_addr=HOSTS[index], store_port=PORT + 1, hostname=HOSTS[index], replica_id=str(index),
                      init_sync=False, lighthouse_addr=f"http://{HOSTS[0]}:{PORT}")
    fragments = [torch.nn.ParameterList() for _ in range(FRAGMENTS)]
    for parameter in sorted(model.parameters(), key=torch.numel, reverse=True):
        min(fragments, key=lambda part: sum(map(torch.numel, part))).append(parameter)
    outer = [torch.optim.SGD(part.parameters(), lr=0.7, momentum=0.6, nesterov=True) for part in fragments]
    diloco = DiLoCo(manager, fragments, optimizer, outer, PERIOD, use_bucketization=True, fragment_sync_delay=DELAY,
                    fragment_update_alpha=0.5)
    optimizer.keep_alive = lighthouse, store, diloco.__enter__()
    return lambda: manager.batches_committed() * PERIOD // FRAGMENTS


def step(model, optimizer, step_s):
    deadline = time.monotonic() + step_s
    sequences = model.tokens.unfold(0, CONTEXT + 1, 1)
    optimizer.zero_grad()
    model(sequences[torch.randint(len(sequences), (model.BATCH,))]).backward()
    time.sleep(max(0, deadline - time.monotonic()))
    optimizer.step()


def time_plain_step(model, step_s, result):
    """Stores the median time of a step, which includes the optimizer's."""
    optimizer = torch.optim.AdamW(model.parameters(), 0.002)
    result.value = statistics.median(timeit.repeat(lambda: step(model, optimizer, step_s), number=1, repeat=50))


def train(config, model, index, committed):
    enter_host(index)
    os.dup2(2, 1)
    torch.manual_seed(os.getpid())
    optimizer = torch.optim.AdamW(model.parameters(), 0.002)
    count_steps = {"tacit": join_with_tacit, "torchft": join_with_torchft}[config["library"]](model, optimizer, index)
    while True:
        step(model, optimizer, config["step_s"])
        if index == 0:
            committed.value = count_steps()


def main():
    config, context = json.loads(sys.argv[1]), multiprocessing.get_context("fork")
    torch.set_num_threads(1)
    os.environ.update(TACIT_SECRET=secrets.token_hex(32), GLOO_SOCKET_IFNAME="eth0", RUST_LOG="warn")
    model = Transformer(pathlib.Path(os.environ["TACIT_DATA"], "tinyshakespeare/input.txt").read_text())
    committed, plain_step_s = context.RawValue("q"), context.RawValue("d")
    timing = context.Process(target=time_plain_step, args=(model, config["step_s"], plain_step_s))  # autograd forbids later forks
    timing.start()
    timing.join()

    def start(index):
        process = context.Process(target=train, args=(config, model, index, committed), daemon=True)
        process.start()
        return process

    sites = [start(index) for index in range(3)]
    time.sleep(WARM_UP_S)
    first = committed.value
    for failure in range(FAILURES):
        index = 1 + failure % 2  # torchft would not survive the loss of its lighthouse
        sites[index].kill()
        time.sleep(DOWN_S)
        sites[index] = start(index)
        time.sleep(INTERVAL_S - DOWN_S)
    capacity = FAILURES * (3 * INTERVAL_S - DOWN_S) / plain_step_s.value
    assert all(site.is_alive() for site in sites)
    print(json.dumps({"goodput": round((committed.value - first) / capacity, 3), "plain_step_s": round(plain_step_s.value, 4)}))


main()
