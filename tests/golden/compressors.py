"""Reference codecs, vectorized over nodes: arrays are float32 with one row per node.

    codec = TopK(0.05)
    codec.start(nodes, tensors)                 tensors: the (rows, columns) of each tensor,
                                                in order
    codec.exchange(gradients, keys)             returns each node's compressed mean;
                                                sets `messages` and `sent`
    codec.roundtrip(v, keys)                    encodes and decodes each row of v,
                                                without error feedback

After either call, `codec.bytes` holds each node's message size. `codec.margin` is the smallest
relative distance so far between a value and a selection or quantization threshold.
"""

import copy
import dataclasses
import statistics

import numpy as np

from key import Key

GRADIENTS, GOSSIP, AVERAGE = 0, 2, 3  # channels
F32 = np.float32


@dataclasses.dataclass
class StepKeys:
    """Random keys for one step: one per node and one shared by all nodes."""

    step: int
    own: list
    shared: Key

    @staticmethod
    def at(seed, nodes, step, channel):
        def node_key(node):
            return Key(seed).at(node).at(step).at("codec").at(channel)

        return StepKeys(step, [node_key(node) for node in range(nodes)], node_key(2**64 - 1))

    def for_shard(self, index):
        return StepKeys(self.step, [key.at(index) for key in self.own], self.shared.at(index))


def mean(rows):
    """Sums in rank order and divides once."""
    total = rows[0].copy()
    for row in rows[1:]:
        total += row
    return total / rows.dtype.type(len(rows))


def buckets(size, bucket):
    return [slice(begin, min(begin + bucket, size)) for begin in range(0, size, bucket)]


def split_points(tensors, count):
    """Returns the end offsets of `count` nearly equal segments, rounded down to matrix row
    boundaries.
    """
    size, ends = sum(rows * columns for rows, columns in tensors), []
    for k in range(1, count + 1):
        end, offset = size * k // count, 0
        for rows, columns in tensors:
            if rows > 1 and offset <= end < offset + rows * columns:
                end -= (end - offset) % columns
            offset += rows * columns
        ends.append(max(end, ends[-1] if ends else 0))
    return ends


def tensors_in(tensors, segment):
    """Yields the shapes of a segment's tensors: whole rows of matrices and ranges of vectors."""
    offset = 0
    for rows, columns in tensors:
        first, last = max(segment.start, offset), min(segment.stop, offset + rows * columns)
        offset += rows * columns
        if first < last:
            yield (1, last - first) if rows == 1 else ((last - first) // columns, columns)


class Codec:
    biased = True  # uses error feedback
    error_decay = 1.0  # fraction of the residual that is kept for the next round
    all_reducible = False  # messages can be all-reduced; otherwise they are all-gathered
    num_rounds = 1  # sequential communication rounds per exchange

    def start(self, nodes, tensors):
        ends = np.cumsum([rows * columns for rows, columns in tensors]).tolist()
        self.tensors = [(slice(end - r * c, end), r, c) for (r, c), end in zip(tensors, ends)]
        self.residual = np.zeros((nodes, ends[-1]), dtype=F32)
        self.margin = np.inf
        self.bytes = np.zeros(nodes)
        self.shape = tensors
        self.shards = None

    def with_residual(self, u, residual_scale):
        return u + F32(residual_scale * self.error_decay) * self.residual if self.biased else u

    def roundtrip_with_feedback(self, u, keys, residual_scale):
        v = self.with_residual(u, residual_scale)
        decoded = self.roundtrip(v, keys)
        if self.biased:
            self.residual = v - decoded
        return decoded

    def exchange(self, u, keys, residual_scale=1.0, is_async=False):
        """Returns the compressed mean.

        A blocking exchange of messages that cannot be all-reduced is sharded.
        """
        nodes = len(u)
        if not self.all_reducible and nodes > 2 and not is_async:
            return self.sharded_exchange(u, keys, residual_scale)
        decoded = self.roundtrip_with_feedback(u, keys, residual_scale)
        self.messages, self.sent = nodes - 1, (nodes - 1) * self.bytes
        return np.broadcast_to(mean(decoded), decoded.shape)

    def sharded_exchange(self, u, keys, residual_scale):
        """Node k decodes shard k of every node, averages, and encodes the mean with a separate
        residual.
        """
        nodes = len(u)
        if not self.shards:
            ends = [0] + split_points(self.shape, nodes)
            self.shards = [
                (slice(*ends[k : k + 2]), copy.deepcopy(self), copy.deepcopy(self))
                for k in range(nodes)
            ]
            for segment, worker, owner in self.shards:
                worker.start(nodes, list(tensors_in(self.shape, segment)) or [(1, 0)])
                owner.start(1, list(tensors_in(self.shape, segment)) or [(1, 0)])
        average, self.messages, self.sent = np.empty_like(u[0]), 2 * (nodes - 1), np.zeros(nodes)
        for k, (segment, worker, owner) in enumerate(self.shards):
            if segment.start == segment.stop:
                continue
            decoded = worker.roundtrip_with_feedback(
                u[:, segment], keys.for_shard(k), residual_scale
            )
            owner_keys = keys.for_shard(nodes)
            average[segment] = owner.roundtrip_with_feedback(
                mean(decoded)[None],
                dataclasses.replace(owner_keys, own=[owner_keys.own[k]]),
                residual_scale,
            )[0]
            others = np.arange(nodes) != k
            self.sent += np.where(others, worker.bytes, (nodes - 1) * owner.bytes[0])
            self.margin = min(self.margin, worker.margin, owner.margin)
        return np.broadcast_to(average, u.shape)

    def update_margin(self, margins):
        """Records distances to a threshold.

        All-zero rows give non-finite distances, which are ignored.
        """
        margins = np.asarray(margins)[np.isfinite(margins)]
        if margins.size:
            self.margin = min(self.margin, float(margins.min()))


class Dense(Codec):
    spec, biased, all_reducible = "dense", False, True

    def roundtrip(self, v, keys):
        self.bytes[:] = 4 * v.shape[1]
        return v


class Bf16(Codec):
    spec, biased, all_reducible = "bf16", False, True

    @staticmethod
    def cast(v):
        """Rounds to the upper 16 bits, ties to even."""
        bits = np.ascontiguousarray(v, dtype=F32).view(np.uint32)
        rounded = bits + np.uint32(0x7FFF) + ((bits >> np.uint32(16)) & np.uint32(1))
        return (rounded & np.uint32(0xFFFF0000)).view(F32)

    def roundtrip(self, v, keys):
        self.bytes[:] = 2 * v.shape[1]
        return self.cast(v)

    def exchange(self, u, keys, residual_scale=1.0, is_async=False):
        return np.broadcast_to(self.cast(mean(self.roundtrip(u, keys))), u.shape)


class Fp16(Bf16):
    spec = "fp16"

    @staticmethod
    def cast(v):
        return np.clip(v, -65504, 65504).astype(np.float16).astype(F32)


class TopK(Codec):
    """Selects the largest magnitudes; ties go to the lower index."""

    def __init__(self, density, warmup=0, error_decay=1.0):
        self.density, self.warmup, self.error_decay = density, warmup, error_decay
        self.spec = f"topk(density={density}, warmup={warmup}, error_decay={error_decay})"

    def count(self, size, step):
        density = self.density
        if self.warmup:
            density = max(density, 0.25 / 4.0 ** (step // self.warmup))
        return max(1, int(density * size))

    def roundtrip(self, v, keys):
        size = v.shape[1]
        k = self.count(size, keys.step)
        order = np.argsort(-np.abs(v), axis=1, kind="stable")
        decoded = np.zeros_like(v)
        np.put_along_axis(
            decoded, order[:, :k], np.take_along_axis(v, order[:, :k], axis=1), axis=1
        )
        self.bytes[:] = 8 * k
        if k < size:
            edge = np.abs(np.take_along_axis(v, order[:, k - 1 : k + 1], axis=1)).astype(float)
            with np.errstate(invalid="ignore"):
                self.update_margin((edge[:, 0] - edge[:, 1]) / edge[:, 0])
        return decoded


class GaussianK(Codec):
    """Estimates the top-k threshold from a normal distribution, with at most three adjustments."""

    def __init__(self, density):
        self.density = density
        self.spec = f"gaussiank(density={density})"

    def select(self, v):
        v = v.astype(float)
        size, deviation = np.abs(v), v.std()
        if not v.any():
            return np.zeros(v.shape, dtype=bool)
        target = max(1, int(self.density * v.size))
        threshold = abs(v.mean()) + deviation * abs(
            statistics.NormalDist().inv_cdf(self.density / 2)
        )
        for _ in range(3):
            selected = size > threshold
            if deviation > 0:  # otherwise all magnitudes equal the initial threshold
                self.update_margin(np.abs(size - threshold) / threshold)
            count = int(selected.sum())
            if 2 * target <= 3 * count and count <= 4 * target // 3:
                return selected
            threshold *= 1.5 if count > target else 0.5
        largest = np.argsort(-size, kind="stable")[:target]
        runner_up, last = np.sort(size)[-target - 1 :][:2] if target < v.size else (0, 1)
        if runner_up < last:  # ties go to the lower index
            self.update_margin((last - runner_up) / last)
        selected = np.zeros(v.shape, dtype=bool)
        selected[largest] = size[largest] > 0
        return selected

    def roundtrip(self, v, keys):
        selected = np.array([self.select(row) for row in v])
        self.bytes[:] = 4 + 8 * selected.sum(axis=1)
        return np.where(selected, v, F32(0))


class RandK(Codec):
    """Selects one element per stratum, the same on all nodes."""

    all_reducible = True

    def __init__(self, density, unbiased=False):
        self.density, self.biased = density, not unbiased
        self.spec = f"randk(density={density}, unbiased={str(unbiased).lower()})"

    def roundtrip(self, v, keys):
        size = v.shape[1]
        k = max(1, int(self.density * size))
        decoded = np.zeros_like(v)
        for j in range(k):
            begin, end = j * size // k, (j + 1) * size // k
            at = begin + keys.shared.below(end - begin, j)
            decoded[:, at] = v[:, at] if self.biased else v[:, at] * F32(end - begin)
        self.bytes[:] = 4 * k
        return decoded


class Qsgd(Codec):
    """Rounds stochastically to levels of the bucket's norm."""

    biased = False

    def __init__(self, bits=8, bucket=512):
        self.bits, self.bucket = bits, bucket
        self.spec = f"qsgd(bits={bits}, bucket={bucket})"

    def roundtrip(self, v, keys):
        top = F32(2 ** (self.bits - 1) - 1)
        index = np.arange(v.shape[1])
        noise = np.array([key.bits16(index) for key in keys.own]).astype(F32) / F32(65536)
        decoded = np.zeros_like(v)
        segments = buckets(v.shape[1], self.bucket)
        for segment in segments:
            length = np.sqrt((v[:, segment].astype(float) ** 2).sum(axis=1, keepdims=True)).astype(
                F32
            )
            nonzero = length > 0
            steps = np.divide(top, length, out=np.zeros_like(length), where=nonzero)
            scaled = np.abs(v[:, segment]) * steps + noise[:, segment]
            level = np.minimum(np.floor(scaled), top)
            decoded[:, segment] = np.copysign(level * (length / top), v[:, segment])
            self.update_margin(np.where(nonzero, np.abs(scaled - np.rint(scaled)) / top, np.inf))
        self.bytes[:] = sum(4 + -(-(p.stop - p.start) * self.bits // 8) for p in segments)
        return decoded


class Sign(Codec):
    """Sends signs, scaled by the tensor's mean magnitude. Zero counts as positive."""

    spec = "sign"

    def roundtrip(self, v, keys):
        decoded = np.zeros_like(v)
        for part, _, _ in self.tensors:
            size = np.abs(v[:, part].astype(float)).mean(axis=1, keepdims=True).astype(F32)
            decoded[:, part] = np.where(v[:, part] >= 0, size, -size)
            with np.errstate(divide="ignore", invalid="ignore"):
                self.update_margin(np.abs(v[:, part]) / size)
        self.bytes[:] = 4 * len(self.tensors) + -(-v.shape[1] // 8)
        return decoded


class Int8(Codec):
    def __init__(self, bucket=512):
        self.bucket = bucket
        self.spec = f"int8(bucket={bucket})"

    def roundtrip(self, v, keys):
        decoded = np.zeros_like(v)
        segments = buckets(v.shape[1], self.bucket)
        for segment in segments:
            scale = np.abs(v[:, segment]).max(axis=1, keepdims=True) / F32(127)
            nonzero = scale > 0
            scaled = np.divide(
                v[:, segment], scale, out=np.zeros_like(v[:, segment]), where=nonzero
            )
            decoded[:, segment] = np.clip(np.rint(scaled), -127, 127) * scale
            self.update_margin(
                np.where(nonzero, np.abs(scaled - np.floor(scaled) - 0.5) / 127, np.inf)
            )
        self.bytes[:] = sum(4 + p.stop - p.start for p in segments)
        return decoded


class ChunkTopK(Codec):
    """SparseLoCo (Sarfi et al. 2025): top-k of each 64 x 64 tile or run of 4,096 elements,
    quantized to four means.
    """

    def __init__(self, k=64, error_decay=0.95):
        self.k, self.error_decay = k, error_decay
        self.spec = f"chunk_topk(k={k}, error_decay={error_decay})"

    def chunks(self):
        """Yields the flat indices of each chunk, in encoding order."""
        for part, rows, columns in self.tensors:
            indices = np.arange(part.start, part.stop).reshape(rows, columns)
            tall, wide = (64, 64) if rows > 1 else (1, 4096)
            for i in range(0, rows, tall):
                for j in range(0, columns, wide):
                    yield indices[i : i + tall, j : j + wide].ravel()

    def roundtrip(self, v, keys):
        decoded = np.zeros_like(v)
        self.bytes[:] = 0
        for indices in self.chunks():
            k = max(1, len(indices) * self.k // 4096)
            self.bytes += 16 + -(-12 * k // 8) + -(-2 * k // 8)
            for row, chunk in zip(decoded, v[:, indices]):
                order = np.argsort(-np.abs(chunk), kind="stable")
                picked = np.sort(order[:k])
                row[indices[picked]] = self.quantize(chunk[picked].astype(float))
                if k < len(indices) and chunk[order[0]] != 0:
                    edge = np.abs(chunk[order[k - 1 : k + 1]].astype(float))
                    self.update_margin([(edge[0] - edge[1]) / np.abs(chunk[order[0]])])
        return decoded

    def quantize(self, picked):
        step = 1.5 * picked.std()
        level = (
            (picked - picked.mean()) / step + 2
            if step > 1e-9 * np.abs(picked).max(initial=0)
            else np.full(picked.shape, 2.0)
        )
        self.update_margin(np.abs(level - np.floor(level) - 0.5))
        codes = np.clip(np.floor(level + 0.5), 0, 3)
        return np.array([picked[codes == code].mean() for code in codes], dtype=F32)


class Radial(Codec):
    """Averages unit directions and scales by the mean norm (Decoupled DiLoCo, 2026)."""

    spec, biased, all_reducible = "radial", False, True

    def exchange(self, u, keys, residual_scale=1.0, is_async=False):
        out = np.empty_like(u[0])
        for part, _, _ in self.tensors:
            lengths = np.linalg.norm(u[:, part].astype(float), axis=1).astype(F32)
            scales = np.divide(F32(1), lengths, out=np.zeros_like(lengths), where=lengths > 0)
            direction, length = mean(u[:, part] * scales[:, None]), mean(lengths)
            norm = np.linalg.norm(direction.astype(float))
            out[part] = direction * (length if norm < 0.01 else F32(length / norm))
            self.update_margin([abs(norm - 0.01)])
        self.bytes[:] = 4 * (u.shape[1] + len(self.tensors))
        return np.broadcast_to(out, u.shape)


class TwoMeans(Codec):
    """A2SGD: averages only the means of the positive and of the negative elements; the remainder
    stays local.
    """

    biased, all_reducible = False, True

    def __init__(self, empty="count", scope="model"):
        self.empty, self.scope = empty, scope
        self.spec = f"two_means(empty={empty}, scope={scope})"

    def start(self, nodes, tensors):
        super().start(nodes, tensors)
        whole = slice(0, self.residual.shape[1])
        self.scopes = [whole] if self.scope == "model" else [part for part, _, _ in self.tensors]

    def exchange(self, u, keys, residual_scale=1.0, is_async=False):
        out = u.copy()
        for group in self.scopes:
            v = u[:, group]
            for mask in (v >= 0, v < 0):
                count = mask.sum(axis=1)
                own = (
                    np.where(mask, v.astype(float), 0).sum(axis=1) / np.maximum(count, 1)
                ).astype(F32)
                global_mean, full = mean(own), mean((count > 0).astype(F32))
                if self.empty == "exclude" and full > 0:
                    global_mean = global_mean / full
                out[:, group] += np.where(mask, (global_mean - own)[:, None], F32(0))
            self.update_margin(np.abs(v) / np.abs(v).max())
        self.bytes[:] = len(self.scopes) * (16 if self.empty == "exclude" else 8)
        return out
