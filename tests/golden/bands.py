#!/usr/bin/env python3
"""Computes reference bands for the final metrics of every method on the mlp task with 16 nodes.

    bands.py                 writes bands.json (two minutes)

This program shares only the random keys with tacit. A band is the mean over seeds +- 4 standard
errors. `gap` is the loss minus `parallel`, the loss of parallel SGD with the same seed, data and
inner optimizer. Its band is much narrower than that of the loss, which mostly reflects differences
between datasets. `failures` are configurations that tacit warns about or cannot express; they
finish far outside the bands.
"""

import dataclasses
import json
import pathlib
from functools import lru_cache, partial

import numpy as np

import compressors
from mlp import Mlp
from policies import (
    AdaComm,
    AdamW,
    Aga,
    Drops,
    Every,
    Growing,
    HeavyBall,
    Lupa,
    Muon,
    Nesterov,
    Qsr,
    Sgd,
    SlowMo,
    Variance,
    Velocity,
    Warmup,
)
from powersgd import PowerSgd
from replicas import Method, Replicas

NODES, STEPS, SEEDS = 16, 300, tuple(range(1, 13))
QUANTITIES = ("loss", "accuracy", "gap", "consensus", "averages")


class Adpsgd(Variance):
    """Averages at every step of the first epoch (16 steps) and starts sampling after it."""

    epoch = 16

    def start(self, steps):
        super().start(steps)
        self.period = 1

    def due(self, step):
        self.period = self.initial_period if step == self.epoch else self.period
        return super().due(step)

    def observe(self, average):
        if average.step >= self.epoch:
            super().observe(average._replace(step=average.step - self.epoch))


TOPK, QSGD, INT8 = (
    partial(compressors.TopK, 0.05),
    partial(compressors.Qsgd, 4, 64),
    partial(compressors.Int8, 64),
)
ADAMW = partial(AdamW, 0.002, weight_decay=0.0)


def schedules():
    yield "parallel", Method(gradients=True)
    yield "local", Method(schedule=partial(Every, 7))
    yield "post-local", Method(schedule=lambda: Warmup(60, Every(14)))
    yield "lupa-growing", Method(schedule=partial(Growing, 20, 1, 5))
    yield "lupa", Method(schedule=partial(Lupa, 4))
    yield "variance", Method(schedule=partial(Adpsgd, 4))
    yield "adacomm", Method(schedule=partial(AdaComm, 16))
    step_decay = partial(Sgd, schedule=Drops([150, 225], 0.5))
    yield "parallel, lr drops", Method(gradients=True, inner=step_decay)
    yield "local, lr drops", Method(schedule=partial(Every, 4), inner=step_decay)
    yield "qsr", Method(schedule=partial(Qsr, 0.2, 4), inner=step_decay)


def gossip():
    for name in ("ring", "grid", "exponential", "one_peer", "matcha"):
        yield f"gossip on {name}", Method(topology=name)
    yield "gossip-pga", Method(topology="one_peer", schedule=partial(Every, 7))
    yield "gossip-pga on a ring", Method(topology="ring", schedule=partial(Every, 7))
    yield "gossip-aga", Method(topology="one_peer", schedule=partial(Aga, 4, warmup=75))
    yield "osgp", Method(topology="one_peer", delay=1)
    yield "sgp-push", Method(topology="push", inner=partial(Sgd, 0.05))
    yield "hierarchical", Method(topology="one_peer", schedule=partial(Every, 7), group_size=4)
    yield "delayed-local", Method(schedule=partial(Every, 14), delay=4)


def outer_optimizers():
    diloco = Method(schedule=partial(Every, 11), outer=partial(Nesterov, 0.7, 0.9), inner=ADAMW)
    yield "slowmo", Method(schedule=partial(Every, 4), outer=partial(SlowMo, 0.5), outer_every=4)
    yield "diloco", diloco
    yield (
        "muloco",
        dataclasses.replace(
            diloco, outer=partial(Nesterov, 0.9, 0.8), inner=partial(Muon, task(1.0).tensors, 0.01)
        ),
    )
    yield (
        "sparseloco",
        Method(schedule=partial(Every, 10), global_codec=compressors.ChunkTopK, inner=ADAMW),
    )
    pairs = Method(topology="pairs", gossip_every=10, outer_on="gossip", inner=ADAMW)
    yield "noloco", dataclasses.replace(pairs, outer=partial(HeavyBall, 0.7, 0.5))
    yield (
        "noloco-pga",
        dataclasses.replace(pairs, outer=partial(HeavyBall, 0.7, 0.5), schedule=partial(Every, 50)),
    )
    yield "gasloc", dataclasses.replace(pairs, outer=partial(Velocity, 0.2))
    yield (
        "streaming-diloco",
        dataclasses.replace(diloco, schedule=partial(Every, 12), fragments=4, merge=0.5),
    )


def gradient_codecs():
    codecs = {
        "topk": TOPK,
        "gaussiank": partial(compressors.GaussianK, 0.05),
        "randk": partial(compressors.RandK, 0.1),
        "unbiased randk": partial(compressors.RandK, 0.1, True),
        "qsgd": QSGD,
        "sign": compressors.Sign,
        "powersgd": partial(PowerSgd, 1),
        "bf16": compressors.Bf16,
        "fp16": compressors.Fp16,
        "int8": INT8,
    }
    for name, codec in codecs.items():
        yield f"gradients as {name}", Method(gradients=codec)
    yield "two_means", Method(gradients=compressors.TwoMeans, schedule=partial(Every, 7))


def parameter_codecs():
    for name, codec, consensus_step_size in (
        ("topk", TOPK, 0.2),
        ("sign", compressors.Sign, 0.4),
        ("qsgd", QSGD, 0.4),
    ):
        yield (
            f"choco with {name}",
            Method(topology="ring", codec=codec, consensus_step_size=consensus_step_size),
        )
    yield (
        "choco with averages",
        Method(topology="ring", codec=TOPK, consensus_step_size=0.2, schedule=partial(Every, 14)),
    )
    yield "bf16 gossip", Method(topology="ring", codec=compressors.Bf16)
    plain, diloco = Method(schedule=partial(Every, 7)), dict(outer_optimizers())["diloco"]
    for name, codec in (("int8", INT8), ("qsgd", QSGD), ("topk", partial(compressors.TopK, 0.25))):
        yield f"local, averages as {name}", dataclasses.replace(plain, global_codec=codec)
        yield (
            f"gossip-pga, averages as {name}",
            dataclasses.replace(plain, topology="one_peer", global_codec=codec),
        )
        yield f"diloco, averages as {name}", dataclasses.replace(diloco, global_codec=codec)


def corrections():
    yield "gossip on non-IID data", Method(topology="ring", iid_fraction=0.0)
    yield "d2", Method(topology="ring", correction="d2", consensus_step_size=0.5, iid_fraction=0.0)
    yield "tracking", Method(topology="ring", correction="tracking", iid_fraction=0.0)


class PlainSign(compressors.Sign):
    biased = False


class GossipOfGradients(Replicas):
    """Averages gradients over neighbors and never mixes parameters."""

    def reduce_gradients(self, g, step, due):
        return self.weights(step) @ g

    def gossip(self, x, step):
        return x


def failures():
    yield "sign without feedback", Replicas, Method(gradients=PlainSign)
    yield "gossip of gradients", GossipOfGradients, Method(topology="ring")
    yield "two_means without averages", Replicas, Method(gradients=compressors.TwoMeans)
    yield "alone", Replicas, Method()


@lru_cache
def task(iid_fraction):
    return Mlp(SEEDS, NODES, iid_fraction=iid_fraction)


def train(method, runner=Replicas):
    run = runner(method, task(method.iid_fraction), STEPS)
    for step in range(STEPS):
        run.step(step)
    run.finish(STEPS)
    return run


@lru_cache
def parallel(iid_fraction, inner):
    """Returns the final losses of parallel SGD on the same data."""
    run = train(Method(gradients=True, iid_fraction=iid_fraction, inner=inner))
    return run.task.score(run.x.mean(axis=1))[0]


def compute_bands(method, runner=Replicas):
    run = train(method, runner)
    loss, accuracy = run.task.score(run.x.mean(axis=1))
    base = parallel(method.iid_fraction, method.inner)
    distance = ((run.model() - run.x.mean(axis=1, keepdims=True)) ** 2).sum(axis=2).mean(axis=1)
    results = dict(zip(QUANTITIES, (loss, accuracy, loss - base, distance, run.averages)))
    return {"parallel": rounded(base.mean())} | {
        name: band(values) for name, values in results.items()
    }


def rounded(value):
    return float(f"{value:.7g}")


def band(values):
    mean, error = values.mean(), values.std(ddof=1) / np.sqrt(len(values))
    # Absolute and relative slack for float32 versus float64.
    half_width = 4 * error + 1e-5 + 1e-4 * abs(mean)
    return {
        "mean": rounded(mean),
        "error": rounded(error),
        "low": rounded(mean - half_width),
        "high": rounded(mean + half_width),
    }


def format_bands(results):
    return "  ".join(
        f"{q} {results[q]['mean']:.4f} +- {results[q]['error']:.4f}" for q in QUANTITIES
    )


def format_rows(rows):
    return "[\n  " + ",\n  ".join(map(json.dumps, rows)) + "\n ]"


def main():
    methods, failed = [], []
    for family in (
        schedules,
        gossip,
        outer_optimizers,
        gradient_codecs,
        parameter_codecs,
        corrections,
    ):
        for name, method in family():
            results = compute_bands(method)
            print(name.ljust(32), format_bands(results), flush=True)
            methods.append(
                {"name": name, "task": task(method.iid_fraction).spec(), "recipe": method.spec()}
                | results
            )
    for name, runner, method in failures():
        results = compute_bands(method, runner)
        print(name.ljust(32), format_bands(results), flush=True)
        failed.append({"name": name} | results)
    head = json.dumps({"nodes": NODES, "steps": STEPS, "seeds": SEEDS})[1:-1]
    spec = (
        f'{{\n {head},\n "methods": {format_rows(methods)},\n "failures": {format_rows(failed)}\n'
        f"}}\n"
    )
    pathlib.Path(__file__).with_suffix(".json").write_text(spec)


if __name__ == "__main__":
    main()
