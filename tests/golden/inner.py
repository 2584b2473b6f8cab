#!/usr/bin/env python3
"""Writes inner.json: float64 trajectories of the inner optimizers, following their papers and
PyTorch's conventions.
"""

import json
import os

import numpy as np

TENSORS = [
    ("weights", 2, 3, True),
    ("bias", 1, 2, False),
    ("last", 1, 4, True),
    ("empty", 2, 2, True),
]
SIZE = sum(rows * cols for _, rows, cols, _ in TENSORS)
STEPS = 50
REPORTED = (1, 2, 10, 50)

INDEX = np.arange(SIZE)
CURVATURE = 0.5 + 0.1 * INDEX
TARGET = np.sin(1.0 + INDEX)
# The last tensor starts with zero norm.
START = np.where(INDEX < SIZE - 4, np.cos(2.0 * INDEX), 0.0)


def gradient(x, step):
    return CURVATURE * (x - TARGET) + 0.3 * np.cos(0.7 * step + 1.3 * INDEX)


def slices():
    offset = 0
    for _, rows, cols, decays in TENSORS:
        yield slice(offset, offset + rows * cols), decays
        offset += rows * cols


DECAYS = np.concatenate([np.full(s.stop - s.start, float(d)) for s, d in slices()])


def sgd(lrs, momentum=0.0, nesterov=False, weight_decay=0.0):
    x, buffer = START.copy(), None
    for step, lr in enumerate(lrs):
        g = gradient(x, step) + weight_decay * DECAYS * x
        if momentum:
            buffer = g if buffer is None else momentum * buffer + g
            g = g + momentum * buffer if nesterov else buffer
        x = x - lr * g
        yield x


def adam_directions(beta1, beta2, epsilon):
    m, v, t = np.zeros(SIZE), np.zeros(SIZE), 0

    def direction(g):
        nonlocal m, v, t
        t += 1
        m = beta1 * m + (1 - beta1) * g
        v = beta2 * v + (1 - beta2) * g * g
        return m / (1 - beta1**t) / (np.sqrt(v / (1 - beta2**t)) + epsilon)

    return direction


def adamw(lrs, beta1=0.9, beta2=0.999, epsilon=1e-8, weight_decay=0.01):
    x, direction = START.copy(), adam_directions(beta1, beta2, epsilon)
    for step, lr in enumerate(lrs):
        d = direction(gradient(x, step))
        x = x * (1 - lr * weight_decay * DECAYS) - lr * d
        yield x


def lamb(lrs, beta1=0.9, beta2=0.999, epsilon=1e-6, weight_decay=0.01):
    x, direction = START.copy(), adam_directions(beta1, beta2, epsilon)
    for step, lr in enumerate(lrs):
        r = direction(gradient(x, step)) + weight_decay * DECAYS * x
        updated = x.copy()
        for part, _ in slices():
            weight_norm, update_norm = np.linalg.norm(x[part]), np.linalg.norm(r[part])
            trust = weight_norm / update_norm if weight_norm > 0 and update_norm > 0 else 1.0
            updated[part] = x[part] - lr * trust * r[part]
        x = updated
        yield x


def orthogonal(matrices):
    """Applies five Newton-Schulz iterations (Jordan et al. 2024) over the last two axes."""
    x = matrices / np.linalg.norm(matrices, axis=(-2, -1), keepdims=True)
    tall = x.shape[-2] > x.shape[-1]
    x = x.swapaxes(-2, -1) if tall else x
    for _ in range(5):
        a = x @ x.swapaxes(-2, -1)
        x = 3.4445 * x + (-4.7750 * a + 2.0315 * a @ a) @ x
    return x.swapaxes(-2, -1) if tall else x


def muon(lrs, momentum=0.95, adamw_lr=3e-4, weight_decay=0.01):
    """Applies Muon to all matrices except the last, and AdamW with a separate learning rate to the
    rest.
    """
    x, direction, m = START.copy(), adam_directions(0.9, 0.999, 1e-8), np.zeros(SIZE)
    for step, lr in enumerate(lrs):
        g = gradient(x, step)
        d, updated = direction(g), x.copy()
        m = momentum * m + g
        for (part, decays), (name, rows, cols, _) in zip(slices(), TENSORS):
            if name == "weights":
                orthogonalized = orthogonal((g + momentum * m)[part].reshape(rows, cols)).ravel()
                updated[part] = (
                    x[part] * (1 - lr * weight_decay * decays)
                    - lr * max(1, rows / cols) ** 0.5 * orthogonalized
                )
            else:
                fallback_lr = lr * adamw_lr / max(lrs)
                updated[part] = (
                    x[part] * (1 - fallback_lr * weight_decay * decays) - fallback_lr * d[part]
                )
        x = updated
        yield x


def constant(peak):
    return [peak] * STEPS


def cosine(peak, end_factor, warmup):
    def at(k):
        if k < warmup:
            return peak * k / warmup
        return peak * (
            end_factor
            + (1 - end_factor) * (1 + np.cos(np.pi * (k - warmup) / (STEPS - warmup))) / 2
        )

    return [at(k) for k in range(STEPS)]


CASES = [
    ("sgd", sgd(constant(0.1))),
    ("sgd(lr=0.05, weight_decay=0.2)", sgd(constant(0.05), weight_decay=0.2)),
    ("sgd(lr=0.05, momentum=0.9)", sgd(constant(0.05), momentum=0.9)),
    (
        "sgd(lr=0.05, momentum=0.9, weight_decay=0.01)",
        sgd(constant(0.05), momentum=0.9, weight_decay=0.01),
    ),
    (
        "sgd(lr=0.05, momentum=0.9, nesterov=true, weight_decay=0.01)",
        sgd(constant(0.05), momentum=0.9, nesterov=True, weight_decay=0.01),
    ),
    (
        "sgd(lr=0.2, schedule=halving(every=10))",
        sgd([0.2 * 0.5 ** (k // 10) for k in range(STEPS)]),
    ),
    (
        "sgd(lr=0.2, momentum=0.5, schedule=cosine(end_factor=0.1, warmup=5))",
        sgd(cosine(0.2, 0.1, 5), momentum=0.5),
    ),
    ("adamw(lr=0.01)", adamw(constant(0.01))),
    (
        "adamw(lr=0.03, beta1=0.8, beta2=0.95, epsilon=0.001, weight_decay=0.1)",
        adamw(constant(0.03), 0.8, 0.95, 1e-3, 0.1),
    ),
    ("muon", muon(constant(0.02))),
    (
        "muon(lr=0.05, momentum=0.8, adamw_lr=0.01, schedule=cosine(warmup=5))",
        muon(cosine(0.05, 0, 5), 0.8, 0.01),
    ),
    ("lamb(lr=0.01)", lamb(constant(0.01))),
    (
        "lamb(lr=0.03, beta1=0.8, beta2=0.95, epsilon=0.001, weight_decay=0)",
        lamb(constant(0.03), 0.8, 0.95, 1e-3, 0.0),
    ),
]


def main():
    cases = []
    for spec, run in CASES:
        path = list(run)
        cases.append({"inner": spec, "x": {str(k): path[k - 1].tolist() for k in REPORTED}})
    result = {
        "steps": STEPS,
        "parts": [{"name": n, "rows": r, "cols": c, "decay": d} for n, r, c, d in TENSORS],
        "start": START.tolist(),
        "cases": cases,
    }
    with open(os.path.join(os.path.dirname(__file__), "inner.json"), "w") as out:
        json.dump(result, out, indent=1)
        out.write("\n")


if __name__ == "__main__":
    main()
