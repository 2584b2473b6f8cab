"""Reference PowerSGD (Vogels, Karimireddy, Jaggi 2019), with the interface of the codecs in
compressors.py.
"""

import numpy as np

from compressors import F32, Codec, mean
from key import Key


def orthonormal(p):
    """Orthonormalizes the columns by Gram-Schmidt."""
    p = p.copy()
    for k in range(p.shape[1]):
        for before in range(k):
            p[:, k] -= (p[:, before] @ p[:, k]) * p[:, before]
        p[:, k] /= np.sqrt(p[:, k] @ p[:, k]) + F32(1e-8)
    return p


class PowerSgd(Codec):
    """Approximates each matrix as P Q' by one warm-started power iteration.

    Small tensors are sent uncompressed.
    """

    all_reducible, num_rounds = True, 2

    def __init__(self, rank=2, min_compression=2):
        self.rank, self.min_compression = rank, min_compression
        self.spec = f"powersgd(rank={rank}, min_compression={min_compression})"

    def start(self, nodes, tensors):
        super().start(nodes, tensors)
        self.q = {}
        for i, (_, rows, columns) in enumerate(self.tensors):
            rank = min(self.rank, rows, columns)
            if rows * columns >= self.min_compression * rank * (rows + columns):
                normals = Key(0).at(i).at("codec").normal(np.arange(columns * rank))
                self.q[i] = normals.reshape(columns, rank).astype(F32)

    def exchange(self, u, keys, residual_scale=1.0, is_async=False):
        v = self.with_residual(u, residual_scale)
        result, decoded = np.broadcast_to(mean(v), v.shape).copy(), v.copy()
        self.bytes[:] = 4 * v.shape[1]
        for i, (part, rows, columns) in enumerate(self.tensors):
            if i in self.q:
                matrices = v[:, part].reshape(-1, rows, columns)
                p = orthonormal(mean(matrices @ self.q[i]))
                own = matrices.transpose(0, 2, 1) @ p
                self.q[i] = mean(own)
                result[:, part] = (p @ self.q[i].T).ravel()
                decoded[:, part] = (p @ own.transpose(0, 2, 1)).reshape(len(v), -1)
                self.bytes += 4 * (p.size + self.q[i].size - rows * columns)
        self.residual = v - decoded
        return result
