"""Gives each rank its pieces of a `FlatView`, with few collectives and bounded temporaries."""

import itertools
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import torch

from ._flat import FlatView, Segment, concatenate, gather, part, scatter
from ._ranks import Ranks

_MAX_WAVES = 64  # roughly, even if the ranks must exchange the whole model


class _Split(NamedTuple):
    """A piece of the model, of which its owner alone holds the `local` elements."""

    span: range
    local: range
    remote: list[range]  # before and after them; none is empty

    @staticmethod
    def of(span: range, local: range) -> _Split:
        ends = range(span.start, local.start), range(local.stop, span.stop)
        return _Split(span, local, [end for end in ends if end] if local else [span])


class Wave:
    """The pieces on which the ranks work at the same time. The methods are collective.

    It is valid for any view with the same `exclusive` ranges.

    Attributes:
        spans: This rank's pieces.
    """

    def __init__(self, splits_by_rank: Sequence[list[_Split]], rank: int) -> None:
        self._rank = rank
        self._own = splits_by_rank[rank]
        remote = ([span for one in splits for span in one.remote] for splits in splits_by_rank)
        self._remote = {owner: spans for owner, spans in enumerate(remote) if spans}
        self.spans = [split.span for split in self._own]

    def read(self, views: Sequence[FlatView], device: torch.device) -> Iterator[list[torch.Tensor]]:
        """Exchange the remote elements, and return this rank's pieces of each view, lazily."""
        received: list[dict[range, torch.Tensor]] = [{} for _ in views]
        for owner, spans in self._remote.items():
            if (rows := gather(views, spans, owner)) is not None:
                sizes = list(map(len, spans))
                received = [dict(zip(spans, row.split_with_sizes(sizes))) for row in rows]

        def read(split: _Split, view: FlatView, remote: dict[range, torch.Tensor]) -> torch.Tensor:
            parts = {span.start: remote[span] for span in split.remote}
            if split.local:
                parts[split.local.start] = view.read(split.local)
            return concatenate([parts[start].to(device) for start in sorted(parts)])

        return ([read(split, *pair) for pair in zip(views, received)] for split in self._own)

    def write(self, views: Sequence[FlatView], results: Iterable[Sequence[torch.Tensor]]) -> None:
        """Store each of this rank's pieces in several views, and exchange the remote elements."""
        remote: list[list[torch.Tensor]] = [[] for _ in views]
        for split, vectors in zip(self._own, results):
            for view, values, unsent in zip(views, vectors, remote):
                if not split.local:
                    unsent.append(values)
                    continue
                view.write(split.local, part(values, split.span, split.local))
                # A slice would keep the whole piece alive.
                unsent += (part(values, split.span, span).clone() for span in split.remote)
        for owner, spans in self._remote.items():
            rows = list(map(concatenate, remote)) if owner == self._rank else None
            scatter(views, spans, owner, rows)


def plan_waves(
    model: FlatView,
    ranks: Ranks,
    segments: Iterable[Segment],
    max_piece: int,
    block_size: int,
    large_tensor: int,
) -> list[Wave]:
    """Cut segments into pieces of whole blocks, and group them. Does not communicate."""
    splits: list[list[_Split]] = [[] for _ in range(ranks.size)]
    for owned, owner in segments:
        for span in model.pieces(owned, max_piece, large_tensor, block_size):
            splits[owner].append(_Split.of(span, model.exclusive_part(span, owner)))
    limit = max(max_piece, len(model.span) // ranks.size // _MAX_WAVES)
    batches = (_batches(own, limit) for own in splits)
    return [Wave(one, ranks.rank) for one in itertools.zip_longest(*batches, fillvalue=[])]


def _batches(splits: list[_Split], limit: int) -> Iterator[list[_Split]]:
    """Yield consecutive pieces with at most `limit` remote elements."""
    batch: list[_Split] = []
    size = 0
    for split in splits:
        remote_size = sum(map(len, split.remote))
        if size + remote_size > limit:
            yield batch
            batch = []
            size = 0
        batch.append(split)
        size += remote_size
    yield batch
