"""What goes wrong on the ranks of the tests, or differs between them."""

import math
import os
import pathlib
import signal
import threading
import time
import warnings
import weakref

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import tacit.torch
from training import STEPS, batch, by_tacit, goes_on, group, loss_of, made, network, numbers, rank


def uneven(recipes):
    """Rank r has r batches more than rank 0."""
    return {recipe: by_tacit(recipe, steps=10 + rank()) for recipe in recipes}


def moved():
    """A model that a framework brings elsewhere once its optimizer has been wrapped, running statistics and all."""
    model = network(norm=True)
    mine = tacit.torch.Optimizer(made(model), model, "local", schedule="every(100)")
    for step in range(4):
        for module in model.modules():
            module._apply(lambda tensor: tensor.clone())
        mine.zero_grad()
        loss_of(model, step).backward()
        mine.step()
    own = model[1].running_mean.tolist()
    with tacit.torch.averaged(model):
        average = model[1].running_mean.tolist()
    mine.end()
    return [own, average]


def thawing():
    """Layers that are not trained are those of rank 0, too; what moves in memory is found again."""
    model = network(seed=rank() + 1)
    model[0].requires_grad_(False)
    mine = tacit.torch.Optimizer(torch.optim.SGD(model[2].parameters(), lr=0.1), model, "local", schedule="every(2)")
    for step in range(4):
        model[2].weight.data = model[2].weight.data.clone()
        mine.load_state_dict(mine.state_dict())
        with tacit.torch.averaged(model):
            model[2].weight.data = model[2].weight.data.clone()
        mine.zero_grad()
        loss_of(model, step).backward()
        mine.step()
    mine.end()
    return numbers(model)


def frozen():
    """A layer that has no gradient on some ranks belongs to the model all the same."""
    model = network(seed=rank() + 1)
    mine = tacit.torch.Optimizer(made(model), model, "local", schedule="every(2)")
    for step in range(4):
        mine.zero_grad()
        hidden = model[1](model[0](batch(step)[0]))
        (model[2](hidden) if rank() == 0 else hidden).square().mean().backward()
        mine.step()
    mine.end()
    return numbers(model)


def overflow(recipe, **settings):
    """As GradScaler calls an optimizer that wants to hear of every step: on rank 1 a gradient overflows
    twice."""
    model = network()
    mine = tacit.torch.Optimizer(made(model), model, recipe, **settings)
    for step in range(STEPS):
        mine.zero_grad()
        (1024 * loss_of(model, step)).backward()
        overflows = rank() == 1 and step in (3, 20)
        if overflows:
            model[0].weight.grad.fill_(float("inf"))
        mine.grad_scale, mine.found_inf = torch.tensor(1024.0), torch.tensor(float(overflows))
        mine.step()
    trained_so_far = numbers(model)
    mine.end()
    return trained_so_far


def complaint(case):
    """What a mistake is answered with."""
    model = network()
    try:
        if case == "no length":
            tacit.torch.Optimizer(made(model), model, "gossip-aga")
        elif case == "no loss":
            mine = tacit.torch.Optimizer(made(model), model, "gossip-aga", steps=100)
            loss_of(model, 0).backward()
            mine.step()
        elif case == "no model":
            mine = tacit.torch.Optimizer(made(model), model, "parallel")
            with tacit.torch.averaged(mine):
                pass
        elif case == "sparse":
            model = torch.nn.Embedding(5, 2, sparse=True)
            mine = tacit.torch.Optimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, "parallel")
            model(torch.tensor([1])).sum().backward()
            mine.step()
        elif case == "thawed":
            model[0].weight.requires_grad = False
            mine = tacit.torch.Optimizer(torch.optim.SGD(model[2].parameters(), lr=0.1), model, "parallel")
            mine.add_param_group({"params": [model[0].weight.requires_grad_()]})
        elif case == "closed":
            mine = tacit.torch.Optimizer(made(model), model, "parallel")
            mine.session.close()
            mine.state_dict()
        elif case == "other types":
            tacit.torch.Optimizer(made(model), model.double() if rank() == 1 else model, "local")
        elif case == "other shapes":
            if rank() == 1:
                model = torch.nn.Sequential(torch.nn.Linear(10, 17), torch.nn.Tanh(), torch.nn.Linear(17, 3))
            tacit.torch.Optimizer(made(model), model, "local")
        elif case == "gone":
            mine = tacit.torch.Optimizer(made(model), model, "parallel")
            if rank() == 1:
                mine.session.close()
                return "gone"
            loss_of(model, 0).backward()
            mine.step()
    except tacit.Error as error:
        return str(error)
    return "none"


def interrupted():
    """Ctrl-C on rank 0 while it waits for rank 1, which takes a rest: what each of them hears, and after how long."""
    model = network()
    mine = tacit.torch.Optimizer(made(model), model, "parallel")
    began = time.monotonic()
    if rank() == 0:
        threading.Timer(0.5, signal.raise_signal, [signal.SIGINT]).start()
    else:
        time.sleep(1.5)
    try:
        loss_of(model, 0).backward()
        mine.step()
    except (KeyboardInterrupt, tacit.Error) as error:
        mine.session.close()
        return [type(error).__name__, str(error), time.monotonic() - began]
    return ["nothing", "", 0]


def trained(steps=STEPS, model=None, optimizer=None, after=lambda step: None, **settings):
    """A model after so many steps on batches that differ between ranks."""
    model = model or network()
    mine = tacit.torch.Optimizer(optimizer or made(model), model, **{"steps": steps, **settings})
    for step in range(steps):
        mine.zero_grad()
        loss = loss_of(model, step)
        loss.backward()
        mine.step(loss=loss)
        after(mine)
    mine.end()
    return numbers(model)


def annealed(recipes, steps=70):
    """The rate begins at 0, falls to 0 after each ten steps, stays there for one, and is at its height again."""
    ends = {}
    for recipe in recipes:
        model = network()
        own = torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.9)
        cosine = torch.optim.lr_scheduler.LambdaLR(own, lambda step: 0 if step == 0 else (1 + math.cos(math.pi * (step % 11) / 10)) / 2)
        ends[recipe] = trained(steps, model, own, lambda _: cosine.step(), recipe=recipe)
    return ends


def still(recipe):
    """What a rate of 0 makes of a model, by the hook of DDP."""
    group()
    model = DistributedDataParallel(network())
    state = tacit.torch.Gradients(model, recipe)
    state.rate = 0
    model.register_comm_hook(state, tacit.torch.hook)
    own = torch.optim.SGD(model.parameters(), lr=0)
    for step in range(3):
        loss_of(model, step).backward()
        own.step()
    state.session.end()
    return [numbers(model.module), numbers(network())]


def in_bfloat16(recipe):
    """A model of float32 in a program whose default is another type: over tacit's own network, and over a group."""
    ends = []
    for words in ({}, {"group": group()}):
        model = network()
        torch.set_default_dtype(torch.bfloat16)
        try:
            data = [(x.float(), y) for x, y in map(batch, range(STEPS))]
            mine = tacit.torch.Optimizer(made(model), model, recipe, steps=STEPS, **words)
            for x, y in data:
                mine.zero_grad()
                torch.nn.functional.cross_entropy(model(x), y).backward()
                mine.step()
            mine.end()
        finally:
            torch.set_default_dtype(torch.float32)
        ends.append(numbers(model))
    return ends


def saving(recipe, savers, **settings):
    """Some ranks take their state after every step, in a loop that has a collective of its own."""
    def after(mine):
        if rank() in savers:
            mine.state_dict()
        dist.all_reduce(torch.ones(1))
    return trained(recipe=recipe, group=group(), after=after, **settings)


def goes_on_over_a_group(recipe, **settings):
    return goes_on(recipe, group=group(), **settings)


def warned():
    """What a program is warned of, and where."""
    with warnings.catch_warnings(record=True) as heard:
        warnings.simplefilter("always")
        mine = tacit.torch.Optimizer(made(model := network()), model, "local", schedule="never")
        mine.end()
    return [[one.category.__name__, str(one.message), pathlib.Path(one.filename).name] for one in heard] + [mine.session.news()["warnings"]]


def unsaved(folder):
    """What a program has been warned of after each step, where checkpoints find no place."""
    pathlib.Path(folder, "checkpoints").write_text("no folder")
    known = []
    with warnings.catch_warnings(record=True) as heard:
        warnings.simplefilter("always")
        trained(20, recipe="local", folder=folder, save=10, after=lambda _: known.append([str(one.message) for one in heard]))
    return known


def convolved():
    """How far the gradient of images is off in a model that was wrapped and whose channels do not fill a vector."""
    model = torch.nn.Sequential(*(torch.nn.Conv2d(3, 3, 3, padding=1) for _ in range(2)))
    tacit.torch.Optimizer(made(model), model, "local").end()
    images = torch.randn(4, 3, 8, 8)

    def gradient(kind):
        x = images.to(kind).requires_grad_()
        return torch.autograd.grad(model.to(kind)(x).square().sum(), x)[0]

    found, right = gradient(torch.float32), gradient(torch.float64)
    return float((found - right).norm() / right.norm())


def resumed(folder):
    """The same script twice, as where a job is started again: the step that each began at, as it is told."""
    began = []
    for _ in range(2):
        heard = []
        trained(20, recipe="parallel", folder=folder, save=10, sample=5, resume="auto",
                after=lambda mine: heard.append(mine.session.news()["steps"]))
        began.append(heard[0])
    return began


def left_alone(steps=20):
    """How often losses are read, and how many gradients live on that the program has let go."""
    class Loss(float):
        def __float__(self):
            read[recipe] += 1
            return super().__float__()

    read, gradients = {"local": 0, "gossip-aga": 0, "parallel": 0}, []
    for recipe in read:
        model = network()
        mine = tacit.torch.Optimizer(made(model), model, recipe, steps=steps)
        for step in range(steps):
            loss = loss_of(model, step)
            loss.backward()
            mine.step(loss=Loss(float(loss)))
            gradients += [weakref.ref(p.grad) for p in model.parameters()]
            mine.zero_grad()
        mine.end()
    return read, sum(one() is not None for one in gradients)


def early(recipe):
    """Where gradients leave during the backward pass, and what scripts are told that touch them again."""
    end = by_tacit(recipe, early=True)
    told = []
    for touch in (lambda model: loss_of(model, 0).backward(), lambda model: torch.nn.utils.clip_grad_norm_(model.parameters(), 0.01)):
        model = network()
        mine = tacit.torch.Optimizer(made(model), model, recipe, early=True)
        try:
            for step in range(2):
                loss_of(model, step).backward()
                touch(model) if step else None
                mine.step()
        except tacit.Error as error:
            told.append(str(error))
            mine.session.close()
    return end, told


def unequal(recipe):
    """Rank 0 learns from a quarter of each batch, rank 1 from the rest; and one process from all of it."""
    mine, alone = network(), network()
    own, theirs = made(alone, "plain"), tacit.torch.Optimizer(made(mine, "plain"), mine, recipe, batch=24 if rank() else 8)
    for step in range(10):
        x, y = batch(step, 0, 32)
        part = slice(8, 32) if rank() else slice(0, 8)
        for model, optimizer, which in ((mine, theirs, part), (alone, own, slice(None))):
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(model(x[which]), y[which]).backward()
            optimizer.step()
    theirs.end()
    return numbers(mine), numbers(alone)


def surviving(recipe, loss="", steps=300):
    """Rank 1 is lost, or leaves, after its first steps; what the others end with, who they are, and what they were told."""
    model = network(norm=True)
    with warnings.catch_warnings(record=True) as heard:
        warnings.simplefilter("always")
        mine = tacit.torch.Optimizer(made(model), model, recipe, steps=10_000)
        samples = iter(tacit.torch.Sampler(range(10**6)))
        first = step = mine.session.news()["steps"]
        while step < steps or (loss and mine.session.generation < (2 if loss == "leaves" else 3)):
            if rank() == 1 and step >= 20 and loss == "leaves" and mine.session.leave():
                return ["left"]
            if rank() == 1 and step == 20 and loss == "killed" and mine.session.generation == 1:
                os.kill(os.getpid(), signal.SIGKILL)
            next(samples)
            mine.zero_grad()
            loss_of(model, step).backward()
            mine.step()
            step += 1
            if step % 10 == 0:
                with tacit.torch.averaged(model):
                    average = numbers(model)
            time.sleep(0.005)
    mine.end()
    return [first, average, mine.session.size, tacit.torch.Sampler([]).ranks, [str(one.message) for one in heard]]
