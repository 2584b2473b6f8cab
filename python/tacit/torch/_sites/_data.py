"""Decides how a script's data is divided among the sites."""

import contextlib
import functools
import gc
import itertools
import math
import weakref
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

import torch
from torch.utils.data.dataloader import _BaseDataLoaderIter

from ..._errors import ConfigError, inform, warn
from . import _loaders
from ._batches import Batch, Portion, Selection, Turn
from ._bookmark import Bookmark
from ._job import Script
from ._loaders import Distribution, Source
from ._passes import Passes, Position
from ._random import RandomStreams
from ._site_driver import SiteDriver
from ._status import Epoch

_MAX_PREFETCHED_STEPS = 16


class Framework(NamedTuple):
    """The parts of the division that a framework's integration carries out itself."""

    micro_batches: int = 1  # per step
    selects_micro_batches: bool = False
    counts_steps: bool = False  # it relies on the loader's length, and skips missed steps
    group_size: int = 1  # the consecutive samples that it needs together


class Data:
    """A site's training data. All ranks of the site call each method together.

    Args:
        script: The site's arguments.
        driver: The site's driver, which has joined the job.
        start: The point at which the script resumes.

    Attributes:
        selection: This site's samples, if the sites divide the batch. Otherwise each takes whole
            batches, and the job's grows.
        omissions: By topic, an error for each thing that the script must still do before its first
            step.
        sources: The passes over each source. The first one defines the epochs.
    """

    def __init__(self, script: Script, driver: SiteDriver, start: Bookmark) -> None:
        self._script = script
        self._driver = driver
        self._start = start
        self._step = start.script_samples // driver.batch_size  # the next, if the site misses none
        self._missed_steps = start.position.missed_steps
        self._sizes: list[int] = []  # of each source's micro-batches
        self._accumulation_steps = 1
        self._division = Batch()  # the parts into which the batch can be divided
        self._framework = Framework()
        self._why_not = "the script does not pass its data to site.shard()"  # until the user knows
        self._has_stepped = False
        self._streams: RandomStreams | None = None
        self._loaders = weakref.WeakSet[contextlib.ExitStack]()  # each restores a loader
        self._has_loader = False
        self._next_source = 0  # later calls of `shard` continue the sources, in the same order
        self.selection: Selection | None = None
        self.omissions: dict[str, str] = {}
        self.sources: list[Passes] = []

    @property
    def accumulation_steps(self) -> int:
        self.omissions.pop("accumulation", None)
        if self.selection is None:
            return self._accumulation_steps
        return len(self.selection.micro_batches(self._accumulation_steps))

    @property
    def position(self) -> Position:
        if not self.sources:
            return Position()
        position = self.sources[0].position
        if self._has_loader:
            return position
        # Endless iterators have no epochs. They have the same order if they start at the same step.
        is_endless = position.epoch == self.sources[0].start.epoch
        return Position(self._step) if is_endless else position._replace(batches=0)

    @property
    def epoch(self) -> int:
        """The epoch of the script's latest batch."""
        latest = self.sources[0].latest if self.sources else None
        return latest.epoch if latest else self._start.position.epoch

    @property
    def is_outdated(self) -> bool:
        """Whether the script is in an epoch that the job has completed."""
        return any(passes.latest and passes.latest.is_outdated for passes in self.sources)

    @property
    def may_have_run_out(self) -> bool:
        """Whether the script is at the end of an epoch, which a skip may have moved."""
        return any(one.missed_steps and one.position.batches == 0 for one in self.sources)

    @property
    def steps_to_skip(self) -> int:
        """The steps that a loader is going to leave out once the script iterates over it."""
        if self._has_loader and self.sources[0].latest is None and not self._has_stepped:
            return self.sources[0].missed_steps
        return 0

    def saved_order(self) -> dict[str, str]:
        return self._streams.save() if self._streams and self.position.batches else {}

    def shard(self, data: Any, accumulation_steps: int | None) -> Any:
        """See `Site.shard`."""
        _check_type(data)
        if accumulation_steps is not None:
            self._set_accumulation_steps(accumulation_steps)
        count = self._script.replica.engine_micro_batches or self._accumulation_steps
        self._check_micro_batches(count)
        size = self._script.batch_size // count
        if isinstance(data, Iterator):
            return self._shard_iterator(data, size)
        if isinstance(data, Iterable):
            self.shard_loader(data, Framework(count))
            return data
        batches = self._shard_iterator((data() for _ in itertools.count()), size)
        return functools.partial(_next_batch, batches)

    def shard_loader(self, loader: Any, framework: Framework) -> bool:
        """Change a loader in place until `remove`. Return False if it needs no change."""
        script = self._script
        launch = self._driver.launch
        if launch.is_distributed and not self._has_stepped:
            self._check_ranks_differ(loader)
        if launch.has_backend and (launch.is_distributed or _loaders.is_distributed(loader)):
            return False  # the script divides its data among the ranks
        if _loaders.is_attached(loader):
            return False
        size = _loaders.micro_batch_size(loader) or script.batch_size // framework.micro_batches
        if size > script.batch_size and framework.group_size == 1:
            warn(
                f"batch_size is {script.batch_size}, but the loader yields {size} samples; pass "
                "the script's whole batch"
            )
        if self._has_stepped and getattr(loader, "persistent_workers", False):
            gc.collect()  # stops the workers of an earlier loader, which is in a reference cycle
        self._framework = framework
        may_skip = framework.selects_micro_batches or self._has_whole_steps(loader, size)
        source = self._add_source(size, may_skip, self._is_past_resumed_batches)
        self._loaders.add(_loaders.attach(loader, source))
        self._has_loader = True
        return True

    def check_use(self) -> None:
        """Raise ConfigError in the first step if the script has bypassed the division."""
        if self._has_stepped:
            return
        if self.omissions:
            raise ConfigError(", and ".join(self.omissions.values()))
        if self.selection and not any(self._script.ranks.gather(self.selection.is_used)):
            raise ConfigError(
                "the first batch did not come from the sharded loader; call site.shard(loader) "
                "before iter(loader), or pass a function that returns the next batch"
            )
        current = self.sources[0].latest if self._has_loader else None
        count = self._accumulation_steps
        if current and self.accumulation_steps < count < current.delivered <= current.resumed_at:
            raise ConfigError(
                f"the script has skipped fewer than the {current.resumed_at} micro-batches that "
                f"are done in this epoch; skip {count} for each step, including the other sites'"
            )

    def after_step(self) -> None:
        self._has_stepped = True
        self._next_source = 0
        self._step += 1
        for passes in self.sources:
            passes.count_step()
        if self._streams:
            self._streams.after_step()
        self._follow_job()
        self._report()
        self._check_reuse()
        self._explain_grown_batch()

    def remove(self) -> None:
        """Make all sources whole again."""
        if self.selection:
            self.selection.portion = Portion()
        for undo in list(self._loaders):
            undo.close()

    def _check_ranks_differ(self, loader: Any) -> None:
        world = self._driver.launch.world
        indices = _loaders.identify_indices(loader)
        if world.size > 1 and world.agree(indices) and indices and world.rank == 0:
            warn(
                "all ranks of this script draw the same indices, and shard() does not divide data "
                "among the ranks of a process group; use a DistributedSampler, unless each rank "
                "has its own dataset"
            )

    def _check_micro_batches(self, count: int) -> None:
        if self._script.batch_size % count:
            raise ConfigError(
                f"batch_size, {self._script.batch_size}, must include all {count} micro-batches"
            )

    def _set_accumulation_steps(self, count: int) -> None:
        if count < 1:
            raise ConfigError(f"accumulation_steps must be positive, got {count}")
        self._check_micro_batches(count)
        self._accumulation_steps = count
        self.omissions["accumulation"] = (
            "the script must accumulate site.accumulation_steps micro-batches in each step"
        )

    def _shard_iterator(self, batches: Iterator[Any], size: int) -> Iterator[Any]:
        def has_begun() -> bool:
            return self._has_stepped or "accumulation" not in self.omissions or not is_resumed

        def iterate() -> Iterator[Any]:
            self.omissions.pop("batches", None)
            yield from _loaders.select_from_iterator(batches, source)

        launch = self._driver.launch
        if launch.has_backend and launch.is_distributed:
            return batches
        is_resumed = self._step > 0
        source = self._add_source(size, self._accumulation_steps > 1, has_begun)
        self.omissions["batches"] = (
            "the script must take its batches from the result of site.shard()"
        )
        return iterate()

    def _is_past_resumed_batches(self) -> bool:
        current = self.sources[0].latest
        return self._has_stepped or current is None or current.delivered > current.resumed_at

    def _has_whole_steps(self, loader: Any, size: int) -> bool:
        """Return whether a plain loop can leave some of a loader's micro-batches to other sites.

        If an epoch ends within a step, only the script knows what becomes of the rest.
        """
        count = self._accumulation_steps
        length = _loaders.length_of(loader) or 0
        if length % count == 0:
            return count > 1
        if self._may_divide() and self._batch(size, False).groups == 1:
            raise ConfigError(
                f"the sites must divide whole micro-batches, but the loader's {length} are not a "
                f"multiple of the {count} in a step; shorten the dataset, or pass shard() an "
                "iterator that continues across epochs"
            )
        return False

    def _add_source(self, size: int, may_skip: bool, has_begun: Callable[[], bool]) -> Source:
        batch = self._batch(size, may_skip)
        if self._streams is None:
            if self._has_stepped:
                raise ConfigError("call site.shard() before the first optimizer step")
            self._streams = self._share_order()
            self._divide(batch)
        if self._next_source == len(self.sources):
            self.sources.append(Passes(self._streams, self._start.position, not self.sources))
            self._sizes.append(size)
            for one in self.sources:
                one.micro_batches = max(1, self._script.batch_size // sum(self._sizes))
        passes = self.sources[self._next_source]
        self._next_source += 1
        self._follow_job()

        if self.selection:
            distribution = Distribution.PARTS
        elif self._driver.launch.has_backend:
            distribution = Distribution.TURNS
        else:
            distribution = Distribution.WHOLE
        return Source(
            passes,
            self.selection or Selection(),
            distribution,
            turn=lambda: Turn() if self._driver.is_finished else self._driver.progress.turn,
            size=size,
            accumulation_steps=self._accumulation_steps if self.selection and may_skip else 1,
            has_begun=has_begun,
        )

    def _share_order(self) -> RandomStreams:
        """Return random streams with the order of the site that has started the job."""
        launch = self._driver.launch
        turn = self._driver.progress.turn
        device = next(iter(self._script.replica.parameters.values())).device
        name = str(turn.rank) if launch.has_backend else self._driver.progress.name
        processes = turn.ranks if launch.has_backend else launch.world.size
        streams = RandomStreams(
            device, name, self.epoch, self._start.order, is_alone=processes == 1
        )
        own = streams.initial
        if launch.world is not launch.ranks:
            first = launch.world.broadcast(own)
            order = first if launch.world.rank > 0 else None
        else:
            order = self._driver.fetch_order(own)
        # A generator that the script has seeded by rank must stay that way.
        of_rank_0 = launch.ranks.broadcast(own.states)
        if order is not None:
            common = {name for name, state in own.states.items() if state == of_rank_0[name]}
            states = {name: state for name, state in order.states.items() if name in common}
            streams.follow(order._replace(states=states))
        self._driver.reports.serve_order(streams.share)
        return streams

    def _multiple(self) -> int:
        """Return the consecutive samples that must stay together."""
        default = 2 if self._script.replica.statistics() else 1  # for batch normalization
        return math.lcm(self._script.options.part_multiple or default, self._framework.group_size)

    def _batch(self, size: int, may_skip: bool) -> Batch:
        options = self._script.options
        if size % (options.part_multiple or 1):
            raise ConfigError(
                f"part_multiple, {options.part_multiple}, must divide the micro-batch of {size}"
            )
        may_split = options.batch == "divide" and size % self._framework.group_size == 0
        return Batch(
            micro_batches=max(1, self._script.batch_size // size) if may_skip else 1,
            groups=max(1, size // self._multiple()) if may_split else 1,
            prefers_pairs=size % 2 == 0 and self._multiple() == 1 and not options.part_multiple,
        )

    def _may_divide(self) -> bool:
        return not (self._driver.launch.has_backend or self._script.options.batch == "grow")

    def _divide(self, batch: Batch) -> None:
        if batch.parts == 1:
            self._why_not = "its micro-batches can be neither split nor given to different sites"
        elif self._may_divide():
            self.selection = Selection(self._multiple(), batch.prefers_pairs)
            self._why_not = ""
            self._division = batch
            self._announce_length()
        if not self._driver.launch.has_backend:
            self._driver.describe_batch(batch if self.selection else Batch())

    def _announce_length(self) -> None:
        steps = self._script.steps
        size = self._driver.batch_size
        length = f"batch of {size} samples"
        if steps:
            length = f"{steps:,} steps of {size} samples, {steps * size:,} in total"
        if self._script.ranks.rank == 0 and not self._driver.is_finished:
            inform(f"the job keeps the script's {length}")

    def _announce_part(self, previous: Portion, portion: Portion) -> None:
        if self._script.ranks.rank > 0 or portion.fraction == previous.fraction:
            return
        size = self._driver.batch_size
        part = round(portion.fraction * size)
        text = f"from step {self._step}, this site computes {part} of each step's {size} samples"
        if portion.sites > 1:
            text += ", in smaller micro-batches" if portion.splits else ", in fewer micro-batches"
        inform(text)
        if portion.splits and (previous.sites == 1 or not previous.splits):
            inform(
                "smaller micro-batches affect batch normalization and in-batch negatives; to "
                "forbid them, set TACIT_BATCH=keep-micro-batch"
            )
        batch = self._division
        if portion.splits and batch.prefers_pairs and 2 < batch.groups == 2 * portion.sites:
            inform(
                "parts are even, so a slow site cannot take a smaller one; if the script accepts "
                "odd micro-batches, set TACIT_PART_MULTIPLE=1 on all sites"
            )
        if portion.sites > batch.parts:
            warn(
                f"the batch has only {batch.parts} parts for {portion.sites} sites, so some repeat "
                "the work of others; use a larger batch, or set TACIT_BATCH=grow on all sites"
            )

    def _follow_job(self) -> None:
        """Take this site's current part, and count the steps that the job has taken without it."""
        progress = self._driver.progress
        if not (self._framework.counts_steps or self._driver.launch.has_backend):
            self._missed_steps += max(0, progress.step - self._step)
        self._step = progress.step
        for passes in self.sources:
            passes.missed_steps = self._missed_steps
        if self.selection and progress.is_finished:
            self.selection.portion = Portion()
        elif self.selection:
            self._announce_part(self.selection.portion, progress.portion)
            self.selection.portion = progress.portion

    def _report(self) -> None:
        current = self.sources[0].trained if self.selection else None
        if current and current.length and current.fingerprint and not current.is_outdated:
            steps = current.length // self.sources[0].micro_batches
            self._driver.reports.own.epoch = Epoch(current.epoch, steps, current.fingerprint)

    def _check_reuse(self) -> None:
        current = self.sources[0].trained if self.selection else None
        is_reused = current is not None and current.later_steps == _MAX_PREFETCHED_STEPS
        if is_reused and self._script.ranks.rank == 0:
            warn(
                "the script trains on stored batches, as with itertools.cycle(loader), so this "
                "site's part cannot follow sites that join or leave; iterate over the loader anew, "
                "as in `while True: yield from loader`"
            )

    def _explain_grown_batch(self) -> None:
        launch = self._driver.launch
        sites = len(self._driver.progress.sites)
        if not self._why_not or sites == 1 or launch.has_backend or launch.ranks.rank > 0:
            return
        effect = (
            f"each of the {sites} sites takes whole batches, {self._driver.batch_size} samples "
            "here, so the job has a larger batch than the script, and takes its steps at the pace "
            "of the slowest site"
        )
        if self._script.options.batch == "grow":
            inform(effect)
        else:
            warn(
                f"the batch is not divided, because {self._why_not}: {effect}. To accept that, "
                "set TACIT_BATCH=grow"
            )
        self._why_not = ""


def _next_batch(batches: Iterator[Any], /, *arguments: Any, **keywords: Any) -> Any:
    if arguments or keywords:
        raise ConfigError(
            "a sharded batch function takes no arguments; use "
            "site.shard(lambda: get_batch(...)), or site.shard(get_batch(i) for i in ...) in "
            "each epoch"
        )
    return next(batches)


def _check_type(data: Any) -> None:
    if isinstance(data, _BaseDataLoaderIter):
        raise ConfigError(
            "a DataLoader's iterator has already drawn its seed; call site.shard(loader) once, "
            "before the loop, and then iterate over the loader as usual"
        )
    is_dataset = isinstance(data, (torch.utils.data.Dataset, torch.Tensor))
    if is_dataset or not (callable(data) or isinstance(data, Iterable)):
        raise ConfigError(
            f"shard() takes a source of batches, not a {type(data).__name__}; pass a DataLoader or "
            "an iterable wrapper of one, an iterator, or a function that returns the next batch"
        )
