"""Decides how a site's data is divided, and applies that to the script's loader, iterator or batch
function.
"""

import functools
import itertools
from collections.abc import Iterator
from typing import Any

from torch.utils.data import DataLoader, SequentialSampler

from ..._errors import ConfigError, inform, warn
from . import _batches
from ._batches import Selection
from ._division import Batch
from ._driver import Driver, Script
from ._sampler import Share, SiteSampler, find_batch_sampler


class UnshardableError(ConfigError):
    """The data cannot be divided, but the site can still train."""


class Data:
    """A site's training data. All ranks of the site call each method together.

    Attributes:
        selection: This site's samples, if the sites divide the batch. Otherwise each takes whole
            batches, and the job's grows.
        omissions: By topic, an error for each thing that the script must still do before its first
            step.
    """

    def __init__(self, script: Script, driver: Driver) -> None:
        self._script, self._driver, self._accumulation_steps = script, driver, 1
        # Empty once the user knows.
        self._why_not = "the script does not pass its data to site.shard()"
        self._has_stepped = False
        self.selection: Selection | None = None
        self.omissions: dict[str, str] = {}

    @property
    def accumulation_steps(self) -> int:
        self.omissions.pop("accumulation", None)
        return (
            len(self.selection.micro_batches(self._accumulation_steps))
            if self.selection
            else self._accumulation_steps
        )

    def divide(self, size: int, may_skip: bool, group_size: int = 1) -> Selection | None:
        """Start to divide the batch if that is possible, and return `selection`.

        Args:
            size: The samples of a micro-batch, or 0 if that is unknown.
            may_skip: Whether whole micro-batches can be left to other sites.
            group_size: The consecutive samples that must stay together.
        """
        script = self._script
        if (
            self.selection
            or self._has_stepped
            or script.launch.is_divided
            or script.options.batch == "grow"
        ):
            return self.selection
        micro_batches = max(1, script.batch_size // size) if size else 1
        if group_size == 1 and script.replica.statistics():
            group_size = 2  # batch normalization fails on one sample
        groups = max(1, size // group_size) if script.options.batch == "divide" else 1
        batch = Batch(micro_batches if may_skip else 1, groups)
        if self._driver.in_lockstep:
            self._why_not = "the method runs in lockstep"
        elif max(batch) == 1:
            self._why_not = "the batch has no parts that tacit can give to different sites"
        else:
            self._driver.divide(batch)
            self.selection, self._why_not = Selection(micro_batches, group_size), ""
            self._update_selection()
        return self.selection

    def shard(self, data: Any, seed: int, accumulation_steps: int | None) -> Any:
        """See `Site.shard`."""
        if accumulation_steps is not None:
            if accumulation_steps < 1 or self._script.batch_size % accumulation_steps:
                raise ConfigError(
                    f"batch_size, {self._script.batch_size}, must include all "
                    f"{accumulation_steps} micro-batches"
                )
            self._accumulation_steps = accumulation_steps
            self.omissions["accumulation"] = (
                "the script must accumulate site.accumulation_steps micro-batches in each step"
            )
        if isinstance(data, DataLoader):
            self.shard_loader(data, seed)
            return data
        if not (callable(data) or isinstance(data, Iterator)):
            raise ConfigError(
                "shard() takes a DataLoader, an iterator or a function, not a "
                f"{type(data).__name__}"
            )
        self.divide(self._script.batch_size // self._accumulation_steps, may_skip=True)
        self.omissions["batches"] = (
            "the script must take its batches from the result of site.shard()"
        )
        if isinstance(data, Iterator):
            return self._stream(data)
        return self._stream(data() for _ in itertools.count()).__next__

    def shard_loader(self, loader: Any, seed: int, caller_skips: bool = False) -> None:
        """Change a DataLoader.

        If the `caller_skips` the other sites' micro-batches, the loader yields those too.
        """
        _batches.restore(loader)
        size = _batches.micro_batch_size(loader)
        if size > self._script.batch_size:
            warn(
                f"batch_size is {self._script.batch_size}, but the loader yields {size} samples; "
                "pass the script's whole batch"
            )
        batch_sampler, is_divided = find_batch_sampler(loader)
        old: Any = getattr(batch_sampler, "sampler", None)
        replicas, ranks = getattr(old, "num_replicas", None), self._driver.progress.share.ranks
        if self._script.launch.count > 1 and (is_divided or replicas == ranks):
            return
        is_standard = old is not None and (is_divided or replicas in (None, ranks))
        shuffles = getattr(old, "shuffle", not isinstance(old, SequentialSampler))

        def share() -> Share:
            return (
                self._driver.progress.share._replace(rank=0, ranks=1)
                if is_divided
                else self._driver.progress.share
            )

        selection = self.divide(
            size, may_skip=caller_skips or (is_standard and self._accumulation_steps > 1)
        )
        if selection and is_standard:
            order = _batches.CommonOrder(
                loader,
                selection,
                num_replicas=share().ranks,
                rank=share().rank,
                shuffle=shuffles,
                seed=seed,
            )
            _batches.split_micro_batches(
                loader, selection, functools.partial(order.batches, caller_skips)
            )
            batch_sampler.sampler = order
        elif selection:
            _batches.split_micro_batches(loader, selection)
        elif is_standard:
            batch_sampler.sampler = SiteSampler(
                len(loader.dataset),
                len(old),
                self._driver.progress.samples,
                share,
                seed if shuffles else None,
            )
        elif old is None:
            raise UnshardableError(
                "only a DataLoader with a RandomSampler, SequentialSampler or DistributedSampler "
                "can be sharded without dividing the batch; give each site its own data or "
                "random seed instead"
            )
        else:
            raise UnshardableError(
                f"the DistributedSampler has {replicas} replicas, but this launch has {ranks} "
                "ranks; give each site its own data or random seed instead"
            )

    def check_use(self) -> None:
        if self.omissions and not self._has_stepped:
            raise ConfigError(", and ".join(self.omissions.values()))
        if self.selection and not self.selection.is_used.value:
            raise ConfigError(
                "the first batch did not come from the sharded loader; call site.shard(loader) "
                "before iter(loader)"
            )

    def after_step(self) -> None:
        self._has_stepped = True
        self._update_selection()
        script, sites = self._script, len(self._driver.progress.sites)
        if (
            self._why_not
            and sites > 1
            and not script.launch.is_divided
            and script.launch.ranks.rank == 0
        ):
            effect = (
                f"each of the {sites} sites takes whole batches, {self._driver.batch_size} "
                "samples here, so the job has a larger batch and fewer steps than the script"
            )
            if script.options.batch == "grow":
                inform(effect)
            else:
                warn(
                    f"the batch is not divided, because {self._why_not}: {effect}, which usually "
                    "raises the final loss. To accept that, set TACIT_BATCH=grow"
                )
            self._why_not = ""

    def _update_selection(self) -> None:
        if self.selection:
            self.selection.update(
                self._driver.progress.portion,
                self._driver.progress.samples // self._driver.batch_size,
            )

    def _stream(self, batches: Iterator[Any]) -> Iterator[Any]:
        self.omissions.pop("batches", None)
        if self.selection:
            position = (
                self._script.state.get("script_samples", 0)
                // self._driver.batch_size
                * self._accumulation_steps
            )
            size = self._script.batch_size // self._accumulation_steps
            yield from _batches.select_from_stream(batches, position, self.selection, size)
        else:
            yield from (
                batch
                for position, batch in enumerate(batches)
                if self._driver.progress.share.includes(position)
            )
