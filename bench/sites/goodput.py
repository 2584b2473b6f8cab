"""Kills one of three sites at intervals, inside scripts/hosts.

Prints the share of the live sites' capacity that reached the model.

A sleep pads each step, and a site's capacity is the speed of the same loop without either library.
torchft runs Streaming DiLoCo, with a period that is long enough to hide its communication.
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
import types

import torch
import torch._dynamo  # otherwise every restarted site would import it
from torchft import ProcessGroupGloo

import tacit.torch
import torchft_peer
from harness import enter_host
from large_model import LargeModel
from transformer import CONTEXT, Transformer

HOSTS = os.environ["TACIT_HOSTS"].split()
CONFIG = json.loads(sys.argv[1])
IS_LARGE = CONFIG.get("is_large", False)
FAILURES, INTERVAL_S, TIMEOUT_S = (1, 300, 240) if IS_LARGE else (4, 60, 20)
DOWN_S, WARM_UP_S = 5, 20
DILOCO = types.SimpleNamespace(period=128, fragments=4, delay=31, outer_lr=0.7, momentum=0.6)


class CommittedSteps:
    """Counts the steps of all sites in the shared model. Call it after each step.

    A site's step counts if the site is a member from its start until its round has been applied.
    """

    def __init__(self, site):
        self._site = site
        self._pending = {site.step: set(site.sites)}  # the contributors, by step
        self._count = 0

    def __call__(self):
        members = set(self._site.sites)
        for step in list(self._pending):
            self._pending[step] &= members
            if step < self._site._driver.model.step:
                self._count += len(self._pending.pop(step))
        self._pending[self._site.step] = members
        return self._count


def join_with_tacit(model, optimizer, index):
    join = HOSTS[0] if index else ""
    return CommittedSteps(tacit.torch.Site(model, optimizer, batch_size=1, batch="grow", join=join))


def join_with_torchft(model, optimizer, index):
    """Waits for all live sites. The default timeouts heal too slowly on this link."""
    if index == 0:
        torchft_peer.start_lighthouse(join_timeout_ms=1500 * TIMEOUT_S, heartbeat_timeout_ms=2000)
    timeout = datetime.timedelta(seconds=TIMEOUT_S)
    manager = torchft_peer.make_manager(
        index, ProcessGroupGloo(timeout), timeout=3 * timeout, quorum_timeout=3 * timeout
    )
    torchft_peer.attach_diloco(manager, model, optimizer, DILOCO)
    return lambda: manager.batches_committed() * DILOCO.period // DILOCO.fragments


def make_optimizer(model):
    return (
        torch.optim.SGD(model.parameters(), 1e-4)
        if IS_LARGE
        else torch.optim.AdamW(model.parameters(), 0.002)
    )


def step(model, optimizer):
    deadline = time.monotonic() + CONFIG["step_s"]
    if IS_LARGE:
        model.set_gradients()
    else:
        sequences = model.tokens.unfold(0, CONTEXT + 1, 1)
        optimizer.zero_grad()
        model(sequences[torch.randint(len(sequences), (model.BATCH,))]).backward()
    time.sleep(max(0, deadline - time.monotonic()))
    optimizer.step()


def time_plain_step(model, result):
    """Stores the median time of a step, which includes the optimizer's."""
    optimizer = make_optimizer(model)
    result.value = statistics.median(
        timeit.repeat(lambda: step(model, optimizer), number=1, repeat=32)
    )


def train(model, index, committed, joined):
    enter_host(index)
    os.dup2(2, 1)
    torch.manual_seed(os.getpid())
    optimizer = make_optimizer(model)
    count_steps = {"tacit": join_with_tacit, "torchft": join_with_torchft}[CONFIG["library"]](
        model, optimizer, index
    )
    joined.release()
    while True:
        step(model, optimizer)
        if index == 0:
            committed.value = count_steps()


def await_commit(committed):
    """Returns the next count of steps, and its time."""
    previous = committed.value
    while committed.value == previous:
        assert len(multiprocessing.active_children()) == len(HOSTS)
        time.sleep(0.01)
    return committed.value, time.monotonic()


def main():
    context = multiprocessing.get_context("fork")
    torch.set_num_threads(1)
    os.environ.update(
        TACIT_SECRET=secrets.token_hex(32), GLOO_SOCKET_IFNAME="eth0", RUST_LOG="warn"
    )
    model = (
        LargeModel()
        if IS_LARGE
        else Transformer(
            pathlib.Path(os.environ["TACIT_DATA"], "tinyshakespeare/input.txt").read_text()
        )
    )
    committed, plain_step_s, joined = (
        context.RawValue("q"),
        context.RawValue("d"),
        context.Semaphore(0),
    )
    # Autograd forbids later forks.
    timing = context.Process(target=time_plain_step, args=(model, plain_step_s))
    timing.start()
    timing.join()

    def start(index):
        process = context.Process(target=train, args=(model, index, committed, joined), daemon=True)
        process.start()
        return process

    sites = [start(index) for index in range(3)]
    for _ in sites:
        assert joined.acquire(timeout=300)
    time.sleep(WARM_UP_S)
    first, begin_s = await_commit(committed)
    for failure in range(FAILURES):
        index = 1 + failure % 2  # torchft would not survive the loss of its lighthouse
        sites[index].kill()
        time.sleep(DOWN_S)
        sites[index] = start(index)
        time.sleep(INTERVAL_S - DOWN_S)
    last, end_s = await_commit(committed)
    capacity = (3 * (end_s - begin_s) - FAILURES * DOWN_S) / plain_step_s.value
    print(
        json.dumps(
            {
                "goodput": round((last - first) / capacity, 3),
                "plain_step_s": round(plain_step_s.value, 4),
            }
        )
    )


main()
