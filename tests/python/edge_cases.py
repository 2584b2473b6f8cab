"""Rank functions in which something goes wrong or differs between ranks."""

import math
import os
import pathlib
import signal
import threading
import time
import weakref

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import tacit.torch
from training import (
    STEPS,
    batch,
    default_group,
    loss_of,
    make_model,
    make_optimizer,
    on_device,
    rank,
    recorded_warnings,
    resume,
    train_with_tacit,
    values_of,
    wrap,
)


def uneven(methods):
    """Give rank r an additional r batches."""
    return {method: train_with_tacit(method, steps=10 + rank()) for method in methods}


def moved():
    """Reallocate the parameters and running statistics after wrapping, as a framework might."""
    model = make_model(norm=True)
    wrapper = tacit.torch.Optimizer(make_optimizer(model), model, tacit.LocalSGD(period=100))
    for step in range(4):
        for module in model.modules():
            module._apply(lambda tensor: tensor.clone())
        wrapper.zero_grad()
        loss_of(model, step).backward()
        wrapper.step()
    local = model[1].running_mean.tolist()
    with tacit.torch.averaged(model):
        average = model[1].running_mean.tolist()
    wrapper.end()
    return [local, average]


def move_frozen_model():
    """Reallocate a parameter around loads and averages, in a model with a frozen layer that differs between ranks."""
    model = make_model(seed=rank() + 1)
    model[0].requires_grad_(False)
    wrapper = tacit.torch.Optimizer(torch.optim.SGD(model[2].parameters(), lr=0.1), model, tacit.LocalSGD(period=2))
    for step in range(4):
        model[2].weight.data = model[2].weight.data.clone()
        wrapper.load_state_dict(wrapper.state_dict())
        with tacit.torch.averaged(model):
            model[2].weight.data = model[2].weight.data.clone()
        wrapper.zero_grad()
        loss_of(model, step).backward()
        wrapper.step()
    wrapper.end()
    return values_of(model)


def partly_unused():
    """Train with a layer that only rank 0 uses."""
    model = make_model(seed=rank() + 1)
    wrapper = tacit.torch.Optimizer(make_optimizer(model), model, tacit.LocalSGD(period=2))
    for step in range(4):
        wrapper.zero_grad()
        hidden = model[1](model[0](batch(step)[0]))
        (model[2](hidden) if rank() == 0 else hidden).square().mean().backward()
        wrapper.step()
    wrapper.end()
    return values_of(model)


def overflow(method, **settings):
    """Call step() as GradScaler does, with two overflows on rank 1."""
    model = make_model()
    wrapper = wrap(make_optimizer(model), model, method, **settings)
    for step in range(STEPS):
        wrapper.zero_grad()
        (1024 * loss_of(model, step)).backward()
        overflows = rank() == 1 and step in (3, 20)
        if overflows:
            model[0].weight.grad.fill_(float("inf"))
        wrapper.grad_scale, wrapper.found_inf = torch.tensor(1024.0), torch.tensor(float(overflows))
        wrapper.step()
    before_end = values_of(model)
    wrapper.end()
    return before_end


def error_message(case):
    """Make a mistake, and return the exception's type and message."""
    model = make_model()
    try:
        if case == "no steps":
            tacit.torch.Optimizer(make_optimizer(model), model, "gossip-aga")
        elif case == "no loss":
            wrapper = tacit.torch.Optimizer(make_optimizer(model), model, "gossip-aga", steps=100)
            loss_of(model, 0).backward()
            wrapper.step()
        elif case == "no model":
            wrapper = tacit.torch.Optimizer(make_optimizer(model), model, "parallel")
            with tacit.torch.averaged(wrapper):
                pass
        elif case == "sparse":
            model = torch.nn.Embedding(5, 2, sparse=True)
            wrapper = tacit.torch.Optimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, "parallel")
            model(torch.tensor([1])).sum().backward()
            wrapper.step()
        elif case == "unfrozen":
            model[0].weight.requires_grad = False
            wrapper = tacit.torch.Optimizer(torch.optim.SGD(model[2].parameters(), lr=0.1), model, "parallel")
            wrapper.add_param_group({"params": [model[0].weight.requires_grad_()]})
        elif case == "closed":
            wrapper = tacit.torch.Optimizer(make_optimizer(model), model, "parallel")
            wrapper.session.close()
            wrapper.state_dict()
        elif case == "other types":
            tacit.torch.Optimizer(make_optimizer(model), model.double() if rank() == 1 else model, "local")
        elif case == "other shapes":
            if rank() == 1:
                model = torch.nn.Sequential(torch.nn.Linear(10, 17), torch.nn.Tanh(), torch.nn.Linear(17, 3))
            tacit.torch.Optimizer(make_optimizer(model), model, "local")
        elif case == "peer lost":
            wrapper = tacit.torch.Optimizer(make_optimizer(model), model, "parallel")
            if rank() == 1:
                wrapper.session.close()
                return "closed"
            loss_of(model, 0).backward()
            wrapper.step()
    except tacit.Error as error:
        return f"{type(error).__name__}: {error}"
    return "none"


def interrupted(group):
    """Press Ctrl-C on rank 0 while it waits for rank 1. Return the exception and the elapsed time."""
    model = make_model()
    wrapper = tacit.torch.Optimizer(make_optimizer(model), model, "parallel", process_group=default_group() if group else None)
    start = time.monotonic()
    if rank() == 0:
        threading.Timer(0.5, signal.raise_signal, [signal.SIGINT]).start()
    else:
        time.sleep(1.5)
    try:
        loss_of(model, 0).backward()
        wrapper.step()
    except (KeyboardInterrupt, tacit.Error) as error:
        wrapper.session.close()
        return [type(error).__name__, str(error), time.monotonic() - start]
    return ["nothing", "", 0]


def train(steps=STEPS, model=None, optimizer=None, after=lambda wrapper: None, **settings):
    """Return the final parameters, calling `after` with the wrapper after each step."""
    model = model or make_model()
    wrapper = wrap(optimizer or make_optimizer(model), model, **{"steps": steps, **settings})
    for step in range(steps):
        wrapper.zero_grad()
        loss = loss_of(model, step)
        loss.backward()
        wrapper.step(loss=loss)
        after(wrapper)
    wrapper.end()
    return values_of(model)


def annealed(methods, steps=70):
    """Train with a learning rate that starts at 0 and repeatedly decays to 0 and restarts."""
    results = {}
    for method in methods:
        model = make_model()
        inner = torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.9)
        cosine = torch.optim.lr_scheduler.LambdaLR(
            inner, lambda step: 0 if step == 0 else (1 + math.cos(math.pi * (step % 11) / 10)) / 2)
        results[method] = train(steps, model, inner, lambda _, cosine=cosine: cosine.step(), method=method)
    return results


def hook_with_zero_lr(method):
    """Return the model after and before training with the DDP hook at a learning rate of 0."""
    default_group()
    model = DistributedDataParallel(make_model())
    state = tacit.torch.HookState(model, method)
    state.lr = 0
    model.register_comm_hook(state, tacit.torch.comm_hook)
    inner = torch.optim.SGD(model.parameters(), lr=0)
    for step in range(3):
        loss_of(model, step).backward()
        inner.step()
    state.session.end()
    return [values_of(model.module), values_of(make_model())]


def train_with_bfloat16_default(method):
    """Train a float32 model over TCP and over a process group while the default dtype is bfloat16."""
    results = []
    for kwargs in ({"backend": "tcp"}, on_device()):
        model = make_model()
        torch.set_default_dtype(torch.bfloat16)
        try:
            data = [(x.float(), y) for x, y in map(batch, range(STEPS))]
            wrapper = tacit.torch.Optimizer(make_optimizer(model), model, method, steps=STEPS, **kwargs)
            for x, y in data:
                wrapper.zero_grad()
                torch.nn.functional.cross_entropy(model(x), y).backward()
                wrapper.step()
            wrapper.end()
        finally:
            torch.set_default_dtype(torch.float32)
        results.append(values_of(model))
    return results


def saving(method, savers, **settings):
    """Call state_dict() on some ranks after every step, in a loop that has its own all-reduce."""
    def after(wrapper):
        if rank() in savers:
            wrapper.state_dict()
        dist.all_reduce(torch.ones(1))
    return train(method=method, process_group=default_group(), after=after, **settings)


def resume_over_group(method, **settings):
    return resume(method, **on_device(), **settings)


def startup_warnings():
    """Return the logged warnings and those in stats()."""
    with recorded_warnings() as messages:
        wrapper = tacit.torch.Optimizer(make_optimizer(model := make_model()), model, tacit.Recipe())
        wrapper.end()
    return messages, wrapper.session.stats()["warnings"]


def checkpoint_warnings(directory):
    """Return the warnings so far after each step, when checkpoints cannot be written."""
    pathlib.Path(directory, "checkpoints").write_text("not a directory")
    history = []
    with recorded_warnings() as messages:
        train(20, method="local", output_dir=directory, save_every=10, after=lambda _: history.append(list(messages)))
    return history


def convolution_error():
    """Return the relative error of a convolution's input gradient after wrapping."""
    model = torch.nn.Sequential(*(torch.nn.Conv2d(3, 3, 3, padding=1) for _ in range(2)))
    tacit.torch.Optimizer(make_optimizer(model), model, "local").end()
    images = torch.randn(4, 3, 8, 8)

    def gradient(dtype):
        x = images.to(dtype).requires_grad_()
        return torch.autograd.grad(model.to(dtype)(x).square().sum(), x)[0]

    actual, expected = gradient(torch.float32), gradient(torch.float64)
    return float((actual - expected).norm() / expected.norm())


def resumed(directory):
    """Run the same script twice, and return the step at which each run started."""
    start = []
    for _ in range(2):
        steps = []
        train(20, method="parallel", output_dir=directory, save_every=10, log_every=5, resume="auto",
              after=lambda wrapper, steps=steps: steps.append(wrapper.session.stats()["steps"]))
        start.append(steps[0])
    return start


def count_loss_reads(steps=20):
    """Return how often each method reads the loss, and how many freed gradients are still alive."""
    class Loss(float):
        def __float__(self):
            read[method] += 1
            return super().__float__()

    read, gradients = {"local": 0, "gossip-aga": 0, "parallel": 0}, []
    for method in read:
        model = make_model()
        wrapper = tacit.torch.Optimizer(make_optimizer(model), model, method, steps=steps)
        for step in range(steps):
            loss = loss_of(model, step)
            loss.backward()
            wrapper.step(loss=Loss(float(loss)))
            gradients += [weakref.ref(p.grad) for p in model.parameters()]
            wrapper.zero_grad()
        wrapper.end()
    return read, sum(reference() is not None for reference in gradients)


def overlap(method, **settings):
    """Return the model trained with overlap_backward, and the errors for modifying gradients that were already sent."""
    final = train_with_tacit(method, overlap_backward=True, **settings)
    errors, group = [], default_group()
    for modify in (lambda model: loss_of(model, 0).backward(),
                   lambda model: torch.nn.utils.clip_grad_norm_(model.parameters(), 0.01)):
        model = make_model()
        wrapper = tacit.torch.Optimizer(make_optimizer(model), model, method, overlap_backward=True, **settings)
        try:
            for step in range(2):
                loss_of(model, step).backward()
                if step:
                    modify(model)
                wrapper.step()
        except tacit.Error as error:
            errors.append(str(error))
            dist.barrier(group)  # otherwise a slower rank may report the closed session instead of its own error
            wrapper.session.close()
    return final, errors


def overlap_on_device(method):
    default_group()
    return train_with_tacit(method, state_location="device"), *overlap(method, state_location="device")


def unequal(method):
    """Return the model trained on a 1:3 split of each batch, and one trained on whole batches."""
    replica, reference = make_model(), make_model()
    plain = make_optimizer(reference, "plain")
    wrapper = tacit.torch.Optimizer(make_optimizer(replica, "plain"), replica, method, batch_size=24 if rank() else 8)
    for step in range(10):
        x, y = batch(step, 0, 32)
        part = slice(8, 32) if rank() else slice(0, 8)
        for model, optimizer, rows in ((replica, wrapper, part), (reference, plain, slice(None))):
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(model(x[rows]), y[rows]).backward()
            optimizer.step()
    wrapper.end()
    return values_of(replica), values_of(reference)


def train_elastic(method, failure, steps=300, average_every=10):
    """Let rank 1 be "killed" or "leave" at step 20. Return the first step, the model, the sizes and the warnings."""
    model = make_model(norm=True)
    with recorded_warnings() as messages:
        wrapper = tacit.torch.Optimizer(make_optimizer(model), model, method, steps=10_000)
        samples = iter(tacit.torch.Sampler(range(10**6)))
        first = step = wrapper.session.stats()["steps"]
        while step < steps or wrapper.session.generation < (2 if failure == "leave" else 3):
            if rank() == 1 and step >= 20 and failure == "leave" and wrapper.session.request_leave():
                return ["left"]
            if rank() == 1 and step == 20 and failure == "killed" and wrapper.session.generation == 1:
                os.kill(os.getpid(), signal.SIGKILL)
            next(samples)
            wrapper.zero_grad()
            loss_of(model, step).backward()
            wrapper.step()
            step += 1
            if step % average_every == 0:
                with tacit.torch.averaged(model):
                    average = values_of(model)
            time.sleep(0.005)
    wrapper.end()
    return [first, average, wrapper.session.size, tacit.torch.Sampler([]).num_replicas, messages]
