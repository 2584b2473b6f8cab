"""Typed descriptions of training methods.

The defaults of each class equal those of the built-in recipe that it extends.
"""

from __future__ import annotations

import abc
import json
import os
from dataclasses import KW_ONLY, dataclass, replace
from typing import Literal, TypeAlias


class Method(abc.ABC):
    """Base class of the methods, which determine when ranks communicate and what they send.

    Periods and delays count optimizer steps. Codecs and topologies are spec strings, such as
    `"qsgd(bits=4)"`; see `tacit list codecs` and `tacit list topologies`. To set a key that a class
    lacks, pass the object to `Recipe`.
    """

    @abc.abstractmethod
    def _recipe(self) -> Recipe:
        """Return the equivalent `Recipe`."""


MethodLike: TypeAlias = Method | str | os.PathLike[str]
"""A `Method`, a name from `tacit list recipes`, the path of a .toml file, or TOML text.

An example of TOML text is `'schedule = "every(8)"'`.
"""


@dataclass(frozen=True)
class Recipe(Method):
    """Any method, given as a base and the recipe keys that override it.

    A key of None keeps the base's value.

    Example: `Recipe("gossip", topology="ring")` or `Recipe(DiLoCo(period=100),
    optimizer_state="reset")`.

    Args:
        base: The method to start from. By default, ranks exchange nothing.
        description: One-line description.
        gradients: Codec with which gradients are averaged before each update, or "none".
        topology: Neighbors with which a rank gossips between global averages, or "none".
        schedule: When models are averaged over all ranks, such as "every(16)"; see
            `tacit list schedules`.
        codec: Codec of gossip messages.
        consensus_step_size: Fraction by which gossip moves a model toward its neighbors' (gamma in
            CHOCO-SGD).
        gossip_every: Steps between gossip rounds.
        global_codec: Codec of global averages.
        outer: Outer optimizer, such as "nesterov(lr=0.7)"; see `tacit list outer-optimizers`.
        outer_every: Global averages per step of the outer optimizer.
        outer_on: Whether the outer optimizer follows global averages or gossip rounds.
        correction: Correction of gossip's bias on non-IID data.
        group_size: Ranks per group. Gradients are averaged within a group in every step.
        fragments: Number of parts of the model that are averaged in turn.
        merge: Weight that the local model keeps in a global average.
        delay: Steps for which a round overlaps with training.
        delay_correction: What a rank adds to the shared model while an average is in flight.
        rescale: Whether updates are scaled to undo the effect of averaging on optimizers such as
            Adam.
        inner: Inner optimizer of `tacit run`. A training script uses its own instead.
        lr_scale: How `tacit run` scales the learning rate with the number of ranks.
        optimizer_state: What happens to momentum and similar state at a global average.
        stop_check_every: Steps between checks for the end of training, if no round involves all
            ranks.
        seed: Random seed of codecs and topologies.
    """

    base: MethodLike | None = None
    _: KW_ONLY
    description: str | None = None
    gradients: str | None = None
    topology: str | None = None
    schedule: str | None = None
    codec: str | None = None
    consensus_step_size: float | None = None
    gossip_every: int | None = None
    global_codec: str | None = None
    outer: str | None = None
    outer_every: int | None = None
    outer_on: Literal["averages", "gossip"] | None = None
    correction: Literal["none", "d2", "tracking"] | None = None
    group_size: int | None = None
    fragments: int | None = None
    merge: float | None = None
    delay: int | None = None
    delay_correction: Literal["local_steps", "lookahead"] | None = None
    rescale: Literal["none", "adaptive"] | None = None
    inner: str | None = None
    lr_scale: Literal["none", "linear", "root"] | None = None
    optimizer_state: Literal["keep", "reset", "average"] | None = None
    stop_check_every: int | None = None
    seed: int | None = None

    def _recipe(self) -> Recipe:
        return self


def resolve(method: MethodLike | None) -> tuple[str, dict[str, object]]:
    """Return the argument of `tacit_open` and the keys to pass to `tacit_set`."""
    if method is None:
        return 'schedule = "never"', {}
    if isinstance(method, (str, os.PathLike)):
        return os.fspath(method), {}
    if not isinstance(method, Method):
        raise TypeError(
            "method must be an object such as tacit.Auto(), a recipe name, a path or TOML text, "
            f"got {method!r}"
        )
    keys = {key: value for key, value in vars(method._recipe()).items() if value is not None}
    base, inherited = resolve(keys.pop("base", None))
    return base, inherited | keys


@dataclass(frozen=True, kw_only=True)
class Auto(Method):
    """The default method: sparse updates that overlap with computation.

    It measures the link and the cost of a round, and chooses the period and message size that
    should reach a loss soonest. With a `backend`, it trains synchronously if the link is fast
    enough.

    Args:
        sensitivity: Factor on the predicted cost of stale and compressed updates. A higher one
            spends more time on rounds.
        max_mbit_per_s: Limit on each rank's average sending rate, for metered or shared links.
        max_period: Longest period between rounds.
        replay: The run.jsonl of an earlier run, whose decisions are repeated instead of measuring
            the link.
    """

    sensitivity: float = 2
    max_mbit_per_s: float | None = None
    max_period: int = 1000
    replay: str | os.PathLike[str] | None = None

    def _recipe(self) -> Recipe:
        replay = json.dumps(os.fspath(self.replay or ""), ensure_ascii=False)
        return Recipe(
            "auto",
            schedule=f"auto(sensitivity={self.sensitivity}, "
            f"max_mbit_per_s={self.max_mbit_per_s or 0}, "
            f"max_period={self.max_period}, replay={replay})",
        )


@dataclass(frozen=True, kw_only=True)
class Synchronous(Method):
    """Averages gradients in every step, like DistributedDataParallel.

    Args:
        compression: Codec of the gradients, such as "bf16", "powersgd(rank=2)" or
            "topk(density=0.01)".
    """

    compression: str = "dense"

    def _recipe(self) -> Recipe:
        return Recipe("parallel", gradients=self.compression)


@dataclass(frozen=True, kw_only=True)
class LocalSGD(Method):
    """Ranks train independently and average their models periodically (Stich 2019).

    Args:
        period: Steps between averages.
        warmup_steps: Initial steps of synchronous training, as in post-local SGD.
        delay: Steps for which an average overlaps with training.
        compression: Codec of the averages.
    """

    period: int = 6
    warmup_steps: int = 0
    delay: int = 0
    compression: str = "dense"

    def _recipe(self) -> Recipe:
        every = f"every({self.period})"
        schedule = (
            f"warmup(steps={self.warmup_steps}, then={every})" if self.warmup_steps else every
        )
        return Recipe("local", schedule=schedule, delay=self.delay, global_codec=self.compression)


@dataclass(frozen=True, kw_only=True)
class DiLoCo(Method):
    """Local SGD with an outer Nesterov step on the averaged update (Douillard et al. 2023).

    Args:
        period: Steps between outer steps.
        outer_lr: Learning rate of the outer optimizer.
        outer_momentum: Momentum of the outer optimizer.
        compression: Codec of the averages.
    """

    period: int = 500
    outer_lr: float = 0.7
    outer_momentum: float = 0.9
    compression: str = "dense"

    def _recipe(self) -> Recipe:
        return Recipe(
            "diloco",
            schedule=f"every({self.period})",
            global_codec=self.compression,
            outer=f"nesterov(lr={self.outer_lr}, momentum={self.outer_momentum})",
        )


@dataclass(frozen=True, kw_only=True)
class StreamingDiLoCo(DiLoCo):
    """DiLoCo that averages one fragment of the model at a time (Douillard et al. 2025).

    The averaging overlaps with training.

    Args:
        period: Steps between two averages of the same fragment.
        outer_lr: Learning rate of the outer optimizer.
        outer_momentum: Momentum of the outer optimizer.
        compression: Codec of the averages.
        fragments: Number of fragments.
        delay: Steps for which an average overlaps with training.
        merge: Weight that the local model keeps when an average arrives.
    """

    period: int = 100
    outer_lr: float = 0.4
    compression: str = "qsgd(bits=4)"
    fragments: int = 4
    delay: int = 5
    merge: float = 0.5

    def _recipe(self) -> Recipe:
        return replace(
            super()._recipe(),
            base="streaming-diloco",
            fragments=self.fragments,
            delay=self.delay,
            merge=self.merge,
        )


@dataclass(frozen=True, kw_only=True)
class SparseLoCo(Method):
    """Local SGD with sparse, 2-bit updates and error feedback (Sarfi et al. 2025).

    Args:
        period: Steps between averages.
        k: Elements sent from each chunk of 4,096.
        error_decay: Fraction of the error-feedback residual that is kept between rounds.
    """

    period: int = 30
    k: int = 64
    error_decay: float = 0.95

    def _recipe(self) -> Recipe:
        return Recipe(
            "sparseloco",
            schedule=f"every({self.period})",
            global_codec=f"chunk_topk(k={self.k}, error_decay={self.error_decay})",
        )


@dataclass(frozen=True, kw_only=True)
class GossipPGA(Method):
    """Gossip in every step, with periodic global averages (Chen et al. 2021).

    Args:
        period: Steps between global averages.
        topology: Neighbors with which a rank gossips.
    """

    period: int = 6
    topology: str = "one_peer"

    def _recipe(self) -> Recipe:
        return Recipe("gossip-pga", schedule=f"every({self.period})", topology=self.topology)


@dataclass(frozen=True, kw_only=True)
class GossipAGA(Method):
    """Gossip-PGA with a period that grows as the loss falls (Chen et al. 2021).

    Requires `steps` and the loss of each step.

    Args:
        initial_period: First period between global averages.
        max_period: Longest period.
        topology: Neighbors with which a rank gossips.
    """

    initial_period: int = 4
    max_period: int = 64
    topology: str = "one_peer"

    def _recipe(self) -> Recipe:
        return Recipe(
            "gossip-aga",
            schedule=f"aga(initial_period={self.initial_period}, max_period={self.max_period})",
            topology=self.topology,
        )


@dataclass(frozen=True, kw_only=True)
class LUPA(Method):
    """Local SGD with a period that grows as the loss falls (Haddadpour et al. 2019).

    Requires the loss of each step.

    Args:
        initial_period: First period between averages.
        max_period: Longest period.
    """

    initial_period: int = 16
    max_period: int = 1000

    def _recipe(self) -> Recipe:
        return Recipe(
            "lupa",
            schedule=f"lupa(initial_period={self.initial_period}, max_period={self.max_period})",
        )


@dataclass(frozen=True, kw_only=True)
class ADPSGD(Method):
    """Local SGD that keeps the consensus distance proportional to the learning rate.

    Follows Jiang and Agrawal 2020. Requires `steps`.

    Args:
        initial_period: Period while the target distance is being measured.
        max_period: Longest period.
    """

    initial_period: int = 4
    max_period: int = 1000

    def _recipe(self) -> Recipe:
        return Recipe(
            "adpsgd",
            schedule=f"variance(initial_period={self.initial_period}, "
            f"max_period={self.max_period})",
        )


@dataclass(frozen=True, kw_only=True)
class A2SGD(Method):
    """Exchanges only the means of the positive and the negative gradient elements.

    Follows Bhattacharya et al. 2020.

    Args:
        period: Steps between averages of the models.
    """

    period: int = 16

    def _recipe(self) -> Recipe:
        return Recipe("a2sgd", schedule=f"every({self.period})")
