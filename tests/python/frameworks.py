"""How other code meets the wrapper on the ranks of the tests: models that it has wrapped, checkpoints as it writes them, hooks."""

import contextlib
import copy
import os
import warnings
from unittest import mock

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import tacit.torch
from training import STEPS, batch, by_tacit, group, loss_of, made, network, numbers, rank

torch.set_num_threads(1)  # a forked rank has none of its parent's


def train(model, mine, steps, first=0, node=None):
    for step in range(first, first + steps):
        mine.zero_grad()
        loss = loss_of(model, step, node=node)
        loss.backward()
        mine.step(loss=loss)


def within_ddp(recipes, first):
    """A model that DistributedDataParallel is put around, before the optimizer is wrapped or after it, and the plain one."""
    ends = {}
    for recipe in recipes:
        group()
        model = network()
        around = DistributedDataParallel(model) if first else model
        mine = tacit.torch.Optimizer(made(model), around, recipe, steps=STEPS)
        train(around if first else DistributedDataParallel(model), mine, STEPS)
        with tacit.torch.averaged(around):
            pass
        mine.end()
        ends[recipe] = [numbers(model), by_tacit(recipe, seed=1)]
    return ends


def compiled(recipe):
    """A model as one graph, the same within DistributedDataParallel, and the plain one."""
    group()
    ends = [by_tacit(recipe, seed=1)]
    for around in (lambda model: model, DistributedDataParallel):
        model = network()
        mine = tacit.torch.Optimizer(made(model), model, recipe, steps=STEPS)
        train(around(torch.compile(model, backend="eager", fullgraph=True)), mine, STEPS)
        mine.end()
        ends.append(numbers(model))
    return ends


def from_rank_0(recipes, stop=11):
    """All ranks go on from what rank 0 has saved, as under frameworks that save there alone: the models after that, and some
    steps later."""
    ends = {}
    for recipe in recipes:
        model = network()
        mine = tacit.torch.Optimizer(made(model), model, recipe, steps=STEPS)
        train(model, mine, stop)
        saved = [{"model": model.state_dict(), "optimizer": mine.state_dict()}]
        dist.broadcast_object_list(saved, 0, group())
        mine.end()
        model = network(seed=7)
        mine = tacit.torch.Optimizer(made(model), model, recipe, steps=STEPS)
        model.load_state_dict(saved[0]["model"])
        mine.load_state_dict(saved[0]["optimizer"])
        loaded = numbers(model)
        train(model, mine, STEPS - stop, stop)
        with tacit.torch.averaged(model), torch.no_grad():
            loss = sum(float(loss_of(model, 10_000 + k, node=0, size=64)) for k in range(10)) / 10
        mine.end()
        ends[recipe] = [loaded, numbers(model), loss]
    return ends


def cut(model, over=("shard",)):
    """Four ranks have two replicas, each in two shards."""
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard
    group()
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))[over]
    for part in (model[0], model):
        fully_shard(part, mesh=mesh)
    return model


def in_shards(recipes, optimizer="sgd"):
    ends = {}
    for recipe in recipes:
        model = cut(network(rank() // 2 + 1))
        mine = tacit.torch.Optimizer(made(model, optimizer), model, recipe, steps=STEPS)
        train(model, mine, 11, node=rank() // 2)
        with torch.no_grad():  # a look leaves layers gathered
            model(torch.ones(1, 10))
            with tacit.torch.averaged(model):
                model(torch.ones(1, 10))
        train(model, mine, STEPS - 11, 11, node=rank() // 2)
        mine.end()
        ends[recipe] = numbers(model)
    return ends


def in_replicated_shards():
    """What is said where PyTorch averages over the replicas."""
    model = cut(network(), ("replicate", "shard"))
    try:
        tacit.torch.Optimizer(made(model), model, "local")
    except tacit.Error as error:
        return str(error)
    return "nothing"


def by_distributed_checkpoint(recipe, folder, optimizer="adam", stop=11, shards=False):
    """A run in one piece, and one in two that torch.distributed.checkpoint has kept in between."""
    import torch.distributed.checkpoint as checkpoint
    from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
    group()
    whole = in_shards([recipe], optimizer)[recipe] if shards else by_tacit(recipe, optimizer, seed=1)
    ends = []
    for seed, first, last in ((1, 0, stop), (7, stop, STEPS)):
        model = cut(network(seed)) if shards else network(seed)
        mine = tacit.torch.Optimizer(made(model, optimizer), model, recipe, steps=STEPS)
        if first:
            weights, state = get_state_dict(model, mine)
            kept = {"model": weights, "optimizer": state}
            checkpoint.load(kept, checkpoint_id=folder)
            set_state_dict(model, mine, model_state_dict=kept["model"], optim_state_dict=kept["optimizer"])
            ends.append(numbers(model))
        train(model, mine, last - first, first, rank() // 2 if shards else None)
        if not first:
            weights, state = get_state_dict(model, mine)
            checkpoint.save({"model": weights, "optimizer": state}, checkpoint_id=folder)
            ends.append(numbers(model))
        mine.end()
    return [whole, numbers(model), *ends]


def costs(recipes, guard):
    """Over a group: PyTorch's operations in a step and how often they pass over the model, but for messages and the optimizer; and
    numbers that stay on the device beside each parameter."""
    from torch.utils._python_dispatch import TorchDispatchMode
    from torch.utils._pytree import tree_leaves
    from tacit import group as over_group
    counted, memories = [], []

    class Counting(TorchDispatchMode):
        def __torch_dispatch__(self, function, types, arguments=(), words=None):
            out = function(*arguments, **(words or {}))
            if function.namespace != "c10d":
                counted.append(sum(one.numel() for one in tree_leaves((arguments, words, out)) if isinstance(one, torch.Tensor)))
            return out

    class Kept(over_group.Memory):
        def __init__(self, device):
            super().__init__(device)
            memories.append(self)

    found = {}
    for recipe in recipes:
        model = torch.nn.ParameterList([torch.nn.Parameter(torch.ones(100, 100)) for _ in range(30)])
        size = sum(p.numel() for p in model)
        with mock.patch.object(contextlib, "nullcontext", Counting), mock.patch.object(over_group, "Memory", Kept):
            mine = tacit.torch.Optimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, recipe, group=group(), steps=STEPS,
                                         guard=guard)
        assert len({p.untyped_storage().data_ptr() for p in model}) == len(model), "savers would leave some out"
        steps = []
        for _ in range(STEPS):
            for p in model:
                p.grad = torch.ones_like(p)
            counted.clear()
            mine.step(loss=1)
            steps.append((len(counted), sum(counted) / size))
        held = sum(one.numel() for one in memories[-1]._made.values()) / size - 1  # the model itself lies there
        mine.end()
        found[recipe] = [sorted(steps)[len(steps) // 2], held]
    return found


def with_buffers():
    """What belongs to a model and is not trained, as directions that were drawn."""
    model = network()
    model.register_buffer("drawn", torch.full((3,), float(rank())))
    mine = tacit.torch.Optimizer(made(model), model, "local")
    mine.end()
    return model.drawn.tolist()


def taken_down():
    """The process group goes before the program's end, as PyTorch asks for."""
    model = network()
    mine = tacit.torch.Optimizer(made(model), model, "gossip-pga", group=group())
    other = dist.new_group()
    train(model, mine, 10)
    dist.destroy_process_group(other)
    train(model, mine, 10, 10)
    dist.destroy_process_group()
    return mine.session.news()["ending"]


def two_at_once():
    """Two models that train in turn, as those of a GAN, and each for itself."""
    models = network(1), network(2)
    mine = [tacit.torch.Optimizer(made(model), model, "gossip-pga") for model in models]
    for step in range(STEPS):
        for model, own in zip(models, mine):
            train(model, own, 1, step)
    for own in mine:
        own.end()
    return [list(map(numbers, models)), [by_tacit("gossip-pga", seed=seed) for seed in (1, 2)]]


def started_by_hand():
    """The variables of PyTorch without a launcher, and a process group of the program's own that they belong to."""
    for name in ("TACIT_LAUNCH", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "TORCHELASTIC_RUN_ID"):
        os.environ.pop(name, None)
    group()
    return by_tacit("parallel", steps=3)


class Moody(torch.optim.SGD):
    """Has a method of its own, as schedule-free optimizers do."""

    mood = None

    def train(self):
        self.mood = "train"


def attributes():
    """What loggers and others do with an optimizer."""
    model, seen = network(), []
    mine = tacit.torch.Optimizer(Moody(model.parameters(), lr=0.1), model, "local")
    mine.register_step_post_hook(lambda *_: seen.append("stepped"))
    mine.train()
    twin = copy.copy(mine)
    train(model, mine, 3)
    mine.end()
    return [seen, mine.mood, twin.param_groups is mine.param_groups, mine._step_supports_amp_scaling]


def scaled(recipe):
    """With PyTorch's own GradScaler, for which one gradient overflows on rank 1."""
    model = network()
    mine = tacit.torch.Optimizer(made(model), model, recipe)
    scaler = torch.amp.GradScaler("cpu", init_scale=1024.0)
    for step in range(STEPS):
        mine.zero_grad()
        scaler.scale(loss_of(model, step)).backward()
        if rank() == 1 and step == 5:
            model[0].weight.grad.fill_(float("inf"))
        if step % 2:
            scaler.unscale_(mine)
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        scaler.step(mine)
        scaler.update()
    mine.end()
    return numbers(model)


class Adapted(torch.nn.Module):
    """A small layer beside a large one that is not trained, perhaps in 8 bits."""

    def __init__(self, kind):
        super().__init__()
        torch.manual_seed(5)
        base = torch.zeros(10001).to(kind)[1:].view(1000, 10)  # somewhere in a larger piece of memory, as where a file is mapped
        self.base = torch.nn.Parameter(base.copy_(40 * torch.randn(1000, 10)), requires_grad=False)
        self.small = torch.nn.Linear(10, 3)

    def forward(self, x):
        return self.small(x + self.base[:len(x)].to(x.dtype) / 40)


def beside_a_base(kind, differs=None):
    """How many bytes a rank sends to train it, and whether all have the base of rank 0 then."""
    sent, batched = [], dist.batch_isend_irecv

    def counted(calls):
        sent.extend(call.tensor.numel() * call.tensor.element_size() for call in calls if call.op is dist.isend)
        return batched(calls)

    group()
    dist.batch_isend_irecv = counted
    try:
        model = Adapted(getattr(torch, kind))
        if differs == rank():
            model.base.data[999, 9] += 1
        mine = tacit.torch.Optimizer(torch.optim.SGD(model.small.parameters(), lr=0.1), model, "local", group=group())
        train(model, mine, 4)
        mine.end()
    except tacit.Error as error:
        return str(error)
    finally:
        dist.batch_isend_irecv = batched
    return [sum(sent), float(model.base.double().sum())]


def channels_last(recipe):
    """Convolutions whose numbers lie in another order, and such in the usual one."""
    ends = []
    for layout in (torch.channels_last, torch.contiguous_format):
        torch.manual_seed(1)
        model = torch.nn.Sequential(torch.nn.Conv2d(2, 4, 3), torch.nn.Flatten(), torch.nn.Linear(16, 3)).to(memory_format=layout)
        mine = tacit.torch.Optimizer(made(model), model, recipe)
        for step in range(10):
            mine.zero_grad()
            x, y = batch(step, size=32)
            x = x[:, :8].reshape(-1, 2, 2, 2).repeat(1, 1, 2, 2)
            torch.nn.functional.cross_entropy(model(x), y).backward()
            mine.step()
        mine.end()
        ends.append(numbers(model))
    return ends


def warned_of_batches(same, tells_loss):
    """What ranks are told whose data are the same, or are not."""
    model = network()
    mine = tacit.torch.Optimizer(made(model), model, "local")
    with warnings.catch_warnings(record=True) as heard:
        warnings.simplefilter("always")
        for step in range(12):
            mine.zero_grad()
            loss = loss_of(model, step, node=0 if same else None)
            loss.backward()
            mine.step(**({"loss": loss} if tells_loss else {}))
    mine.end()
    return [str(one.message) for one in heard]
