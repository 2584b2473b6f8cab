#!/usr/bin/python3
"""NumPy baseline for the simulator: the logistic regression of Gossip-PGA's Figure 1.

Usage: figure1.py plain|tuned STEPS PROCESSES LOG_EVERY. Generates the data, prints a line when
ready, and replies to each input line with the time of one run and its error after every LOG_EVERY
steps, as JSON.

Both variants advance all nodes and trials together. The plain one uses ordinary array expressions.
The tuned one uses float32, labels folded into the rows, rows padded to a cache line, indices
sampled in blocks, a one-element gather that prefetches the rows, coordinate-major parameters, and
preallocated outputs.
"""

import json
import multiprocessing
import signal
import sys
import time

import numpy as np

NODES, TRIALS, DIM, SAMPLES, PERIOD, SEED = 100, 50, 10, 8000, 16, 1
PADDED = 16  # float32 elements per cache line
BLOCK = 16  # steps whose indices are sampled together
VARIANCE, LR, HALVING = 10.0, 0.2, 1000
MIXING_WEIGHT = np.float32(1 / 3)


def aligned(shape):
    size = int(np.prod(shape)) * 4
    memory = np.empty(size + 64, dtype=np.uint8)
    start = -memory.ctypes.data % 64
    return memory[start : start + size].view(np.float32).reshape(shape)


class Dataset:
    """The rows y * h of every node, trial and sample, and the exact minimizer of every trial."""

    def __init__(self, trials, seed):
        self.trials = trials
        rng = np.random.default_rng(seed)
        self.rows = aligned((NODES, trials, SAMPLES, PADDED))
        self.teachers(rng)  # unused; keeps the data identical to that of the recorded results
        for node in range(NODES):
            teachers = self.teachers(rng)
            for trial in range(trials):
                self.generate(rng, teachers[trial], self.rows[node, trial])
        self.optimum = np.array([self.minimizer(trial) for trial in range(trials)]).T.astype(
            np.float32
        )

    def teachers(self, rng):
        sampled = rng.standard_normal((self.trials, DIM))
        return (sampled / np.linalg.norm(sampled, axis=1, keepdims=True)).astype(np.float32)

    def generate(self, rng, teacher, rows):
        h = rng.standard_normal((SAMPLES, DIM), dtype=np.float32) * np.float32(VARIANCE**0.5)
        plus = 1 / (1 + np.exp(-(h @ teacher)))
        sign = np.where(
            rng.random(SAMPLES, dtype=np.float32) <= plus, np.float32(1), np.float32(-1)
        )
        rows[:, :DIM] = h * sign[:, None]
        rows[:, DIM:] = 0

    def minimizer(self, trial):
        """Runs Newton's method with the Hessian of every 16th row, which converges linearly by a
        factor of about 0.01.
        """
        x = np.zeros(DIM)
        for _ in range(8):
            gradient, hessian, count = np.zeros(DIM), np.zeros((DIM, DIM)), 0
            for node in range(NODES):
                a = self.rows[node, trial, :, :DIM]
                p = 1 / (1 + np.exp(a @ x.astype(np.float32)))
                gradient -= p @ a
                subset, weight = a[::16].astype(float), (p * (1 - p))[::16, None]
                hessian += (subset * weight).T @ subset
                count += len(subset)
            x -= np.linalg.solve(hessian / count, gradient / (NODES * SAMPLES))
        return x


class Tuned:
    """The coordinate-major parameters of all nodes and trials, and the buffers for one step."""

    def __init__(self, dataset, steps, log_every, seed):
        self.dataset, self.steps, self.log_every, self.rng = (
            dataset,
            steps,
            log_every,
            np.random.default_rng(seed),
        )
        self.shape = (DIM, NODES, dataset.trials)
        self.count = NODES * dataset.trials
        self.rows = dataset.rows.reshape(-1, PADDED)
        self.base = np.arange(self.count) * SAMPLES
        self.first = np.empty(self.count, dtype=np.int64)
        self.touched = np.empty(self.count, dtype=np.float32)
        self.batch = aligned((self.count, PADDED))
        self.a, self.x, self.y, self.term = (aligned((DIM, self.count)) for _ in range(4))
        self.weight = aligned((self.count,))
        self.mean = aligned((DIM, 1, dataset.trials))

    def indices(self):
        sampled = self.rng.integers(0, SAMPLES, (BLOCK, self.count))
        sampled += self.base
        return sampled

    def gather(self, index):
        np.multiply(index, PADDED, out=self.first)
        np.take(self.rows.reshape(-1), self.first, out=self.touched, mode="wrap")
        np.take(self.rows, index, axis=0, out=self.batch, mode="clip")
        np.copyto(self.a, self.batch[:, :DIM].T)

    def descend(self, lr):
        """y = x + lr * sigmoid(-a.x) a"""
        w = self.weight
        np.einsum("ij,ij->j", self.a, self.x, out=w)
        np.exp(w, out=w)
        np.add(w, 1, out=w)
        np.divide(np.float32(lr), w, out=w)
        np.multiply(self.a, w, out=self.term)
        np.add(self.x, self.term, out=self.y)

    def mix(self):
        x, y = self.x.reshape(self.shape), self.y.reshape(self.shape)
        np.add(y[:, :-2], y[:, 2:], out=x[:, 1:-1])
        np.add(y[:, 1], y[:, -1], out=x[:, 0])
        np.add(y[:, 0], y[:, -2], out=x[:, -1])
        np.add(self.x, self.y, out=self.x)
        np.multiply(self.x, MIXING_WEIGHT, out=self.x)

    def average(self):
        np.mean(self.y.reshape(self.shape), axis=1, keepdims=True, out=self.mean)
        np.copyto(self.x.reshape(self.shape), self.mean)

    def error(self):
        """Returns, per trial, the mean over nodes of the squared distance from the optimum."""
        distance = self.x.reshape(self.shape) - self.dataset.optimum[:, None, :]
        return np.einsum("dnt,dnt->t", distance, distance, dtype=float) / NODES

    def run(self):
        self.x[:] = 0
        curve = []
        for k in range(self.steps):
            if k % BLOCK == 0:
                block = self.indices()
            self.gather(block[k % BLOCK])
            self.descend(LR * 0.5 ** (k // HALVING))
            if (k + 1) % PERIOD == 0:
                self.average()
            else:
                self.mix()
            if (k + 1) % self.log_every == 0:
                curve.append(self.error())
        return curve


class Plain(Tuned):
    """The same steps as array expressions, with parameters of shape (nodes, trials, dim)."""

    def run(self):
        rows = self.dataset.rows
        node, trial = np.ogrid[:NODES, : self.dataset.trials]
        x, curve = np.zeros((NODES, self.dataset.trials, DIM), dtype=np.float32), []
        for k in range(self.steps):
            sampled = self.rng.integers(0, SAMPLES, x.shape[:2])
            a = rows[node, trial, sampled][..., :DIM]
            gradient = 1 / (1 + np.exp((a * x).sum(axis=2)))
            x = x + np.float32(LR * 0.5 ** (k // HALVING)) * gradient[..., None] * a
            if (k + 1) % PERIOD == 0:
                x[:] = x.mean(axis=0)
            else:
                x = (x + np.roll(x, 1, axis=0) + np.roll(x, -1, axis=0)) * MIXING_WEIGHT
            if (k + 1) % self.log_every == 0:
                curve.append(((x - self.dataset.optimum.T) ** 2).sum(axis=2).mean(axis=0))
        return curve


def run_worker(pipe, plain, steps, log_every, trials, seed):
    """Generates the data for a subset of the trials, then runs on request."""
    np.seterr(over="ignore")
    simulation = (Plain if plain else Tuned)(Dataset(trials, seed), steps, log_every, seed + 1000)
    pipe.send("ready")
    while pipe.recv():
        pipe.send(simulation.run())


def main():
    plain = sys.argv[1] == "plain"
    steps, processes, log_every = map(int, sys.argv[2:])
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())  # a normal exit terminates the workers
    pipes = []
    for worker in range(processes):
        pipe, worker_end = multiprocessing.Pipe()
        args = (worker_end, plain, steps, log_every, (TRIALS + worker) // processes, SEED + worker)
        multiprocessing.Process(target=run_worker, args=args, daemon=True).start()
        pipes.append(pipe)
    for pipe in pipes:
        pipe.recv()
    print("{}", flush=True)
    for _ in sys.stdin:
        start = time.perf_counter()
        for pipe in pipes:
            pipe.send(True)
        curves = [pipe.recv() for pipe in pipes]
        seconds = time.perf_counter() - start
        by_trial = np.concatenate(curves, axis=1)
        print(json.dumps({"seconds": seconds, "mse": by_trial.mean(axis=1).tolist()}), flush=True)


if __name__ == "__main__":
    main()
