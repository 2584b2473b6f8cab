"""Tuned codec baselines in PyTorch."""

from functools import partial

import numpy as np
import torch

from codec_numpy import BUCKET, LEVELS, sampled_threshold

torch.set_num_threads(1)
torch.set_grad_enabled(False)


def empty(count, dtype=np.float32):
    """Allocates through NumPy, which requests huge pages. PyTorch does not."""
    return torch.from_numpy(np.empty(count, dtype=dtype))


class Baseline:
    def __init__(self, x, chunk):
        self.x, self.chunk = torch.from_numpy(x), chunk
        self.chunks = list(torch.split(self.x, chunk))
        self.buffer = empty(chunk)


class TwoMeans(Baseline):
    def run(self):
        total = above = count = 0.0
        for part in self.chunks:
            buffer = self.buffer[: part.numel()]
            torch.clamp(part, min=0, out=buffer)
            above += float(buffer.sum())
            total += float(part.sum())
            torch.ge(part, 0, out=buffer)  # a float output is twice as fast as a bool output
            count += float(buffer.sum())
        return above / max(count, 1), (total - above) / max(self.x.numel() - count, 1)


class Residual(TwoMeans):
    def run(self, received_means=None):
        means = super().run()
        plus, minus = (received - local for received, local in zip(received_means or means, means))
        for part in self.chunks:
            buffer = self.buffer[: part.numel()]
            torch.ge(part, 0, out=buffer)
            torch.add(part, buffer, alpha=plus - minus, out=part)
            part.add_(minus)


class Sign(Baseline):
    """Packs bits by viewing eight bools as one integer; a multiplication gathers them in its
    highest byte.
    """

    gather = 0x0102040810204080

    def __init__(self, x, chunk):
        super().__init__(x, chunk)
        self.mask = empty(chunk, bool)
        self.words = empty(chunk // 8, np.int64)
        self.bits = empty(x.size // 8, np.uint8)

    def run(self):
        total = 0.0
        for offset, part in zip(range(0, self.x.numel(), self.chunk), self.chunks):
            count = part.numel()
            torch.abs(part, out=self.buffer[:count])
            total += float(self.buffer[:count].sum())
            words = self.words[: count // 8]
            torch.ge(part, 0, out=self.mask[:count])
            torch.mul(self.mask[:count].view(torch.int64), self.gather, out=words)
            torch.bitwise_right_shift(words, 56, out=words)
            self.bits[offset // 8 : (offset + count) // 8].copy_(words)
        return total / self.x.numel(), self.bits


class Bf16(Baseline):
    def __init__(self, x, chunk):
        super().__init__(x, chunk)
        self.out = empty(x.size, np.int16).view(torch.bfloat16)

    def run(self):
        for offset, part in zip(range(0, self.x.numel(), self.chunk), self.chunks):
            self.out[offset : offset + part.numel()].copy_(part)
        return self.out.view(torch.int16)


class TopK(Baseline):
    def __init__(self, x, chunk, density):
        super().__init__(x, chunk)
        self.k = max(1, int(density * x.size))
        self.mask = empty(chunk, bool)

    def run(self):
        threshold = float(sampled_threshold(self.x.numpy(), self.k))
        indices, values = [], []
        for offset, part in zip(range(0, self.x.numel(), self.chunk), self.chunks):
            buffer, mask = self.buffer[: part.numel()], self.mask[: part.numel()]
            torch.abs(part, out=buffer)
            torch.ge(buffer, threshold, out=mask)
            index = torch.nonzero(mask).view(-1)
            values.append(part[index])
            indices.append(index.add_(offset))
        index, values = torch.cat(indices), torch.cat(values)
        assert index.numel() >= self.k
        size = values.abs()
        last = torch.topk(size, self.k, sorted=False).values.min()
        keep = size > last
        missing = self.k - int(keep.sum())
        keep[torch.nonzero(size == last).view(-1)[:missing]] = True
        return index[keep].to(torch.int32), values[keep]


class Qsgd(Baseline):
    """Rounds to nearest with noise in [-1/2, 1/2), which saves one pass over floor with noise in
    [0, 1).
    """

    def __init__(self, x, chunk):
        super().__init__(x, chunk)
        self.random = empty(chunk // 4, np.int64)
        self.noise = empty(chunk)
        self.norms = empty(x.size // BUCKET)
        self.codes = empty(x.size, np.int8)

    def run(self):
        for offset, part in zip(range(0, self.x.numel(), self.chunk), self.chunks):
            count = part.numel()
            rows, buffer = part.view(-1, BUCKET), self.buffer[:count]
            norms = self.norms[offset // BUCKET : (offset + count) // BUCKET]
            torch.linalg.vector_norm(rows, 2, 1, out=norms)
            torch.mul(rows, (LEVELS / norms).view(-1, 1), out=buffer.view(-1, BUCKET))
            self.random[: count // 4].random_(-(2**63), None)
            self.noise[:count].copy_(self.random.view(torch.int16)[:count])
            torch.add(buffer, self.noise[:count], alpha=2.0**-16, out=buffer)
            torch.round(buffer, out=buffer)
            self.codes[offset : offset + count].copy_(buffer)
        return self.norms, self.codes


class Norm(Baseline):
    def run(self):
        return [sum(float(torch.linalg.vector_norm(part)) ** 2 for part in self.chunks) ** 0.5]


BASELINES = {
    "two_means/tuned-torch": TwoMeans,
    "residual/tuned-torch": Residual,
    "sign/tuned-torch": Sign,
    "bf16/tuned-torch": Bf16,
    "topk-1%/tuned-torch": partial(TopK, density=0.01),
    "topk-0.1%/tuned-torch": partial(TopK, density=0.001),
    "qsgd/tuned-torch": Qsgd,
    "norm/tuned-torch": Norm,
}
