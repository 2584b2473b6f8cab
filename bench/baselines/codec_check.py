"""Checks that tacit's message for a vector is equivalent to a baseline's result."""

import numpy as np

from codec_numpy import BUCKET, LEVELS

# Decoded when the residual case is checked; must match bench/codecs.cpp.
RECEIVED_MEANS = (0.5, -0.25)


class Mismatch(Exception):
    pass


def compare(label, actual, expected, tolerance=0):
    if actual.size != expected.size:
        raise Mismatch(
            f"the message has {actual.size} {label}s, but {expected.size} in the baseline"
        )
    close = (
        np.abs(actual - expected) <= tolerance * np.maximum(1, np.abs(actual))
        if tolerance
        else actual == expected
    )
    if not close.all():
        k = np.argmin(close)
        raise Mismatch(f"{label} {k} is {actual[k]:.8g}, but {expected[k]:.8g} in the baseline")


def compare_floats(message, expected, label="element"):
    compare(label, message.view(np.float32), np.asarray(expected, dtype=np.float32), 1e-5)


def compare_bytes(message, *arrays):
    compare("byte", message, np.concatenate([np.asarray(array).view(np.uint8) for array in arrays]))


def check_rounding(owner, norms, codes, x, random_bits):
    """Checks that each code is a level adjacent to its value.

    The mean error may be half the weight of the last random bit plus six standard errors."""
    deviation = (
        codes.ravel() - (x.reshape(-1, BUCKET) * (LEVELS / norms.astype(float))[:, None]).ravel()
    )
    worst = np.argmax(np.abs(deviation))
    if not abs(deviation[worst]) <= 1.001:
        raise Mismatch(f"{owner} code {worst} is off by {deviation[worst]:.3f} levels")
    limit = 0.5 / 2**random_bits + 3 / x.size**0.5
    if abs(deviation.mean()) > limit:
        raise Mismatch(
            f"{owner} codes are off by {deviation.mean():.2g} levels on average; the limit is "
            f"{limit:.2g}"
        )


def check(case, message, baseline, x):
    """Runs `baseline`, whose input is `x`, and raises Mismatch unless the result matches the bytes
    in `message`.
    """
    if case == "residual":
        original = x.copy()
        baseline.run(RECEIVED_MEANS)
        shifted, x[:] = x.copy(), original
        compare_floats(message, shifted)
    elif case == "sign":
        scale, bits = baseline.run()
        compare_floats(message[:4], [scale])
        compare_bytes(message[4:], bits)
    elif case == "bf16":
        compare_bytes(message, baseline.run())
    elif case.startswith("topk"):
        index, values = map(np.asarray, baseline.run())
        order = np.argsort(index)
        compare_bytes(message, index[order].astype(np.uint32), values[order])
    elif case == "qsgd":
        norms, codes = map(np.asarray, baseline.run())
        bucket = np.dtype([("norm", np.float32), ("codes", np.int8, BUCKET)])
        expected_bytes = norms.size * bucket.itemsize
        if message.size != expected_bytes:
            raise Mismatch(
                f"the message has {message.size} bytes, but {expected_bytes} in the baseline"
            )
        buckets = message.view(bucket)
        compare_floats(buckets["norm"], norms, "bucket norm")
        check_rounding("tacit's", buckets["norm"], buckets["codes"], x, 16)
        check_rounding("the baseline's", norms, codes, x, 8)
    else:
        compare_floats(message, baseline.run())
