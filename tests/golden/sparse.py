#!/usr/bin/python3
"""Computes the indices that the sparse codecs of compressors.py select, and messages of the `sparse` codec.

    sparse.py       writes sparse.json, the expected values for gaussiank_test.cpp, randk_test.cpp and sparse_test.cpp
"""
import json
import pathlib

import numpy as np

from compressors import F32, StepKeys, GaussianK, RandK
from key import Key


def gaussian(name, v, density):
    v = np.asarray(v, dtype=F32)
    codec = GaussianK(density)
    codec.start(1, [(1, v.size)])
    selected = codec.select(v)
    assert codec.margin > 1e-6, f"{name}: a value is too close to the threshold"
    return {"name": name, "density": density, "v": v.tolist(), "indices": np.flatnonzero(selected).tolist()}


def random(seed, size, density):
    codec = RandK(density)
    codec.start(1, [(1, size)])
    v = np.arange(1, size + 1, dtype=F32)[None, :]  # nonzero, so that every selected element is visible
    decoded = codec.roundtrip(v, StepKeys(0, [], Key(seed)))
    return {"seed": seed, "size": size, "density": density, "indices": np.flatnonzero(decoded).tolist()}


def sparse_chunk(v, entries, bits):
    """Encodes one chunk as specified in docs/reference/wire-format.md."""
    def low_bits(k):
        return (v.size // k).bit_length() - 1

    def indexed_bits(k):
        return k * (bits + low_bits(k) + 1) + ((v.size - 1) >> low_bits(k))

    k = max(1, (v.size * entries + 32768) // 65536)
    num_levels = min(2**(bits - 1), max(2, k // 16))
    payload = np.zeros(-(-(k * bits if k == v.size else indexed_bits(k)) // 8) * 8, dtype=np.uint8)
    flag = bytes([not v.all()]) if k == v.size else b""
    if flag == b"\1":
        k = max(n for n in range(1, v.size + 1) if indexed_bits(n) <= payload.size)
    indices = np.sort(np.argsort(-np.abs(v), kind="stable")[:min(k, np.count_nonzero(v))])
    sizes = np.abs(v[indices]).astype(float)
    excess = sizes - sizes.min(initial=np.inf)
    bins = np.zeros(sizes.size, dtype=int)
    if excess.any():
        bins = np.minimum(num_levels - 1, excess / (5 * excess.mean() / (num_levels + 2))).astype(int)
    means = np.array([sizes[bins == b].mean() if b in bins else 0 for b in range(num_levels)], F32).view(np.uint32)
    levels = ((means + 0x7fff + (means >> 16 & 1)) >> 16).astype("<u2")
    low = low_bits(k)
    fields = (v[indices] > 0) + 2 * bins + (indices % 2**low << bits)
    payload[:fields.size * (bits + low)] = (fields[:, None] >> np.arange(bits + low) & 1).ravel()
    if flag != b"\0":
        payload[k * (bits + low) + np.arange(indices.size) + (indices >> low)] = 1
    return levels.tobytes() + flag + np.packbits(payload, bitorder="little").tobytes()


def sparse_message(v, density, bits):
    entries = max(1, int(density * 65536 + 0.5))
    chunks = [sparse_chunk(chunk, entries, bits) for chunk in np.array_split(v, -(-v.size // 65536))]
    return (entries - 1).to_bytes(2, "little") + bytes([bits]) + b"".join(chunks)


def sparse_case(size, zeros, density, bits):
    v = Key(1).normal(np.arange(size)).astype(F32)
    v[:zeros] = 0
    digest = 0
    for byte in sparse_message(v, density, bits):
        digest = (digest * 31 + byte) % 2**32
    return {"size": size, "zeros": zeros, "density": density, "bits": bits, "hash": digest}


def main():
    normal = Key(3).normal(np.arange(200))
    gaussiank = [
        gaussian("normal", normal, 0.05),
        gaussian("normal with a mean", normal + 5, 0.05),
        gaussian("of five values", np.round(normal), 0.1),
        gaussian("of two values", np.where(normal > 0, 1.0, -1.02), 0.4),
        gaussian("heavy tails", normal**5, 0.1),
        gaussian("very heavy tails", np.exp(4 * normal), 0.2),
        gaussian("light tails", np.sin(9 * normal) + 0.01 * normal, 0.25),
        gaussian("mostly zero", np.where(normal > 2, normal, 0), 0.3),
    ]
    randk = [random(0, 1, 1), random(1, 100, 0.1), random(2, 1001, 0.0301), random(2**64 - 1, 37, 0.5)]
    sparse = [sparse_case(size, zeros, density, bits) for size, zeros in ((37, 1), (140_000, 0), (140_000, 93_000))
              for density in (0.001, 0.15, 1) for bits in (1, 2, 4)]
    text = json.dumps({"gaussiank": gaussiank, "randk": randk, "sparse": sparse})
    pathlib.Path(__file__).with_name("sparse.json").write_text(text + "\n")


if __name__ == "__main__":
    main()
