"""Selects this site's part from the batches that a script produces."""

import copy
import itertools
import multiprocessing
from collections import UserDict
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from torch.utils._pytree import tree_leaves, tree_map

from ..._errors import ConfigError
from ._division import Portion

_GOLDEN = 0x9E3779B97F4A7C15  # 2^64 / golden ratio; its multiples spread evenly over any interval


class Selection:
    """The part of each step that this site computes. A DataLoader's workers see changes too.

    Args:
        multiple: The consecutive samples that must stay together.
        prefers_pairs: Whether parts are even whenever that leaves some samples for each site.
    """

    def __init__(self, multiple: int = 1, prefers_pairs: bool = False) -> None:
        self._multiple = multiple
        self._prefers_pairs = prefers_pairs
        self._is_batch_first = False  # until a whole micro-batch has shown it
        self._portion = multiprocessing.RawArray("q", Portion())
        self._is_used = multiprocessing.RawValue("b", False)

    @property
    def portion(self) -> Portion:
        return Portion(*self._portion[:])

    @portion.setter
    def portion(self, portion: Portion) -> None:
        self._portion[:] = portion

    @property
    def is_used(self) -> bool:
        """Whether any batch has passed through `rows`."""
        return bool(self._is_used.value)

    def micro_batches(self, count: int) -> range:
        """Return this site's micro-batches in a step that has `count`."""
        return self.portion.micro_batches(count)

    def rows(self, size: int) -> slice:
        """Return this site's samples in a micro-batch that has `size`."""
        self._is_used.value = True
        portion = self.portion
        has_pairs = self._prefers_pairs and size >= 2 * portion.sites
        multiple = 2 if has_pairs else self._multiple
        count = max(1, size // multiple)
        groups = portion.groups(count)
        stop = size if groups.stop == count else groups.stop * multiple
        return slice(groups.start * multiple, stop)

    def split(self, batch: Any, size: int) -> Any:
        """Return this site's rows of a collated micro-batch of up to `size` samples."""
        if self.rows(size) == slice(0, size):
            return batch
        if isinstance(batch, UserDict):  # such as the result of a tokenizer
            part = copy.copy(batch)
            part.data = self.split(batch.data, size)
            return part
        columns = [value for value in tree_leaves(batch, _has_rows) if _has_rows(value)]
        sizes = set(map(len, columns))
        self._is_batch_first |= sizes == {size}
        may_be_transposed = any(getattr(one, "shape", ())[1:2] == (size,) for one in columns)
        if len(sizes) != 1 or max(sizes) > size or (may_be_transposed and not self._is_batch_first):
            raise ConfigError(
                f"a micro-batch can be split only if it consists of tensors with {size} rows, in "
                f"tuples, lists or dicts, but this one has the sizes {sorted(sizes)}; put the "
                "samples first, pass a plain DataLoader to shard(), or set "
                "TACIT_BATCH=keep-micro-batch on all sites"
            )
        rows = self.rows(sizes.pop())
        return tree_map(
            lambda value: value[rows] if _has_rows(value) else value, batch, is_leaf=_has_rows
        )


class Share(NamedTuple):
    """The whole batches that a site takes, if the sites do not divide them.

    Each step of the script maps to a point in [0, 1), and belongs to the site whose interval
    contains it. Intervals are proportional to speed, so all sites move through the data together.
    """

    low: float = 0
    high: float = 1
    start: int = 0  # other sites have covered the samples before it, while this one was absent
    rank: int = 0  # this process in its launch
    ranks: int = 1

    def includes(self, step: int) -> bool:
        return self.low <= step * _GOLDEN % 2**64 / 2**64 < self.high


def take_share(batches: Iterator[tuple[int, Any]], share: Callable[[], Share]) -> Iterator[Any]:
    """Yield the micro-batches of an independent site, given each one's step. Yield at least one."""
    is_empty = True
    left_out = []
    for step, batch in batches:
        if share().includes(step):
            is_empty = False
            yield batch
        else:
            left_out = [batch]
    if is_empty:
        yield from left_out


def take_turns(batches: Iterator[Any], share: Callable[[], Share]) -> Iterator[Any]:
    """Yield the batches of one process of a launch. All processes get the same number."""
    while turn := list(itertools.islice(batches, share().ranks)):
        yield turn[share().rank % len(turn)]


def copied(batch: Any) -> Any:
    """Return a batch that stays valid if its source reuses its buffers for the next one."""

    def copy_array(value: Any) -> Any:
        if hasattr(value, "clone"):
            return value.clone()
        return copy.copy(value) if hasattr(value, "ndim") else value

    return tree_map(copy_array, batch)


def _has_rows(value: Any) -> bool:
    if isinstance(value, (list, tuple)):  # a column, such as file names
        return bool(value) and all(isinstance(item, (str, int, float)) for item in value)
    return bool(getattr(value, "ndim", 0))
