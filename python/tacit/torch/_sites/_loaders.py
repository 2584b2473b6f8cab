"""Connects a script's loader, iterator or batch function to the site's selection.

Samples are selected as early as possible, so that a site loads little that it does not need:

* from the indices of a plain DataLoader's batch sampler,
* before the `collate_fn` of any other DataLoader that forms batches,
* and otherwise from the rows of the finished batches.
"""

import contextlib
import copy
import dataclasses
import enum
import functools
import itertools
import zlib
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    Sampler,
    SequentialSampler,
)

from ..._errors import ConfigError
from ._batches import Selection, Turn, copied, take_turns
from ._passes import Pass, Passes
from ._random import Generators

_MAX_WRAPPERS = 4
_UNDO = "_tacit_undo"  # an attribute of sharded loaders


class Distribution(enum.Enum):
    """How the script's steps are distributed."""

    PARTS = enum.auto()  # each site takes a part of every step
    WHOLE = enum.auto()  # independent sites take whole batches in turn
    TURNS = enum.auto()  # the processes of a launch take batches in turn


@dataclasses.dataclass(frozen=True)
class Source:
    """Describes what a site takes from one of the script's sources of data.

    Attributes:
        size: The samples of a micro-batch.
        accumulation_steps: The micro-batches per step among which to select, or 1 to keep all.
        has_begun: Returns whether a resumed script has stopped skipping the batches that are done.
    """

    passes: Passes
    selection: Selection
    distribution: Distribution
    turn: Callable[[], Turn]
    size: int
    accumulation_steps: int
    has_begun: Callable[[], bool]

    def open(self, current: Pass, iterate: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        """Start a pass, and return the micro-batches of the steps in which this site takes part."""
        with self.passes.streams.order():
            batches = iterate()
        if self.distribution is not Distribution.PARTS:
            if current.length:  # the sampler repeats until each site has the loader's length
                batches = itertools.chain(batches, _repeat(iterate))
            batches = itertools.islice(take_turns(batches, self.turn), current.length or None)
        return (batch for _, batch in self.passes.iterate(current, batches))

    def deliver(self, batches: Iterator[Any]) -> Iterator[Any]:
        """Yield this site's micro-batches of each step, when the script asks for them.

        Reading whole steps leaves the source at the same place on all sites, for a checkpoint.
        """
        while step := list(itertools.islice(batches, self.accumulation_steps)):
            if self.passes.latest:
                self.passes.latest.delivered += len(step)
            own = self.selection.micro_batches(len(step))
            yield from step[own.start : own.stop]
            if not self.has_begun():  # the script counts the other sites' micro-batches too
                yield from step[: own.start] + step[own.stop :]
        if self.distribution is not Distribution.TURNS:  # those processes resume bitwise
            self.passes.end()


def select_from_iterator(batches: Iterator[Any], source: Source) -> Iterator[Any]:
    """Yield this site's part of an iterator's micro-batches."""
    yield from source.deliver(_split_batches(source, None, lambda: batches))


def attach(outer: Any, source: Source) -> contextlib.ExitStack:
    """Make a loader, which may wrap a DataLoader, yield this site's part.

    Return a stack whose `close` undoes that. It lives as long as the loader.
    """
    loader = find_data_loader(outer)
    attributes = getattr(outer if loader is None else loader, "__dict__", {})
    if _UNDO in attributes:  # the script has put a new wrapper around it
        attributes[_UNDO].close()
    undo = attributes[_UNDO] = contextlib.ExitStack()
    undo.callback(attributes.pop, _UNDO)
    if loader is None:
        _intercept(outer, functools.partial(_split_batches, source), undo)
    else:
        _attach_to_data_loader(loader, source, undo)
    _intercept(outer, lambda _, iterate: source.deliver(iterate()), undo)
    return undo


def is_attached(outer: Any) -> bool:
    return hasattr(type(outer), _UNDO)


def find_data_loader(outer: Any, depth: int = 0) -> DataLoader[Any] | None:
    """Return the one DataLoader that forms a loader's batches, if each pass starts it anew."""
    attributes = list(getattr(outer, "__dict__", {}).items())
    if issubclass(type(outer), DataLoader):  # Accelerate's wrapper claims to be an instance
        is_running = any(
            isinstance(value, Iterator) and name not in ("_iterator", "dataset", "sampler")
            for name, value in attributes
        )
        return None if is_running or outer.batch_sampler is None else outer
    if depth == _MAX_WRAPPERS:
        return None
    inner = {
        find_data_loader(value, depth + 1) for _, value in attributes if isinstance(value, Iterable)
    }
    inner.discard(None)
    return inner.pop() if len(inner) == 1 else None


def micro_batch_size(outer: Any) -> int:
    """Return the samples in a loader's batches on one rank, or 0 if that is unknown."""
    sampler = getattr(find_data_loader(outer), "batch_sampler", None)
    size = getattr(sampler, "batch_size", None) or getattr(outer, "batch_size", None) or 0
    if getattr(sampler, "split_batches", False):
        size //= getattr(sampler, "num_processes", 1)
    return int(size)


def is_distributed(outer: Any) -> bool:
    """Return whether a loader's sampler is known to divide the data among processes."""
    batches = getattr(find_data_loader(outer), "batch_sampler", None)
    samplers = batches, getattr(batches, "sampler", None)
    return any(getattr(sampler, "num_replicas", 1) > 1 for sampler in samplers)


def identify_indices(outer: Any) -> tuple[int, ...]:
    """Return what determines the indices of a loader with a default sampler, or else nothing."""
    batches = getattr(find_data_loader(outer), "batch_sampler", None)
    sampler = batches.sampler if type(batches) is BatchSampler else None
    if type(sampler) is RandomSampler:
        return len(sampler), (sampler.generator or torch.default_generator).initial_seed()
    return (len(sampler),) if type(sampler) is SequentialSampler else ()


def length_of(loader: Any) -> int | None:
    try:
        return len(loader)
    except (TypeError, NotImplementedError):
        return None


def _intercept(
    loader: Any,
    replacement: Callable[[int | None, Callable[[], Iterator[Any]]], Iterator[Any]],
    undo: contextlib.ExitStack,
) -> None:
    """Replace `iter(loader)`. The replacement receives its length and the original function."""
    original = type(loader)
    identity = id(loader)  # a reference would keep its workers alive as long as the new class

    def iterate(own: Any) -> Iterator[Any]:
        if id(own) != identity:  # a copy
            return original.__iter__(own)  # type: ignore[no-any-return]
        return replacement(length_of(own), functools.partial(original.__iter__, own))

    try:
        members = {"__iter__": iterate, "__slots__": (), _UNDO: undo}
        set_class(loader, type(original.__name__, (original,), members))
    except TypeError:
        raise ConfigError(
            f"shard() cannot divide a {original.__name__} in place; iterate over "
            "site.shard(iter(batches)) in each epoch instead"
        ) from None
    undo.callback(set_class, loader, original)


def set_class(loader: Any, new: type) -> None:
    vars(object)["__class__"].__set__(loader, new)  # Accelerate hides it behind a property


def _attach_to_data_loader(loader: Any, source: Source, undo: contextlib.ExitStack) -> None:
    def replace(name: str, value: Any) -> None:
        undo.callback(vars(loader).update, {name: getattr(loader, name)})
        vars(loader)[name] = value  # some attributes are read-only

    def begin(length: int | None, iterate: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        return source.open(source.passes.begin(length), iterate)

    streams = source.passes.streams
    is_stream = isinstance(loader.dataset, IterableDataset)
    if loader.persistent_workers:  # they would keep the old settings
        loader._iterator = None
    if streams.is_follower and not is_stream:  # the workers of a stream draw its order
        replace(
            "worker_init_fn", functools.partial(_start_worker, loader.worker_init_fn, streams.tag)
        )
    if is_stream or type(loader).__iter__ is not DataLoader.__iter__:
        replace("collate_fn", _Collate(loader.collate_fn, source.selection, streams.tag))
        _intercept(loader, begin, undo)
    else:
        replace("batch_sampler", _BatchSampler(loader, source))
        undo.callback(setattr, loader, "_iterator", None)


def _split_batches(
    source: Source, length: int | None, iterate: Callable[[], Iterator[Any]]
) -> Iterator[Any]:
    reads_ahead = source.accumulation_steps > 1 or source.distribution is not Distribution.PARTS

    def batches() -> Iterator[Any]:
        return map(copied, iterate()) if reads_ahead else iterate()

    own_steps = source.open(source.passes.begin(length), batches)
    return (source.selection.split(batch, source.size) for batch in own_steps)


def _repeat(iterate: Callable[[], Iterator[Any]]) -> Iterator[Any]:
    """Yield one pass after another, until one is empty."""
    while True:
        batches = iterate()
        first = list(itertools.islice(batches, 1))
        if not first:
            return
        yield from itertools.chain(first, batches)


def _start_worker(original: Callable[[int], None] | None, tag: int, worker: int) -> None:
    """Give a worker this site's noise, even if the loader's generator is equal on all sites."""
    if original is not None:
        original(worker)
    generators = Generators()
    generators.fork(generators.get(), tag)


class _BatchSampler(Sampler[list[Any]]):
    """Yields this site's part of each batch of a DataLoader's own batch sampler."""

    def __init__(self, loader: Any, source: Source) -> None:
        self._original = loader.batch_sampler
        self._loader = loader
        self._source = source
        self._current: Pass | None = None

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("_original"), name)

    def __setattr__(self, name: str, value: Any) -> None:
        if name.startswith("_"):
            vars(self)[name] = value
        else:
            setattr(self._original, name, value)

    def __len__(self) -> int:
        return len(self._original)

    def __iter__(self) -> Iterator[list[Any]]:
        passes = self._source.passes
        current = self._current
        # A DataLoader that starts workers discards its first iterator.
        if current is None or current.is_started or not self._loader.num_workers:
            current = passes.begin(length_of(self._original))
        batches = self._source.open(current, functools.partial(self._iterate, current))
        if current is not self._current and self._loader.generator is None:
            passes.streams.skip_worker_seed(self._loader.persistent_workers)
        self._current = current
        return (indices[self._source.selection.rows(len(indices))] for indices in batches)

    def _iterate(self, current: Pass) -> Iterator[list[Any]]:
        def inspect(index: int, indices: Iterable[Any]) -> list[Any]:
            indices = list(indices)
            if current.fingerprint is None:
                current.fingerprint = zlib.crc32(repr(indices[:1]).encode())
            if is_strided and self._source.selection.portion.has_unequal_ranks:
                start = index * self.batch_size * sampler.num_replicas + sampler.rank * len(indices)
                return whole_order()[start : start + len(indices)]
            return indices

        # The rows of a DistributedSampler's batches depend on the number of ranks. For their parts
        # to be disjoint, sites with unequal numbers give each rank consecutive samples instead.
        sampler: Any = getattr(self._original, "sampler", None)
        is_strided = type(self._original) is BatchSampler and type(sampler) is DistributedSampler
        whole_order = functools.cache(lambda: _order_of_all_ranks(sampler))
        return itertools.starmap(inspect, enumerate(self._original))


def _order_of_all_ranks(sampler: DistributedSampler[int]) -> list[int]:
    whole = copy.copy(sampler)
    whole.rank = 0
    whole.num_replicas = 1
    whole.num_samples = whole.total_size
    return list(whole)


class _Collate:
    """Collates this site's samples, without drawing from the generators that order the data."""

    def __init__(self, original: Callable[[Any], Any], selection: Selection, tag: int) -> None:
        self._original = original
        self._selection = selection
        self._tag = tag
        self._calls = 0

    def __call__(self, samples: list[Any]) -> Any:
        generators = Generators()
        states = generators.get()
        self._calls += 1
        generators.fork(states, self._tag, self._calls)
        try:
            return self._original(samples[self._selection.rows(len(samples))])
        finally:
            generators.set(states)
