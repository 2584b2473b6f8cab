"""Reduces a script's batches to this site's portion."""

import itertools
import multiprocessing
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch.utils._pytree import tree_leaves, tree_map
from torch.utils.data import DistributedSampler, IterableDataset

from ..._errors import ConfigError
from ._division import Portion


class Selection:
    """The samples that this site computes.

    A DataLoader's worker processes see changes of the portion too.

    Args:
        micro_batches: The script's micro-batches per step.
        group_size: The consecutive samples that must stay together.

    Attributes:
        next_step: The positions of the next step's micro-batches, counted from the start of
            training.
        is_used: Its value is whether any batch has passed through `rows`.
    """

    def __init__(self, micro_batches: int, group_size: int) -> None:
        self._micro_batches, self._group_size, self.next_step = (
            micro_batches,
            group_size,
            range(micro_batches),
        )
        self._portion = multiprocessing.RawArray("d", Portion())
        self.is_used = multiprocessing.RawValue("b", False)

    def update(self, portion: Portion, step: int) -> None:
        self._portion[:], self.next_step = (
            portion,
            range(step * self._micro_batches, (step + 1) * self._micro_batches),
        )

    def micro_batches(self, count: int = 0) -> range:
        return Portion(*self._portion).micro_batches(count or self._micro_batches)

    def includes(self, position: int) -> bool:
        """Return whether this site has yet to compute a micro-batch."""
        return (
            position >= self.next_step.start
            and position % self._micro_batches in self.micro_batches()
        )

    def rows(self, size: int) -> slice:
        self.is_used.value = True
        count = max(1, size // self._group_size)
        groups = Portion(*self._portion).groups(count)
        return slice(
            groups.start * self._group_size,
            size if groups.stop == count else groups.stop * self._group_size,
        )


def micro_batch_size(loader: Any) -> int:
    """Return the samples in a DataLoader's batches on one rank, or 0 if it does not form batches of
    a known size.
    """
    sampler = getattr(loader, "batch_sampler", None)
    size = getattr(sampler, "batch_size", None) or 0
    return int(
        size // getattr(sampler, "num_processes", 1)
        if getattr(sampler, "split_batches", False)
        else size
    )


def split_micro_batches(
    loader: Any, selection: Selection, batches: Callable[[], Iterator[list[int]]] | None = None
) -> None:
    """Make a DataLoader collate only the selected rows.

    `batches` replaces a pass over its batch sampler.
    """
    loader = getattr(loader, "base_dataloader", loader)  # within Accelerate's wrapper
    loader._iterator = None  # persistent workers would keep the old settings
    if isinstance(loader.dataset, IterableDataset):
        loader.collate_fn = _Collate(loader.collate_fn, selection)
    else:  # the attribute is read-only
        vars(loader)["batch_sampler"] = _BatchSampler(
            loader.batch_sampler, selection, batches or loader.batch_sampler.__iter__
        )


def restore(loader: Any) -> None:
    """Undo `split_micro_batches` for an earlier site."""
    loader = getattr(loader, "base_dataloader", loader)
    for name in ("batch_sampler", "collate_fn"):
        if isinstance(getattr(loader, name, None), (_BatchSampler, _Collate)):
            vars(loader)[name], loader._iterator = vars(loader)[name].original, None


class CommonOrder(DistributedSampler[int]):
    """An order that is the same on all sites.

    Each rank gets whole micro-batches, which thus do not depend on the number of ranks.

    Args:
        loader: The loader that is going to use this sampler.
        selection: This site's samples.
        **options: Those of a DistributedSampler.
    """

    def __init__(self, loader: Any, selection: Selection, **options: Any) -> None:
        super().__init__(loader.dataset, **options)
        self._batches, self._length, self._size = (
            loader.batch_sampler,
            len(loader),
            micro_batch_size(loader),
        )
        self._selection, self._end = selection, 0  # of the last complete pass

    def __iter__(self) -> Iterator[int]:
        whole: DistributedSampler[int] = DistributedSampler(
            self.dataset, 1, 0, self.shuffle, self.seed
        )
        whole.set_epoch(self.epoch)
        with torch.device("cpu"):
            order = itertools.islice(itertools.cycle(whole), self.total_size)
        while chunk := list(itertools.islice(order, self._size * self.num_replicas)):
            size = len(chunk) // self.num_replicas
            yield from chunk[self.rank * size : (self.rank + 1) * size]

    def batches(self, of_all_sites: bool) -> Iterator[list[int]]:
        """Yield the micro-batches in a pass of the loader's length, from the job's position."""
        selection, remaining = self._selection, self._length
        first = self._end if self._end in selection.next_step else selection.next_step.start
        for epoch in itertools.count(first // len(self._batches)):
            self.set_epoch(epoch)
            for position, indices in enumerate(self._batches, epoch * len(self._batches)):
                # The caller counts them.
                if not of_all_sites or (self._length - remaining) % len(selection.next_step) == 0:
                    first = max(first, selection.next_step.start)
                if position < first:
                    continue
                if of_all_sites or selection.includes(position):
                    yield indices
                remaining -= 1
                if remaining == 0:
                    self._end = position + 1
                    return


def select_from_stream(
    batches: Iterator[Any], position: int, selection: Selection, size: int
) -> Iterator[Any]:
    """Yield this site's part of collated micro-batches of up to `size` samples, of which the first
    has `position`.
    """
    for current, batch in enumerate(batches, position):
        if selection.includes(current):
            yield (
                batch
                if selection.rows(size) == slice(0, size)
                else _select_rows(batch, selection, size)
            )


def _select_rows(batch: Any, selection: Selection, size: int) -> Any:
    def has_rows(value: Any) -> bool:
        is_column = (
            isinstance(value, list)
            and value
            and all(isinstance(item, (str, int, float)) for item in value)
        )
        return bool(is_column or getattr(value, "ndim", 0))

    sizes = {len(value) for value in tree_leaves(batch, has_rows) if has_rows(value)}
    if len(sizes) != 1 or max(sizes) > size:
        raise ConfigError(
            f"a micro-batch can be split only if it consists of tensors with {size} rows, in "
            f"tuples, lists or dicts, but this one has the sizes {sorted(sizes)}; set "
            "TACIT_BATCH=keep-micro-batch on all sites"
        )
    rows = selection.rows(sizes.pop())
    return tree_map(
        lambda value: value[rows] if has_rows(value) else value, batch, is_leaf=has_rows
    )


class _BatchSampler(torch.utils.data.Sampler[list[int]]):
    def __init__(
        self, original: Any, selection: Selection, batches: Callable[[], Iterator[list[int]]]
    ) -> None:
        self.original, self._selection, self._batches, self._length = (
            original,
            selection,
            batches,
            len(original),
        )

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("original"), name)

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[list[int]]:
        for indices in self._batches():
            yield indices[self._selection.rows(len(indices))]


class _Collate:
    def __init__(self, original: Callable[[list[Any]], Any], selection: Selection) -> None:
        self.original, self._selection = original, selection

    def __call__(self, samples: list[Any]) -> Any:
        return self.original(samples[self._selection.rows(len(samples))])
