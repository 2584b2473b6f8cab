"""Tuned codec baselines in PyTorch."""
import numpy as np
import torch

import codec_numpy
from codec_numpy import BUCKET, RECEIVED_MEANS, LEVELS

torch.set_num_threads(1)
torch.set_grad_enabled(False)


def empty(count, dtype=np.float32):
    """Allocates through NumPy, which requests huge pages. PyTorch does not."""
    return torch.from_numpy(np.empty(count, dtype=dtype))


def shifted(residual):
    """Returns the vector after decoding RECEIVED_MEANS, and restores the input."""
    original, residual.received_means = residual.x.clone(), RECEIVED_MEANS
    residual.run()
    result, residual.received_means = residual.x.clone(), None
    residual.x.copy_(original)
    return [result.numpy()]


class Baseline:
    tunable = True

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
        self.means = (above / max(count, 1), (total - above) / max(self.x.numel() - count, 1))

    def message(self):
        return [np.array(self.means, dtype=np.float32)]


class Residual(TwoMeans):
    received_means = None

    def run(self):
        super().run()
        plus, minus = (received - local for received, local in zip(self.received_means or self.means, self.means))
        for part in self.chunks:
            buffer = self.buffer[: part.numel()]
            torch.ge(part, 0, out=buffer)
            torch.add(part, buffer, alpha=plus - minus, out=part)
            part.add_(minus)

    def message(self):
        return shifted(self)


class Sign(Baseline):
    """Packs bits by viewing eight bools as one integer; a multiplication gathers them in its highest byte."""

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
        self.scale = total / self.x.numel()

    def message(self):
        return [np.array([self.scale], dtype=np.float32), self.bits.numpy()]


class Bf16(Baseline):
    def __init__(self, x, chunk):
        super().__init__(x, chunk)
        self.out = empty(x.size, np.int16).view(torch.bfloat16)

    def run(self):
        for offset, part in zip(range(0, self.x.numel(), self.chunk), self.chunks):
            self.out[offset : offset + part.numel()].copy_(part)

    def message(self):
        return [self.out.view(torch.int16).numpy()]


class TopK(Baseline):
    density = 0.01

    def __init__(self, x, chunk):
        super().__init__(x, chunk)
        self.mask = empty(chunk, bool)

    def run(self):
        k = max(1, int(self.density * self.x.numel()))
        threshold = float(codec_numpy.sampled_threshold(self.x.numpy(), k))
        indices, values = [], []
        for offset, part in zip(range(0, self.x.numel(), self.chunk), self.chunks):
            buffer, mask = self.buffer[: part.numel()], self.mask[: part.numel()]
            torch.abs(part, out=buffer)
            torch.ge(buffer, threshold, out=mask)
            index = torch.nonzero(mask).view(-1)
            values.append(part[index])
            indices.append(index.add_(offset))
        self.choose(k, torch.cat(indices), torch.cat(values))

    def choose(self, k, index, values):
        assert index.numel() >= k
        size = values.abs()
        last = torch.topk(size, k, sorted=False).values.min()
        keep = size > last
        missing = k - int(keep.sum())
        keep[torch.nonzero(size == last).view(-1)[:missing]] = True
        self.index, self.values = index[keep].to(torch.int32), values[keep]

    def message(self):
        return [self.index.numpy(), self.values.numpy()]


class TopKTenth(TopK):
    density = 0.001


class Qsgd(Baseline):
    """Rounds to nearest with noise in [-1/2, 1/2), which saves one pass over floor with noise in [0, 1)."""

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

    def message(self):
        rows = [self.norms.numpy().view(np.int8).reshape(-1, 4), self.codes.numpy().reshape(-1, BUCKET)]
        return [np.concatenate(rows, axis=1)]


class Norm(Baseline):
    def run(self):
        self.norm = sum(float(torch.linalg.vector_norm(part)) ** 2 for part in self.chunks) ** 0.5

    def message(self):
        return [np.array([self.norm], dtype=np.float32)]


BASELINES = {
    "two_means/tuned-torch": TwoMeans,
    "residual/tuned-torch": Residual,
    "sign/tuned-torch": Sign,
    "bf16/tuned-torch": Bf16,
    "topk-1%/tuned-torch": TopK,
    "topk-0.1%/tuned-torch": TopKTenth,
    "qsgd/tuned-torch": Qsgd,
    "norm/tuned-torch": Norm,
}
