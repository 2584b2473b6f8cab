#!/usr/bin/python3
"""Serves the NumPy and PyTorch baselines for the codec benchmark.

The tuned baselines (codec_numpy.py, codec_torch.py) use the same techniques as tacit: cache-sized chunks, preallocated
buffers and sampled thresholds. The library baselines (codec_library.py) use standard calls on whole vectors. All run on
one thread, with vectors in huge pages.

Reads commands from stdin and replies to each with one line of JSON:
  list              list the baselines, and the reason if some are unavailable
  load FILE         load the float32 input vector
  tune NAME         select the fastest chunk size
  run NAME COUNT    report the mean time of COUNT runs
  save NAME FILE    write the encoded vector in tacit's message format
"""
import json
import os
import resource
import sys
import time

os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1", MKL_NUM_THREADS="1")
sys.dont_write_bytecode = True

import numpy as np

import codec_numpy

CHUNK_SIZES = [1 << 14, 1 << 15, 1 << 16, 1 << 17, 1 << 18]


def available_baselines():
    baselines = dict(codec_numpy.BASELINES)
    try:
        import codec_library
        import codec_torch
    except ImportError as missing:
        return baselines, str(missing)
    return baselines | codec_torch.BASELINES | codec_library.BASELINES, ""


def cpu_s():
    used = resource.getrusage(resource.RUSAGE_SELF)
    return used.ru_utime + used.ru_stime


class Server:
    def __init__(self):
        self.factories, self.missing = available_baselines()
        self.x = None
        self.chunks = {}
        self.name, self.baseline = None, None

    def load(self, path):
        self.name, self.baseline = None, None
        values = np.fromfile(path, dtype=np.float32)
        self.x = np.empty(values.size, dtype=np.float32)
        self.x[:] = values
        return {}

    def activate(self, name, chunk=None):
        """Returns the named baseline, which has run at least once. Frees the previous one's buffers."""
        if self.name != name or chunk:
            self.baseline = None
            chunk = min(chunk or self.chunks.get(name, CHUNK_SIZES[2]), self.x.size)
            self.name, self.baseline = name, self.factories[name](self.x, chunk)
            self.baseline.run()
        return self.baseline

    def tune(self, name):
        seconds = {}
        for chunk in CHUNK_SIZES if self.factories[name].tunable else []:
            baseline = self.activate(name, chunk)
            seconds[chunk] = min(self.timed(baseline, 1)["seconds"] for _ in range(3))
        if seconds:
            self.chunks[name] = min(seconds, key=seconds.get)
        self.name, self.baseline = None, None
        return {"chunk": self.chunks.get(name, self.x.size), "sweep": {str(k): v for k, v in seconds.items()}}

    def timed(self, baseline, count):
        used, start = cpu_s(), time.perf_counter()
        for _ in range(count):
            baseline.run()
        return {"seconds": (time.perf_counter() - start) / count, "cpu_s": cpu_s() - used}

    def save(self, name, path):
        with open(path, "wb") as file:
            for array in self.activate(name).message():
                np.ascontiguousarray(array).tofile(file)
        return {}

    def handle(self, args):
        command, *rest = args
        if command == "list":
            return {"baselines": list(self.factories), "missing": self.missing}
        if command == "load":
            return self.load(rest[0])
        if command == "tune":
            return self.tune(rest[0])
        if command == "run":
            return self.timed(self.activate(rest[0]), int(rest[1]))
        if command == "save":
            return self.save(*rest)
        return {"error": f"unknown command {command}"}


def main():
    server = Server()
    print(json.dumps({"ready": True}), flush=True)
    for line in sys.stdin:
        print(json.dumps(server.handle(line.split())), flush=True)


if __name__ == "__main__":
    main()
