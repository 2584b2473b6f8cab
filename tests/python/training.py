"""Shared helpers, and rank functions that train one small model on the same batches in different
ways.
"""

import contextlib
import dataclasses
import io
import logging
import os
import warnings

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import devices
import tacit.torch
from tacit.integrations.ddp import HookState, comm_hook

STEPS = 40
RECIPE_KEYS = {field.name for field in dataclasses.fields(tacit.Recipe)}


def rank():
    return int(os.environ.get("RANK", 0))


def make_site(model, optimizer, method, **settings):
    """Make this process a site of a backend.

    `settings` may include recipe keys, because arguments reach the ranks as JSON.
    """
    keys = {key: settings.pop(key) for key in RECIPE_KEYS & set(settings)}
    return tacit.torch.Site(
        model,
        optimizer,
        tacit.Recipe(method, **keys),
        **{"backend": "tcp", "batch_size": 8, **settings},
    )


@contextlib.contextmanager
def recorded_warnings():
    """Yield a list that collects the warnings of tacit and Python."""
    messages, logger, handler = [], logging.getLogger("tacit"), logging.Handler(logging.WARNING)
    handler.emit = lambda record: messages.append(record.getMessage().removeprefix("tacit: "))
    logger.addHandler(handler)
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("always")
            warnings.showwarning = lambda message, *_: messages.append(str(message))
            yield messages
    finally:
        logger.removeHandler(handler)


def make_model(seed=1, norm=False):
    torch.manual_seed(seed)
    torch.set_num_threads(1)
    layers = [
        torch.nn.Linear(10, 16),
        *([torch.nn.BatchNorm1d(16)] if norm else []),
        torch.nn.Tanh(),
        torch.nn.Linear(16, 3),
    ]
    return torch.nn.Sequential(*layers).to(devices.current)


def batch(step, rank_of_data=None, size=8):
    generator = torch.Generator().manual_seed(
        1000 * step + (rank() if rank_of_data is None else rank_of_data)
    )
    x = torch.randn(size, 10, generator=generator)
    return x, (x[:, :3] * 2).argmax(1)


def loss_of(model, step, **kwargs):
    x, y = batch(step, **kwargs)
    return torch.nn.functional.cross_entropy(model(x.to(devices.current)), y.to(devices.current))


def make_optimizer(model, optimizer="sgd"):
    if optimizer == "plain":
        return torch.optim.SGD(model.parameters(), lr=0.1)
    if optimizer == "adam":
        return torch.optim.Adam(model.parameters(), lr=0.01)
    return torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)


def values_of(model):
    """Return all parameter values, gathering shards if necessary."""
    full = (p.full_tensor() if hasattr(p, "full_tensor") else p for p in model.parameters())
    return [round(float(x), 9) for p in full for x in p.detach().flatten().tolist()]


class Run:
    """A model, an optimizer and their site, which resume from any `checkpoint`."""

    def __init__(self, method, model=None, optimizer="sgd", checkpoint=None, **settings):
        self.model = make_model() if model is None else model
        self.optimizer = (
            make_optimizer(self.model, optimizer) if isinstance(optimizer, str) else optimizer
        )
        if checkpoint:
            self.model.load_state_dict(checkpoint["model"])
            self.optimizer.load_state_dict(checkpoint["optimizer"])
        self.site = make_site(
            self.model, self.optimizer, method, state=checkpoint and checkpoint["site"], **settings
        )

    def train(self, steps, forward=None):
        for _ in range(steps):
            self.optimizer.zero_grad()
            self.loss = loss_of(forward or self.model, self.site.step)
            self.loss.backward()
            self.site.report_loss(self.loss)
            self.optimizer.step()
        return self

    def checkpoint(self):
        with self.site.shared_model():
            torch.save(
                {name: getattr(self, name).state_dict() for name in ("model", "optimizer", "site")},
                file := io.BytesIO(),
            )
        return torch.load(io.BytesIO(file.getvalue()))

    def end(self):
        """Return the final parameters."""
        self.site.end()
        return values_of(self.model)


def train_with_tacit(
    method="parallel", optimizer="sgd", seed=None, steps=STEPS, norm=False, **settings
):
    """Return the final parameters.

    Without a seed, each rank starts from different ones, and rank 0's must win.
    """
    model = make_model(rank() + 1 if seed is None else seed, norm)
    return Run(method, model, optimizer, steps=max(steps, STEPS), **settings).train(steps).end()


def default_group():
    """Return the default process group, creating it on first use."""
    if not dist.is_initialized():
        os.environ.setdefault("USE_LIBUV", "0")  # Debian 13's PyTorch is built without libuv
        dist.init_process_group("gloo")
    return dist.group.WORLD


def compress(model, hook):
    """Register one of PyTorch's communication hooks."""
    from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook

    if hook == "fp16":
        model.register_comm_hook(None, default_hooks.fp16_compress_hook)
    elif hook == "powersgd":
        state = powerSGD_hook.PowerSGDState(
            None, matrix_approximation_rank=2, start_powerSGD_iter=2, min_compression_rate=1
        )
        model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)


def train_with_ddp(
    optimizer="sgd", local_after=None, period=None, steps=STEPS, hook=None, max_norm=None
):
    """Train with DDP, switching to PyTorch's post-local SGD after `local_after` steps."""
    default_group()
    model = DistributedDataParallel(make_model())
    compress(model, hook)
    inner = make_optimizer(model, optimizer)
    if local_after is not None:
        import torch.distributed.algorithms.ddp_comm_hooks.post_localSGD_hook as post
        from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
        from torch.distributed.optim import PostLocalSGDOptimizer

        own_group = [dist.new_group([k]) for k in range(dist.get_world_size())][rank()]
        model.register_comm_hook(
            post.PostLocalSGDState(None, own_group, local_after), post.post_localSGD_hook
        )
        # By default it averages right after the warm-up, whereas tacit averages at the end of each
        # period.
        inner = PostLocalSGDOptimizer(
            inner, PeriodicModelAverager(period, warmup_steps=local_after + period - 1)
        )
    for step in range(steps):
        inner.zero_grad()
        loss_of(model, step).backward()
        if max_norm:
            torch.nn.utils.clip_grad_norm_(model.parameters(), max_norm)
        inner.step()
    return values_of(model.module)


def averages():
    """Return the model before, inside and after `shared_model`."""
    run = Run(tacit.LocalSGD(period=100), model := make_model(norm=True)).train(5)
    before = values_of(model)
    local = [model[1].running_mean.tolist(), model[1].running_var.tolist()]
    with run.site.shared_model():
        average = values_of(model)
        statistics = [model[1].running_mean.tolist(), model[1].running_var.tolist()]
    after = values_of(model)
    run.end()
    return {
        "before": before,
        "average": average,
        "after": after,
        "local": local,
        "statistics": statistics,
    }


def resume(method, stop=17, **settings):
    """Return the final models of an uninterrupted run and of one that resumes from a checkpoint."""
    full = train_with_tacit(method, seed=1, **settings)
    run = Run(method, steps=STEPS, **settings).train(stop)
    checkpoint = run.checkpoint()
    run.end()
    return full, Run(
        method, make_model(seed=7), checkpoint=checkpoint, steps=STEPS, **settings
    ).train(STEPS - stop).end()


def moments(optimizer, policy, steps=11):
    """Return the optimizer's step count and moments after each step.

    Step 8 ends with an average.
    """
    run, history = Run(tacit.LocalSGD(period=8), optimizer=optimizer, optimizer_state=policy), []
    for _ in range(steps):
        state = run.train(1).optimizer.state[run.model[0].weight]
        history.append(
            [
                float(state.get("step", -1)),
                *(float(state[name].sum()) for name in state if name != "step"),
            ]
        )
    run.end()
    return history


def use_optimizer_features():
    """Use a scheduler, a closure and add_param_group."""

    def closure():
        optimizer.zero_grad()
        loss = loss_of(model, 0)
        loss.backward()
        return loss

    model, losses = make_model(), []
    optimizer = torch.optim.SGD(model[0].parameters(), lr=0.1)
    with make_site(model, optimizer, "gossip-aga", steps=10):
        schedule = torch.optim.lr_scheduler.StepLR(optimizer, step_size=5, gamma=0.5)
        optimizer.add_param_group({"params": model[2].parameters()})
        for _ in range(10):
            losses.append(optimizer.step(closure).item())
            schedule.step()
    return {
        "losses": losses,
        "lrs": [group["lr"] for group in optimizer.param_groups],
        "model": values_of(model),
    }


def train_over_tcp_and_group(methods, steps=STEPS):
    results = {}
    for method in methods:
        fixed = {"schedule": "every(2)"} if method == "auto" else {}  # independent of clocks
        results[method] = [
            train_with_tacit(method, norm=True, steps=steps, backend=name, **fixed)
            for name in ("tcp", "torch")
        ]
    return results


def train_with_hook(method="parallel", steps=STEPS, stop=None, tcp=False):
    """Train with DDP and comm_hook, in several buckets that DDP rebuilds after the first step.

    After `stop` steps, resume with a new hook from the old one's state.
    """
    default_group()
    buckets_mb = 0.0005
    model = DistributedDataParallel(make_model(), bucket_cap_mb=buckets_mb)
    inner = make_optimizer(model)
    state = HookState(model, tacit.Session(method) if tcp else method)
    model.register_comm_hook(state, comm_hook)
    for step in range(steps):
        if step == stop:
            saved, weights = state.state_dict(), model.module.state_dict()
            state.session.end()
            resumed = DistributedDataParallel(make_model(seed=7), bucket_cap_mb=buckets_mb)
            resumed.module.load_state_dict(weights)
            inner, before = make_optimizer(resumed), inner
            inner.load_state_dict(before.state_dict())
            model = resumed
            state = HookState(model, method)
            state.load_state_dict(saved)
            model.register_comm_hook(state, comm_hook)
        inner.zero_grad()
        loss_of(model, step).backward()
        inner.step()
    state.session.end()
    return values_of(model.module)


def hook_with_gossip():
    """Return the error for a method that the hook does not support."""
    default_group()
    try:
        HookState(make_model(), "gossip")
    except tacit.Error as error:
        return str(error)
    return "none"


def held_out_loss(function, **kwargs):
    """Return the held-out loss of the model that the named function trains."""
    values = globals()[function](**kwargs)
    model = make_model()
    with torch.no_grad():
        torch.nn.utils.vector_to_parameters(torch.tensor(values), model.parameters())
        return (
            sum(float(loss_of(model, 10_000 + k, rank_of_data=0, size=64)) for k in range(20)) / 20
        )
