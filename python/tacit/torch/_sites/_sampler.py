"""Divides a dataset among sites that take whole batches, in proportion to their speeds."""

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import torch

_GOLDEN = 0x9E3779B97F4A7C15  # 2^64 / golden ratio; its multiples spread evenly over any interval


class Share(NamedTuple):
    """The part of the sequence of samples that belongs to a site."""

    low: float = 0
    high: float = 1
    start: int = 0  # other sites have covered the positions before it, while this one was absent
    rank: int = 0  # this process among those that divide the share
    ranks: int = 1

    def includes(self, position: int) -> bool:
        return self.low <= position * _GOLDEN % 2**64 / 2**64 < self.high


class SiteSampler(torch.utils.data.Sampler[int]):
    """Yields a site's share of an endless sequence of shuffled epochs that is the same on all
    sites.

    Each position in the sequence maps to a point in [0, 1), and belongs to the site whose interval
    contains that point. Intervals are proportional to speed, so all sites move through the sequence
    together without any coordination.

    Args:
        size: The number of samples in the dataset.
        length: The number of samples in one pass of this sampler.
        position: The position in the sequence at which to start.
        share: Returns the site's current share.
        seed: Random seed, or None to keep the order of the dataset.
    """

    def __init__(
        self, size: int, length: int, position: int, share: Callable[[], Share], seed: int | None
    ) -> None:
        self._size, self._length, self._position, self._share, self._seed = (
            size,
            length,
            position,
            share,
            seed,
        )
        self._epoch, self._order = -1, torch.empty(0, device="cpu")

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[int]:
        for _ in range(self._length):
            share = self._share()
            # Keeps the ranks of a backend apart after their number has changed.
            if share.high - share.low == 1:
                self._position += -self._position % share.ranks
            yield [self._next(share) for _ in range(share.ranks)][share.rank]

    def _next(self, share: Share) -> int:
        self._position = max(self._position, share.start)
        while not share.includes(self._position):
            self._position += 1
        epoch, offset = divmod(self._position, self._size)
        self._position += 1
        if self._seed is None:
            return offset
        if epoch != self._epoch:
            generator = torch.Generator().manual_seed(1_000_003 * self._seed + epoch)
            self._epoch, self._order = (
                epoch,
                torch.randperm(self._size, generator=generator, device="cpu"),
            )
        return int(self._order[offset])


def find_batch_sampler(loader: Any) -> tuple[Any, bool]:
    """Return the loader's BatchSampler if its sampler is a standard one, and whether Accelerate
    divides its batches among ranks.
    """
    outer = getattr(loader, "batch_sampler", None)
    inner: Any = getattr(outer, "batch_sampler", outer)
    standard = (
        torch.utils.data.RandomSampler,
        torch.utils.data.SequentialSampler,
        torch.utils.data.DistributedSampler,
    )
    sampler = getattr(inner, "sampler", None)
    is_supported = (
        isinstance(sampler, standard) and type(sampler).__name__ != "DistributedSamplerWrapper"
    )
    return inner if is_supported else None, inner is not outer
