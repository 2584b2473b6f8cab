"""Usage: train.py ddp|auto WORKLOAD RANKS STEPS LR SEED.

Trains one workload and prints the result as JSON. With `ddp`, one process computes the gradients
of all ranks. `auto` is a script for `tacit launch`.
"""

import json
import math
import sys
import time

import torch
import torch.distributed as dist

import tacit.torch
from harness import sent_bytes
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


def train_rank(training, ranks):
    """All ranks draw the same batches, and each takes its part."""
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    model = torch.nn.parallel.DistributedDataParallel(training.task)
    start_s = time.monotonic()
    for _ in range(training.steps):
        deadline_s = time.monotonic() + training.workload.step_s
        model(*(tensor.chunk(ranks)[rank] for tensor in training.next_batch())).backward()
        time.sleep(max(0, deadline_s - time.monotonic()))
        training.step()
    with tacit.torch.averaged_model():
        if rank == 0:
            training.report(
                time_s=round(time.monotonic() - start_s, 1),
                bytes_per_step=sent_bytes() // training.steps,
            )
    dist.destroy_process_group()


def main(method, name, ranks, steps, lr, seed):
    torch.set_num_threads(1)
    torch.manual_seed(int(seed))
    training = Training(name, int(steps), float(lr))
    {"ddp": train_like_ddp, "auto": train_rank}[method](training, int(ranks))


if __name__ == "__main__":
    main(*sys.argv[1:])
