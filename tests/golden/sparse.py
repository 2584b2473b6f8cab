#!/usr/bin/env python3
"""Computes the indices that the sparse codecs of compressors.py select, and messages of the
`sparse` codec.

    sparse.py       writes sparse.json, the expected values for gaussiank_test.cpp, randk_test.cpp
                    and sparse_test.cpp
"""

import json
import pathlib

import numpy as np

from compressors import F32, GaussianK, RandK, StepKeys
from key import Key


def gaussian(name, v, density):
    v = np.asarray(v, dtype=F32)
    codec = GaussianK(density)
    codec.start(1, [(1, v.size)])
    selected = codec.select(v)
    assert codec.margin > 1e-6, f"{name}: a value is too close to the threshold"
    return {
        "name": name,
        "density": density,
        "v": v.tolist(),
        "indices": np.flatnonzero(selected).tolist(),
    }


def random(seed, size, density):
    codec = RandK(density)
    codec.start(1, [(1, size)])
    # Nonzero, so that every selected element is visible.
    v = np.arange(1, size + 1, dtype=F32)[None, :]
    decoded = codec.roundtrip(v, StepKeys(0, [], Key(seed)))
    return {
        "seed": seed,
        "size": size,
        "density": density,
        "indices": np.flatnonzero(decoded).tolist(),
    }


def truncate(x, bits):
    """Rounds toward zero to a number of significant bits."""
    fraction, exponent = np.frexp(x)
    return np.ldexp(np.trunc(np.ldexp(fraction, bits)), exponent - bits)


def sparse_block(v, group_size):
    """Returns the bytes of one block, as specified in docs/reference/wire-format.md, and its
    decoded values.
    """
    groups, magnitudes = -(-v.size // group_size), truncate(np.abs(v).astype(float), 13)
    rows = np.array([magnitudes[g::groups].argmax() for g in range(groups)])
    indices, unit = (
        rows * groups + np.arange(groups),
        truncate(max(magnitudes.max(), 2.0**-95), 1) / 2**15,
    )
    sizes = (magnitudes[indices] / unit).astype(int)
    is_sent = 2 * sizes >= max(1, sizes.sum() // max(1, np.count_nonzero(sizes)))
    scale = truncate(unit * (sizes[is_sent].sum() // max(1, is_sent.sum())), 8)
    codes = np.where(is_sent, 2 * (rows + 1) + (v[indices] < 0), 0)
    planes = [
        np.packbits(codes >> bit & 1, bitorder="little").tobytes()
        for bit in range((2 * group_size).bit_length())
    ]
    decoded = np.zeros_like(v)
    decoded[indices] = np.sign(v[indices]) * is_sent * scale
    return F32(scale).tobytes()[2:] + b"".join(planes), decoded


def sparse_message(v, density):
    """Returns a message and its decoded values."""
    group_size = int(1 / density + 0.5)
    blocks = np.split(v, range(63 * group_size, v.size, 63 * group_size))
    parts, decoded = zip(*(sparse_block(block, group_size) for block in blocks))
    return group_size.to_bytes(2, "little") + b"".join(parts), np.concatenate(decoded)


def sparse_case(size, zeros, density):
    v = Key(1).normal(np.arange(size)).astype(F32)
    v[:zeros] = 0
    digest = 0
    for byte in sparse_message(v, density)[0]:
        digest = (digest * 31 + byte) % 2**32
    return {"size": size, "zeros": zeros, "density": density, "hash": digest}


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
    randk = [
        random(0, 1, 1),
        random(1, 100, 0.1),
        random(2, 1001, 0.0301),
        random(2**64 - 1, 37, 0.5),
    ]
    sparse = [
        sparse_case(size, zeros, density)
        for size, zeros in ((37, 1), (140_000, 0), (140_000, 93_000))
        for density in (0.001, 1 / 64, 0.15, 1)
    ]
    text = json.dumps({"gaussiank": gaussiank, "randk": randk, "sparse": sparse})
    pathlib.Path(__file__).with_name("sparse.json").write_text(text + "\n")


if __name__ == "__main__":
    main()
