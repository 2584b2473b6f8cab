"""Rank functions in which something goes wrong or differs between ranks."""

import math
import os
import signal
import threading
import time
import weakref

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import tacit.torch
from tacit.integrations.ddp import HookState, comm_hook
from training import (
    STEPS,
    Run,
    batch,
    default_group,
    loss_of,
    make_model,
    make_optimizer,
    rank,
    recorded_warnings,
    train_with_tacit,
    values_of,
)


def uneven(methods):
    """Give rank r an additional r batches."""
    return {method: train_with_tacit(method, steps=10 + rank()) for method in methods}


def moved():
    """Reallocate the parameters and running statistics during training, as a framework might."""
    run = Run(tacit.LocalSGD(period=100), model := make_model(norm=True))
    for _ in range(4):
        model._apply(torch.clone)
        run.train(1)
    local = model[1].running_mean.tolist()
    with run.site.shared_model():
        average = model._apply(torch.clone)[1].running_mean.tolist()
    assert model[1].running_mean.tolist() == local
    run.end()
    return [local, average]


def partly_unused(method):
    """Train with a layer that only rank 0 uses."""
    run = Run(method, model := make_model(seed=rank() + 1))
    return run.train(12, model if rank() == 0 else model[:2]).end()


def error_message(case):
    """Make a mistake, and return the exception's type and message."""
    model = make_model()
    try:
        if case == "no steps":
            Run("gossip-aga")
        elif case == "no loss":
            Run("gossip-aga", steps=100).optimizer.step()
        elif case == "sparse":
            run = Run("parallel", torch.nn.Embedding(5, 2, sparse=True))
            run.model(torch.tensor([1])).sum().backward()
            run.optimizer.step()
        elif case == "unfrozen":
            model[0].requires_grad_(False)
            Run("parallel", model).train(1, model.requires_grad_())
        elif case == "other frozen weights":
            model[0].requires_grad_(False).bias[-1] += rank()
            Run("local", model)
        elif case == "other buffers":
            model.register_buffer("directions", torch.full((3,), float(rank())))
            Run("local", model)
        elif case == "other types":
            Run("local", model.double() if rank() == 1 else model)
        elif case == "other shapes":
            model[0] = torch.nn.Linear(10, 16 + rank())
            Run("local", model)
        elif case == "peer lost":
            run = Run("parallel")
            run.site.close() if rank() == 1 else run.train(1)
    except tacit.Error as error:
        return f"{type(error).__name__}: {error}"
    return "none"


def interrupted(backend):
    """Press Ctrl-C on rank 0 while it waits for rank 1.

    Return the exception and the elapsed time.
    """
    run, start = Run("parallel", backend=backend), time.monotonic()
    if rank() == 0:
        threading.Timer(0.5, signal.raise_signal, [signal.SIGINT]).start()
    else:
        time.sleep(1.5)
    try:
        run.train(1)
    except (KeyboardInterrupt, tacit.Error) as error:
        return [type(error).__name__, str(error), time.monotonic() - start]
    return ["nothing", "", 0]


def annealed(methods, steps=70):
    """Train with a learning rate that starts at 0 and repeatedly decays to 0 and restarts."""
    results = {}
    for method in methods:
        run = Run(method, steps=steps)
        for step in range(steps):
            run.optimizer.param_groups[0]["lr"] = step and 0.01 * (
                1 + math.cos(math.pi * (step % 11) / 10)
            )
            run.train(1)
        results[method] = run.end()
    return results


def hook_with_zero_lr(method):
    """Return the model after and before training with the DDP hook at a learning rate of 0."""
    default_group()
    model = DistributedDataParallel(make_model())
    state = HookState(model, method)
    state.lr = 0
    model.register_comm_hook(state, comm_hook)
    inner = torch.optim.SGD(model.parameters(), lr=0)
    for step in range(3):
        loss_of(model, step).backward()
        inner.step()
    state.session.end()
    return [values_of(model.module), values_of(make_model())]


def train_with_defaults(method, device, dtype, backend):
    """Train, save and resume a float32 model on the CPU while new tensors get another device or
    type.
    """
    model, (inputs, _), checkpoint = make_model(rank() + 1, norm=True), batch(0), None
    # So that it is accessed through callbacks.
    model[0].weight.data = model[0].weight.data.t().contiguous().t()
    torch.set_default_dtype(getattr(torch, dtype))
    with torch.device(device):
        for _ in range(2):
            run = Run(method, model, checkpoint=checkpoint, backend=backend)
            model(inputs).square().mean().backward()
            run.optimizer.step()
            checkpoint = run.checkpoint()
            run.site.end()
    torch.set_default_dtype(torch.float32)
    return values_of(model)


def saving(method, savers, **settings):
    """Save the session on some ranks after every step, in a loop that has its own all-reduce."""
    run = Run(method, backend="torch", **settings)
    for _ in range(STEPS):
        run.train(1)
        if rank() in savers:
            run.site.session.save(f"state-{rank()}")
        dist.all_reduce(torch.ones(1))
    return run.end()


def startup_warnings():
    """Return the logged warnings and those in stats()."""
    with recorded_warnings() as messages, Run(tacit.Recipe()).site as site:
        return messages, site.session.stats()["warnings"]


def resumed(directory):
    """Log a run that resumes from a checkpoint before its last steps."""
    run = Run("parallel", output_dir=directory, log_every=5).train(10)
    checkpoint = run.checkpoint()
    run.train(8).end()
    Run("parallel", output_dir=directory, log_every=5, checkpoint=checkpoint, steps=30).train(
        20
    ).end()


def count_loss_reads(steps=20):
    """Return how often each method reads the loss, and how many freed gradients are still alive."""

    class Loss(float):
        def __float__(self):
            read[method] += 1
            return super().__float__()

    read, alive = {"local": 0, "gossip-aga": 0, "parallel": 0}, 0
    for method in read:
        run = Run(method, steps=steps)
        for step in range(steps):
            loss = loss_of(run.model, step)
            loss.backward()
            run.site.report_loss(Loss(loss.item()))
            run.optimizer.step()
            gradients = [weakref.ref(p.grad) for p in run.model.parameters()]
            run.optimizer.zero_grad()
            alive += sum(reference() is not None for reference in gradients)
        run.end()
    return read, alive


def unequal(method):
    """Return the model trained on a 1:3 split of each batch, and one trained on whole batches."""
    replica, reference = make_model(), make_model()
    plain = make_optimizer(reference, "plain")
    run = Run(method, replica, "plain", batch_size=24 if rank() else 8)
    for step in range(10):
        x, y = batch(step, 0, 32)
        part = slice(8, 32) if rank() else slice(0, 8)
        for model, optimizer, rows in (
            (replica, run.optimizer, part),
            (reference, plain, slice(None)),
        ):
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(model(x[rows]), y[rows]).backward()
            optimizer.step()
    return run.end(), values_of(reference)


def train_elastic(method, failure, steps=300, average_every=10):
    """Let rank 1 be "killed" or "leave" at step 20.

    Return the first step, the model, the sizes and the warnings.
    """
    with recorded_warnings() as messages:
        run = Run(method, make_model(norm=True), steps=10_000, backend=None)
        site, session, first = run.site, run.site.session, run.site.step
        while site.step < steps or session.generation < (2 if failure == "leave" else 3):
            if rank() == 1 and site.step >= 20 and failure == "leave" and session.request_leave():
                return ["left"]
            if rank() == 1 and site.step == 20 and failure == "killed" and session.generation == 1:
                os.kill(os.getpid(), signal.SIGKILL)
            run.train(1)
            if site.step % average_every == 0:
                with site.shared_model():
                    average = values_of(run.model)
            time.sleep(0.005)
    run.end()
    return [first, average, session.size, len(site.sites), messages]
