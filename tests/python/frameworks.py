"""Rank functions that combine the wrapper with DDP, FSDP, torch.compile, checkpoints and GradScaler."""

import copy
import math
import os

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
    train_with_tacit,
    values_of,
    wrap,
)

torch.set_num_threads(1)  # a forked rank does not inherit its parent's thread pool


def train(model, wrapper, steps, first=0, rank_of_data=None):
    for step in range(first, first + steps):
        wrapper.zero_grad()
        loss = loss_of(model, step, rank_of_data=rank_of_data)
        loss.backward()
        wrapper.step(loss=loss)


def train_inside_ddp(methods, first):
    """Return the models trained with and without DDP, which is built before the wrapper if `first`."""
    results = {}
    for method in methods:
        default_group()
        model = make_model()
        outer = DistributedDataParallel(model) if first else model
        wrapper = tacit.torch.Optimizer(make_optimizer(model), outer, method, steps=STEPS)
        train(outer if first else DistributedDataParallel(model), wrapper, STEPS)
        with tacit.torch.averaged(outer):
            pass
        wrapper.end()
        results[method] = [values_of(model), train_with_tacit(method, seed=1)]
    return results


def compiled(method):
    """Return the models trained eagerly, compiled as one graph, and compiled inside DDP."""
    default_group()
    results = [train_with_tacit(method, seed=1)]
    for outer in (lambda model: model, DistributedDataParallel):
        model = make_model()
        wrapper = tacit.torch.Optimizer(make_optimizer(model), model, method, steps=STEPS)
        train(outer(torch.compile(model, backend="eager", fullgraph=True)), wrapper, STEPS)
        wrapper.end()
        results.append(values_of(model))
    return results


def resume_from_rank_0(methods, stop=11):
    """Resume all ranks from rank 0's checkpoint. Return the loaded model, the final model and its loss."""
    results = {}
    for method in methods:
        model = make_model()
        wrapper = tacit.torch.Optimizer(make_optimizer(model), model, method, steps=STEPS, backend="tcp")
        train(model, wrapper, stop)
        saved = [{"model": model.state_dict(), "optimizer": wrapper.state_dict()}]
        dist.broadcast_object_list(saved, 0, default_group())
        wrapper.end()
        model = make_model(seed=7)
        wrapper = tacit.torch.Optimizer(make_optimizer(model), model, method, steps=STEPS, backend="tcp")
        model.load_state_dict(saved[0]["model"])
        wrapper.load_state_dict(saved[0]["optimizer"])
        loaded = values_of(model)
        train(model, wrapper, STEPS - stop, stop)
        with tacit.torch.averaged(model), torch.no_grad():
            loss = sum(float(loss_of(model, 10_000 + k, rank_of_data=0, size=64)) for k in range(10)) / 10
        wrapper.end()
        results[method] = [loaded, values_of(model), loss]
    return results


def shard(model, over=("shard",)):
    """Shard the model over four ranks, as two replicas of two shards."""
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard
    default_group()
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))[over]
    for part in (model[0], model):
        fully_shard(part, mesh=mesh)
    return model


def train_sharded(methods, optimizer="sgd", deterministic=False):
    results = {}
    for method in methods:
        model = shard(make_model(rank() // 2 + 1))
        wrapper = tacit.torch.Optimizer(make_optimizer(model, optimizer), model, method, steps=STEPS, deterministic=deterministic)
        train(model, wrapper, 11, rank_of_data=rank() // 2)
        with torch.no_grad():  # a forward pass leaves layers gathered
            model(torch.ones(1, 10))
            with tacit.torch.averaged(model):
                model(torch.ones(1, 10))
        train(model, wrapper, STEPS - 11, 11, rank_of_data=rank() // 2)
        wrapper.end()
        results[method] = values_of(model)
    return results


def overflow_in_shards(method, max_norm, ranks, in_loss=False):
    """Give these ranks an infinite gradient element or loss in the second step. Return the model after each step and the end."""
    model, models = shard(make_model()), []
    with tacit.torch.Optimizer(make_optimizer(model), model, method, max_norm=max_norm) as wrapper:
        for step in range(3):
            wrapper.zero_grad()
            loss = loss_of(model, step)
            with wrapper.no_sync():  # so that the overflow precedes any averaging
                loss.backward()
            if step == 1 and rank() in ranks:
                (loss if in_loss else model[0].weight.grad.to_local()[0, 0]).detach().fill_(math.inf)
            wrapper.step(loss=loss)
            models.append(values_of(model))
    return [*models, values_of(model)]


def evaluate_sharded(before):
    """Return the final model. A forward pass without gradients, before "wrap" or "end", leaves the root's parameters gathered."""
    model = shard(make_model(rank() // 2 + 1))
    optimizer, evaluate = make_optimizer(model), torch.no_grad()(lambda: loss_of(model, 0))
    if before == "wrap":
        evaluate()
    with tacit.torch.Optimizer(optimizer, model, "local") as wrapper:
        train(model, wrapper, 3)
        if before == "end":
            evaluate()
    return values_of(model)


def train_with_default_device(device, method, state_on_device):
    """Train and resume a model on the CPU while tensors are created on `device` by default. Return the final model."""
    model, (inputs, _) = make_model(rank() + 1, norm=True), batch(0, rank_of_data=0)
    model[0].bias.requires_grad_(False)
    settings = on_device() if state_on_device else {"backend": "tcp"}
    with torch.device(device), tacit.torch.Optimizer(make_optimizer(model), model, method, **settings) as wrapper:
        for shuffle in (True, False):
            wrapper.zero_grad()
            indices = tacit.torch.Sampler(inputs, shuffle=shuffle)
            model(torch.stack([inputs[index] for index in indices])).square().mean().backward()
            wrapper.step()
            with tacit.torch.averaged(model):
                state = copy.deepcopy(wrapper.state_tensors())
            wrapper.load_state_tensors(state)
    return values_of(model)


def load_one_corrupt_shard():
    """Return the error, and whether the model is unchanged."""
    model = shard(make_model())
    with tacit.torch.Optimizer(make_optimizer(model), model, "diloco", distributed_checkpoint=False) as wrapper:
        state = wrapper.state_dict()
        state["tacit"]["anchor"][0] += rank() == 3
        train(model, wrapper, 2, rank_of_data=rank() // 2)
        before = values_of(model)
        try:
            wrapper.load_state_dict(state)
        except tacit.Error as error:
            return str(error), values_of(model) == before
    return "none", False


def wrap_hybrid_sharded():
    """Return the error for a model whose replicas PyTorch already synchronizes."""
    model = shard(make_model(), ("replicate", "shard"))
    try:
        tacit.torch.Optimizer(make_optimizer(model), model, "local")
    except tacit.Error as error:
        return str(error)
    return "nothing"


def resume_with_dcp(method, directory, optimizer="adam", stop=11, shards=False):
    """Return the models of an uninterrupted run and of one resumed with torch.distributed.checkpoint."""
    import torch.distributed.checkpoint as checkpoint
    from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
    default_group()
    full = train_sharded([method], optimizer)[method] if shards else train_with_tacit(method, optimizer, seed=1)
    results = []
    for seed, first, last in ((1, 0, stop), (7, stop, STEPS)):
        model = shard(make_model(seed)) if shards else make_model(seed)
        wrapper = tacit.torch.Optimizer(make_optimizer(model, optimizer), model, method, steps=STEPS,
                                        distributed_checkpoint=None if shards else True)
        if first:
            weights, state = get_state_dict(model, wrapper)
            state_dict = {"model": weights, "optimizer": state}
            checkpoint.load(state_dict, checkpoint_id=directory)
            set_state_dict(model, wrapper, model_state_dict=state_dict["model"], optim_state_dict=state_dict["optimizer"])
            results.append(values_of(model))
        train(model, wrapper, last - first, first, rank() // 2 if shards else None)
        if not first:
            weights, state = get_state_dict(model, wrapper)
            checkpoint.save({"model": weights, "optimizer": state}, checkpoint_id=directory)
            results.append(values_of(model))
        wrapper.end()
    return [full, values_of(model), *results]


def bytes_per_parameter(methods):
    """Return the size of each method's buffers on a device, apart from the staging buffers of fixed size."""
    staging_sizes, size, held = (1 << 22, 1 << 23), 8_400_000, {}
    for method in methods:
        model = torch.nn.ParameterList([torch.ones(size)])
        model[0].grad = torch.ones(size)
        keys = {"auto": {"schedule": "auto(max_mbit_per_s=100, max_period=1)"}, "parallel": {},
                "streaming-diloco": {"schedule": "every(4)", "delay": 1}}
        wrapper = wrap(torch.optim.SGD(model.parameters(), lr=0.1), model, method, **keys.get(method, {"schedule": "every(2)"}),
                       process_group=default_group(), state_location="device")
        for _ in range(2):
            wrapper.step()
        sizes = [tensor.numel() for tensor in wrapper._binder.device._allocations.values()]
        held[method] = 4 * sum(count for count in sizes if count not in staging_sizes) / size
        wrapper.end()
    return held


def with_buffers():
    """Return a buffer that initially differs between ranks."""
    model = make_model()
    model.register_buffer("directions", torch.full((3,), float(rank())))
    wrapper = tacit.torch.Optimizer(make_optimizer(model), model, "local")
    wrapper.end()
    return model.directions.tolist()


def destroy_group():
    """Destroy another process group during training, and the wrapper's before end(). Return the error."""
    model = make_model()
    wrapper = tacit.torch.Optimizer(make_optimizer(model), model, "gossip-pga", process_group=default_group())
    other = dist.new_group()
    train(model, wrapper, 10)
    dist.destroy_process_group(other)
    train(model, wrapper, 10, 10)
    dist.barrier()
    dist.destroy_process_group()
    try:
        wrapper.end()
    except tacit.Error as error:
        return str(error)
    return "none"


def train_two_models():
    """Return two models trained alternately, as in a GAN, and the same models trained separately."""
    models = make_model(1), make_model(2)
    wrappers = [tacit.torch.Optimizer(make_optimizer(model), model, "gossip-pga") for model in models]
    for step in range(STEPS):
        for model, wrapper in zip(models, wrappers):
            train(model, wrapper, 1, step)
    for wrapper in wrappers:
        wrapper.end()
    return [list(map(values_of, models)), [train_with_tacit("gossip-pga", seed=seed) for seed in (1, 2)]]


def train_without_launcher():
    """Train with RANK and MASTER_PORT set by hand and used by the script's own process group."""
    for name in ("TACIT_LAUNCH", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "TORCHELASTIC_RUN_ID"):
        os.environ.pop(name, None)
    default_group()
    return train_with_tacit("parallel", steps=3)


class WithTrainMethod(torch.optim.SGD):
    """Has an additional method, as schedule-free optimizers do."""

    mode = None

    def train(self):
        self.mode = "train"


def attributes():
    """Use hooks, methods and attributes of the wrapped optimizer through the wrapper."""
    model, events = make_model(), []
    wrapper = tacit.torch.Optimizer(WithTrainMethod(model.parameters(), lr=0.1), model, "local")
    wrapper.register_step_post_hook(lambda *_: events.append("stepped"))
    wrapper.train()
    clone = copy.copy(wrapper)
    train(model, wrapper, 3)
    wrapper.end()
    return [events, wrapper.mode, clone.param_groups is wrapper.param_groups]


def clip_under_lightning(precision):
    """Train with Lightning's gradient clipping and one overflow on rank 1. Return the gradient norms and the steps taken."""
    import lightning
    norms, steps = [], []

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layers = make_model()

        def training_step(self, _, step):
            return loss_of(self.layers, step) * (torch.inf if (rank(), step, precision) == (1, 2, "16-mixed") else 1)

        def on_before_optimizer_step(self, _):
            norms.append(float(self.layers[0].weight.grad.norm()))

        def configure_optimizers(self):
            wrapper = tacit.torch.Optimizer(make_optimizer(self), self, "local")
            begin_step = wrapper.session.begin_step
            wrapper.session.begin_step = lambda *args, valid: steps.append(valid) or begin_step(*args, valid=valid)
            return wrapper

    plugin = lightning.pytorch.plugins.MixedPrecision(precision, "cpu")
    trainer = lightning.Trainer(accelerator="cpu", devices=1, plugins=[plugin], max_epochs=1, gradient_clip_val=0.5, barebones=True)
    trainer.fit(model := Module(), torch.utils.data.DataLoader(range(6)))
    tacit.torch.end(model)
    return norms, steps


def scaled(method):
    """Train with GradScaler and one overflow on rank 1."""
    model = make_model()
    wrapper = tacit.torch.Optimizer(make_optimizer(model), model, method)
    scaler = torch.amp.GradScaler("cpu", init_scale=1024.0)
    for step in range(STEPS):
        wrapper.zero_grad()
        scaler.scale(loss_of(model, step)).backward()
        if rank() == 1 and step == 5:
            model[0].weight.grad.fill_(float("inf"))
        if step % 2:
            scaler.unscale_(wrapper)
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        scaler.step(wrapper)
        scaler.update()
    wrapper.end()
    return values_of(model)


class WithAdapter(torch.nn.Module):
    """A small trainable layer next to a large frozen one."""

    def __init__(self, dtype):
        super().__init__()
        torch.manual_seed(5)
        base = torch.zeros(10001).to(dtype)[1:].view(1000, 10)  # unaligned, as in a memory-mapped file
        self.base = torch.nn.Parameter(base.copy_(40 * torch.randn(1000, 10)), requires_grad=False)
        self.small = torch.nn.Linear(10, 3)

    def forward(self, x):
        return self.small(x + self.base[:len(x)].to(x.dtype) / 40)


def train_adapter(dtype, differs=None):
    """Return the bytes that this rank sends and the sum of the frozen layer, which `differs` on that rank."""
    sent, batched = [], dist.batch_isend_irecv

    def counted(calls):
        sent.extend(call.tensor.numel() * call.tensor.element_size() for call in calls if call.op is dist.isend)
        return batched(calls)

    default_group()
    dist.batch_isend_irecv = counted
    try:
        model = WithAdapter(getattr(torch, dtype))
        if differs == rank():
            model.base.data[999, 9] += 1
        wrapper = tacit.torch.Optimizer(torch.optim.SGD(model.small.parameters(), lr=0.1), model, "local",
                                        process_group=default_group())
        train(model, wrapper, 4)
        wrapper.end()
    except tacit.Error as error:
        return str(error)
    finally:
        dist.batch_isend_irecv = batched
    return [sum(sent), float(model.base.double().sum())]


def channels_last(method):
    """Return the models trained in channels_last and in contiguous format."""
    results = []
    for layout in (torch.channels_last, torch.contiguous_format):
        torch.manual_seed(1)
        model = torch.nn.Sequential(torch.nn.Conv2d(2, 4, 3), torch.nn.Flatten(), torch.nn.Linear(16, 3)).to(memory_format=layout)
        wrapper = tacit.torch.Optimizer(make_optimizer(model), model, method)
        for step in range(10):
            wrapper.zero_grad()
            x, y = batch(step, size=32)
            x = x[:, :8].reshape(-1, 2, 2, 2).repeat(1, 1, 2, 2)
            torch.nn.functional.cross_entropy(model(x), y).backward()
            wrapper.step()
        wrapper.end()
        results.append(values_of(model))
    return results


def data_warnings(same, passes_loss):
    """Return the warnings when the ranks' data is the `same`, or is not."""
    model = make_model()
    wrapper = tacit.torch.Optimizer(make_optimizer(model), model, "local")
    with recorded_warnings() as messages:
        for step in range(12):
            wrapper.zero_grad()
            loss = loss_of(model, step, rank_of_data=0 if same else None)
            loss.backward()
            wrapper.step(loss=loss if passes_loss else None)
    wrapper.end()
    return messages
