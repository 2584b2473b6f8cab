"""Untuned codec baselines: standard library calls on whole vectors, with preallocated outputs."""

from functools import partial

import numpy as np
import torch

from codec_numpy import BUCKET, LEVELS
from codec_torch import empty


class Baseline:
    def __init__(self, x, _chunk):
        self.x = torch.from_numpy(x)
        self.buffer = empty(x.size)
        self.mask = empty(x.size, bool)


class TwoMeans(Baseline):
    def run(self):
        torch.ge(self.x, 0, out=self.mask)
        above = torch.masked_select(self.x, self.mask, out=self.buffer.resize_(0))
        return above.mean(), (self.x.sum() - above.sum()) / (self.x.numel() - above.numel())


class Residual(TwoMeans):
    def run(self, received_means=None):
        means = super().run()
        plus, minus = (received - local for received, local in zip(received_means or means, means))
        self.x.add_(torch.where(self.mask, plus, minus))


class TopK(Baseline):
    def __init__(self, x, chunk, density):
        super().__init__(x, chunk)
        self.k = max(1, int(density * x.size))
        self.chosen = (empty(self.k), empty(self.k, np.int64))

    def run(self):
        torch.abs(self.x, out=self.buffer)
        torch.topk(self.buffer, self.k, sorted=False, out=self.chosen)
        return self.chosen[1], self.x[self.chosen[1]]


class ArgPartition(TopK):
    def run(self):
        x, buffer = self.x.numpy(), self.buffer.numpy()
        np.abs(x, out=buffer)
        index = np.argpartition(buffer, x.size - self.k)[-self.k :]
        return index, x[index]


class Qsgd(Baseline):
    def __init__(self, x, chunk):
        super().__init__(x, chunk)
        self.noise = empty(x.size)
        self.codes = empty(x.size, np.int8)

    def run(self):
        rows, scaled = self.x.view(-1, BUCKET), self.buffer.view(-1, BUCKET)
        norms = torch.linalg.vector_norm(rows, dim=1)
        torch.abs(rows, out=scaled)
        scaled.mul_((LEVELS / norms).view(-1, 1))
        self.noise.uniform_()
        self.buffer.add_(self.noise).floor_()
        torch.sign(self.x, out=self.noise)
        self.buffer.mul_(self.noise)
        self.codes.copy_(self.buffer)
        return norms, self.codes


BASELINES = {
    "two_means/library-torch": TwoMeans,
    "residual/library-torch": Residual,
    "topk-1%/library-torch": partial(TopK, density=0.01),
    "topk-1%/library-numpy": partial(ArgPartition, density=0.01),
    "topk-0.1%/library-torch": partial(TopK, density=0.001),
    "topk-0.1%/library-numpy": partial(ArgPartition, density=0.001),
    "qsgd/library-torch": Qsgd,
}
