"""Tuned codec baselines in NumPy."""

from functools import partial

import numpy as np

BUCKET, LEVELS = 512, 127


class Baseline:
    """Processes `x` in chunks.

    `buffer` and `mask` hold one chunk. `run()` returns what codec_check.py compares.
    """

    def __init__(self, x, chunk):
        self.x, self.chunk = x, chunk
        self.chunks = [x[offset : offset + chunk] for offset in range(0, x.size, chunk)]
        self.buffer = np.empty(chunk, dtype=np.float32)
        self.mask = np.empty(chunk, dtype=bool)

    def scratch(self, part):
        return self.buffer[: part.size], self.mask[: part.size]


class TwoMeans(Baseline):
    def run(self):
        total = above = count = 0.0
        for part in self.chunks:
            buffer, mask = self.scratch(part)
            np.maximum(part, 0, out=buffer)
            above += float(buffer.sum())
            total += float(part.sum())
            np.greater_equal(part, 0, out=mask)
            count += np.count_nonzero(mask)
        return above / max(count, 1), (total - above) / max(self.x.size - count, 1)


class Residual(TwoMeans):
    """Computes both means, then shifts each element in place.

    A timed run decodes its own means, which leaves `x` unchanged.
    """

    def run(self, received_means=None):
        means = super().run()
        plus, minus = (
            np.float32(received - local) for received, local in zip(received_means or means, means)
        )
        for part in self.chunks:
            buffer, mask = self.scratch(part)
            np.greater_equal(part, 0, out=mask)
            np.copyto(buffer, mask)
            np.multiply(buffer, plus - minus, out=buffer)
            np.add(buffer, minus, out=buffer)
            np.add(part, buffer, out=part)


class Sign(Baseline):
    def __init__(self, x, chunk):
        super().__init__(x, chunk)
        self.bits = np.empty((x.size + 7) // 8, dtype=np.uint8)

    def run(self):
        total, offset = 0.0, 0
        for part in self.chunks:
            buffer, mask = self.scratch(part)
            np.abs(part, out=buffer)
            total += float(buffer.sum())
            np.greater_equal(part, 0, out=mask)
            packed = np.packbits(mask, bitorder="little")
            self.bits[offset : offset + packed.size] = packed
            offset += packed.size
        return total / self.x.size, self.bits


class Bf16(Baseline):
    """Rounds to nearest even with integer arithmetic: (u + 0x7fff + (u >> 16 & 1)) >> 16."""

    def __init__(self, x, chunk):
        super().__init__(x, chunk)
        self.words = np.empty(chunk, dtype=np.uint32)
        self.out = np.empty(x.size, dtype=np.uint16)

    def run(self):
        for offset, part in zip(range(0, self.x.size, self.chunk), self.chunks):
            words, source = self.words[: part.size], part.view(np.uint32)
            np.right_shift(source, 16, out=words)
            np.bitwise_and(words, 1, out=words)
            np.add(words, 0x7FFF, out=words)
            np.add(words, source, out=words)
            np.right_shift(words, 16, out=words)
            np.copyto(self.out[offset : offset + part.size], words, casting="unsafe")
        return self.out


def sampled_threshold(x, k):
    """Returns a magnitude that at least k elements reach, with a margin of five standard errors."""
    stride = 256 if x.size >= 1 << 22 else 16
    sample = np.abs(x[::stride])
    rank = k / stride
    rank = min(sample.size, int(rank + 5 * rank**0.5) + 1)
    return np.partition(sample, sample.size - rank)[sample.size - rank]


class TopK(Baseline):
    """Filters by a sampled threshold, then selects exactly. Ties go to the lower index."""

    def __init__(self, x, chunk, density):
        super().__init__(x, chunk)
        self.k = max(1, int(density * x.size))

    def run(self):
        threshold = sampled_threshold(self.x, self.k)
        indices, values = [], []
        for offset, part in zip(range(0, self.x.size, self.chunk), self.chunks):
            buffer, mask = self.scratch(part)
            np.abs(part, out=buffer)
            np.greater_equal(buffer, threshold, out=mask)
            index = np.flatnonzero(mask)
            values.append(part[index])
            indices.append(index + offset)
        index, values = np.concatenate(indices), np.concatenate(values)
        assert index.size >= self.k
        size = np.abs(values)
        last = np.partition(size, size.size - self.k)[size.size - self.k]
        keep = size > last
        missing = self.k - np.count_nonzero(keep)
        keep[np.flatnonzero(size == last)[:missing]] = True
        return index[keep].astype(np.uint32), values[keep]


class Qsgd(Baseline):
    """Computes floor(v * levels / norm + u), which is unbiased for either sign and cheaper than
    rounding magnitudes.
    """

    def __init__(self, x, chunk, bits):
        super().__init__(x, chunk)
        self.bits = bits
        self.random_bits = np.random.SFC64(1).random_raw
        self.noise = np.empty(chunk, dtype=np.float32)
        self.norms = np.empty(x.size // BUCKET, dtype=np.float32)
        self.codes = np.empty(x.size, dtype=np.int8)

    def run(self):
        for offset, part in zip(range(0, self.x.size, self.chunk), self.chunks):
            rows = part.reshape(-1, BUCKET)
            norms = self.norms[offset // BUCKET : (offset + part.size) // BUCKET]
            buffer, noise = self.buffer[: part.size], self.noise[: part.size]
            np.einsum("ij,ij->i", rows, rows, out=norms)
            np.sqrt(norms, out=norms)
            np.multiply(rows, (LEVELS / norms)[:, None], out=buffer.reshape(-1, BUCKET))
            np.copyto(
                noise, self.random_bits(part.size * self.bits // 64).view(f"u{self.bits // 8}")
            )
            np.multiply(noise, np.float32(2.0**-self.bits), out=noise)
            np.add(buffer, noise, out=buffer)
            np.floor(buffer, out=buffer)
            np.copyto(self.codes[offset : offset + part.size], buffer, casting="unsafe")
        return self.norms, self.codes


class Norm(Baseline):
    def run(self):
        return [sum(float(np.einsum("i,i->", part, part)) for part in self.chunks) ** 0.5]


BASELINES = {
    "two_means/tuned-numpy": TwoMeans,
    "residual/tuned-numpy": Residual,
    "sign/tuned-numpy": Sign,
    "bf16/tuned-numpy": Bf16,
    "topk-1%/tuned-numpy": partial(TopK, density=0.01),
    "topk-0.1%/tuned-numpy": partial(TopK, density=0.001),
    "qsgd/tuned-numpy-16-bit": partial(Qsgd, bits=16),
    "qsgd/tuned-numpy-8-bit": partial(Qsgd, bits=8),
    "norm/tuned-numpy": Norm,
}
