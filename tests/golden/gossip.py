"""Reference gossip mixers. w[i, j] is the weight that node i gives to node j."""

import numpy as np

from compressors import F32, Bf16, Dense


def rounded(w):
    """Rounds weights to float32 and adjusts the diagonal so that the column sums stay 1."""
    others = (w * ~np.eye(len(w), dtype=bool)).astype(F32)
    return others + np.diag(1 - others.astype(float).sum(axis=0)).astype(F32)


def weighted_sum(w, rows, onto=0):
    """Returns `onto` + w @ rows, accumulated in rank order."""
    result = onto
    for j in range(len(rows)):
        result = result + w[:, j : j + 1] * rows[j]
    return result


class Exact:
    """x += step_size * (W x - x)"""

    def __init__(self, codec, step_size):
        self.codec, self.step_size = codec, step_size

    def mix(self, x, w, keys):
        self.codec.bytes[:] = 4 * x.shape[1]
        return weighted_sum(
            self.step_size * w + (1 - self.step_size) * np.eye(len(x), dtype=w.dtype), x
        )

    def reset(self, x):
        """Resets the state after a global average has set every model to x."""


class Cast(Exact):
    """x_i += step_size * (sum_j w_ij x^_j - x^_i), where x^ is the decoded value.

    This preserves the mean.
    """

    def mix(self, x, w, keys):
        return weighted_sum(
            self.step_size * (w - np.eye(len(x), dtype=w.dtype)),
            self.codec.roundtrip(x, keys),
            onto=x,
        )


class Choco(Exact):
    """CHOCO-SGD (Koloskova et al. 2019): `estimate` is a node's public copy x^, and `sum` is sum_j
    w_ij x^_j.
    """

    def __init__(self, codec, step_size):
        super().__init__(codec, step_size)
        self.estimate = self.sum = 0

    def mix(self, x, w, keys):
        decoded = self.codec.roundtrip(x - self.estimate, keys)
        self.estimate = self.estimate + decoded
        self.sum = weighted_sum(w, decoded, onto=self.sum)
        return x + self.step_size * self.sum - self.step_size * self.estimate

    def reset(self, x):
        self.estimate = self.sum = x


def mixer(codec, step_size):
    if isinstance(codec, Dense):
        return Exact(codec, step_size)
    return Cast(codec, step_size) if isinstance(codec, Bf16) else Choco(codec, step_size)
