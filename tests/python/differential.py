"""The training script of differential_test.py, which runs with tacit and with plain PyTorch.

`s` has the fields of a `differential_test.Scenario`. Only the `Side` differs between the runs.
"""

import contextlib
import io
import itertools
import pathlib
import types

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import tacit.torch

WIDTH = 16


class Model(nn.Module):
    def __init__(self, s):
        super().__init__()
        # Before batch norm, a bias's gradient is only rounding noise.
        self.first = nn.Linear(8, WIDTH, bias=False)
        self.norm = nn.BatchNorm1d(WIDTH) if s.batch_norm else nn.Identity()
        self.second, self.third, self.branch = (nn.Linear(WIDTH, WIDTH) for _ in range(3))
        self.head = nn.Linear(WIDTH, 4)
        if s.tied_weights:
            self.third.weight = self.second.weight
        self.register_buffer(
            "offset", 0.1 * torch.randn(WIDTH, WIDTH) if s.custom_buffers else None
        )
        self.register_buffer("input_sum", torch.zeros(8) if s.custom_buffers else None)
        self.register_buffer("positive_inputs", torch.tensor(0) if s.custom_buffers else None)

    def forward(self, x, use_branch):
        hidden = self.norm(self.first(x)).tanh()
        if self.offset is not None:
            hidden = hidden + self.offset[0]
            self.input_sum.add_(x.sum(0))
            self.positive_inputs.add_((x > 0).sum())
        hidden = self.third(self.second(hidden).tanh()).tanh()
        return self.head(hidden + self.branch(hidden) if use_branch else hidden)


class Side:
    """Adds nothing to the script, which is then ordinary DDP unless tacit runs it."""

    def wrap(self, model, **options):
        return DistributedDataParallel(model, **options)

    def after_step(self, optimizer):
        pass

    def averaged(self):
        return tacit.torch.averaged_model()


class LocalSGD(Side):
    """Runs DDP within each site, and averages the ranks' parameters periodically.

    The periods of a parameter begin with the first step in which the optimizer trains it.
    """

    def __init__(self, machines, period):
        firsts = itertools.accumulate(machines, initial=0)
        sites = [list(range(*bounds)) for bounds in itertools.pairwise(firsts)]
        self.group, _ = dist.new_subgroups_by_enumeration(sites)
        self.site_count = len(sites)
        self.period = period
        self.steps = {}  # by parameter

    def wrap(self, model, **options):
        self.steps = {}
        for tensor in model.state_dict().values():
            dist.broadcast(tensor, 0)
        return DistributedDataParallel(model, process_group=self.group, **options)

    def after_step(self, optimizer):
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                if parameter.requires_grad:
                    self.steps.setdefault(parameter, 0)
        for parameter in self.steps:
            self.steps[parameter] += 1
            if self.steps[parameter] % self.period == 0:
                weighted_sum(parameter, 1 / dist.get_world_size())

    @contextlib.contextmanager
    def averaged(self):
        """Take the mean of the sites. The script then drops its model, so nothing is restored."""
        for parameter in self.steps:
            weighted_sum(parameter, 1 / (self.site_count * self.group.size()))
        yield


def weighted_sum(parameter, weight):
    dist.all_reduce(parameter.data.mul_(weight))


def make_optimizer(s, model):
    parameters = [
        p
        for name, p in model.named_parameters()
        if not (s.add_param_group is not None and name.startswith("head"))
    ]
    if s.parameter_groups:
        parameters = [
            {"params": [p for p in parameters if p.dim() > 1]},
            {"params": [p for p in parameters if p.dim() == 1], "lr": 0.02, "weight_decay": 0},
        ]
    # The default eps would amplify the rounding errors of gradients near zero.
    if s.optimizer == "adamw":
        return torch.optim.AdamW(parameters, lr=0.005, eps=1e-2, weight_decay=0.1, fused=s.fused)
    return torch.optim.SGD(
        parameters,
        lr=0.05,
        **({"momentum": 0.9, "weight_decay": 0.01} if s.optimizer == "momentum" else {}),
    )


def make_scheduler(s, optimizer):
    if s.scheduler == "warmup":
        return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: min(step / 3, 1))
    return torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.5) if s.scheduler else None


def train(s, side, log, steps, checkpoint=None):
    """Run the script for a range of steps, and return a checkpoint."""
    start = steps.start
    rank = dist.get_rank()
    torch.manual_seed(0)
    model = forward = Model(s)
    model.first.requires_grad_(not s.freeze_at_start)
    # Ranks and resumed runs start from different models.
    model.second.bias.data += 0.01 * (rank + start)
    optimizer = make_optimizer(s, model)
    scheduler = make_scheduler(s, optimizer)
    scaler = torch.amp.GradScaler("cpu", init_scale=256, growth_interval=2, enabled=s.grad_scaler)

    def add_head():
        optimizer.add_param_group({"params": model.head.parameters(), "lr": 0.01})
        return make_scheduler(s, optimizer)  # A scheduler's groups are fixed.

    def parts():
        return filter(None, (model, optimizer, scaler, scheduler))

    if checkpoint and s.add_param_group is not None and s.add_param_group < start:
        scheduler = add_head()
    saved = torch.load(io.BytesIO(checkpoint)) if checkpoint else []
    for part, values in zip(parts(), saved):
        part.load_state_dict(values)
    if s.compile and s.compile_first:
        forward = torch.compile(forward, backend=s.compile)
    has_unused = bool(s.unused_parameters or s.freeze_later)
    forward = ddp = side.wrap(forward, find_unused_parameters=has_unused)
    if s.compile and not s.compile_first:
        forward = torch.compile(forward, backend=s.compile)

    for step in steps:
        if step == s.add_param_group:
            scheduler = add_head()
        if s.freeze_later:
            model.third.requires_grad_(step not in range(*s.freeze_later))
        for micro_batch in range(s.accumulation):
            is_last = micro_batch == s.accumulation - 1
            if s.sync == "require_backward_grad_sync":
                ddp.require_backward_grad_sync = is_last
            batch = step * s.accumulation + micro_batch
            with ddp.no_sync() if s.sync == "no_sync" and not is_last else contextlib.nullcontext():
                scaler.scale(loss_of(s, forward, batch) / s.accumulation).backward()
        if s.clipping:
            scaler.unscale_(optimizer)
            clip, limit = {
                "norm": (nn.utils.clip_grad_norm_, 0.5),
                "value": (nn.utils.clip_grad_value_, 0.01),
            }[s.clipping]
            clip([p for group in optimizer.param_groups for p in group["params"]], limit)
        scaler.step(optimizer)
        side.after_step(optimizer)
        scaler.update()
        if scheduler:
            scheduler.step()
        model.zero_grad(set_to_none=not s.keep_zero_gradients)
        log[f"the loss scale after step {step}"] = torch.tensor(scaler.get_scale())
        log |= {f"{name} after step {step}": p.data.clone() for name, p in model.named_parameters()}
    with side.averaged():
        log |= {
            f"the mean {name} of {steps}": p.data.clone() for name, p in model.named_parameters()
        }
        torch.save([part.state_dict() for part in parts()], file := io.BytesIO())
    return file.getvalue()


def loss_of(s, model, batch):
    rank = dist.get_rank()
    x = torch.randn(8, 8, generator=torch.Generator().manual_seed(1000 * rank + batch))
    use_branch = {
        None: True,
        "everywhere": False,
        "on_some_ranks": rank == 1,
        "sometimes": (batch + rank) % 4 == 0,
    }[s.unused_parameters]
    with torch.autocast("cpu", torch.bfloat16, enabled=s.autocast):
        loss = nn.functional.mse_loss(model(x, use_branch), x[:, :4].sin() + 0.2 * rank)
    return loss * torch.inf if [rank, batch] in s.overflows else loss


def run(fields, side):
    """Return this rank's tensors by name and time."""
    s = types.SimpleNamespace(**fields)
    log = {}
    checkpoint = train(s, side, log, range(s.save_and_load)) if s.save_and_load else None
    train(s, side, log, range(s.save_and_load, s.steps), checkpoint)
    if s.compile:
        torch.compiler.reset()  # or it would silently stop compiling after a few scenarios
    return log


def record(scenarios, directory, machines, period):
    """Save the results of plain PyTorch. Without a period, DDP spans all ranks."""
    side = LocalSGD(machines, period) if period else Side()
    logs = [run(fields, side) for fields in scenarios]
    torch.save(logs, pathlib.Path(directory, str(dist.get_rank())))


def compare(scenarios, directory):
    """Return each scenario's differences from the recorded results."""
    errors = []
    for fields, expected in zip(
        scenarios, torch.load(pathlib.Path(directory, str(dist.get_rank())))
    ):
        if dist.get_rank() == 0:
            print({name: value for name, value in fields.items() if value}, flush=True)
        actual = run(fields, Side())
        errors.append(
            {name: float((actual[name] - expected[name]).abs().max()) for name in expected}
        )
    return errors
