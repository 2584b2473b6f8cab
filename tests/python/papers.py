"""The methods of the four papers in plain PyTorch, written from their equations.

This file does not use tacit.
"""

import copy
import math

import torch
from torch.nn.utils import parameters_to_vector


def sgd(model, **options):
    """Return an optimizer that applies no weight decay to biases and batch-norm scales."""
    matrices, vectors = (
        [p for p in model.parameters() if (p.dim() > 1) == is_matrix] for is_matrix in (True, False)
    )
    return torch.optim.SGD(
        [{"params": matrices}, {"params": vectors, "weight_decay": 0}], **options
    )


def set_lr(optimizer, lr):
    for group in optimizer.param_groups:
        group["lr"] = lr


class Workers:
    """Replicas of a model, each with its own optimizer, batches and batch-norm statistics.

    `batch(worker, step)` returns inputs and labels, and `lr(step)` the learning rate.
    """

    def __init__(self, model, count, batch, lr, **sgd_options):
        self.models = [copy.deepcopy(model) for _ in range(count)]
        self.optimizers = [sgd(model, lr=lr(0), **sgd_options) for model in self.models]
        self.batch, self.lr = batch, lr
        self.averaged_at = []  # the numbers of steps after which `average` was called

    def step(self, step, exchange=lambda gradients: gradients):
        """Update all replicas, and return their mean loss.

        `exchange` maps the matrix of their gradients.
        """
        losses = []
        for worker, model in enumerate(self.models):
            inputs, labels = self.batch(worker, step)
            model.zero_grad()
            loss = torch.nn.functional.cross_entropy(model(inputs), labels)
            loss.backward()
            losses.append(loss.item())
        gradients = [[parameter.grad for parameter in model.parameters()] for model in self.models]
        assign(gradients, exchange(torch.stack(list(map(parameters_to_vector, gradients)))))
        for optimizer in self.optimizers:
            set_lr(optimizer, self.lr(step))
            optimizer.step()
        return sum(losses) / len(losses)

    @property
    def x(self):
        """The parameters, with one row per worker."""
        return torch.stack(
            [parameters_to_vector(model.parameters()) for model in self.models]
        ).detach()

    def average(self, step):
        assign(
            [model.parameters() for model in self.models],
            self.x.mean(0).expand(len(self.models), -1),
        )
        self.averaged_at.append(step + 1)

    def gossip(self, step):
        """Average with one neighbor on the exponential graph."""
        distance = 2 ** (step % math.ceil(math.log2(len(self.models))))
        assign(
            [model.parameters() for model in self.models], (self.x + self.x.roll(distance, 0)) / 2
        )

    def averaged_model(self):
        """Return the mean model for evaluation.

        Its batch-norm statistics are those of all workers' data together.
        """
        states = [model.state_dict() for model in self.models]
        mean = {
            name: torch.stack([state[name].float() for state in states]).mean(0)
            for name in states[0]
        }
        for name in (name for name in mean if name.endswith("running_mean")):
            mean[name.replace("_mean", "_var")] += torch.stack(
                [state[name] for state in states]
            ).var(0, correction=0)
        model = copy.deepcopy(self.models[0])
        model.load_state_dict(mean)
        return model.eval()


@torch.no_grad()
def assign(tensors_by_worker, matrix):
    for tensors, row in zip(map(list, tensors_by_worker), matrix):
        for tensor, values in zip(tensors, row.split([tensor.numel() for tensor in tensors])):
            tensor.copy_(values.view_as(tensor))


def parallel_sgd(workers, steps):
    for step in range(steps):
        workers.step(step, lambda gradients: gradients.mean(0).expand_as(gradients))


def gossip_pga(workers, steps, period):
    """Chen et al. 2021, Algorithm 1."""
    for step in range(steps):
        workers.step(step)
        workers.average(step) if (step + 1) % period == 0 else workers.gossip(step)


def gossip_aga(workers, steps, initial_period, warmup):
    """Chen et al. 2021, equation 9. The initial loss is a running average over the warm-up."""
    period, count, initial_loss = initial_period, 0, None
    for step in range(steps):
        loss, count = workers.step(step), count + 1
        if count < period:
            workers.gossip(step)
            continue
        workers.average(step)
        count = 0
        if step < warmup:
            initial_loss = loss if initial_loss is None else (initial_loss + loss) / 2
        else:
            period = math.ceil(initial_period * (initial_loss / loss) ** (1 / 4))


def lupa_sgd(workers, steps, initial_period):
    """Haddadpour et al. 2019, with the adaptive period.

    The objective is estimated by the mean loss of a period.
    """
    period, losses, initial_loss = initial_period, [], None
    for step in range(steps):
        losses.append(workers.step(step))
        if len(losses) == period:
            workers.average(step)
            loss, losses = sum(losses) / period, []
            initial_loss = initial_loss or loss
            period = math.ceil(initial_period * (initial_loss / loss) ** (1 / 3))


def adpsgd(workers, steps, initial_period, sampling_steps):
    """Jiang and Agrawal 2020.

    The period keeps the variance between workers proportional to the learning rate.
    """
    period, count, samples = initial_period, 0, []
    for step in range(steps):
        workers.step(step)
        count += 1
        if count < period:
            continue
        ratio = float(workers.x.double().var(0, correction=0).sum()) / workers.lr(step)
        workers.average(step)
        count = 0
        if step < sampling_steps:
            samples.append(ratio)
        elif ratio < 0.7 * sum(samples) / len(samples):
            period += 1
        elif ratio > 1.3 * sum(samples) / len(samples):
            period = max(1, period - 1)


def a2sgd(workers, steps):
    """Bhattacharya et al. 2020.

    Each worker replaces the means of its nonnegative and negative gradients with global ones.
    """

    def exchange(gradients):
        result = gradients.clone()
        for members in (gradients >= 0, gradients < 0):
            means = (gradients * members).sum(1, keepdim=True) / members.sum(1, keepdim=True)
            result += (means.mean() - means) * members
        return result

    for step in range(steps):
        workers.step(step, exchange)
