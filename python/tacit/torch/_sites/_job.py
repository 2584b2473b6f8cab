"""The interface between the driver and the job that its site belongs to."""

import abc
import dataclasses
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple, TypeVar

import torch

from ..._methods import MethodLike
from ..._session import Session
from .._replica._ranks import Ranks
from .._replica._replica import Replica
from ._batches import Batch, Portion, Turn
from ._options import Options
from ._random import Order
from ._status import Reference

MAX_AGREED_BYTES = 300  # several must fit into a report
Result = TypeVar("Result")
_MAX_THREADS = 8  # a pass over the parameters is limited by memory bandwidth


@dataclasses.dataclass(frozen=True)
class Script:
    """The arguments of a site."""

    replica: Replica
    ranks: Ranks
    method: MethodLike
    batch_size: int  # of one rank
    steps: int | None
    state: Mapping[str, Any]
    options: Options

    def make_session(self, **settings: Any) -> Session:
        return Session(
            self.method,
            steps=self.steps,
            batch_size=self.batch_size * self.ranks.size,
            guard=self.options.guard,
            steps_per_epoch=self.options.steps_per_epoch,
            adaptive_optimizer=self.replica.is_adaptive,
            embeddings=self.replica.embeddings,
            threads=min(torch.get_num_threads(), _MAX_THREADS),
            **settings,
        )


class Progress(NamedTuple):
    """The job as all ranks of a site know it."""

    samples: int  # of the script's completed steps
    batch_size: int  # the samples that one such step stands for
    job_name: str = ""
    name: str = ""  # of this site
    sites: tuple[str, ...] = ()
    portion: Portion = Portion()
    turn: Turn = Turn()
    skipped_steps: int = 0  # that the job has taken without this site
    reference: Reference | None = None
    ended_by: str = ""  # the name of a site that has ended the job early
    is_finished: bool = False

    @property
    def step(self) -> int:
        return self.samples // self.batch_size


class StepJob(abc.ABC):
    """Connects a site's session to the others, and counts the script's steps.

    Every rank of the site creates one, but only rank 0 calls its methods.
    """

    @property
    @abc.abstractmethod
    def session(self) -> Session:
        """The current session."""

    @abc.abstractmethod
    def join(self) -> None:
        """Start the session, which loads the job's model."""

    @abc.abstractmethod
    def progress(self) -> Progress:
        """Return the state after the last call. Does not communicate."""

    def begin_step(self, step_s: float) -> None:
        """Note that the script has computed a step in that time."""

    def step_correction_s(self) -> float:
        """Before `begin_step`, return the seconds to add to the measured time of this step."""
        return 0

    def run(self, action: Callable[[], Result]) -> Result | None:
        """Run a part of the session's step. Return None if the job has taken that step already."""
        return action()

    @abc.abstractmethod
    def end_step(self) -> None:
        """Count the script's step, and move to the job's."""

    @abc.abstractmethod
    def close(self) -> None:
        """Leave the job, unless it has finished."""


class Job(StepJob):
    """Also serves the methods of a `Site`."""

    def describe_batch(self, batch: Batch) -> None:
        """Wait for this site's first part of the batch, if the job divides it."""

    @abc.abstractmethod
    def fetch_order(self, own: Order) -> Order | None:
        """Return the job's order of the data, or None if that is this site's own."""

    @abc.abstractmethod
    def agree(self, name: str, value: Any) -> Any:
        """See `Site.agree`."""

    def stats(self) -> dict[str, float]:
        """See `Site.stats`."""
        return {}

    def state_dict(self) -> dict[str, Any]:
        """Return what this process needs to resume, besides the job's progress."""
        return {}

    @abc.abstractmethod
    def finish(self, ends_job: bool) -> None:
        """Contribute the last steps, and receive the final model."""
