"""The ranks' part of differential_test.py: one training script that runs with tacit and with a
plain PyTorch reference.

`s` is always a `differential_test.Scenario`. Only the subclasses of `Side` differ between the two
runs.
"""

import contextlib
import faulthandler
import functools
import gc
import io
import os
import socket
import struct
import time
import types
from multiprocessing.connection import Client
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import tacit.torch
from sites import free_port, site_options
from tacit.torch._replica._ranks import Ranks
from training import recorded_warnings

WIDTH = 64  # Makes every hidden layer (16 KiB) much larger than message headers.
LOCAL_BUFFERS = ("input_sum", "positive_inputs", "norm.num_batches_tracked")
TIMEOUT_S = 60  # Per scenario.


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
    """What makes the script distributed.

    The script calls `start`, and then trains within `running()`.
    """

    ddp = None
    ddp_group = None

    def __init__(self, s, stop):
        self.s, self.stop = s, stop  # No rank goes beyond batch `stop`.

    def make_ddp(self, model):
        unused = bool(self.s.unused_parameters or self.s.freeze_later)
        self.ddp = DistributedDataParallel(
            model, process_group=self.ddp_group, find_unused_parameters=unused
        )
        return self.ddp

    def accumulating(self, active):
        """Return the context of a forward and backward pass; `active` if no step follows it."""
        if self.ddp and self.s.sync == "require_backward_grad_sync":
            self.ddp.require_backward_grad_sync = not active
        return (
            self.ddp.no_sync()
            if self.ddp and active and self.s.sync == "no_sync"
            else contextlib.nullcontext()
        )

    def step(self, optimizer, scaler):
        scaler.step(optimizer)


@functools.cache
def single_rank_group():
    return dist.new_subgroups(1)[0]


class Tacit(Side):
    """Each rank is a site, except that with `s.is_one_site`, `auto` must leave DDP's result as it
    is.
    """

    def start(self, model, optimizer, state):
        s = self.s
        method = tacit.LocalSGD(period=s.period) if s.method == "local" else tacit.Synchronous()
        launch = contextlib.nullcontext()
        if s.is_one_site:
            options = {"port": free_port()}
        elif s.sites:
            options = {"method": method, **site_options()}
            # The reference needs the default process group, which would otherwise be one site.
            alone = Ranks([[rank] for rank in range(s.ranks)])
            launch = mock.patch("tacit.torch._sites._launch.Ranks", return_value=alone)
            self.ddp_group = single_rank_group()
        else:  # After an early exit, the script has announced more steps than it takes.
            options = {
                "method": method,
                "backend": "torch" if s.process_group else "tcp",
                "steps": s.steps + 6 if s.early_exit else None,
            }
        if s.ddp == "before":
            model = self.make_ddp(model)
        with launch:
            self.site = tacit.torch.Site(model, optimizer, batch_size=8, state=state, **options)
        return self.make_ddp(model) if s.ddp == "after" else model

    def running(self):
        return self.site

    def save(self, write):
        with self.site.shared_model():
            write(self.site.state_dict())


class Reference(Side):
    """Starts from rank 0's model. Buffers then stay local until the end."""

    def start(self, model, optimizer, state):
        self.model, self.parameters = model, [p for p in model.parameters() if p.requires_grad]
        # `updates` counts the steps since the last average.
        self.steps, self.updates = state or (0, 0)
        for tensor in () if state else model.state_dict().values():
            dist.broadcast(tensor, 0)
        return self.make_ddp(model) if self.s.is_one_site else model

    def save(self, write):
        write((self.steps, self.updates))

    @contextlib.contextmanager
    def running(self):
        yield
        self.finish()
        if self.s.batch_norm:
            mean, variance = self.model.norm.running_mean, self.model.norm.running_var
            own_mean = mean.clone()
            dist.all_reduce(mean.div_(self.s.ranks))
            dist.all_reduce(variance.add_((own_mean - mean) ** 2).div_(self.s.ranks))

    def finish(self):
        pass

    @torch.no_grad()
    def average(self, tensors, weight):
        """Replace the tensors with their weighted mean, and return whether there is one."""
        total = torch.cat([*(tensor.flatten() for tensor in tensors), torch.ones(1)])
        dist.all_reduce(total.mul_(weight) if weight else total.zero_())
        for tensor, part in (
            zip(tensors, total[:-1].split([tensor.numel() for tensor in tensors]))
            if total[-1]
            else ()
        ):
            tensor.copy_(part.view_as(tensor) / total[-1])
        return bool(total[-1])

    def is_finite(self, optimizer):
        return all(
            p.grad is None or p.grad.isfinite().all()
            for group in optimizer.param_groups
            for p in group["params"]
        )


class ReferenceParallel(Reference):
    """Averages the finite gradients in the optimizer's step.

    Like DDP, it skips parameters that no rank has used.
    """

    def step(self, optimizer, scaler):
        if not self.s.clipping:
            scaler.unscale_(optimizer)
        weight, self.steps = self.is_finite(optimizer), self.steps + 1
        own = [p.grad for p in self.parameters]
        gradients = [torch.zeros_like(p) if p.grad is None else p.grad for p in self.parameters]
        uses = torch.tensor([float(p.grad is not None) for p in self.parameters])
        is_valid = self.average([*gradients, uses], weight)
        for p, gradient, is_used in zip(self.parameters, gradients, uses):
            p.grad = gradient if is_valid and is_used and p.requires_grad else None
        optimizer.step()
        # An overflow leaves the script's gradients in place.
        for p, gradient in () if weight else zip(self.parameters, own):
            p.grad = gradient

    def finish(self):
        last = self.stop // self.s.accumulation
        for _ in range(self.steps, last):
            self.average(
                [*map(torch.zeros_like, self.parameters), torch.zeros(len(self.parameters))], 0
            )
        self.average(self.parameters, self.steps == last)


class ReferenceLocal(Reference):
    def step(self, optimizer, scaler):
        # Sites count a step that GradScaler has skipped.
        self.updates += self.s.sites or self.is_finite(optimizer)
        scaler.step(optimizer)
        self.after_step(max(self.updates, 1 / 8))  # The least weight is one sample.

    def after_step(self, weight):
        self.steps += 1
        if self.steps % self.s.period == 0:
            self.average(self.parameters, weight)
            self.updates = 0

    def finish(self):
        while self.steps < self.stop // self.s.accumulation:
            self.after_step(self.updates)
        self.average(self.parameters, self.updates)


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


def train(s, side, log, start=0, checkpoint=None):
    """Run the training script on this rank's batches from `start` to `side.stop`.

    Return the model and a checkpoint.
    """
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

    if checkpoint and s.add_param_group is not None and s.add_param_group * s.accumulation < start:
        scheduler = add_head()
    state, *saved = torch.load(io.BytesIO(checkpoint)) if checkpoint else [None]
    for part, values in zip(parts(), saved):
        part.load_state_dict(values)
    if s.compile and s.compile_first:
        forward = torch.compile(forward, backend=s.compile)
    forward = side.start(forward, optimizer, state)
    if s.compile and not s.compile_first:
        forward = torch.compile(forward, backend=s.compile)

    with side.running():
        for batch in log.metered(range(start, min(side.stop, s.batches[rank]))):
            step, micro = divmod(batch, s.accumulation)
            last = micro == s.accumulation - 1
            if micro == 0 and step == s.add_param_group:
                scheduler = add_head()
            if s.freeze_later:
                model.third.requires_grad_(step not in range(*s.freeze_later))
            x = torch.randn(
                8 + rank * bool(s.uneven_data),
                8,
                generator=torch.Generator().manual_seed(1000 * rank + batch),
            )
            use_branch = {
                None: True,
                "everywhere": False,
                "on_some_ranks": rank == 1,
                "sometimes": (batch + rank) % 4 == 0,
            }[s.unused_parameters]
            with side.accumulating(not last):
                with torch.autocast("cpu", torch.bfloat16, enabled=s.autocast):
                    loss = (
                        nn.functional.mse_loss(forward(x, use_branch), x[:, :4].sin() + 0.2 * rank)
                        / s.accumulation
                    )
                scaler.scale(loss * torch.inf if (rank, batch) in s.overflows else loss).backward()
            if not last:
                continue
            if s.clipping:
                scaler.unscale_(optimizer)
                clip, limit = {
                    "norm": (nn.utils.clip_grad_norm_, 0.5),
                    "value": (nn.utils.clip_grad_value_, 0.01),
                }[s.clipping]
                clip([p for group in optimizer.param_groups for p in group["params"]], limit)
            side.step(optimizer, scaler)
            scaler.update()
            if scheduler:
                scheduler.step()
            model.zero_grad(set_to_none=not s.keep_zero_gradients)
            log.record(
                f"step {step}",
                {**dict(model.named_parameters()), "loss scale": torch.tensor(scaler.get_scale())},
            )
        file = io.BytesIO()
        if side.stop < max(s.batches):
            side.save(
                lambda state: torch.save([state, *(part.state_dict() for part in parts())], file)
            )
    return model, file.getvalue()


def tcp_counters():
    """Return the kernel's count of bytes written to each TCP socket of this process, by inode."""
    counters = {}
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with contextlib.suppress(OSError):  # Not a TCP socket, or closed meanwhile.
            connection = socket.socket(fileno=descriptor)
            try:
                info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 216)
            finally:
                connection.detach()
            # tcpi_notsent_bytes, tcpi_bytes_sent and tcpi_bytes_retrans of Linux's struct tcp_info.
            queued, sent, retransmitted = struct.unpack("=144xI52xQQ", info)
            counters[os.fstat(descriptor).st_ino] = queued + sent - retransmitted
    return counters


class Log:
    """What one run of the script did on this rank."""

    def __init__(self, gloo_sockets):
        self.gloo_sockets = gloo_sockets
        self.tensors = {}
        self.traffic = []  # Bytes per batch.

    def record(self, when, tensors):
        self.tensors.update(
            {f"{name} after {when}": tensor.detach().clone() for name, tensor in tensors.items()}
        )

    def metered(self, batches):
        """Yield the batches and count the bytes of each, leaving out setup and teardown."""
        dist.barrier()  # The last messages of the setup may still be queued.
        before, start = tcp_counters(), time.monotonic()
        for batch in batches:
            yield batch
            now = tcp_counters()
            sent = {inode: count - before.get(inode, 0) for inode, count in now.items()}
            self.traffic.append(
                {
                    "sent": sum(sent.values()),
                    "sent_by_gloo": sum(sent[inode] for inode in self.gloo_sockets),
                    "seconds": time.monotonic() - start,
                }
            )
            before, start = now, time.monotonic()


def run(s, side, gloo_sockets):
    log, start, checkpoint = Log(gloo_sockets), 0, None
    with recorded_warnings() as messages:
        if s.save_and_load:
            start = s.save_and_load * s.accumulation
            _, checkpoint = train(s, side(s, start), log)
        model, _ = train(s, side(s, max(s.batches)), log, start, checkpoint)
    final = {
        name: tensor for name, tensor in model.state_dict().items() if name not in LOCAL_BUFFERS
    }
    log.record("the end", final)
    log.warnings = messages
    log.hashes = {name: hash(tuple(tensor.flatten().tolist())) for name, tensor in final.items()}
    return log


def compare(s, gloo_sockets):
    """Run both sides and return this rank's observations."""
    s.is_one_site = s.sites and s.method == "parallel"
    reference = {"local": ReferenceLocal, "parallel": Reference if s.sites else ReferenceParallel}[
        s.method
    ]
    expected = run(s, reference, gloo_sockets)
    actual = run(s, Tacit, gloo_sockets)
    return {
        "errors": {
            name: float((actual.tensors[name] - tensor).abs().max())
            for name, tensor in expected.tensors.items()
        },
        "hashes": actual.hashes,
        "warnings": actual.warnings,
        "reference_warnings": expected.warnings,
        "traffic": actual.traffic,
        "reference_traffic": expected.traffic,
    }


def serve(address):
    """Run the scenarios that arrive on a Unix socket until None arrives.

    An exception or a hang ends the job.
    """
    torch.set_num_threads(1)
    # Scenarios share compiled graphs. At these limits torch.compile would silently stop compiling.
    torch._dynamo.config.cache_size_limit = torch._dynamo.config.accumulated_cache_size_limit = (
        10_000
    )
    gc.freeze()  # Shortens garbage collections.
    with Client(address) as connection:
        dist.init_process_group("gloo")
        gloo_sockets = list(tcp_counters())
        while scenario := connection.recv():
            faulthandler.dump_traceback_later(TIMEOUT_S, exit=True)
            connection.send(
                (dist.get_rank(), compare(types.SimpleNamespace(**scenario), gloo_sockets))
            )
            faulthandler.cancel_dump_traceback_later()
            gc.collect()
            gc.freeze()
