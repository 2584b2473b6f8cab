"""What the ranks of the tests do: a small network trained in several ways from the same start on the same batches."""

import os

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import tacit.torch

STEPS = 40


def rank():
    return int(os.environ.get("RANK", 0))


def network(seed=1, norm=False):
    torch.manual_seed(seed)
    torch.set_num_threads(1)
    layers = [torch.nn.Linear(10, 16), *([torch.nn.BatchNorm1d(16)] if norm else []), torch.nn.Tanh(), torch.nn.Linear(16, 3)]
    return torch.nn.Sequential(*layers)


def batch(step, node=None, size=8):
    draw = torch.Generator().manual_seed(1000 * step + (rank() if node is None else node))
    x = torch.randn(size, 10, generator=draw)
    return x, (x[:, :3] * 2).argmax(1)


def loss_of(model, step, **words):
    x, y = batch(step, **words)
    return torch.nn.functional.cross_entropy(model(x), y)


def made(model, optimizer="sgd"):
    if optimizer == "plain":
        return torch.optim.SGD(model.parameters(), lr=0.1)
    if optimizer == "adam":
        return torch.optim.Adam(model.parameters(), lr=0.01)
    return torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)


def numbers(model):
    """All of them, also where this rank has a shard."""
    whole = (p.full_tensor() if hasattr(p, "full_tensor") else p for p in model.parameters())
    return [round(float(x), 9) for p in whole for x in p.detach().flatten()]


def by_tacit(recipe="parallel", optimizer="sgd", seed=None, steps=STEPS, norm=False, **settings):
    """Where `seed` is none every rank starts with other parameters, of which those of rank 0 must win."""
    model = network(rank() + 1 if seed is None else seed, norm)
    mine = tacit.torch.Optimizer(made(model, optimizer), model, recipe, **{"steps": STEPS, **settings})
    for step in range(steps):
        mine.zero_grad()
        loss = loss_of(model, step)
        loss.backward()
        mine.step(loss=loss)
    mine.end()
    return numbers(model)


def by_trainer(recipe):
    """One that makes the optimizer's steps itself."""
    model = network(rank() + 1)
    own = made(model)
    mine = tacit.torch.Optimizer(own, model, recipe, steps=STEPS)
    for step in range(STEPS):
        own.zero_grad()
        loss = loss_of(model, step)
        loss.backward()
        own.step()
        mine.mix(loss=loss)
    mine.end()
    return numbers(model)


def group():
    """The process group that all calls of a job share."""
    if not dist.is_initialized():
        os.environ.setdefault("USE_LIBUV", "0")  # which PyTorch asks for, also where it was built without, as on Debian 13
        dist.init_process_group("gloo")
    return dist.group.WORLD


def compress(model, how):
    """PyTorch's own hooks."""
    from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
    if how == "fp16":
        model.register_comm_hook(None, default_hooks.fp16_compress_hook)
    elif how == "powersgd":
        state = powerSGD_hook.PowerSGDState(None, matrix_approximation_rank=2, start_powerSGD_iter=2, min_compression_rate=1)
        model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)


def by_ddp(optimizer="sgd", local_after=None, period=None, steps=STEPS, how=None, max_norm=None):
    """PyTorch's own: gradients averaged by DDP, or models from some step on."""
    group()
    model = DistributedDataParallel(network())
    compress(model, how)
    own = made(model, optimizer)
    if local_after is not None:
        import torch.distributed.algorithms.ddp_comm_hooks.post_localSGD_hook as post
        from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
        from torch.distributed.optim import PostLocalSGDOptimizer
        alone = [dist.new_group([one]) for one in range(dist.get_world_size())][rank()]
        model.register_comm_hook(post.PostLocalSGDState(None, alone, local_after), post.post_localSGD_hook)
        # It would average right after the warm-up; tacit does at the end of each period.
        own = PostLocalSGDOptimizer(own, PeriodicModelAverager(period, warmup_steps=local_after + period - 1))
    for step in range(steps):
        own.zero_grad()
        loss_of(model, step).backward()
        if max_norm:
            torch.nn.utils.clip_grad_norm_(model.parameters(), max_norm)
        own.step()
    return numbers(model.module)


def averages():
    """The average within `averaged`, and what was there before and after it."""
    model = network(norm=True)
    mine = tacit.torch.Optimizer(made(model), model, "local", schedule="every(100)")
    for step in range(5):
        mine.zero_grad()
        loss_of(model, step).backward()
        mine.step()
    before = numbers(model)
    own = [model[1].running_mean.tolist(), model[1].running_var.tolist()]
    with tacit.torch.averaged(model):
        average = numbers(model)
        statistics = [model[1].running_mean.tolist(), model[1].running_var.tolist()]
    after = numbers(model)
    mine.end()
    return {"before": before, "average": average, "after": after, "own": own, "statistics": statistics}


def goes_on(recipe, stop=17, **settings):
    """The same run in one piece, and in two with a state_dict between them."""
    whole = by_tacit(recipe, seed=1, steps=STEPS, **settings)
    model = network()
    mine = tacit.torch.Optimizer(made(model), model, recipe, **{"steps": STEPS, **settings})
    for step in range(STEPS):
        if step == stop:
            weights, state = model.state_dict(), mine.state_dict()
            weights = {name: value.clone() for name, value in weights.items()}
            mine.end()
            model = network(seed=7)
            mine = tacit.torch.Optimizer(made(model), model, recipe, **{"steps": STEPS, **settings})
            model.load_state_dict(weights)
            mine.load_state_dict(state)
        mine.zero_grad()
        loss = loss_of(model, step)
        loss.backward()
        mine.step(loss=loss)
    mine.end()
    return [whole, numbers(model)]


def moments(optimizer, momentum, steps=11):
    """What each optimizer remembers some steps after the models were averaged, at the end of the eighth step."""
    model = network()
    mine = tacit.torch.Optimizer(made(model, optimizer), model, "local", schedule="every(8)", momentum=momentum)
    seen = []
    for step in range(steps):
        mine.zero_grad()
        loss_of(model, step).backward()
        mine.step()
        state = mine.state[model[0].weight]
        seen.append([float(state.get("step", -1)), *(float(state[name].sum()) for name in mine._state_names)])
    mine.end()
    return seen


def companions():
    """Schedulers, closures, groups that come later, and the context manager."""
    model = network()
    head = list(model[2].parameters())
    own = torch.optim.SGD(list(model[0].parameters()), lr=0.1)
    mine = tacit.torch.Optimizer(own, model, "local", schedule="every(4)")
    schedule = torch.optim.lr_scheduler.StepLR(mine, step_size=5, gamma=0.5)
    mine.add_param_group({"params": head})

    def closure():
        mine.zero_grad()
        loss = loss_of(model, 0)
        loss.backward()
        return loss

    losses = []
    for _ in range(10):
        losses.append(float(mine.step(closure)))
        schedule.step()
    mine.end()
    rates = [group["lr"] for group in own.param_groups]
    with tacit.torch.LocalSGD(model, own, sync_every=2):
        torch.optim.lr_scheduler.StepLR(own, step_size=5)
        for step in range(4):
            own.zero_grad()
            loss_of(model, step).backward()
            own.step()
    return {"losses": losses, "rates": rates, "model": numbers(model)}


def over_a_group(recipes, steps=STEPS):
    """Every recipe over tacit's own network, and over torch.distributed on buffers that the host cannot reach."""
    ends = {}
    for recipe in recipes:
        fixed = {"schedule": "trial(steps=10, share=0, then=every(2))"} if recipe == "auto" else {}  # independent of clocks
        ends[recipe] = [by_tacit(recipe, norm=True, steps=steps, **fixed, **words) for words in ({}, {"group": group()})]
    return ends


def by_hook(recipe="parallel", steps=STEPS, buckets_mb=0.0005, stop=None, **settings):
    """DDP whose gradients travel in the words of a recipe, in several buckets; those are cut anew after the first step.
    With `stop` the hook is made anew after so many steps, and told what the one before it knew."""
    group()
    model = DistributedDataParallel(network(), bucket_cap_mb=buckets_mb)
    own = made(model)
    state = tacit.torch.Gradients(model, recipe, **settings)
    model.register_comm_hook(state, tacit.torch.hook)
    for step in range(steps):
        if step == stop:
            known, weights = state.state_dict(), model.module.state_dict()
            state.session.end()
            moved = DistributedDataParallel(network(seed=7), bucket_cap_mb=buckets_mb)
            moved.module.load_state_dict(weights)
            own, before = made(moved), own
            own.load_state_dict(before.state_dict())
            model = moved
            state = tacit.torch.Gradients(model, recipe, **settings)
            state.load_state_dict(known)
            model.register_comm_hook(state, tacit.torch.hook)
        own.zero_grad()
        loss_of(model, step).backward()
        own.step()
    state.session.end()
    return numbers(model.module)


def by_hook_gossip():
    """What a hook says to a recipe that is none for it."""
    try:
        tacit.torch.Gradients(network(), "gossip")
    except tacit.Error as error:
        return str(error)
    return "none"


def loss_after(way, **words):
    """Of the model that `way` ends with, on batches that nobody has seen."""
    values = globals()[way](**words)
    model = network()
    with torch.no_grad():
        torch.nn.utils.vector_to_parameters(torch.tensor(values), model.parameters())
        return sum(float(loss_of(model, 10_000 + k, node=0, size=64)) for k in range(20)) / 20
