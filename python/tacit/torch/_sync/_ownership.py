"""Decides which rank of a site keeps the state of each element of the model."""

import bisect
import dataclasses
import itertools
from collections.abc import Iterator

from .._device._terms import MAX_BLOCK_SIZE, Term
from .._replica._flat import FlatView, Segment, overlap

MAX_SHIFT = MAX_BLOCK_SIZE // 2  # of a bound in `Ownership.aligned`


@dataclasses.dataclass(frozen=True)
class Ownership:
    """A partition of the model into consecutive segments."""

    bounds: list[int]  # one more than segments
    owners: list[int]

    @staticmethod
    def of(model: FlatView, ranks: int) -> Ownership:
        """Give each rank its own shards, unless they are shorter than a block, and divide the rest.

        Two segments of a rank are at least `MAX_BLOCK_SIZE` apart.
        """
        shards = [one for one in model.exclusive if len(one.span) >= MAX_BLOCK_SIZE]
        segments = _fill_gaps(shards, model.span, ranks) if shards else _divide(model.span, ranks)
        firsts = [next(run) for _, run in itertools.groupby(segments, lambda one: one.owner)]
        inner_bounds = [one.span.start for one in firsts[1:]]
        return Ownership([0, *inner_bounds, len(model.span)], [one.owner for one in firsts])

    def aligned(self, message: list[Term]) -> Ownership:
        """Move each bound to the nearer end of its block, so that every block has one owner."""

        def nearer_end(bound: int) -> int:
            term = next(term for term in message if bound <= term.span.stop)
            size = term.layout.block_size
            start = bound - (bound - term.span.start) % size
            stop = min(start + size, term.span.stop)
            return start if bound - start < stop - bound else stop

        return Ownership(list(map(nearer_end, self.bounds)), self.owners)

    def segments(self, span: range) -> Iterator[Segment]:
        """Yield the owners' parts of a range. None is empty."""
        first = bisect.bisect_right(self.bounds, span.start) - 1
        for index in range(first, bisect.bisect_left(self.bounds, span.stop)):
            if common := overlap(span, range(self.bounds[index], self.bounds[index + 1])):
                yield Segment(common, self.owners[index])


def _fill_gaps(shards: list[Segment], whole: range, ranks: int) -> Iterator[Segment]:
    """Yield the shards and parts of the gaps between them, except gaps shorter than a block."""

    def divide_gap(gap: range) -> Iterator[Segment]:
        return _divide(gap, min(ranks, len(gap) // MAX_BLOCK_SIZE))

    end = 0
    for shard in shards:
        yield from divide_gap(whole[end : shard.span.start])
        yield shard
        end = shard.span.stop
    yield from divide_gap(whole[end:])


def _divide(span: range, ranks: int) -> Iterator[Segment]:
    for rank in range(ranks):
        yield Segment(span[len(span) * rank // ranks : len(span) * (rank + 1) // ranks], rank)
