#!/usr/bin/env python3
"""Writes periods.json: reference periods of the adaptive schedules (AGA, ADPSGD, LUPA-SGD, AdaComm,
FDA, budget) on adversarial traces.
"""

import json
import math
import os

import numpy as np

NAN, INF = math.nan, math.inf


def clamp(x, max_period):
    return min(max(x, 1), max_period)


class LossRule:
    """Base of loss-driven rules. Three consecutive unusable losses restore the initial period."""

    def __init__(self, initial_period, max_period, loss_floor=0.0):
        self.initial_period, self.max_period, self.loss_floor, self.unusable, self.period = (
            initial_period,
            max_period,
            loss_floor,
            0,
            initial_period,
        )
        self.initial = None

    def observe(self, due, loss, distance, lr):
        excess = loss - self.loss_floor
        if not math.isfinite(excess) or excess <= 0:
            self.unusable += 1
            if self.unusable >= 3:
                self.period = self.initial_period
            return
        self.unusable = 0
        self.rule(due, excess, lr)


class Aga(LossRule):
    def __init__(
        self,
        steps,
        epoch,
        initial_period=4,
        exponent=0.25,
        base="first",
        max_period=64,
        warmup=0,
        loss_floor=0.0,
    ):
        super().__init__(initial_period, max_period, loss_floor)
        self.exponent, self.base = exponent, base
        default = min(5 * epoch, steps // 20) if epoch else steps // 20
        self.warmup = warmup or default

    def rule(self, due, loss, _lr):
        if self.initial is None:
            self.initial = loss
        elif due < self.warmup:
            self.initial = 0.5 * (self.initial + loss)
        else:
            base = self.period if self.base == "previous" else self.initial_period
            grown = (self.initial / loss) ** self.exponent * base
            self.period = clamp(math.ceil(grown) if grown < 1e9 else 10**9, self.max_period)


class Lupa(Aga):
    def __init__(
        self,
        steps,
        epoch,
        initial_period=91,
        exponent=0.3333333333333333,
        max_period=1000,
        loss_floor=0.0,
    ):
        super().__init__(steps, epoch, initial_period, exponent, "first", max_period, 0, loss_floor)
        self.warmup = 0


class AdaComm(LossRule):
    def __init__(self, steps, epoch, initial_period=16, max_period=64, loss_floor=0.0):
        super().__init__(initial_period, max_period, loss_floor)

    def rule(self, _due, loss, lr):
        if lr == 0:
            return
        if self.initial is None:
            self.initial = (loss, lr)
            return
        loss0, lr0 = self.initial
        self.period = clamp(
            math.ceil(math.sqrt(loss / loss0 * (lr0 / lr)) * self.initial_period), self.max_period
        )


class DistanceRule:
    """Base of distance-driven rules.

    Three consecutive unusable consensus distances restore the initial period.
    """

    def __init__(self, initial_period, max_period):
        self.initial_period, self.max_period, self.unusable, self.samples = (
            initial_period,
            max_period,
            0,
            [],
        )

    def usable(self, distance):
        if math.isfinite(distance):
            self.unusable = 0
            return True
        self.unusable += 1
        if self.unusable >= 3:
            self.period = self.initial_period
        return False


class Variance(DistanceRule):
    def __init__(
        self,
        steps,
        epoch,
        initial_period=4,
        sampling=0.25,
        low=0.7,
        high=1.3,
        first_epoch=1,
        max_period=1000,
    ):
        super().__init__(initial_period, max_period)
        self.low, self.high = low, high
        self.first_epoch_steps = min(first_epoch * epoch, steps // 4)
        self.sampled_until = self.first_epoch_steps + sampling * steps
        self.period = 1 if self.first_epoch_steps else initial_period

    def tick(self, step):
        if step == self.first_epoch_steps:
            self.period = self.initial_period

    def observe(self, due, loss, distance, lr):
        if due < self.first_epoch_steps:
            return
        if lr == 0:
            self.unusable = 0
            return
        if not self.usable(distance):
            return
        distance = max(distance, 0.0)
        if due < self.sampled_until:
            self.samples.append(distance / lr)
            return
        level = float(np.mean(self.samples)) if self.samples else 0.0
        if level == 0:
            return
        if distance < self.low * lr * level:
            self.period = min(self.period + 1, self.max_period)
        elif distance > self.high * lr * level:
            self.period = max(self.period - 1, 1)


class Fda(DistanceRule):
    """Estimates the threshold from eight distances, then averages when drift exceeds it or after
    `max_period` steps.
    """

    def __init__(self, steps, epoch, initial_period=16, theta=0.0, max_period=1000):
        super().__init__(initial_period, max_period)
        self.theta, self.period = theta, max_period if theta else initial_period

    def observe(self, due, loss, distance, lr):
        if self.theta or not self.usable(distance):
            return
        self.samples.append(max(distance, 0.0))
        if len(self.samples) >= 8 and sum(self.samples) > 0:
            self.theta, self.period = sum(self.samples) / len(self.samples), self.max_period


class Budget:
    """Tracks a moving average of the period that meets the wait budget, and shortens it when models
    drift apart.
    """

    def __init__(
        self,
        steps,
        epoch,
        wait_fraction=0.1,
        initial_period=4,
        drift=16.0,
        min_period=1,
        max_period=1000,
    ):
        self.wait_fraction, self.period, self.drift, self.min_period, self.max_period = (
            wait_fraction,
            initial_period,
            drift,
            min_period,
            max_period,
        )
        self.affordable, self.baseline, self.peak_lr, self.observed = None, None, 0, 0

    def observe(self, due, loss, distance, lr, compute_s, wait_s, overlapped=0):
        if compute_s <= 0:
            return
        distance_per_lr = max(distance, 0.0) / lr
        if not self.baseline:
            self.baseline = distance_per_lr / lr
        self.peak_lr = max(self.peak_lr, lr)
        self.observed += 1
        if self.observed == 1:  # the first average has no wait time yet
            return
        fitting_period = wait_s / compute_s * (1 - self.wait_fraction) / self.wait_fraction
        if overlapped:  # asynchronous: waiting starts after the overlapped steps
            longer = wait_s / compute_s
            fitting_period = (
                overlapped * 3 / 4
                if longer < self.wait_fraction * overlapped
                else (overlapped + longer) * (1 - self.wait_fraction)
            )
        self.affordable = (
            (self.affordable + fitting_period) / 2 if self.affordable else fitting_period
        )
        wanted = self.affordable
        if distance_per_lr > 0:
            wanted = min(
                wanted,
                math.sqrt(self.drift * self.baseline * self.peak_lr / distance_per_lr)
                * self.period,
            )
        self.period = min(max(math.ceil(wanted), self.min_period), self.max_period)


RULES = {
    "aga": Aga,
    "lupa": Lupa,
    "variance": Variance,
    "adacomm": AdaComm,
    "fda": Fda,
    "budget": Budget,
}


def to_json(value):
    return value if math.isfinite(value) else str(value)


def format_spec(rule, args):
    return f"{rule}({', '.join(f'{k}={v}' for k, v in args.items())})"


def trace(name, rule, feed, steps=600, epoch=0, delay=0, drift_at=None, **args):
    """Runs a rule and returns its averaging steps and, for each average, the observation and the
    new period.

    `drift_at` returns the model drift after each step.
    """
    schedule = RULES[rule](steps, epoch, **args)
    due, observed, pending, last, drifts = [], [], [], -1, []
    for step in range(steps):
        if hasattr(schedule, "tick"):
            schedule.tick(step)
        drifted = drift_at and schedule.theta and step and drifts[-1] > schedule.theta
        left = steps - 1 - step
        if (
            drifted
            or left == 0
            or step - last >= schedule.period
            and left >= getattr(schedule, "min_period", 0)
        ):
            due.append(step)
            pending.append((step + delay, step, feed(len(due) - 1, step, step - last)))
            last = step
        while pending and pending[0][0] == step:
            _, due_step, values = pending.pop(0)
            schedule.observe(due_step, *values)
            observed.append([step, *map(to_json, values), schedule.period])
        if drift_at:
            drifts.append(drift_at(step, step - last))
    return {
        **({"drifts": drifts} if drift_at else {}),
        "name": name,
        "schedule": format_spec(rule, args),
        "steps": steps,
        "steps_per_epoch": epoch,
        "due": due,
        "observed": observed,
    }


def falling(_index, step, _period):
    return 6.9 * math.exp(-step / 150) + 0.05, NAN, 0.1


def rising(_index, step, _period):
    return 0.5 * 1.02**step, NAN, 0.1


def losses_from(losses, lrs=(0.1,)):
    def feed(index, _step, _period):
        return losses[min(index, len(losses) - 1)], NAN, lrs[min(index, len(lrs) - 1)]

    return feed


def level(lr_at, nodes=16):
    """Returns a feed with consensus distance lr^2 sigma^2 p (1 - 1/n), for period p, sigma = 1."""

    def feed(_index, step, period):
        lr = lr_at(step)
        return 1.0, lr * lr * period * (1 - 1 / nodes), lr

    return feed


def drop_at(when, factor=0.1):
    return lambda step: 0.1 * (factor if step >= when else 1.0)


def distances(values, lrs=(0.1,)):
    def feed(index, _step, _period):
        return 1.0, values[min(index, len(values) - 1)], lrs[min(index, len(lrs) - 1)]

    return feed


NOISE = np.random.default_rng(3).lognormal(0, 0.6, 1000)


def noisy(index, _step, period):
    return 1.0, 0.01 * period * float(NOISE[index]), 0.1


def blocking(seconds, distance=lambda step, period: 0.01 * period):
    """Returns a feed in which an average takes `seconds(step)` and a step takes one millisecond."""

    def feed(_index, step, period):
        return 1.0, distance(step, period), 0.1, 1e-3, seconds(step)

    return feed


def overlapping(seconds):
    """Like blocking(), but each average overlaps with the steps until the next one."""
    return lambda _index, step, period: (
        1.0,
        0.01 * period,
        0.1,
        1e-3,
        max(0.0, seconds(step) - 1e-3 * period),
        period,
    )


def with_warmup(feed):
    """Adds an lr warm-up of 100 steps and a decay from step 300. The distance scales with lr^2."""

    def warm(index, step, period):
        loss, distance, lr, compute_s, wait_s = feed(index, step, period)
        factor = min(1, (step + 1) / 100, 300 / (step + 1))
        return loss, distance * factor**2, lr * factor, compute_s, wait_s

    return warm


UNUSABLE_LOSSES = [2.0, 1.0, NAN, 0.5, INF, -1.0, 0.25, 0.0, NAN, -INF, NAN, 0.1, 0.1]

TRACES = {
    "aga": [
        trace("the loss falls", "aga", falling),
        trace("the loss rises", "aga", rising),
        trace("unusable losses", "aga", losses_from(UNUSABLE_LOSSES), warmup=1),
        trace(
            "no usable loss in the warm-up",
            "aga",
            losses_from([NAN, NAN, 2.0, 1.0, 0.01]),
            warmup=8,
        ),
        trace("never a usable loss", "aga", losses_from([NAN])),
        trace(
            "loss floor",
            "aga",
            losses_from([2.0, 1.5, 1.2, 1.0, 0.9, 1.01]),
            warmup=1,
            loss_floor=1.0,
        ),
        trace("warm-up from epochs", "aga", falling, epoch=12),
        trace("epochs longer than the run", "aga", falling, epoch=1000),
        trace("compounding up to max_period", "aga", falling, base="previous", max_period=20),
        trace("exponent one", "aga", falling, exponent=1.0),
        trace("exponent zero", "aga", falling, exponent=0),
        trace(
            "loss halves during warm-up",
            "aga",
            losses_from([8.0, 4.0, 2.0, 1.0, 0.5, 0.25]),
            warmup=12,
        ),
        trace("delayed observations", "aga", falling, delay=1),
        trace("delayed end of warm-up", "aga", losses_from([8.0, 1.0]), warmup=8, delay=1),
        trace("subnormal loss", "aga", losses_from([1.0, 1e-320]), warmup=1),
        trace("longer than the run", "aga", falling, steps=10, initial_period=50),
    ],
    "lupa": [
        trace("the loss falls", "lupa", falling, steps=5469),
        trace("the loss rises", "lupa", rising, initial_period=20),
        trace("unusable losses", "lupa", losses_from(UNUSABLE_LOSSES), initial_period=10),
        trace("max_period", "lupa", falling, initial_period=30, max_period=40),
        trace("loss floor", "lupa", falling, initial_period=10, loss_floor=0.04),
        trace("delayed observations", "lupa", falling, initial_period=10, delay=1),
        trace("longer than the run", "lupa", falling, steps=90),
    ],
    "variance": [
        trace("steady distance", "variance", level(drop_at(10**9)), steps=1000),
        trace("lr drops", "variance", level(drop_at(1000)), steps=2000),
        trace(
            "lr drops twice",
            "variance",
            level(lambda k: 0.2 if k < 2000 else 0.02 if k < 3000 else 0.002),
            steps=4000,
        ),
        trace("lr rises", "variance", level(drop_at(300, 5.0))),
        trace("noise", "variance", noisy, steps=3000),
        trace("a first epoch", "variance", level(drop_at(350)), epoch=40),
        trace(
            "first epoch with delayed observations",
            "variance",
            level(drop_at(350)),
            epoch=40,
            delay=1,
        ),
        trace("an epoch longer than the run", "variance", level(drop_at(350)), epoch=10000),
        trace("distance always zero", "variance", distances([0.0])),
        trace("distance drops to zero", "variance", distances([1.0] * 40 + [0.0]), max_period=9),
        trace("negative distance from rounding", "variance", distances([1.0] * 40 + [-1e-12])),
        trace(
            "only negative distances while sampling", "variance", distances([-1e-12] * 40 + [1.0])
        ),
        trace("no average while sampling", "variance", noisy, initial_period=200),
        trace("zero lr", "variance", distances([1.0, 1.0, 0.1], [0.1] * 40 + [0.0])),
        trace(
            "unusable distances",
            "variance",
            distances([1.0] * 40 + [0.1, 0.1, NAN, 0.1, NAN, INF, NAN, NAN, 0.1]),
        ),
        trace("thresholds", "variance", noisy, steps=2000, low=0.95, high=1.05, sampling=0.1),
    ],
    "adacomm": [
        trace("the loss falls", "adacomm", falling),
        trace("the loss rises", "adacomm", rising),
        trace("unusable losses", "adacomm", losses_from(UNUSABLE_LOSSES)),
        trace(
            "lr drops", "adacomm", lambda i, k, p: (*falling(i, k, p)[:2], 0.1 if k < 300 else 0.01)
        ),
        trace("zero lr", "adacomm", losses_from([4.0, 1.0, 1.0, 0.25], [0.0, 0.1, 0.0, 0.1])),
        trace("loss floor", "adacomm", falling, initial_period=8, loss_floor=0.05),
        trace("delayed observations", "adacomm", falling, delay=1),
    ],
}

TRACES |= {
    "fda": [
        trace(
            "estimated threshold",
            "fda",
            distances([0.5, 1.5]),
            initial_period=4,
            drift_at=lambda k, since: 0.02 * since * since,
        ),
        trace(
            "explicit threshold",
            "fda",
            distances([1.0]),
            theta=2,
            max_period=40,
            drift_at=lambda k, since: 0.3 * since,
        ),
        trace(
            "no drift",
            "fda",
            distances([1.0]),
            theta=2,
            max_period=40,
            drift_at=lambda k, since: 0.0,
        ),
        trace(
            "zero distance while sampling",
            "fda",
            distances([0.0] * 12 + [1.0]),
            initial_period=4,
            drift_at=lambda k, since: 0.05 * since,
        ),
        trace(
            "unusable distances",
            "fda",
            distances([1.0, NAN, NAN, NAN, 1.0]),
            initial_period=4,
            drift_at=lambda k, since: 0.1 * since,
        ),
    ],
    "budget": [
        trace("a steady network", "budget", blocking(lambda k: 2e-3)),
        trace(
            "a network that becomes slow", "budget", blocking(lambda k: 1e-3 if k < 200 else 1e-2)
        ),
        trace(
            "a network that becomes fast",
            "budget",
            blocking(lambda k: 1e-2 if k < 200 else 1e-4),
            min_period=3,
        ),
        trace(
            "one slow average",
            "budget",
            blocking(lambda k: 5e-2 if 100 < k < 104 else 1e-3),
            initial_period=8,
        ),
        trace("no wait time", "budget", blocking(lambda k: 0.0), initial_period=8, min_period=4),
        trace(
            "models drift",
            "budget",
            blocking(lambda k: 2e-2, lambda k, period: 0.01 * period**2),
            wait_fraction=0.05,
            drift=8,
        ),
        trace(
            "lr warm-up and decay",
            "budget",
            with_warmup(blocking(lambda k: 2e-2)),
            wait_fraction=0.05,
            drift=8,
        ),
        trace("max_period", "budget", blocking(lambda k: 1.0), max_period=50),
        trace("in flight", "budget", overlapping(lambda k: 4.6e-3), initial_period=2, min_period=2),
        trace(
            "in flight, one slow average",
            "budget",
            overlapping(lambda k: 3e-2 if 100 < k < 130 else 1e-3),
            initial_period=2,
            min_period=2,
        ),
        trace(
            "in flight over a network that becomes slow",
            "budget",
            overlapping(lambda k: 1e-3 if k < 200 else 2e-2),
            initial_period=2,
            min_period=2,
        ),
        trace("no timings", "budget", lambda i, k, p: (1.0, 0.1, 0.1, 0.0, 0.0)),
    ],
}

if __name__ == "__main__":
    with open(os.path.join(os.path.dirname(os.path.abspath(__file__)), "periods.json"), "w") as out:
        json.dump(TRACES, out, separators=(",", ":"))
        out.write("\n")
