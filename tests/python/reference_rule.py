"""The update rule of `auto`, without the scale, the row weights and weight decay."""

import torch


class Sites:
    """Sites whose rounds are in flight for one period. Each is a row of the matrices.

    Args:
        model: The initial weights.
        parts: Each site's fraction of the batch.
        period: The steps per round.
        group_size: One in this many elements is sent.
        sparse: Compresses and decompresses each row of a matrix.
    """

    def __init__(self, model, parts, period, group_size, sparse):
        self.parts = parts[:, None]
        self.max_lead = min((group_size - 1) / 2, 9) / period
        self.lookahead = period**-0.5
        self.sparse = sparse
        self.a = model
        self.x0 = model.repeat(len(parts), 1)
        self.e, self.q, self.u, self.c = torch.zeros(4, *self.x0.shape)
        self.p = 1 / len(parts)  # until the first messages arrive

    def round(self, x, diversity=1, t=0):
        """Take the sites' weights after a period, and return those from which they continue."""
        u = x - self.x0
        self.a = self.a + self.mean(self.q)
        self.q = self.sparse(self.e + u + self.c * u)
        self.e = self.e + u - self.q
        correlation = (len(x) / diversity - 1) / (len(x) - 1)
        r = min(max(correlation, t / 2), 0.5)
        w = self.lookahead * (t + (1 - t) * diversity) ** -0.25
        self.x0 = r * x + (1 - r) * (self.a + w * self.q + self.p * self.e)

        committed = 2 * (u * self.u).sum(1) / (u - self.u).square().sum(1)
        self.c = committed.clamp(0, self.max_lead)[:, None]
        self.u = u
        self.p = self.parts
        return self.x0

    def mean(self, messages):
        return (self.parts * messages).sum(0)
