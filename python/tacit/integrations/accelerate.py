"""Sites for Hugging Face Accelerate."""

from __future__ import annotations

import functools
import json
import os
import pathlib
from collections.abc import Iterator
from typing import Any

import torch
from accelerate import Accelerator
from accelerate.scheduler import AcceleratedScheduler

from .._errors import ConfigError
from ..torch import Site
from ..torch._sites._batches import Selection
from ..torch._sites._data import Framework
from ..torch._sites._loaders import set_class
from ._common import Wrapper, shard_or_warn, site_saved_with_optimizer

_STATE_FILE = "tacit.json"


def prepare_site(
    accelerator: Accelerator,
    model: torch.nn.Module,
    optimizer: torch.optim.Optimizer,
    loader: Any,
    scheduler: Any = None,
    *,
    resume_from: str | os.PathLike[str] | None = None,
    **options: Any,
) -> Site:
    """Make an Accelerate script one site of a job, and divide the loader's batches among the sites.

    ```python
    model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
    site = prepare_site(accelerator, model, optimizer, loader, scheduler, steps=10_000)
    ```

    From then on, `accelerator.save_state` also stores the job's progress. Call it, and evaluate,
    within `site.shared_model()`. Otherwise a site with several replicas saves its own weights,
    because its main process may make the call alone.

    Args:
        accelerator: The accelerator.
        model: The prepared model.
        optimizer: The prepared optimizer.
        loader: The prepared training DataLoader.
        scheduler: The prepared scheduler, which the site advances for any steps that it misses.
        resume_from: A directory from `accelerator.save_state`, which is loaded first. Without FSDP
            or DeepSpeed, the script may instead call `accelerator.load_state` before this function.
        **options: Arguments of `tacit.torch.Site`.

    Returns:
        The site. Train until it is `finished`, and then call its `end`.
    """
    state = None
    if resume_from is not None:
        accelerator.load_state(os.fspath(resume_from))
        path = pathlib.Path(resume_from, _STATE_FILE)
        state = json.loads(path.read_text()) if path.exists() else None
    elif (
        accelerator.distributed_type in ("FSDP", "DEEPSPEED")
        and "state" not in options
        and _has_stepped(model, optimizer)
    ):
        raise ConfigError(
            "the optimizer has taken steps, but the job's progress is unknown; pass the "
            "checkpoint as `resume_from` instead of calling accelerator.load_state, or pass "
            "state=None to start a new job"
        )
    if "batch_size" not in options:
        try:
            size = loader.total_batch_size
        except AttributeError:  # as for an IterableDataset
            raise ConfigError(
                "pass batch_size, the samples that one process trains on per optimizer step"
            ) from None
        options["batch_size"] = (
            size // accelerator.num_processes * accelerator.gradient_accumulation_steps
        )
    schedulers = scheduler if isinstance(scheduler, (list, tuple)) else [scheduler]
    options = {
        "scheduler": [_unwrap(one, accelerator) for one in schedulers if one],
        "state": state,
    } | options
    site = site_saved_with_optimizer(model, optimizer, **options)
    skips = (
        accelerator.gradient_accumulation_steps > 1
        and accelerator.gradient_state.sync_with_dataloader
        and accelerator.distributed_type != "DEEPSPEED"
        and hasattr(loader, "end_of_dataloader")
    )
    framework = Framework(accelerator.gradient_accumulation_steps, selects_micro_batches=skips)
    with site._communicating():
        shard_or_warn(site, loader, framework)
        if skips and site._data.selection:
            _DividedSteps(accelerator, site, loader, site._data.selection)
    save_state = accelerator.save_state

    # A hook cannot replace the weights: FSDP saves them before any hook runs, and other hooks may
    # have saved them too.
    @functools.wraps(save_state)
    def save_shared_state(*args: Any, **kwargs: Any) -> Any:
        with site._model_to_save(accelerator.project_configuration.save_on_each_node):
            # The optimizer's state carries the job's progress, for a script that calls `load_state`
            # itself.
            group = site._replica.optimizers[0].param_groups[0]
            if not site._replica.is_sharded:
                group["tacit"] = site._progress_dict()
            try:
                directory = save_state(*args, **kwargs)
            finally:
                group.pop("tacit", None)
            on_each_node = accelerator.project_configuration.save_on_each_node
            if accelerator.is_local_main_process if on_each_node else accelerator.is_main_process:
                pathlib.Path(directory, _STATE_FILE).write_text(json.dumps(site._progress_dict()))
        return directory

    accelerator.save_state = save_shared_state
    return site


class _DividedSteps:
    """Makes a prepared loader yield only this site's micro-batches, until `remove`.

    The accelerator accumulates as many.
    """

    def __init__(
        self, accelerator: Accelerator, site: Site, loader: Any, selection: Selection
    ) -> None:
        self._accelerator = accelerator
        self._loader = loader
        self._selection = selection
        self._omissions = site._data.omissions
        self._class = type(loader)
        self._count = accelerator.gradient_accumulation_steps
        set_class(
            loader,
            type(
                self._class.__name__, (self._class,), {"__iter__": lambda own: self._batches(own)}
            ),
        )
        self._omissions.update(
            accumulation="the script must accumulate its gradients with accelerator.accumulate()",
            batches="the script must iterate over the loader, or over "
            "accelerator.skip_first_batches(loader)",
        )
        site._hooks += [
            self,
            Wrapper(accelerator, "accumulate", self._accumulate),
            Wrapper(accelerator, "skip_first_batches", self._skip_first_batches),
        ]

    def remove(self) -> None:
        set_class(self._loader, self._class)
        self._accelerator.gradient_accumulation_steps = self._count

    def _accumulate(self, original: Any, *models: Any) -> Any:
        self._omissions.pop("accumulation", None)
        return original(*models)

    def _skip_first_batches(self, original: Any, dataloader: Any, num_batches: int = 0) -> Any:
        if dataloader is not self._loader:
            return original(dataloader, num_batches)
        set_class(
            rest := original(dataloader, num_batches - num_batches % self._count), type(dataloader)
        )
        return rest

    def _batches(self, loader: Any) -> Iterator[Any]:
        self._omissions.pop("batches", None)
        step = []
        for batch in self._class.__iter__(loader):
            step.append(batch)
            if len(step) < self._count and not loader.end_of_dataloader:
                continue
            own, ends_epoch = self._selection.micro_batches(len(step)), loader.end_of_dataloader
            self._accelerator.gradient_accumulation_steps, self._accelerator.step = len(own), 0
            for index in own:
                loader.end_of_dataloader = ends_epoch and index == own[-1]
                yield step[index]
            step = []


def _has_stepped(model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> bool:
    if hasattr(model, "global_steps"):  # DeepSpeed
        return bool(model.global_steps)
    return any(state.get("step", 1) > 0 for state in optimizer.state.values() if state)


def _unwrap(scheduler: Any, accelerator: Accelerator) -> Any:
    if type(scheduler) is not AcceleratedScheduler:
        return scheduler
    follows_metric = isinstance(scheduler.scheduler, torch.optim.lr_scheduler.ReduceLROnPlateau)
    return scheduler.scheduler if follows_metric else _Scheduler(scheduler, accelerator)


class _Scheduler:
    """Counts in optimizer steps, whereas Accelerate steps a scheduler once for each process."""

    def __init__(self, prepared: AcceleratedScheduler, accelerator: Accelerator) -> None:
        self._inner = prepared.scheduler
        self._ticks = (
            accelerator.num_processes
            if prepared.step_with_optimizer and not prepared.split_batches
            else 1
        )

    @property
    def last_epoch(self) -> int:
        return int(self._inner.last_epoch // self._ticks)

    def step(self) -> None:
        for _ in range(self._ticks):
            self._inner.step()
