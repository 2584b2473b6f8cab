"""Usage: train.py ddp|auto WORKLOAD RANKS STEPS LR SEED.

Trains one workload and prints the result as JSON. `auto` must run inside scripts/hosts.
"""

import json
import math
import os
import secrets
import sys
import time

import torch

from harness import enter_host, sent_bytes
from suite import WORKLOADS
from tasks import TASKS


class Training:
    def __init__(self, name, steps, lr):
        self.workload = WORKLOADS[name]
        self.steps = steps
        self.task = TASKS[name]()
        self.optimizer = self.task.optimizer(lr)
        self.scheduler = torch.optim.lr_scheduler.LambdaLR(self.optimizer, self.lr_factor)

    def lr_factor(self, step):
        return min(20 * (step + 1) / self.steps, 0.5 + 0.5 * math.cos(math.pi * step / self.steps))

    def next_batch(self):
        samples = self.task.samples
        return self.task.batch(samples[torch.randint(len(samples), (self.workload.batch,))])

    def step(self):
        if self.task.max_gradient_norm:
            torch.nn.utils.clip_grad_norm_(
                self.task.parameters(), self.task.max_gradient_norm, foreach=True
            )
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.scheduler.step()

    @torch.no_grad()
    def report(self, **details):
        task = self.task.eval()
        torch.manual_seed(0)
        total = sum(len(part) * task(*task.batch(part)).item() for part in task.held_out.split(256))
        trained = {name: p for name, p in task.named_parameters() if p.requires_grad}
        result = {
            "loss": round(total / len(task.held_out), 6),
            "parameters": sum(p.numel() for p in trained.values()),
            "norms": {name: round(float(p.norm()), 3) for name, p in trained.items()},
        }
        print(json.dumps(result | details), flush=True)


def train_like_ddp(training, ranks):
    """Averages the gradients of the ranks' micro-batches, and keeps the buffers of rank 0."""
    task = training.task
    other_buffers = {name: buffer.clone() for name, buffer in task.named_buffers()}
    for _ in range(training.steps):
        first, *others = zip(*(tensor.chunk(ranks) for tensor in training.next_batch()))
        (task(*first) / ranks).backward()
        for batch in others:
            (torch.func.functional_call(task, other_buffers, batch) / ranks).backward()
        training.step()
    training.report(cpu_s=round(time.process_time()))


def train_site(index, training, hosts):
    import tacit.torch

    enter_host(index)
    workload = training.workload
    site = tacit.torch.Site(
        training.task,
        training.optimizer,
        scheduler=training.scheduler,
        batch_size=workload.batch,
        steps=training.steps,
        join=hosts[0] if index else "",
        min_sites=len(hosts),
    )
    next_batch = site.shard(training.next_batch)
    start_s = time.monotonic()
    while not site.finished:
        deadline_s = time.monotonic() + workload.step_s
        training.task(*next_batch()).backward()
        time.sleep(max(0, deadline_s - time.monotonic()))
        training.step()
    stats = site.stats()
    site.end()
    if index == 0:
        training.report(
            time_s=round(time.monotonic() - start_s, 1),
            bytes_per_step=sent_bytes() // training.steps,
            period=stats["period"],
            bits_per_parameter=stats["bits_per_parameter"],
        )


def main(method, name, ranks, steps, lr, seed):
    torch.set_num_threads(1)
    torch.manual_seed(int(seed))
    training = Training(name, int(steps), float(lr))
    if method == "ddp":
        train_like_ddp(training, int(ranks))
        return
    os.environ["TACIT_SECRET"] = secrets.token_hex(32)
    arguments = training, os.environ["TACIT_HOSTS"].split()
    torch.multiprocessing.start_processes(train_site, arguments, int(ranks), start_method="fork")


if __name__ == "__main__":
    main(*sys.argv[1:])
