"""Mixing matrices. w[i, j] is the weight that node i gives to node j."""

import functools
import pathlib

import numpy as np

from key import Key


def metropolis(edges, n):
    """Returns Metropolis-Hastings weights: w_ij = 1 / (1 + max(deg_i, deg_j)), with the remainder
    on the diagonal.
    """
    linked = np.zeros((n, n), dtype=bool)
    for i, j in edges:
        if i != j:
            linked[i, j] = linked[j, i] = True
    degree = linked.sum(axis=1)
    w = np.where(linked, 1.0 / (1 + np.maximum.outer(degree, degree)), 0.0)
    return w + np.diag(1 - w.sum(axis=1))


def sides(n):
    """Returns the grid's rows and columns; the row count is the largest divisor of n not above
    sqrt(n).
    """
    rows = max(m for m in range(1, n + 1) if n % m == 0 and m * m <= n)
    return rows, n // rows


def ring(n):
    return metropolis([(i, (i + 1) % n) for i in range(n)], n)


def complete(n):
    return np.full((n, n), 1.0 / n)


def star(n):
    return metropolis([(0, i) for i in range(n)], n)


def lattice(n, wraps):
    rows, columns = sides(n)
    edges = []
    for r in range(rows):
        for c in range(columns):
            for down, right in ((r + 1, c), (r, c + 1)):
                if wraps or (down < rows and right < columns):
                    edges.append((r * columns + c, down % rows * columns + right % columns))
    return metropolis(edges, n)


def hops(n):
    """Returns the ceil(log2 n) powers of two below n."""
    return [2**t for t in range((n - 1).bit_length())]


def shift(n, hop):
    """Returns the permutation in which node i receives from node i - hop."""
    return np.roll(np.eye(n), hop, axis=0)


def exponential(n):
    return (np.eye(n) + sum(shift(n, hop) for hop in hops(n))) / (len(hops(n)) + 1)


def hypercube(n):
    return metropolis([(i, i ^ hop) for i in range(n) for hop in hops(n)], n)


def one_peer(n, phase):
    if n == 1:
        return np.eye(1)
    return (np.eye(n) + shift(n, hops(n)[phase % len(hops(n))])) / 2


def pairs(n, phase):
    """Returns a random round of a round-robin tournament: i and j are paired if i + j equals the
    round modulo an odd slot count. The remaining node is paired with the last node if n is even,
    and is idle otherwise.
    """
    slots = n - 1 + n % 2
    round_index, w = Key(0).at("topology").at(phase).below(slots), np.eye(n)
    for i in range(n):
        for j in range(i):
            paired = (
                (i + j - round_index) % slots == 0
                if i < slots
                else (2 * j - round_index) % slots == 0
            )
            if paired:
                w[i, i] = w[j, j] = w[i, j] = w[j, i] = 0.5
    return w


def push(n, phase):
    """push(degree=1): each node sends half of its value to one peer, sampled in every round."""
    to = np.array([Key(0).at("topology").at(phase).at(i).below(n - 1) for i in range(n)])
    to += to >= np.arange(n)
    w = np.eye(n) / 2
    w[to, np.arange(n)] = 0.5
    return w


@functools.lru_cache
def best_step_size(n):
    """Returns the step size a for a ring with budget 0.5.

    It minimizes |E[W'W] - J|, where L = (L_even + L_odd) / 2 and
    E[W'W] = I - 2 a L + a^2 (L^2 + L).
    """
    values = 1 - np.cos(2 * np.pi * np.arange(1, n) / n)  # eigenvalues of L
    low, high = 0.0, 1.0
    for _ in range(6):
        step_sizes = np.linspace(low, high, 101)
        rates = np.abs(
            1 - 2 * np.outer(step_sizes, values) + np.outer(step_sizes**2, values**2 + values)
        )
        best = rates.max(axis=1).argmin()
        low, high = step_sizes[max(0, best - 1)], step_sizes[min(100, best + 1)]
    return step_sizes[best]


def matcha(n, phase):
    """Activates each of the two matchings of an even ring with probability 0.5."""
    even, odd = (
        np.roll(np.kron(np.eye(n // 2), [[1, -1], [-1, 1]]), (k, k), (0, 1)) for k in (0, 1)
    )
    on = Key(0).at("topology").at(phase).uniform(np.arange(2)) < 0.5
    return np.eye(n) - best_step_size(n) * (on[0] * even + on[1] * odd)


def weights_file(path, n):
    """Reads lines `i j weight`, where i receives from j. Missing entries are zero."""
    w = np.zeros((n, n))
    for line in pathlib.Path(path).read_text().splitlines():
        fields = line.split("#")[0].split()
        if fields:
            w[int(fields[0]), int(fields[1])] = float(fields[2])
    return w


FIXED = {
    "ring": ring,
    "complete": complete,
    "star": star,
    "grid": lambda n: lattice(n, wraps=False),
    "torus": lambda n: lattice(n, wraps=True),
    "exponential": exponential,
    "hypercube": hypercube,
}


ROUNDS = {"one_peer": one_peer, "pairs": pairs, "push": push, "matcha": matcha}


def mixing(name, n, phase):
    if name in ROUNDS:
        return ROUNDS[name](n, phase)
    if name.startswith("file"):
        return weights_file(pathlib.Path(__file__).with_name("push.txt"), n)
    return FIXED[name](n)
