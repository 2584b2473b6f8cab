"""Tuned codec baselines in NumPy."""
import numpy as np

BUCKET, LEVELS = 512, 127
RECEIVED_MEANS = (0.5, -0.25)  # decoded when the residual case is checked


class Baseline:
    """Processes `x` in chunks. `buffer` and `mask` hold one chunk. `message()` returns the result of the last `run()`."""

    tunable = True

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
        self.means = (above / max(count, 1), (total - above) / max(self.x.size - count, 1))

    def message(self):
        return [np.array(self.means, dtype=np.float32)]


class Residual(TwoMeans):
    """Computes both means, then shifts each element in place. A timed run decodes its own means, which leaves `x` unchanged."""

    received_means = None

    def run(self):
        super().run()
        plus, minus = (np.float32(received - local) for received, local in zip(self.received_means or self.means, self.means))
        for part in self.chunks:
            buffer, mask = self.scratch(part)
            np.greater_equal(part, 0, out=mask)
            np.copyto(buffer, mask)
            np.multiply(buffer, plus - minus, out=buffer)
            np.add(buffer, minus, out=buffer)
            np.add(part, buffer, out=part)

    def message(self):
        original, self.received_means = self.x.copy(), RECEIVED_MEANS
        self.run()
        shifted, self.received_means = self.x.copy(), None
        self.x[:] = original
        return [shifted]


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
        self.scale = total / self.x.size

    def message(self):
        return [np.array([self.scale], dtype=np.float32), self.bits]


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

    def message(self):
        return [self.out]


def sampled_threshold(x, k):
    """Returns a magnitude that at least k elements reach, with a margin of five standard errors."""
    stride = 256 if x.size >= 1 << 22 else 16
    sample = np.abs(x[::stride])
    rank = k / stride
    rank = min(sample.size, int(rank + 5 * rank**0.5) + 1)
    return np.partition(sample, sample.size - rank)[sample.size - rank]


class TopK(Baseline):
    """Filters by a sampled threshold, then selects exactly. Ties go to the lower index."""

    density = 0.01

    def run(self):
        k = max(1, int(self.density * self.x.size))
        threshold = sampled_threshold(self.x, k)
        indices, values = [], []
        for offset, part in zip(range(0, self.x.size, self.chunk), self.chunks):
            buffer, mask = self.scratch(part)
            np.abs(part, out=buffer)
            np.greater_equal(buffer, threshold, out=mask)
            index = np.flatnonzero(mask)
            values.append(part[index])
            indices.append(index + offset)
        self.choose(k, np.concatenate(indices), np.concatenate(values))

    def choose(self, k, index, values):
        assert index.size >= k
        size = np.abs(values)
        last = np.partition(size, size.size - k)[size.size - k]
        keep = size > last
        missing = k - np.count_nonzero(keep)
        keep[np.flatnonzero(size == last)[:missing]] = True
        self.index, self.values = index[keep].astype(np.uint32), values[keep]

    def message(self):
        return [self.index, self.values]


class TopKTenth(TopK):
    density = 0.001


class Qsgd(Baseline):
    """Computes floor(v * levels / norm + u), which is unbiased for either sign and cheaper than rounding magnitudes."""

    bits = 16

    def __init__(self, x, chunk):
        super().__init__(x, chunk)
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
            np.copyto(noise, self.random_bits(part.size * self.bits // 64).view(f"u{self.bits // 8}"))
            np.multiply(noise, np.float32(2.0**-self.bits), out=noise)
            np.add(buffer, noise, out=buffer)
            np.floor(buffer, out=buffer)
            np.copyto(self.codes[offset : offset + part.size], buffer, casting="unsafe")

    def message(self):
        rows = [self.norms.view(np.int8).reshape(-1, 4), self.codes.reshape(-1, BUCKET)]
        return [np.concatenate(rows, axis=1)]


class Qsgd8(Qsgd):
    bits = 8


class Norm(Baseline):
    def run(self):
        self.norm = sum(float(np.einsum("i,i->", part, part)) for part in self.chunks) ** 0.5

    def message(self):
        return [np.array([self.norm], dtype=np.float32)]


BASELINES = {
    "two_means/tuned-numpy": TwoMeans,
    "residual/tuned-numpy": Residual,
    "sign/tuned-numpy": Sign,
    "bf16/tuned-numpy": Bf16,
    "topk-1%/tuned-numpy": TopK,
    "topk-0.1%/tuned-numpy": TopKTenth,
    "qsgd/tuned-numpy-16-bit": Qsgd,
    "qsgd/tuned-numpy-8-bit": Qsgd8,
    "norm/tuned-numpy": Norm,
}
