"""Reference implementation of "The update rule" in docs/concepts/schedules.md: sparse updates,
lookahead and rescaling.
"""

import numpy as np

from compressors import AVERAGE, F32, Codec, mean
from methods import Run
from policies import AdamW
from sparse import sparse_message


class Sparse(Codec):
    """The `sparse` codec.

    Its margin is 0 if errors like the rounding errors of x would change a message.
    """

    error_decay = 0.99  # in overlapped rounds, until LookaheadRun sets it for each node

    def __init__(self, density, bits=2):
        self.density, self.bits, self.spec = (
            density,
            bits,
            f"sparse(density={density}, bits={bits})",
        )

    def roundtrip(self, v, keys):
        messages, decoded = zip(*(sparse_message(row, self.density, self.bits) for row in v))
        self.bytes[:] = len(messages[0])
        for row, message in zip(v, messages):
            errors = (
                3e-7
                * np.sign(row)
                * np.where(np.arange(row.size) >> np.arange(8)[:, None] & 1, 1, -1)
            )
            if any(
                sparse_message(row + error, self.density, self.bits)[0] != message
                for error in (*errors, *-errors)
            ):
                self.margin = 0
        return np.array(decoded)


class UpdateScale:
    """The factor s = gain * length."""

    def __init__(self, restores_length):
        self.restores_length, self.gain, self.length, self.margin = restores_length, 1, 1, np.inf
        self.own = self.common = self.usual = 0
        self.k = 1

    def observe(self, u, key):
        """Updates s from a completed round. u holds each node's update divided by the sum of its
        learning rates.
        """
        nodes, dim = u.shape
        width, directions = min(64, dim), np.zeros((4, dim))
        for k, direction in enumerate(directions):
            first, signs = key.below(dim - width + 1, 2 * k), int(key.bits(2 * k + 1))
            direction[first : first + width] = [1 if signs >> i & 1 else -1 for i in range(width)]
        projections = u @ directions.T
        self.own = 0.98 * self.own + (projections**2).sum() / nodes
        self.common = 0.98 * self.common + (projections.mean(axis=0) ** 2).sum()
        if self.restores_length:
            diversity = np.clip(self.own / self.common, 1, nodes)
            self.length, self.k = diversity**0.5, 4 / diversity if nodes == 2 else 1
        energy = (u**2).sum() / nodes
        usual = self.usual or energy
        self.margin = min(self.margin, abs(energy / (16 * usual) - 1))
        if energy > 16 * usual:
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
        self.peak_speed = 0

    def step(self, step):
        self.local(step, "none")
        self.lr_sum += self.recipe.inner.lr(step)
        if self.recipe.schedule.due(step) == "parameters":
            self.receive(step)
            self.send(step)

    def send(self, step, overlaps=True):
        u, codec, keys = self.x - self.x0, self.averagers[0], self.keys(step, AVERAGE)
        m, speed = round(1 / codec.density), np.where(self.peak_speed > 0, self.peak_speed, 1)
        of_two = (
            np.minimum(1 + np.clip((30 / m / speed) ** 2, 1, 4) * (self.scale.length**2 - 1), 2)
            ** 0.5
        )
        scaled = F32(self.scale.gain * (of_two if self.scale.k > 1 else self.scale.length)) * u
        lead = F32(
            0.3 * np.minimum((m**0.5 - 1) / speed, m - 1)
            if overlaps and self.scale.restores_length
            else 0
        )
        q = codec.roundtrip_with_feedback((1 + lead) * scaled, keys, 1)
        codec.residual -= lead * scaled
        k = np.clip(60 / m, 1, self.scale.k)
        self.x = self.x0 = (
            self.anchor
            + F32(0.15 * k) * codec.residual
            + F32(max(0.6, (1 + 1 / k) / self.recipe.delay)) * q
        )
        if self.globals % 16 == 15:
            lengths, full = (
                np.linalg.norm(u, axis=1, keepdims=True),
                1e-3 * np.linalg.norm(np.atleast_2d(self.anchor)[0]),
            )
            speed = np.minimum(lengths / full, 1) if full else 1
            codec.error_decay, self.peak_speed = (
                1 - 0.01 * speed,
                np.maximum(self.peak_speed, speed),
            )
        self.pending, self.lr_sum = (q, u.astype(float) / self.lr_sum, keys.shared), 0
        self.traffic.send(self.n - 1, codec.bytes + 8 * 16)  # 15 scalars and the weight

    def receive(self, step):
        if self.pending:
            (q, u, key), self.pending = self.pending, None
            self.anchor = self.anchor + mean(q)
            self.scale.observe(u, key)
            self.globals += 1

    def finish(self):
        """Completes the round in flight, sends any steps taken since, and sets x to the shared
        model.
        """
        self.receive(self.steps - 1)
        if self.lr_sum:
            self.send(self.steps - 1, overlaps=False)
            self.receive(self.steps - 1)
        self.x = np.broadcast_to(self.anchor, self.x.shape)

    def margin(self):
        return min(super().margin(), self.scale.margin)
