"""The interface between a site's hooks and the policy that paces its session."""

import abc
import dataclasses
from collections.abc import Mapping
from typing import Any, NamedTuple

import torch

from ..._methods import MethodLike
from ..._session import Session
from .._replica._replica import Replica
from ._batches import Share
from ._division import Batch, Portion
from ._launch import Launch
from ._options import Options
from ._preemption import Preemption
from ._random import Order
from ._reports import Reference, Reports

_MAX_THREADS = 8  # a pass over the parameters is limited by memory bandwidth


@dataclasses.dataclass(frozen=True)
class Script:
    """The arguments of a site."""

    replica: Replica
    launch: Launch
    method: MethodLike
    batch_size: int  # of one rank
    steps: int | None
    state: Mapping[str, Any]
    options: Options

    def make_session(self, **settings: Any) -> Session:
        return Session(
            self.method,
            batch_size=self.batch_size * self.launch.ranks.size,
            guard=self.options.guard,
            steps_per_epoch=self.options.steps_per_epoch,
            adaptive_optimizer=self.replica.is_adaptive,
            threads=min(torch.get_num_threads(), _MAX_THREADS),
            **settings,
        )


class Progress(NamedTuple):
    """The job as a site knows it."""

    samples: int
    job_name: str = ""
    sites: tuple[str, ...] = ()
    share: Share = Share()
    portion: Portion = Portion()
    skipped_steps: int = 0  # that the job has taken without this site
    name: str = ""  # of this site
    reference: Reference | None = None
    ended_by: str = ""  # see Division
    must_exit: bool = False  # after SIGTERM


class Driver(abc.ABC):
    """Runs a session for a script.

    All ranks of the site call each method together, on their training threads.
    """

    progress: Progress
    reports: Reports
    batch_size: int  # the samples that one step of the script stands for
    in_lockstep: bool  # whether it needs `begin_step`
    reads_gradients: bool
    is_finished = False
    fingerprints: list[int] | None = None  # collects the checksums of the first batches
    preemption: Preemption | None = None

    @abc.abstractmethod
    def start(self) -> None:
        """Join the job, and load its model."""

    @abc.abstractmethod
    def begin_step(self, loss: float) -> None:
        """Replace the gradients if the method requires it.

        `loss` is NaN if it is unknown, and infinite if it is not finite.
        """

    @abc.abstractmethod
    def end_step(self) -> None:
        """Count the optimizer's step, and take part in any round that is due."""

    @abc.abstractmethod
    def load_shared_model(self, only_rank_0: bool) -> int:
        """Load the shared model, and return the samples that it has been trained on."""

    @abc.abstractmethod
    def load_own_model(self, timeout_s: float) -> None:
        """Undo `load_shared_model`.

        Raise if another rank does not arrive within `timeout_s`, unless that is 0.
        """

    def divide(self, batch: Batch) -> None:
        """Start to divide the batch with other independent sites. Not in lockstep."""
        raise NotImplementedError

    @abc.abstractmethod
    def fetch_order(self, own: Order) -> Order | None:
        """Return the job's order, or None if that is this site's own."""

    def gather(self, topic: str, value: Any) -> list[Any]:
        """Return the JSON values of the sites that divide the batch, the leader's first.

        Only sites that make this call at this step are included.
        """
        return [value]

    def stats(self) -> dict[str, float]:
        """See `Site.stats`. Any rank may call this alone."""
        return {}

    def state_dict(self) -> dict[str, Any]:
        """Return what this rank needs to resume, besides the job's progress."""
        return {}

    @abc.abstractmethod
    def finish(self) -> None:
        """Contribute the last steps and receive the final model."""

    @abc.abstractmethod
    def load_final_model(self) -> None:
        """Undo all changes since `finish`."""

    @abc.abstractmethod
    def close(self, has_ended: bool) -> None:
        """Leave the job. Any rank may call this alone, unless the script `has_ended`."""
