"""Selects this site's part from the batches that a script produces."""

import copy
import itertools
import multiprocessing
from collections import UserDict
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from torch.utils._pytree import tree_leaves, tree_map

from ..._errors import ConfigError, warn

_PART_TOLERANCE = 0.25  # relative to a site's intended part
_MISMATCHES_TO_WARN = 3  # one may be due to an epoch's short last batch


class Batch(NamedTuple):
    """The parts into which one rank's batch can be divided."""

    micro_batches: int = 1  # 1 if the script cannot leave any out
    groups: int = 1  # of samples that must stay together, per micro-batch
    prefers_pairs: bool = False  # of groups, because mixup needs an even number of samples

    @property
    def parts(self) -> int:
        return max(self.micro_batches, self.groups)


class Portion(NamedTuple):
    """An interval of the micro-batches of a step, or of the samples of each one.

    It consists of the parts from `start` to `stop` out of `total`, and is that of the site at
    the index `site` among `sites`.
    """

    splits: bool = False  # micro-batches
    start: int = 0
    stop: int = 1
    total: int = 1
    site: int = 0
    sites: int = 1
    has_unequal_ranks: bool = False  # whether the sites differ in their number of ranks

    @property
    def fraction(self) -> float:
        return (self.stop - self.start) / self.total

    def micro_batches(self, count: int) -> range:
        return range(count) if self.splits else self._select(count)

    def groups(self, count: int) -> range:
        return self._select(count) if self.splits else range(count)

    def _select(self, count: int) -> range:
        """Return at least one item. The sites' items are disjoint if there are enough."""
        if count < self.sites:
            return range(self.site % count, self.site % count + 1)
        # In a short batch, each site first gets one item.
        reserved = 1 if count < self.total else 0
        rest = count - reserved * self.sites
        return range(
            reserved * self.site + rest * self.start // self.total,
            reserved * (self.site + 1) + rest * self.stop // self.total,
        )


class Selection:
    """The part of each step that this site computes. A DataLoader's workers see changes too.

    Args:
        multiple: The consecutive samples that must stay together.
        prefers_pairs: Whether parts are even whenever that leaves some samples for each site.
    """

    def __init__(self, multiple: int = 1, prefers_pairs: bool = False) -> None:
        self._multiple = multiple
        self._prefers_pairs = prefers_pairs
        self._has_seen_whole_batch = False  # which shows that the samples come first
        self._mismatches = 0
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
        self._has_seen_whole_batch |= sizes == {size}
        may_be_transposed = any(getattr(one, "shape", ())[1:2] == (size,) for one in columns)
        is_ambiguous = may_be_transposed and not self._has_seen_whole_batch
        if len(sizes) != 1 or max(sizes) > size or is_ambiguous:
            raise ConfigError(
                f"a micro-batch can be split only if it consists of tensors with {size} rows, in "
                f"tuples, lists or dicts, but this one has the sizes {sorted(sizes)}; check that "
                "batch_size includes all micro-batches of a step and that shard() gets one at a "
                "time, put the samples first, pass a plain DataLoader to shard(), or set "
                "TACIT_BATCH=keep-micro-batch on all sites"
            )
        actual_size = sizes.pop()
        rows = self.rows(actual_size)
        self._check_part(rows.stop - rows.start, actual_size, size)
        return tree_map(
            lambda value: value[rows] if _has_rows(value) else value, batch, is_leaf=_has_rows
        )

    def _check_part(self, taken: int, actual_size: int, size: int) -> None:
        """Warn if the micro-batches are smaller than expected, and too small for this portion."""
        fraction = self.portion.fraction
        intended = fraction * actual_size
        if self._has_seen_whole_batch or abs(taken - intended) <= _PART_TOLERANCE * intended:
            return
        self._mismatches += 1
        if self._mismatches == _MISMATCHES_TO_WARN:
            warn(
                f"micro-batches have {actual_size} samples instead of {size}, so this site "
                f"computes {taken / actual_size:.0%} of each step but is weighted as if it "
                f"computed {fraction:.0%}; check batch_size, and pass shard() a DataLoader, or "
                "accumulation_steps if the script accumulates gradients"
            )


class Turn(NamedTuple):
    """A place among the sites or processes that take whole batches from one order."""

    rank: int = 0
    ranks: int = 1


def take_turns(batches: Iterator[Any], turn: Callable[[], Turn]) -> Iterator[Any]:
    """Yield the batches of one site or process. All get the same number."""
    while group := list(itertools.islice(batches, turn().ranks)):
        yield group[turn().rank % len(group)]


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
