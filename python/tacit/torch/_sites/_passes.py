"""Follows a script's passes over its data, and leaves out the steps that the site has missed.

The script decides when a pass begins, what it contains and where it resumes. A site that has
missed no steps sees every batch of every pass.
"""

import collections
import dataclasses
import itertools
from collections.abc import Iterator
from typing import Any, NamedTuple

from ._random import RandomStreams


class Position(NamedTuple):
    """A script's place in its data."""

    epoch: int = 0
    batches: int = 0  # the micro-batches of that epoch that are done
    missed_steps: int = 0  # whose data has yet to be left out


@dataclasses.dataclass
class Pass:
    """One iteration over the data. Sizes and positions count micro-batches."""

    epoch: int
    length: int | None
    resumed_at: int  # the script may skip the batches before this one itself
    dropped_earlier: int  # in all earlier epochs
    dropped: int = 0
    fetched: int = 0  # from the script's source, without the dropped ones
    delivered: int = 0  # to the script, which is less if its loader prefetches
    to_skip: int = 0
    later_steps: int = 0  # optimizer steps after its last delivery
    is_started: bool = False
    is_exhausted: bool = False
    is_outdated: bool = False  # the job is in a later epoch
    fingerprint: int | None = None  # identifies the order

    @property
    def position(self) -> Position:
        # Deliveries are not counted for a loader that the script has derived from the sharded one.
        done = self.dropped + (self.delivered or self.fetched)
        is_complete = self.is_exhausted if self.length is None else done >= self.length
        return Position(self.epoch + 1) if is_complete else Position(self.epoch, done)


class Passes:
    """The passes over one source of data.

    Only a pass with optimizer steps is an *epoch*. Others, such as a look at the first batch, do
    not move the position.

    Args:
        streams: The site's random streams.
        start: The position at which the script resumes.
        counts_epochs: Whether this source determines the epochs of `streams`.

    Attributes:
        micro_batches: The micro-batches that the script takes from this source in each step.
        missed_steps: The steps whose data is to be left out, in total.
        latest: The pass that the script has used last.
        trained: The pass of its last step.
    """

    def __init__(self, streams: RandomStreams, start: Position, counts_epochs: bool) -> None:
        self.start = start
        self._counts_epochs = counts_epochs
        self.streams = streams
        self.micro_batches = 1
        self.missed_steps = 0
        self.latest: Pass | None = None
        self.trained: Pass | None = None

    @property
    def position(self) -> Position:
        position = self.trained.position if self.trained else self.start
        dropped_steps = self._dropped // self.micro_batches
        return position._replace(missed_steps=max(0, self.missed_steps - dropped_steps))

    @property
    def _dropped(self) -> int:
        return self.trained.dropped_earlier + self.trained.dropped if self.trained else 0

    def begin(self, length: int | None) -> Pass:
        if self.trained is None:
            self.latest = Pass(self.start.epoch, length, self.start.batches, 0)
        else:
            self.latest = Pass(self.trained.epoch + 1, length, 0, self._dropped)
        if self._counts_epochs:
            self.streams.begin_epoch(self.latest.epoch)
        return self.latest

    def iterate(self, current: Pass, batches: Iterator[Any]) -> Iterator[tuple[int, Any]]:
        """Yield the micro-batches that the site has not missed, each with its index in the pass."""
        current.is_started = True
        ahead: collections.deque[Any] = collections.deque()
        while True:
            with self.streams.order():
                self._drop_missed(current, batches, ahead)
                ahead.extend(itertools.islice(batches, 0 if ahead else 1))
            if not ahead:
                current.is_exhausted = True
                return
            self.latest = current
            current.fetched += 1
            yield current.dropped + current.fetched - 1, ahead.popleft()

    def end(self) -> None:
        """Note that the script has received all batches of a pass."""
        if self._counts_epochs:
            self.streams.end_epoch()

    def count_step(self) -> None:
        """Make the latest pass an epoch."""
        self.trained = self.latest
        if (
            self.latest
            and self.latest.is_exhausted
            and self.latest.delivered == self.latest.fetched
        ):
            self.latest.later_steps += 1

    def skip(self, count: int) -> None:
        """Leave out micro-batches of the latest pass, for a framework that counts the steps."""
        self.count_step()
        if self.latest:
            self.latest.to_skip += count

    def _drop_missed(
        self, current: Pass, batches: Iterator[Any], ahead: collections.deque[Any]
    ) -> None:
        """Drop whole steps, but never the last one, because few scripts accept an empty epoch."""
        size = self.micro_batches
        current.dropped += sum(1 for _ in itertools.islice(batches, current.to_skip))
        current.to_skip = 0
        if current.fetched % size or current.fetched < current.resumed_at:
            return
        while current.dropped_earlier + current.dropped < self.missed_steps * size:
            ahead.extend(itertools.islice(batches, 2 * size - len(ahead)))
            if len(ahead) < 2 * size:
                current.is_outdated = current.dropped > 0
                return
            for _ in range(size):
                ahead.popleft()
            current.dropped += size
