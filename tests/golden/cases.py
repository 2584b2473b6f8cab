"""Test cases for trajectories.py: recipes and the node counts to run them with."""

import dataclasses
import typing

from compressors import (
    Bf16,
    ChunkTopK,
    Dense,
    Fp16,
    GaussianK,
    Int8,
    Qsgd,
    Radial,
    RandK,
    Sign,
    TopK,
    TwoMeans,
)
from lookahead import Float32AdamW, Sparse
from methods import Quadratic, Recipe
from policies import (
    AdaComm,
    AdamW,
    Aga,
    Drops,
    Every,
    Growing,
    HeavyBall,
    Lupa,
    Nesterov,
    Qsr,
    Sgd,
    SlowMo,
    Stages,
    Variance,
    Velocity,
    Warmup,
)
from powersgd import PowerSgd

PUSH = 'file(path="GOLDEN/push.txt")'
ALL_SIZES, POWERS_OF_TWO, PUSH_SIZES, GROUP_SIZES = (1, 2, 5, 8), (1, 2, 8), (5,), (2, 8)
FEW_SIZES, MORE_SIZES, PAIR_SIZES = (1, 4, 5), (1, 4, 5, 8), (4, 8)


@dataclasses.dataclass
class Case:
    name: str
    recipe: typing.Callable
    nodes: tuple = FEW_SIZES
    task: Quadratic = Quadratic(1)
    steps: int = 60


def plain_cases():
    yield Case("parallel", lambda: Recipe(Dense()), ALL_SIZES)
    yield Case(
        "parallel with momentum and decay",
        lambda: Recipe(Dense(), inner=Sgd(0.1, 0.9, True, 0.01)),
        ALL_SIZES,
    )
    yield Case("local", lambda: Recipe(schedule=Every(6)), ALL_SIZES)
    yield Case(
        "post-local",
        lambda: Recipe(schedule=Warmup(10, Every(5)), inner=Sgd(momentum=0.9)),
        ALL_SIZES,
    )
    yield Case("growing", lambda: Recipe(schedule=Growing(4, 1, 5)), ALL_SIZES)
    for name in (
        "ring",
        "grid",
        "torus",
        "exponential",
        "one_peer",
        "star",
        "complete",
        "hypercube",
    ):
        nodes = (
            POWERS_OF_TWO
            if name == "hypercube"
            else (9,) + ALL_SIZES
            if name == "torus"
            else ALL_SIZES
        )
        yield Case(f"gossip on {name}", lambda name=name: Recipe(topology=name), nodes)
    for name in ("ring", "one_peer"):
        yield Case(
            f"PGA on {name}", lambda name=name: Recipe(topology=name, schedule=Every(6)), ALL_SIZES
        )
    yield Case(
        "gossip, consensus step size 0.4", lambda: Recipe(topology="ring", consensus_step_size=0.4)
    )


def outer_cases():
    for name in ("none", "ring"):
        yield Case(
            f"SlowMo over {name}",
            lambda name=name: Recipe(
                topology=name, schedule=Every(12), outer=SlowMo(0.5), inner=Sgd(momentum=0.9)
            ),
            ALL_SIZES,
        )
    yield Case(
        "SlowMo at every fourth average",
        lambda: Recipe(schedule=Every(3), outer=SlowMo(0.5, 0.8), outer_every=4),
        ALL_SIZES,
    )
    yield Case(
        "DiLoCo",
        lambda: Recipe(schedule=Every(10), outer=Nesterov(0.7, 0.9), inner=AdamW(0.05)),
        ALL_SIZES,
    )
    for policy in ("reset", "average"):
        for name in ("none", "ring"):
            yield Case(
                f"optimizer state {policy} over {name}",
                lambda policy=policy, name=name: Recipe(
                    topology=name,
                    schedule=Every(6),
                    inner=Sgd(momentum=0.9),
                    optimizer_state=policy,
                ),
                ALL_SIZES,
            )
    yield Case(
        "optimizer state reset of AdamW",
        lambda: Recipe(schedule=Every(6), inner=AdamW(0.05), optimizer_state="reset"),
        ALL_SIZES,
    )


def delay_cases():
    for delay in (1, 2, 3):
        for name in ("one_peer", "ring"):
            yield Case(
                f"delay {delay} on {name}",
                lambda delay=delay, name=name: Recipe(topology=name, delay=delay),
                ALL_SIZES,
            )
            yield Case(
                f"delay {delay} on {name} with averages",
                lambda delay=delay, name=name: Recipe(
                    topology=name, delay=delay, schedule=Every(6)
                ),
                ALL_SIZES,
            )
        yield Case(
            f"delayed averaging, delay {delay}",
            lambda delay=delay: Recipe(delay=delay, schedule=Every(6)),
            ALL_SIZES,
        )
    yield Case(
        "delay 2 out of phase with averages",
        lambda: Recipe(topology="one_peer", delay=2, schedule=Every(7), inner=Sgd(momentum=0.9)),
        ALL_SIZES,
    )


def group_and_push_cases():
    yield Case("groups of two", lambda: Recipe(topology="one_peer", group_size=2), GROUP_SIZES)
    yield Case(
        "groups of two with averages",
        lambda: Recipe(topology="one_peer", group_size=2, schedule=Every(6)),
        GROUP_SIZES,
    )
    yield Case("push-sum", lambda: Recipe(topology=PUSH), PUSH_SIZES)
    yield Case(
        "push-sum with averages", lambda: Recipe(topology=PUSH, schedule=Every(6)), PUSH_SIZES
    )
    for delay in (1, 2):
        yield Case(
            f"push-sum with delay {delay}",
            lambda delay=delay: Recipe(topology=PUSH, delay=delay),
            PUSH_SIZES,
        )


def gradient_cases():
    small, wide = Quadratic(1), Quadratic(1, dim=40)
    codecs = [
        (Bf16, small),
        (Fp16, small),
        (lambda: TopK(0.2), small),
        (lambda: TopK(0.05, 10), wide),
        (lambda: GaussianK(0.2), small),
        (lambda: GaussianK(0.05), wide),
        (lambda: RandK(0.3), small),
        (lambda: RandK(0.3, unbiased=True), small),
        (lambda: Qsgd(8, 5), small),
        (lambda: Qsgd(4), wide),
        (lambda: Qsgd(2, 25), wide),
        (Sign, small),
        (lambda: Int8(5), small),
        (Int8, small),
        (PowerSgd, small),
    ]
    for make, task in codecs:
        yield Case(
            f"gradients as {make().spec}, {task.dim} elements",
            lambda make=make: Recipe(make()),
            MORE_SIZES,
            task,
        )
    # Use nearly full rank: at lower ranks, power iteration amplifies rounding errors.
    for rank, rows, columns in ((3, 15, 4), (2, 30, 3), (4, 5, 30)):
        yield Case(
            f"gradients as powersgd of rank {rank}, {rows} rows of {columns}",
            lambda rank=rank: Recipe(PowerSgd(rank, 1)),
            MORE_SIZES,
            Quadratic(1, dim=rows * columns, rows=rows),
        )
    for make in (lambda: TopK(0.2), Sign, lambda: Int8(5)):
        yield Case(
            f"gradients as {make().spec} with lr drops",
            lambda make=make: Recipe(
                make(), inner=Sgd(0.2, momentum=0.5, schedule=Drops([20, 40], 0.5))
            ),
        )
    for empty in ("count", "exclude"):
        for scope in ("model", "tensor"):
            for dim in (3, 12):
                yield Case(
                    f"two means, empty={empty}, scope={scope}, {dim} elements",
                    lambda empty=empty, scope=scope: Recipe(
                        TwoMeans(empty, scope), schedule=Every(10)
                    ),
                    MORE_SIZES,
                    Quadratic(1, dim=dim),
                )


def compressed_gossip_cases():
    for make in (Bf16, Fp16):
        spec = make.spec
        for name in ("ring", "one_peer"):
            yield Case(
                f"{spec} on {name}",
                lambda make=make, name=name: Recipe(topology=name, codec=make()),
                MORE_SIZES,
            )
        yield Case(
            f"{spec} on a ring, consensus step size 0.6",
            lambda make=make: Recipe(topology="ring", codec=make(), consensus_step_size=0.6),
        )
        yield Case(
            f"{spec} on one_peer with delay 1",
            lambda make=make: Recipe(topology="one_peer", codec=make(), delay=1),
            MORE_SIZES,
        )
        yield Case(
            f"{spec} on one_peer with averages",
            lambda make=make: Recipe(topology="one_peer", codec=make(), schedule=Every(7)),
            MORE_SIZES,
        )
        yield Case(
            f"{spec} with push-sum",
            lambda make=make: Recipe(topology=PUSH, codec=make()),
            PUSH_SIZES,
        )
    codecs = [
        (lambda: TopK(0.25), 0.3),
        (lambda: TopK(1.0), 1.0),
        (lambda: Qsgd(8, 5), 0.8),
        (lambda: Qsgd(4), 0.5),
        (Sign, 0.3),
        (lambda: Int8(5), 0.9),
        (lambda: RandK(0.3), 0.3),
        (lambda: GaussianK(0.3), 0.3),
    ]
    for make, consensus_step_size in codecs:
        spec = f"CHOCO with {make().spec}"
        yield Case(
            spec,
            lambda make=make, consensus_step_size=consensus_step_size: Recipe(
                topology="ring", codec=make(), consensus_step_size=consensus_step_size
            ),
            MORE_SIZES,
        )
        yield Case(
            f"{spec} and averages",
            lambda make=make, consensus_step_size=consensus_step_size: Recipe(
                topology="ring",
                codec=make(),
                consensus_step_size=consensus_step_size,
                schedule=Every(7),
            ),
        )
    yield Case(
        "CHOCO on a grid",
        lambda: Recipe(topology="grid", codec=TopK(0.25), consensus_step_size=0.3),
        MORE_SIZES,
    )
    yield Case(
        "CHOCO between groups of two",
        lambda: Recipe(topology="ring", codec=TopK(0.25), consensus_step_size=0.3, group_size=2),
        PAIR_SIZES,
    )


def compressed_average_cases():
    small, wide = Quadratic(1), Quadratic(1, dim=40)
    for make, task in (
        (lambda: TopK(0.25), small),
        (lambda: Int8(5), small),
        (lambda: Qsgd(8, 5), small),
        (lambda: Qsgd(4), wide),
        (Bf16, small),
        (Fp16, small),
        (Sign, small),
        (lambda: RandK(0.3), small),
        (lambda: GaussianK(0.1), wide),
    ):
        spec = f"averages as {make().spec}, {task.dim} elements"
        yield Case(
            spec, lambda make=make: Recipe(schedule=Every(4), global_codec=make()), MORE_SIZES, task
        )
        yield Case(
            f"PGA with {spec}",
            lambda make=make: Recipe(topology="ring", schedule=Every(4), global_codec=make()),
            FEW_SIZES,
            task,
        )
    yield Case(
        "delayed averages as topk",
        lambda: Recipe(schedule=Every(4), global_codec=TopK(0.25), delay=2),
    )
    yield Case(
        "DiLoCo with averages as int8",
        lambda: Recipe(schedule=Every(5), global_codec=Int8(), outer=Nesterov(0.7, 0.6)),
        FEW_SIZES,
        Quadratic(1, heterogeneity=0.5),
    )
    yield Case(
        "SlowMo with averages as qsgd",
        lambda: Recipe(schedule=Every(5), global_codec=Qsgd(4), outer=SlowMo(0.5)),
    )
    yield Case(
        "groups of two with averages as int8",
        lambda: Recipe(topology="one_peer", group_size=2, schedule=Every(6), global_codec=Int8()),
        PAIR_SIZES,
    )
    yield Case(
        "groups of two with averages as topk, no gossip",
        lambda: Recipe(group_size=2, schedule=Every(6), global_codec=TopK(0.25)),
        PAIR_SIZES,
    )


def corrected_cases():
    similar = Quadratic(1, heterogeneity=0.1)  # D2 accumulates rounding errors in proportion to x
    yield Case("D2 on a ring", lambda: Recipe(topology="ring", correction="d2"), (1, 5, 7), similar)
    yield Case(
        "D2 on a ring, consensus step size 0.5",
        lambda: Recipe(topology="ring", correction="d2", consensus_step_size=0.5),
        MORE_SIZES,
        similar,
    )
    yield Case(
        "D2 with averages",
        lambda: Recipe(
            topology="ring", correction="d2", consensus_step_size=0.5, schedule=Every(7)
        ),
        MORE_SIZES,
        similar,
    )
    yield Case(
        "D2 with lr drops",
        lambda: Recipe(
            topology="ring",
            correction="d2",
            consensus_step_size=0.5,
            inner=Sgd(0.2, schedule=Drops([20, 40], 0.5)),
        ),
        FEW_SIZES,
        similar,
    )
    for name in ("ring", "one_peer"):
        yield Case(
            f"tracking on {name}",
            lambda name=name: Recipe(topology=name, correction="tracking"),
            MORE_SIZES,
        )
        yield Case(
            f"tracking on {name} with averages",
            lambda name=name: Recipe(topology=name, correction="tracking", schedule=Every(7)),
            MORE_SIZES,
        )
    yield Case(
        "tracking on a ring, consensus step size 0.6",
        lambda: Recipe(topology="ring", correction="tracking", consensus_step_size=0.6),
    )
    yield Case(
        "tracking between groups of two",
        lambda: Recipe(topology="one_peer", correction="tracking", group_size=2),
        PAIR_SIZES,
    )
    yield Case(
        "tracking with push-sum", lambda: Recipe(topology=PUSH, correction="tracking"), PUSH_SIZES
    )
    yield Case(
        "tracking with push-sum and averages",
        lambda: Recipe(topology=PUSH, correction="tracking", schedule=Every(7)),
        PUSH_SIZES,
    )


def streaming_cases():
    for count, period in ((2, 6), (3, 12), (5, 10)):
        for delay in (0, 1):
            for merge in (0.0, 0.5):
                yield Case(
                    f"{count} fragments, delay {delay}, merge {merge}",
                    lambda c=count, p=period, d=delay, m=merge: Recipe(
                        schedule=Every(p), fragments=c, delay=d, merge=m
                    ),
                )
    yield Case("merge of the whole model", lambda: Recipe(schedule=Every(5), merge=0.3))
    yield Case(
        "merge with gossip",
        lambda: Recipe(topology="ring", schedule=Every(5), merge=0.3),
        MORE_SIZES,
    )
    yield Case(
        "merge with push-sum",
        lambda: Recipe(topology=PUSH, schedule=Every(5), merge=0.3),
        PUSH_SIZES,
    )
    yield Case(
        "merge with CHOCO",
        lambda: Recipe(
            topology="ring", codec=TopK(0.25), consensus_step_size=0.3, schedule=Every(5), merge=0.3
        ),
    )
    yield Case(
        "merge of the whole model with delay 2",
        lambda: Recipe(schedule=Every(5), merge=0.3, delay=2),
    )
    yield Case(
        "Streaming DiLoCo",
        lambda: Recipe(
            schedule=Every(12),
            fragments=3,
            merge=0.5,
            delay=3,
            outer=Nesterov(0.7, 0.9),
            inner=AdamW(0.05),
        ),
        MORE_SIZES,
    )
    yield Case(
        "SlowMo in fragments", lambda: Recipe(schedule=Every(8), fragments=4, outer=SlowMo(0.5))
    )
    yield Case(
        "fragments as int8",
        lambda: Recipe(
            schedule=Every(8), fragments=2, global_codec=Int8(4), outer=Nesterov(0.7, 0.6)
        ),
    )
    yield Case(
        "fragments as topk with delay 1",
        lambda: Recipe(
            schedule=Every(8), fragments=2, global_codec=TopK(0.34), delay=1, merge=0.25
        ),
    )


def step_decay():
    return Sgd(0.15, schedule=Drops([15, 30], 0.4))


def adaptive_cases():
    schedules = [
        lambda: Aga(2, 1.0),
        lambda: Aga(2, 0.25, max_period=3, warmup=9),
        lambda: Aga(2, 0.5, loss="batch"),
        lambda: Aga(2, 0.5, base="previous", max_period=7),
        lambda: Lupa(3),
        lambda: Lupa(2, 1.0, max_period=6),
        lambda: AdaComm(6),
        lambda: Variance(3, 0.2),
        lambda: Variance(2, 0.2, 0.9, 1.1, 5),
    ]
    for make in schedules:
        spec = make().spec
        yield Case(spec, lambda make=make: Recipe(schedule=make()), MORE_SIZES)
        yield Case(
            f"{spec} with lr drops", lambda make=make: Recipe(schedule=make(), inner=step_decay())
        )
        yield Case(
            f"{spec} on one_peer",
            lambda make=make: Recipe(topology="one_peer", schedule=make(), inner=step_decay()),
        )
    for make in (
        lambda: Aga(3, 1.0),
        lambda: Lupa(3, 1.0),
        lambda: AdaComm(9),
        lambda: Variance(3, 0.2),
    ):
        yield Case(
            f"{make().spec} with delay 1",
            lambda make=make: Recipe(schedule=make(), delay=1, inner=step_decay()),
        )
        yield Case(
            f"{make().spec} after a warm-up",
            lambda make=make: Recipe(
                topology="one_peer", schedule=Warmup(7, make()), inner=step_decay()
            ),
        )
    yield Case(
        "AGA on one_peer with delay 1",
        lambda: Recipe(topology="one_peer", schedule=Aga(3, 1.0), delay=1),
    )
    yield Case(
        "AGA of the last batch after a warm-up",
        lambda: Recipe(schedule=Warmup(7, Aga(3, 1.0, loss="batch")), inner=Sgd(momentum=0.5)),
    )
    yield Case(
        "AGA with averages as int8", lambda: Recipe(schedule=Aga(2, 1.0), global_codec=Int8())
    )


def infrequent_sync_cases():
    """Yields methods that take many local steps and then contact one peer or send few bytes."""
    for name in ("pairs", "ring", "one_peer"):
        yield Case(
            f"gossip on {name} after every third step",
            lambda name=name: Recipe(topology=name, gossip_every=3),
            ALL_SIZES,
        )
    yield Case(
        "pairs every fourth step, in flight for two",
        lambda: Recipe(topology="pairs", gossip_every=4, delay=2),
        MORE_SIZES,
    )
    yield Case(
        "pairs every second step, with averages",
        lambda: Recipe(topology="pairs", gossip_every=2, schedule=Every(9)),
        MORE_SIZES,
    )
    for make in (
        lambda: HeavyBall(0.7, 0.5),
        lambda: Nesterov(0.7, 0.6),
        lambda: SlowMo(0.5),
        lambda: Velocity(0.2),
    ):
        yield Case(
            f"{make().spec} over pairs",
            lambda make=make: Recipe(
                topology="pairs", gossip_every=4, outer=make(), outer_on="gossip"
            ),
            ALL_SIZES,
        )
        yield Case(
            f"{make().spec} over pairs, with averages",
            lambda make=make: Recipe(
                topology="pairs",
                gossip_every=4,
                schedule=Every(20),
                outer=make(),
                outer_on="gossip",
            ),
            MORE_SIZES,
        )
    wide = Quadratic(1, dim=300, rows=75)
    for codec in (
        ChunkTopK,
        lambda: ChunkTopK(200, 0.5),
        Radial,
        lambda: TopK(0.2, error_decay=0.7),
    ):
        yield Case(
            f"averages as {codec().spec}",
            lambda codec=codec: Recipe(schedule=Every(5), global_codec=codec()),
            MORE_SIZES,
            wide,
        )
    yield Case(
        "radial averages with Nesterov's momentum",
        lambda: Recipe(schedule=Every(5), global_codec=Radial(), outer=Nesterov(0.9, 0.8)),
        MORE_SIZES,
    )
    yield Case(
        "QSR with lr drops",
        lambda: Recipe(schedule=Qsr(0.35, 4), inner=Sgd(0.15, schedule=Drops([15, 30], 0.6))),
        MORE_SIZES,
    )
    yield Case("stages", lambda: Recipe(schedule=Stages([0, 13, 40], [2, 5, 9])), MORE_SIZES)
    yield Case(
        "int8 averages in flight",
        lambda: Recipe(schedule=Every(6), global_codec=Int8(5), delay=2),
        MORE_SIZES,
    )


def lookahead_cases():
    def recipe(period, codec, inner):
        return Recipe(
            schedule=Every(period),
            delay=period,
            global_codec=codec,
            inner=inner,
            delay_correction="lookahead",
            rescale="adaptive",
        )

    # A large epsilon separates the magnitudes of the first update. The 80 elements need two words
    # of random signs.
    yield Case(
        "lookahead with AdamW",
        lambda: recipe(1, Sparse(0.25), Float32AdamW(0.1, epsilon=0.1)),
        (2, *FEW_SIZES),
        task=Quadratic(1, dim=80),
        steps=32,
    )
    yield Case(
        "lookahead with strong weight decay and a period",
        lambda: recipe(3, Sparse(0.25), Float32AdamW(0.1, epsilon=0.1, weight_decay=0.5)),
        task=Quadratic(1, dim=80),
        steps=32,
    )
    yield Case(
        "lookahead with momentum, ending mid-period",
        lambda: recipe(3, Sparse(1), Sgd(0.05, 0.5)),
        steps=32,
    )
    yield Case(
        "lookahead with back-off",
        lambda: recipe(1, Sparse(0.5), Sgd(1.5)),
        task=Quadratic(1, heterogeneity=0.05),
        steps=16,
    )


FAMILIES = (
    plain_cases,
    outer_cases,
    delay_cases,
    group_and_push_cases,
    gradient_cases,
    compressed_gossip_cases,
    compressed_average_cases,
    corrected_cases,
    streaming_cases,
    adaptive_cases,
    infrequent_sync_cases,
    lookahead_cases,
)
CASES = [case for family in FAMILIES for case in family()]
