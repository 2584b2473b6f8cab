"""The workloads and baselines of the efficiency benchmark."""

from dataclasses import dataclass, replace

STEP_S = 0.02
SEEDS = (0, 1, 2)


@dataclass(frozen=True)
class Workload:
    task: str  # data/ stands for $TACIT_DATA, and corpora/ for the output of corpora.py
    inner: str
    lrs: tuple[float, ...]
    ratios: tuple[int, ...]
    cpu_s: float  # CPU seconds per step of one worker, for the time estimate
    overhead_s: float = 2  # CPU seconds to start and to evaluate
    nodes: int = 4
    steps: int = 2000
    seeds: tuple[int, ...] = SEEDS
    reference_lengths: tuple[float, ...] = (0.125, 0.25, 0.5, 0.7, 1)  # multiples of `steps`
    baselines: str = ""  # "all", or the workload whose best two baselines to run
    same_batch_as: str = ""  # the workload whose synchronous runs also apply to this one
    # K: if positive, a step of `auto` takes as long as this many copies of the model.
    step_copies: int = 0
    one_worker_task: str = ""  # if one worker must read the same data in another order


def method(name, **arguments):
    """Returns the flag that selects a method."""
    return f"--method '{name}({', '.join(f'{key}={value}' for key, value in arguments.items())})'"


def sparseloco(ratio):
    def overlapped(period, k, decay):
        codec = f"chunk_topk(k={k},error_decay={decay})"
        return method("sparseloco", period=period, delay=period, global_codec=codec)

    def fitting(period):
        # A chunk of 4,096 elements takes 14 k + 128 bits and goes to three peers; partial chunks
        # add about a quarter.
        return min(2048, round((65536 * period / (1.25 * ratio) - 128) / 14))

    hand_set = (
        overlapped(2, 28, 0.99) if ratio >= 300 else overlapped(2, min(2048, 7680 // ratio), 0.95)
    )
    with_slack = overlapped(8, fitting(4), 0.99)  # for models with many partial chunks
    return [
        hand_set,
        overlapped(2, fitting(2), 0.99),
        overlapped(4, fitting(4), 0.99),
        with_slack,
        "--method sparseloco",
    ]


def local_sgd(ratio):
    return [
        method("local", global_codec="bf16", period=divisor(factor * ratio))
        for factor in (0.5, 1, 3)
    ]


def diloco(ratio):
    return [
        method(
            "diloco",
            global_codec="bf16",
            period=divisor(factor * max(ratio, 30)),
            outer=f"nesterov(momentum={momentum})",
        )
        for factor, momentum in ((0.5, 0.9), (0.5, 0.6), (1.3, 0.6))
    ]


def streaming_diloco(ratio):
    delay = 1 + ratio // 15  # steps to send one of four fragments at 4 bits
    return [
        method(
            "streaming-diloco",
            period=period,
            delay=delay,
            outer=f"nesterov(lr={lr},momentum={momentum})",
        )
        for period, lr, momentum in (
            (max(100, 4 * delay), 0.4, 0.9),
            (4 * delay, 0.7, 0.6),
            (4 * delay, 1, 0.3),
        )
    ]


def gossip_pga(ratio):
    steps = divisor(ratio / 3)  # to send one bf16 model
    return [
        method(
            "gossip-pga",
            codec="bf16",
            global_codec="bf16",
            gossip_every=every,
            delay=delay,
            period=5 * every,
        )
        for every, delay in ((steps, steps), (steps, 0), (2 * steps, 0))
    ]


def powersgd(_ratio):
    return [method("parallel", gradients=f"powersgd(rank={rank})") for rank in (1, 2, 4)]


def divisor(steps):
    """Returns the next period that divides 2,000, so that a run ends with an average."""
    return next(
        (period for period in range(1, 2000) if period >= steps and 2000 % period == 0), 2000
    )


# Each function returns the settings to try at a communication ratio.
BASELINES = {
    "sparseloco": sparseloco,
    "local": local_sgd,
    "diloco": diloco,
    "streaming-diloco": streaming_diloco,
    "gossip-pga": gossip_pga,
    "powersgd": powersgd,
}

TRANSFORMER = Workload(
    task="transformer(batch=8,context=32,data=characters(path=data/tinyshakespeare/input.txt))",
    inner="adamw(lr={lr},beta2=0.99,schedule=cosine(warmup={warmup}))",
    lrs=(0.0015, 0.003, 0.006, 0.009, 0.014),
    ratios=(3, 30, 300),
    cpu_s=0.0083,
    reference_lengths=(0.05, 0.125, 0.25, 0.35, 0.5, 0.7, 0.85, 1, 1.25),
    baselines="all",
)
CNN = Workload(
    task="cnn(batch=16,augment=true,data=cifar10(path=data/cifar10))",
    inner="sgd(lr={lr},momentum=0.9,weight_decay=0.0005,schedule=cosine(warmup={warmup}))",
    lrs=(0.005, 0.01, 0.02, 0.04, 0.08),
    ratios=(30, 300),
    cpu_s=0.006,
    overhead_s=4,
    baselines="transformer",
)
CORPORA = Workload(
    task="transformer(batch=8,context=32,data=tokens(path=corpora/mixed,vocab_size=512))",
    inner="adamw(lr={lr},beta2=0.99,clip=1,schedule=cosine(warmup={warmup}))",
    lrs=(0.002, 0.004, 0.008),
    ratios=(30, 300),
    cpu_s=0.01,
    steps=1000,
    seeds=(*SEEDS, 3, 4),
    reference_lengths=(0.3, 0.6, 1),
    step_copies=100,
)

WORKLOADS = {
    "corpora": CORPORA,
    "corpora-8": replace(
        CORPORA,
        task=CORPORA.task.replace("batch=8", "batch=4"),
        nodes=8,
        ratios=(30,),
        same_batch_as="corpora",
    ),
    "corpora-non-iid": replace(
        CORPORA,
        task=CORPORA.task.replace("mixed", "separate"),
        one_worker_task=CORPORA.task,
        ratios=(30,),
    ),
    "corpora-muon": replace(
        CORPORA,
        inner="muon(lr={lr},adamw_lr=0.004,beta2=0.99,clip=1,schedule=cosine(warmup={warmup}))",
        lrs=(0.01, 0.02, 0.04),
        ratios=(30,),
    ),
    "corpora-host": replace(CORPORA, ratios=(30,), step_copies=4),
    "transformer": TRANSFORMER,
    "cnn": CNN,
    "cnn-non-iid": replace(
        CNN, task="cnn(batch=16,augment=true,partition=dirichlet,data=cifar10(path=data/cifar10))"
    ),
}
