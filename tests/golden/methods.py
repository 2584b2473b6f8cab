"""Reference implementation of the training methods on the quadratic task, following their papers.

Node i minimizes 1/2 |x - c_i|^2 from x = 0, in float64. Runs with a lossy codec use float32 and
tacit's order of operations instead, because one different threshold decision would change the whole
trajectory.
"""

import copy
import dataclasses

import numpy as np

from compressors import AVERAGE, F32, GOSSIP, GRADIENTS, Codec, Dense, StepKeys, mean, tensors_in
from gossip import mixer, rounded
from key import Key
from mixing import mixing
from policies import AverageStats, Schedule, Sgd


@dataclasses.dataclass(frozen=True)
class Quadratic:
    nodes: int
    dim: int = 12
    heterogeneity: float = 1.5
    seed: int = 7
    rows: int = 1

    @property
    def spec(self):
        rows = f", rows={self.rows}" if self.rows > 1 else ""
        return f"quadratic(dim={self.dim}, heterogeneity={self.heterogeneity}{rows})"

    @property
    def tensors(self):
        return [(self.rows, self.dim // self.rows)]

    def centers(self):
        indices = np.arange(self.dim)
        return self.heterogeneity * np.array(
            [Key(self.seed).at("data").at(i).normal(indices) for i in range(self.nodes)]
        )


@dataclasses.dataclass
class Recipe:
    gradients: Codec = None
    topology: str = "none"
    schedule: Schedule = dataclasses.field(default_factory=Schedule)
    codec: Codec = dataclasses.field(default_factory=Dense)
    consensus_step_size: float = 1
    global_codec: Codec = dataclasses.field(default_factory=Dense)
    outer: object = None
    outer_every: int = 1
    outer_on: str = "averages"
    gossip_every: int = 1
    inner: object = dataclasses.field(default_factory=Sgd)
    optimizer_state: str = "keep"
    correction: str = "none"
    group_size: int = 1
    fragments: int = 1
    merge: float = 0
    delay: int = 0
    delay_correction: str = "local_steps"
    rescale: str = "none"

    def spec(self):
        default = Recipe()
        result = {"schedule": self.schedule.spec, "inner": self.inner.spec}
        for field in dataclasses.fields(self):
            value = getattr(self, field.name)
            if field.name not in result and value is not None:
                value, default_value = (
                    getattr(v, "spec", v) for v in (value, getattr(default, field.name))
                )
                if value != default_value:
                    result[field.name] = str(value) if isinstance(value, float) else value
        return result

    def lossy(self):
        return any(
            codec and not isinstance(codec, Dense)
            for codec in (self.gradients, self.codec, self.global_codec)
        )


class Traffic:
    """Total messages and bytes sent by each node."""

    def __init__(self, nodes):
        self.messages, self.bytes = np.zeros(nodes), np.zeros(nodes)

    def mean(self, members, size):
        """Counts an all-reduce: a reduce-scatter followed by an all-gather."""
        self.messages += 2 * (members - 1)
        self.bytes += 2 * (members - 1) / members * size

    def send(self, receivers, size):
        self.messages += receivers
        self.bytes += receivers * size

    def exchange(self, codec, extra_bytes):
        if codec.all_reducible:
            self.mean(len(self.bytes), codec.bytes + extra_bytes)
            self.messages += 2 * (len(self.bytes) - 1) * (codec.num_rounds - 1)
        else:
            self.messages += codec.messages
            # 8 bytes for the weight.
            self.bytes += codec.sent + (len(self.bytes) - 1) * (extra_bytes + 8)


@dataclasses.dataclass
class PendingRound:
    """A parameter round in flight: its start step, inputs and results."""

    is_global: bool
    step: int
    segment: slice
    x: np.ndarray
    w: np.ndarray
    x_result: np.ndarray
    w_result: np.ndarray
    loss: float = 0
    distance: float = 0


class Run:
    """A run of all nodes. x has one row per node; under push-sum it is the numerator and w is the
    weight.
    """

    def __init__(self, recipe, task, steps):
        self.recipe, self.task, self.n, self.steps = recipe, task, task.nodes, steps
        self.dtype = F32 if recipe.lossy() else float
        self.c = task.centers().astype(self.dtype)
        shape = self.c.shape
        self.x, self.w = np.zeros(shape, self.dtype), np.ones((self.n, 1))
        self.anchor = np.zeros(shape if recipe.outer_on == "gossip" else task.dim, self.dtype)
        self.push_sum = recipe.topology.startswith("file")
        self.previous_gradient = self.tracked = None
        self.previous_psi = self.x
        self.pending = None
        self.deferred = None  # fragment whose average became due while a round was in flight
        self.globals = 0
        self.losses = []
        self.previous_lr = 0
        self.traffic = Traffic(self.n)
        self.start_policies(shape)

    def start_policies(self, shape):
        recipe, part = self.recipe, self.task.tensors
        recipe.inner.start(shape, self.dtype)
        recipe.schedule.start(self.steps)
        for codec in (recipe.gradients, recipe.codec):
            if codec:
                codec.start(self.n, part)
        if recipe.outer:
            recipe.outer.start(
                self.x.shape if recipe.outer_on == "gossip" else self.task.dim, self.dtype
            )
        self.mixer = mixer(recipe.codec, recipe.consensus_step_size)
        ends = [f * self.task.dim // recipe.fragments for f in range(recipe.fragments + 1)]
        self.segments = [slice(*ends[f : f + 2]) for f in range(recipe.fragments)]
        self.averagers = []
        for segment in self.segments:
            self.averagers.append(copy.deepcopy(recipe.global_codec))
            self.averagers[-1].start(self.n, list(tensors_in(part, segment)))

    def model(self):
        return (1 / self.w).astype(self.dtype) * self.x if self.push_sum else self.x

    def keys(self, step, channel):
        return StepKeys.at(self.task.seed, self.n, step, channel)

    def due(self, step):
        """Returns what to average and which fragment.

        Fragments are staggered evenly over the period.
        """
        fragments = self.recipe.fragments
        if fragments == 1:
            return self.recipe.schedule.due(step), 0
        interval = self.recipe.schedule.period // fragments
        return "parameters" if (step + 1) % interval == 0 else "none", (
            (step + 1) // interval - 1
        ) % fragments

    def gradients(self, step, due):
        """Returns the gradients after any averaging."""
        g = self.model() - self.c
        self.losses.append(0.5 * (g.astype(float) ** 2).sum(axis=1).mean())
        codec, size, dense = self.recipe.gradients, self.recipe.group_size, 4 * self.task.dim
        if codec:
            lr = self.recipe.inner.lr(step)
            residual_scale = self.previous_lr / lr if self.previous_lr > 0 and lr > 0 else 1
            self.previous_lr = lr
            g = codec.exchange(g, self.keys(step, GRADIENTS), residual_scale)
            self.traffic.exchange(codec, 24)
        elif due == "gradients":
            g = np.broadcast_to(mean(g), g.shape)
            self.traffic.mean(self.n, dense + 24)
        elif size > 1:
            g = np.repeat(g.reshape(-1, size, self.task.dim).mean(axis=1), size, axis=0)
            self.traffic.mean(size, dense + 24)
        return g

    def local(self, step, due):
        g = self.gradients(step, due)
        if self.recipe.correction == "tracking":
            self.tracked = (
                g if self.tracked is None else self.tracked + (g - self.previous_gradient)
            )
            self.previous_gradient, g = g, self.tracked
        psi = self.x - self.recipe.inner.update(self.model(), g, step)
        if self.recipe.correction == "d2":
            self.x, self.previous_psi = psi + self.x - self.previous_psi, psi
        else:
            self.x = psi

    def start_round(self, step, is_global, segment=0):
        if is_global and self.recipe.outer_on == "gossip":
            self.local_outer_step(self.x, self.x, step)
        start = self.start_average if is_global else self.gossip
        self.pending = start(step, self.segments[segment], segment)

    def gossip(self, step, whole, _):
        """Mixes the k-th node of each group with the k-th nodes of other groups."""
        size = self.recipe.group_size
        phase = step // max(self.recipe.gossip_every, self.recipe.delay)
        w = np.kron(mixing(self.recipe.topology, self.n // size, phase), np.eye(size))
        if self.dtype == F32:
            w = rounded(w)
        x_result = self.mixer.mix(self.x, w, self.keys(step, GOSSIP))
        receivers = ((w > 0) & ~np.eye(self.n, dtype=bool)).sum(axis=0)
        self.traffic.send(receivers, self.recipe.codec.bytes + (8 if self.push_sum else 0))
        if self.recipe.correction == "tracking":
            self.tracked = self.mixer.mix(self.tracked, w, None)
            self.traffic.send(receivers, self.recipe.codec.bytes)
        return PendingRound(False, step, whole, self.x, self.w, x_result, w @ self.w)

    def start_average(self, step, segment, index):
        x, codec = self.x[:, segment], self.averagers[index]
        if isinstance(codec, Dense):
            codec.bytes[:] = 4 * x.shape[1]
            average = mean(x)
        else:
            anchor = self.anchor[segment]
            average = (
                anchor
                + codec.exchange(
                    x - anchor, self.keys(step, AVERAGE), is_async=self.recipe.delay > 0
                )[0]
            )
        self.traffic.exchange(codec, 40)
        distance = ((x.astype(float) - x.astype(float).mean(axis=0)) ** 2).sum(axis=1).mean()
        loss = self.losses[-1] if self.recipe.schedule.last_loss else np.mean(self.losses)
        self.losses = []
        return PendingRound(
            True, step, segment, self.x, self.w, average, np.ones_like(self.w), loss, distance
        )

    def receive(self, step):
        pending, self.pending = self.pending, None
        merges = pending.is_global and self.merges()
        if pending.is_global:
            self.use_average(pending, step)
        else:
            self.x = self.apply_result(pending.x_result, pending)
            if self.recipe.outer_on == "gossip":
                self.local_outer_step(self.x, pending.x, step)
        kept = self.recipe.merge
        self.w = (
            (1 - kept) * pending.w_result + kept * self.w
            if merges
            else pending.w_result + (self.w - pending.w)
        )

    def merges(self):
        return self.recipe.fragments > 1 or self.recipe.merge > 0

    def apply_result(self, average, pending):
        """Applies a round's result, keeping the local steps taken since it started."""
        return (
            average + self.x - pending.x
            if self.recipe.delay
            else np.broadcast_to(average, self.x.shape)
        )

    def local_outer_step(self, average, sent, step):
        """Takes an outer step on each node from that node's own anchor."""
        self.recipe.outer.sent = sent
        self.x = self.anchor = self.recipe.outer.step(
            slice(None), self.anchor, average, self.recipe.inner.lr(step)
        )

    def use_average(self, pending, step):
        recipe, segment, average = self.recipe, pending.segment, pending.x_result
        lr = recipe.inner.lr(step)
        self.globals += segment.stop == self.task.dim  # counted after the last fragment
        if recipe.outer_on == "gossip":  # all nodes restart from the average
            recipe.outer.start(self.x.shape, self.dtype)
            self.anchor = np.broadcast_to(average, self.x.shape).copy()
        elif not recipe.outer:
            self.anchor[segment] = average
        elif self.globals % recipe.outer_every == 0:
            average = self.anchor[segment] = recipe.outer.step(
                segment, self.anchor[segment], average, lr
            )
        x = self.x.copy()
        if self.merges():
            x[:, segment] = (1 - recipe.merge) * average + recipe.merge * x[:, segment]
        else:
            x = self.apply_result(average, pending)
        self.x = x
        self.mixer.reset(np.broadcast_to(average, x[:, segment].shape))
        self.update_optimizer_state()
        before = recipe.inner.lr(step - 1) if step else 0
        recipe.schedule.observe(AverageStats(step, pending.loss, pending.distance, lr, before))

    def update_optimizer_state(self):
        inner = self.recipe.inner
        if self.recipe.optimizer_state == "reset":
            inner.start(self.x.shape, self.dtype)
        if self.recipe.optimizer_state == "average" and inner.state:
            inner.state = [np.broadcast_to(mean(s), s.shape).copy() for s in inner.state]
            self.traffic.mean(self.n, 4 * self.task.dim * len(inner.state))

    def step(self, step):
        due, segment = self.due(step)
        self.local(step, due)
        if due == "parameters":
            self.deferred = segment
        if self.pending and self.pending.step + self.recipe.delay == step:
            self.receive(step)
        if self.pending is None:
            if self.deferred is not None:
                self.start_round(step, True, self.deferred)
                self.deferred = None
            elif (
                self.recipe.topology != "none"
                and due != "gradients"
                and (step + 1) % self.recipe.gossip_every == 0
            ):
                self.start_round(step, False)
        if self.recipe.delay == 0 and self.pending:
            self.receive(step)

    def finish(self):
        """Completes the round in flight and any deferred average."""
        if self.pending:
            self.receive(self.steps - 1)
        if self.deferred is not None:
            self.start_round(self.steps - 1, True, self.deferred)
            self.receive(self.steps - 1)

    def margin(self):
        """Returns the smallest distance of any decision from its threshold."""
        recipe = self.recipe
        policies = [recipe.schedule, recipe.codec, *self.averagers] + [recipe.gradients] * bool(
            recipe.gradients
        )
        return min(policy.margin for policy in policies)
