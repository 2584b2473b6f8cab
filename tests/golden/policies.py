"""Reference schedules, inner optimizers and outer optimizers.

`spec` is each object's spec string in a recipe.
"""

import math
import typing

import numpy as np

from inner import orthogonal


class AverageStats(typing.NamedTuple):
    """Statistics that a global average reports to the schedule."""

    step: int
    loss: float  # batch loss, averaged over nodes and over the steps since the last average
    distance: float  # consensus distance: mean of |x_i - mean x|^2 before averaging
    lr: float
    previous_lr: float = 0


class Schedule:
    """A schedule. The run calls `due` once per step and `observe` after each global average."""

    spec = "never"
    last_loss = False  # whether AverageStats.loss covers only the last batch
    margin = math.inf  # smallest distance of a decision from its threshold

    def start(self, steps):
        """Starts a run of `steps` steps."""

    def due(self, step):
        return "none"

    def observe(self, average):
        pass


class Every(Schedule):
    def __init__(self, period):
        self.period, self.spec = period, f"every({period})"

    def due(self, step):
        return "parameters" if (step + 1) % self.period == 0 else "none"


class Warmup(Schedule):
    """Averages gradients for `steps` steps, then follows `then`, which counts steps from zero."""

    def __init__(self, steps, then):
        self.steps, self.then, self.spec = steps, then, f"warmup(steps={steps}, then={then.spec})"

    @property
    def margin(self):
        return self.then.margin

    @property
    def last_loss(self):
        return self.then.last_loss

    def start(self, steps):
        self.then.start(steps - self.steps)

    def due(self, step):
        return "gradients" if step < self.steps else self.then.due(step - self.steps)

    def observe(self, average):
        self.then.observe(average._replace(step=average.step - self.steps))


class Growing(Schedule):
    def __init__(self, initial_period, growth, rounds):
        self.ends = np.cumsum([initial_period * (1 + growth * i) for i in range(rounds)])
        self.spec = f"growing(initial_period={initial_period}, growth={growth}, rounds={rounds})"

    def start(self, steps):
        assert self.ends[-1] == steps, "the periods must be integers that sum to the step count"

    def due(self, step):
        return "parameters" if step + 1 in self.ends else "none"


class Adaptive(Schedule):
    """Averages `period` steps after the previous average was due, and on the last step."""

    initial_period, max_period = 1, 1000

    def start(self, steps):
        self.steps, self.period, self.elapsed, self.margin = steps, self.initial_period, 0, math.inf
        self.periods = []  # one entry per average

    def due(self, step):
        self.elapsed += 1
        if self.elapsed < self.period and step + 1 < self.steps:
            return "none"
        self.periods.append(self.elapsed)
        self.elapsed = 0
        return "parameters"

    def choose(self, period):
        gap = abs(period - round(period))
        # A ratio of equal values is exact in both implementations.
        if 1e-12 < gap and period < self.max_period:
            self.margin = min(self.margin, gap / period)
        self.period = min(max(math.ceil(period), 1), self.max_period)


class ByLoss(Adaptive):
    """AGA (Chen et al. 2021, eq. 9) and adaptive LUPA-SGD: ceil(initial_period * (initial loss /
    loss)^exponent).
    """

    warmup, compounds, initial_loss = 0, False, None

    def observe(self, average):
        if self.initial_loss is None:
            self.initial_loss = average.loss
        elif average.step < self.warmup:
            self.initial_loss = (self.initial_loss + average.loss) / 2
        else:
            base = self.period if self.compounds else self.initial_period
            self.choose((self.initial_loss / average.loss) ** self.exponent * base)


class Aga(ByLoss):
    def __init__(self, initial_period=4, exponent=0.25, max_period=64, warmup=0, **options):
        self.initial_period, self.exponent, self.max_period, self.warmup = (
            initial_period,
            exponent,
            max_period,
            warmup,
        )
        self.compounds = options.get("base") == "previous"
        self.last_loss = options.get("loss") == "batch"
        settings = {
            "initial_period": initial_period,
            "exponent": exponent,
            "max_period": max_period,
            "warmup": warmup,
        } | options
        self.spec = format_spec("aga", settings)

    def start(self, steps):
        super().start(steps)
        self.initial_loss = None
        self.warmup = self.warmup or steps // 20  # default for a task without epochs


class Lupa(ByLoss):
    def __init__(self, initial_period, exponent=1 / 3, max_period=1000):
        self.initial_period, self.exponent, self.max_period = initial_period, exponent, max_period
        self.spec = format_spec(
            "lupa",
            {"initial_period": initial_period, "exponent": exponent, "max_period": max_period},
        )

    def start(self, steps):
        super().start(steps)
        self.initial_loss = None


class AdaComm(Adaptive):
    """Wang and Joshi 2019: the period is proportional to sqrt(loss / lr)."""

    def __init__(self, initial_period, max_period=64):
        self.initial_period, self.max_period, self.spec = (
            initial_period,
            max_period,
            format_spec("adacomm", {"initial_period": initial_period, "max_period": max_period}),
        )

    def start(self, steps):
        super().start(steps)
        self.initial = None

    def observe(self, average):
        if self.initial is None:
            self.initial = average
        else:
            ratio = average.loss / self.initial.loss * self.initial.lr / average.lr
            self.choose(math.sqrt(ratio) * self.initial_period)


class Variance(Adaptive):
    """ADPSGD (Jiang and Agrawal 2020): keeps distance / lr near its mean over the first `sampling`
    of the run.
    """

    def __init__(self, initial_period=4, sampling=0.25, low=0.7, high=1.3, max_period=1000):
        self.initial_period, self.sampling, self.low, self.high, self.max_period = (
            initial_period,
            sampling,
            low,
            high,
            max_period,
        )
        self.spec = format_spec(
            "variance",
            {
                "initial_period": initial_period,
                "sampling": sampling,
                "low": low,
                "high": high,
                "max_period": max_period,
            },
        )

    def start(self, steps):
        super().start(steps)
        self.samples = []

    def observe(self, average):
        scaled = average.distance / average.lr
        if average.step < self.sampling * self.steps:
            self.samples.append(scaled)
            return
        target = np.mean(self.samples) if self.samples else 0
        if target > 0:
            ratio = scaled / target
            self.margin = min(self.margin, abs(ratio - self.low), abs(ratio - self.high))
            change = 1 if ratio < self.low else -1 if ratio > self.high else 0
            self.period = min(max(self.period + change, 1), self.max_period)


class Qsr(Adaptive):
    """Gu et al. 2024: the period is proportional to 1 / lr^2. The last period ends with the run."""

    def __init__(self, alpha, initial_period=4):
        self.alpha, self.initial_period, self.spec = (
            alpha,
            initial_period,
            format_spec("qsr", {"alpha": alpha, "initial_period": initial_period}),
        )

    def due(self, step):
        left = self.steps - step - 1
        if 0 < left < self.initial_period:  # too few steps remain for another period
            self.elapsed += 1
            return "none"
        return super().due(step)

    def observe(self, average):
        exact = (self.alpha / average.lr) ** 2
        if average.lr > average.previous_lr:
            self.period = self.initial_period
        else:
            self.margin = min(self.margin, abs(exact - round(exact)) or math.inf)
            self.period = max(self.initial_period, math.floor(exact))


class Stages(Schedule):
    def __init__(self, steps, periods):
        self.steps, self.periods, self.spec = (
            steps,
            periods,
            f"stages(steps={steps}, periods={periods})",
        )

    def start(self, steps):
        self.last = -1

    def due(self, step):
        period = self.periods[sum(begin <= step for begin in self.steps) - 1]
        if step - self.last < period:
            return "none"
        self.last = step
        return "parameters"


def format_spec(name, settings):
    args = (
        f"{key}={str(value).lower() if isinstance(value, bool) else value}"
        for key, value in settings.items()
    )
    return f"{name}({', '.join(args)})"


def constant(step):
    return 1.0


class Drops:
    """Multiplies the learning rate by `factor` at each milestone."""

    def __init__(self, milestones, factor):
        self.milestones, self.factor = milestones, factor
        self.spec = f"step(milestones={milestones}, factor={factor})"

    def __call__(self, step):
        return self.factor ** sum(milestone <= step for milestone in self.milestones)


class Sgd:
    def __init__(self, lr=0.1, momentum=0.0, nesterov=False, weight_decay=0.0, schedule=constant):
        self.base, self.momentum, self.nesterov, self.weight_decay, self.schedule = (
            lr,
            momentum,
            nesterov,
            weight_decay,
            schedule,
        )
        settings = {
            "lr": lr,
            "momentum": momentum,
            "nesterov": nesterov,
            "weight_decay": weight_decay,
        }
        self.spec = format_spec(
            "sgd", settings | ({} if schedule is constant else {"schedule": schedule.spec})
        )

    def start(self, shape, dtype=float):
        self.state = [np.zeros(shape, dtype)] if self.momentum else []

    def lr(self, step):
        return self.base * self.schedule(step)

    def update(self, x, g, step):
        """Returns the update to subtract from x."""
        if self.weight_decay:
            g = g + self.weight_decay * x
        if self.momentum:
            self.state[0] = m = self.momentum * self.state[0] + g
            g = g + self.momentum * m if self.nesterov else m
        return self.lr(step) * g


class AdamW:
    """Adam with decoupled weight decay (Loshchilov and Hutter 2019)."""

    def __init__(self, lr, beta1=0.9, beta2=0.95, epsilon=1e-8, weight_decay=0.1):
        self.base, self.beta1, self.beta2, self.epsilon, self.weight_decay = (
            lr,
            beta1,
            beta2,
            epsilon,
            weight_decay,
        )
        self.spec = format_spec(
            "adamw",
            {
                "lr": lr,
                "beta1": beta1,
                "beta2": beta2,
                "epsilon": epsilon,
                "weight_decay": weight_decay,
            },
        )

    def start(self, shape, dtype=float):
        self.state = [np.zeros(shape, dtype), np.zeros(shape, dtype)]
        self.step_count = 0

    def lr(self, step):
        return self.base

    def update(self, x, g, step):
        m, v = self.state
        self.step_count += 1
        m[:] = self.beta1 * m + (1 - self.beta1) * g
        v[:] = self.beta2 * v + (1 - self.beta2) * g * g
        m_hat, v_hat = m / (1 - self.beta1**self.step_count), v / (1 - self.beta2**self.step_count)
        return self.base * (m_hat / (np.sqrt(v_hat) + self.epsilon) + self.weight_decay * x)


class Muon:
    """Muon (Jordan et al. 2024) for all matrices but the last, and AdamW for the other tensors."""

    def __init__(self, tensors, lr, momentum=0.95, adamw_lr=3e-4):
        *self.hidden, _ = (part for part in tensors if part[1] > 1)
        self.base, self.momentum, self.adamw = (
            lr,
            momentum,
            AdamW(adamw_lr, beta2=0.999, weight_decay=0.0),
        )
        self.spec = format_spec(
            "muon", {"lr": lr, "momentum": momentum, "adamw_lr": adamw_lr, "weight_decay": 0.0}
        )

    def start(self, shape, dtype=float):
        self.adamw.start(shape, dtype)
        self.m = np.zeros(shape, dtype)

    def lr(self, step):
        return self.base

    def update(self, x, g, step):
        delta = self.adamw.update(x, g, step)
        self.m[:] = self.momentum * self.m + g
        lookahead = g + self.momentum * self.m
        for _, rows, cols, offset in self.hidden:
            part = slice(offset, offset + rows * cols)
            orthogonalized = orthogonal(lookahead[..., part].reshape(*x.shape[:-1], rows, cols))
            delta[..., part] = (
                self.base * max(1, rows / cols) ** 0.5 * orthogonalized.reshape(*x.shape[:-1], -1)
            )
        return delta


class SlowMo:
    """SlowMo (Wang et al. 2020). `segment` selects the fragment to update."""

    def __init__(self, momentum, lr=1.0):
        self.momentum, self.lr = momentum, lr
        self.spec = format_spec("slowmo", {"momentum": momentum, "lr": lr})

    def start(self, size, dtype=float):
        self.u = np.zeros(size, dtype)

    def step(self, segment, anchor, average, gamma):
        self.u[segment] = self.momentum * self.u[segment] + (anchor - average) / gamma
        return anchor - self.lr * gamma * self.u[segment]


class Nesterov:
    """DiLoCo (Douillard et al. 2023)."""

    def __init__(self, lr, momentum):
        self.lr, self.momentum = lr, momentum
        self.spec = format_spec("nesterov", {"lr": lr, "momentum": momentum})

    def start(self, size, dtype=float):
        self.m = np.zeros(size, dtype)

    def step(self, segment, anchor, average, _gamma):
        delta = anchor - average
        self.m[segment] = self.momentum * self.m[segment] + delta
        return anchor - self.lr * (delta + self.momentum * self.m[segment])


class HeavyBall:
    """NoLoCo (Kolehmainen et al. 2025)."""

    def __init__(self, lr, momentum):
        self.lr, self.momentum = lr, momentum
        self.spec = format_spec("heavy_ball", {"lr": lr, "momentum": momentum})

    def start(self, size, dtype=float):
        self.m = np.zeros(size, dtype)

    def step(self, segment, anchor, average, _gamma):
        self.m[segment] = self.momentum * self.m[segment] + self.lr * (average - anchor)
        return anchor + self.m[segment]


class Velocity:
    """GASLoC: adds a fraction of each node's displacement since the previous round, from the second
    round on.
    """

    def __init__(self, momentum):
        self.momentum, self.spec = momentum, format_spec("velocity", {"momentum": momentum})

    def start(self, size, dtype=float):
        self.last = None

    def step(self, segment, anchor, average, _gamma):
        delta = 0 if self.last is None else self.momentum * (self.sent - self.last)
        self.last = self.sent
        return average + delta
