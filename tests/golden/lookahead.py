"""Reference implementation of docs/concepts/update-rule.md.

Rounding the drift to bfloat16 magnifies the smallest difference, so the float32 operations have the
same order as tacit's.
"""

import numpy as np

from compressors import AVERAGE, F32, Codec
from methods import Run
from policies import AdamW
from sparse import sparse_message


def bfloat16(values):
    bits = values.view(np.uint32)
    return (bits + (bits >> 16 & 1) + 0x7FFF & 0xFFFF0000).view(F32)


class Float32AdamW(AdamW):
    def update(self, x, g, step):
        m, v = self.state
        beta1, beta2 = F32(self.beta1), F32(self.beta2)
        m[:] = beta1 * m + F32(1 - beta1) * g
        v[:] = beta2 * v + F32(1 - beta2) * (g * g)
        first, second = (F32(1 / (1 - float(beta) ** (step + 1))) for beta in (beta1, beta2))
        direction = first * m / (np.sqrt(second * v) + F32(self.epsilon))
        return F32(self.base * self.weight_decay) * x + F32(self.base) * direction


class Sparse(Codec):
    """The `sparse` codec."""

    def __init__(self, density):
        self.density = density
        self.spec = f"sparse(density={density})"

    def roundtrip(self, v, keys):
        messages, decoded = zip(*(sparse_message(row, self.density) for row in v))
        self.bytes[:] = len(messages[0])
        return np.array(decoded)


class UpdateScale:
    """The estimates behind the factor s."""

    def __init__(self, restores_length):
        self.restores_length, self.gain, self.margin = restores_length, 1, np.inf
        self.diversity = 1
        self.own = self.common = self.usual = self.rounds = 0

    def observe(self, u, key):
        """Updates s from a completed round. u holds each node's update divided by the sum of its
        learning rates.
        """
        nodes, dim = u.shape
        directions = np.zeros((4, dim))
        for i in range(dim):  # of a small model, every element is sampled
            directions[i % 4, i] = 1 if int(key.bits(i // 64)) >> i % 64 & 1 else -1
        projections = u @ directions.T
        self.own = 0.98 * self.own + (projections**2).sum() / nodes
        self.common = 0.98 * self.common + (projections.mean(axis=0) ** 2).sum()
        self.diversity = np.clip(self.own / self.common, 1, nodes)
        energy = (u**2).sum() / nodes
        usual = self.usual or energy
        self.margin = min(self.margin, abs(energy / (16 * usual) - 1))
        self.rounds += 1
        if energy > usual and self.rounds <= 4:
            self.gain, self.usual = min(1.01 * self.gain, 1), energy
        elif energy > 16 * usual:
            self.gain, self.usual = max(self.gain / 2, 1 / 16), energy
        else:
            self.gain, self.usual = (
                min(1.01 * self.gain, 1),
                0.95 * usual + 0.05 * min(energy, 2 * usual),
            )


class LookaheadRun(Run):
    """A run whose delay equals its period, so that each round completes when the next starts."""

    def __init__(self, recipe, task, steps):
        super().__init__(recipe, task, steps)
        assert recipe.delay == recipe.schedule.period and recipe.rescale == "adaptive"
        self.x0, self.lr_sum, self.scale = (
            self.x.copy(),
            0,
            UpdateScale(isinstance(recipe.inner, AdamW)),
        )
        self.decayed_fraction = F32(0)
        self.previous_change = 0
        self.committed = 0
        self.innovation = 0.1

    def step(self, step):
        self.local(step, "none")
        self.lr_sum += self.recipe.inner.lr(step)
        if isinstance(inner := self.recipe.inner, AdamW):
            remaining = 1 - float(self.decayed_fraction)
            self.decayed_fraction += F32(inner.lr(step) * inner.weight_decay * remaining)
        if self.recipe.schedule.due(step) == "parameters":
            self.receive(step)
            self.send(step)

    def send(self, step):
        codec = self.averagers[0]
        keys = self.keys(step, AVERAGE)
        period = self.recipe.delay
        diversity = self.scale.diversity
        persistence = np.clip(0.1 / self.innovation, 1, 19)
        length = np.minimum(1 + persistence * (diversity - 1), self.n) ** 0.5
        s = F32(self.scale.gain * (length if self.scale.restores_length else 1))
        correlation = (self.n / diversity - 1) / (self.n - 1) if self.n > 1 else 1
        t = np.minimum(10 * (persistence - 1), 1)
        r = np.clip(correlation, t / 2, 0.5)
        w = period**-0.5 * (t + (1 - t) * diversity) ** -0.25
        c = F32(np.clip(self.committed, 0, min((round(1 / codec.density) - 1) / 2, 9) / period))
        change = self.x - self.x0 + self.decayed_fraction * self.x0
        u = s * change
        q = codec.roundtrip_with_feedback(s * (F32(1) + c) * change, keys, 1)
        codec.residual -= c * u
        share = F32((1 - r) * float(F32(1 / self.n)))
        ahead = F32(r) * (u + self.x0) + share * codec.residual + F32((1 - r) * w) * q
        self.x = self.x0 = self.anchor + bfloat16(ahead - F32(r) * self.anchor)

        change = change.astype(float)
        product = (change * self.previous_change).sum(1, keepdims=True)
        self.committed = 2 * product / ((change - self.previous_change) ** 2).sum(1, keepdims=True)
        self.innovation = 0.98 * self.innovation + 0.02 / (1 + np.maximum(self.committed, 0))
        self.previous_change = change
        f = bfloat16(np.array([self.decayed_fraction]))
        self.pending = q, f, change / self.lr_sum, keys.shared
        self.lr_sum = 0
        self.decayed_fraction = F32(0)
        scalars = 16 + self.scale.restores_length  # 15, the weight, and one for the fraction f
        self.traffic.send(self.n - 1, codec.bytes + 8 * scalars)

    def receive(self, step):
        if self.pending:
            (q, f, u, key), self.pending = self.pending, None
            self.anchor = (F32(1) - sum(F32(1 / self.n) * f for _ in q)) * self.anchor
            for message in q:
                self.anchor = self.anchor + F32(1 / self.n) * message
            self.scale.observe(u, key)
            self.globals += 1

    def finish(self):
        """Completes the round in flight, sends any steps taken since, and sets x to the shared
        model.
        """
        self.receive(self.steps - 1)
        if self.lr_sum:
            self.send(self.steps - 1)
            self.receive(self.steps - 1)
        self.x = np.broadcast_to(self.anchor, self.x.shape)

    def margin(self):
        return min(super().margin(), self.scale.margin)
