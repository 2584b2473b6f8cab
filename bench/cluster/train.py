"""Usage: train.py BUCKETS STEPS.

Trains a ResNet on CIFAR-10 with DDP, in padded steps, and prints its progress as JSON. DDP divides
the gradient into about this many buckets; with one, it cannot overlap with the backward pass.
"""

import copy
import json
import math
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

import tacit.torch
from harness import sent_bytes
from workload import BACKWARD_FRACTION, BATCH, CHECKPOINT_INTERVAL, LR, PARAMETERS, STEP_S

sys.path.append(str(Path(__file__).parents[1] / "validation"))
from tasks import ResNet


class Padding:
    """Stretches a step, so that the layers' gradients appear evenly over its backward pass."""

    def __init__(self, model):
        weights = [parameter for parameter in model.parameters() if parameter.dim() > 1]
        self._begin_s = 0
        for index, weight in enumerate(weights):
            fraction = 1 - BACKWARD_FRACTION * index / len(weights)
            weight.register_hook(lambda _, fraction=fraction: self._wait_until(fraction))

    def begin_step(self):
        self._begin_s = time.monotonic()

    def _wait_until(self, fraction):
        time.sleep(max(0, self._begin_s + fraction * STEP_S - time.monotonic()))


@torch.no_grad()
def accuracy_of(task, state):
    task.load_state_dict(state)
    torch.manual_seed(0)
    batches = map(task.eval().batch, task.held_out.split(500))
    correct = sum(
        int((task.logits(images).argmax(1) == labels).sum()) for images, labels in batches
    )
    return correct / len(task.held_out)


def main(buckets, steps):
    torch.set_num_threads(1)
    torch.manual_seed(0)
    dist.init_process_group("gloo")
    task = ResNet()
    assert sum(parameter.numel() for parameter in task.parameters()) == PARAMETERS
    bucket_mb = 4 * PARAMETERS / 2**20 / buckets if buckets > 1 else 25
    model = torch.nn.parallel.DistributedDataParallel(
        task, forward_sync_buffers=False, bucket_cap_mb=bucket_mb
    )
    optimizer = task.optimizer(LR)
    scheduler = torch.optim.lr_scheduler.LambdaLR(
        optimizer,
        lambda step: min(20 * (step + 1) / steps, 0.5 + 0.5 * math.cos(math.pi * step / steps)),
    )
    padding = Padding(task)

    def take_step():
        """All ranks draw the same batches, and each takes its part."""
        padding.begin_step()
        batch = task.batch(task.samples[torch.randint(len(task.samples), (BATCH,))])
        model(*(part.chunk(dist.get_world_size())[dist.get_rank()] for part in batch)).backward()
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()

    checkpoints = []
    time_s = 0
    sent = 0
    for first in range(0, steps, CHECKPOINT_INTERVAL):
        dist.barrier()
        time_s -= time.monotonic()
        sent -= sent_bytes()
        for _ in range(first, min(steps, first + CHECKPOINT_INTERVAL)):
            take_step()
        dist.barrier()
        time_s += time.monotonic()
        sent += sent_bytes()
        with tacit.torch.averaged_model():  # only the evaluation needs it, so it is not timed
            checkpoints.append((time_s, copy.deepcopy(task.state_dict())))
    if dist.get_rank() == 0:
        evaluated = ResNet()
        result = {
            "step_s": round(time_s / steps, 4),
            "bytes_per_step": sent // steps,
            "times_s": [round(time_s, 1) for time_s, _ in checkpoints],
            "accuracies": [accuracy_of(evaluated, state) for _, state in checkpoints],
        }
        print(json.dumps(result), flush=True)
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
