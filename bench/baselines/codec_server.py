#!/usr/bin/python3
"""Serves the NumPy and PyTorch baselines for the codec benchmark.

The tuned baselines (codec_numpy.py, codec_torch.py) use the same techniques as tacit: cache-sized
chunks, preallocated buffers and sampled thresholds. The library baselines (codec_library.py) use
standard calls on whole vectors. All run on one thread, with vectors in huge pages.

Reads commands from stdin and replies to each with one line of JSON:
  list              list the baselines, and the reason if some are unavailable
  load FILE         load the float32 input vector
  tune NAME         select the fastest chunk size, which applies until another baseline is used
  run NAME COUNT    report the mean time of COUNT runs
  check NAME FILE   compare the baseline's result with tacit's message in FILE
"""

import json
import os
import sys
import time

os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1", MKL_NUM_THREADS="1")
sys.dont_write_bytecode = True

import numpy as np  # noqa: E402

import codec_numpy  # noqa: E402
from codec_check import Mismatch, check  # noqa: E402

CHUNK_SIZES = [1 << 14, 1 << 15, 1 << 16, 1 << 17, 1 << 18]


def available_baselines():
    baselines = dict(codec_numpy.BASELINES)
    try:
        import codec_library
        import codec_torch
    except ImportError as missing:
        return baselines, str(missing)
    return baselines | codec_torch.BASELINES | codec_library.BASELINES, ""


def mean_seconds(baseline, count):
    start = time.perf_counter()
    for _ in range(count):
        baseline.run()
    return (time.perf_counter() - start) / count


class Server:
    """Has one method per command. Only one baseline at a time holds buffers."""

    def __init__(self):
        self.factories, self.missing = available_baselines()
        self.x = self.name = self.baseline = None

    def activate(self, name, chunk=CHUNK_SIZES[2]):
        """Replaces the current baseline with a new one, runs it once, and returns it."""
        self.baseline = None
        self.name, self.baseline = name, self.factories[name](self.x, min(chunk, self.x.size))
        self.baseline.run()
        return self.baseline

    def get(self, name):
        return self.baseline if self.name == name else self.activate(name)

    def list(self):
        return {"baselines": [*self.factories], "missing": self.missing}

    def load(self, path):
        values = np.fromfile(path, dtype=np.float32)
        self.x = np.empty(values.size, dtype=np.float32)
        self.x[:] = values
        return {}

    def tune(self, name):
        seconds = {}
        for chunk in CHUNK_SIZES:
            self.activate(name, chunk)
            seconds[chunk] = min(mean_seconds(self.baseline, 1) for _ in range(3))
        best = min(seconds, key=seconds.get)
        self.activate(name, best)
        worst_ms = 1e3 * max(seconds.values())
        return {
            "summary": (
                f"in chunks of {best}, the best of {len(seconds)} sizes (worst {worst_ms:.1f} ms)"
            )
        }

    def run(self, name, count):
        return {"seconds": mean_seconds(self.get(name), int(count))}

    def check(self, name, path):
        try:
            check(name.split("/")[0], np.fromfile(path, dtype=np.uint8), self.get(name), self.x)
        except Mismatch as mismatch:
            return {"mismatch": str(mismatch)}
        return {"mismatch": ""}


def main():
    server = Server()
    print("{}", flush=True)
    for line in sys.stdin:
        command, *args = line.split()
        print(json.dumps(getattr(server, command)(*args)), flush=True)


if __name__ == "__main__":
    main()
