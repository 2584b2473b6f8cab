"""Sites for Hugging Face Accelerate."""

from __future__ import annotations

import json
import os
import pathlib
from typing import Any

import torch
from accelerate import Accelerator
from accelerate.scheduler import AcceleratedScheduler

from ..torch import Site

_STATE_FILE = "tacit.json"


def prepare_site(accelerator: Accelerator, model: torch.nn.Module, optimizer: torch.optim.Optimizer, loader: Any,
                 scheduler: Any = None, *, resume_from: str | os.PathLike[str] | None = None, **options: Any) -> Site:
    """Make an Accelerate script one site of a job, and divide the loader's dataset among the sites.

    ```python
    model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
    site = prepare_site(accelerator, model, optimizer, loader, scheduler, steps=10_000)
    ```

    From then on, `accelerator.save_state` stores the shared model. Evaluate within `site.shared_model()`.

    Args:
        accelerator: The accelerator.
        model: The prepared model.
        optimizer: The prepared optimizer.
        loader: The prepared training DataLoader.
        scheduler: The prepared scheduler, which then follows the progress of all sites.
        resume_from: A directory from `accelerator.save_state`, which is loaded first.
        **options: Arguments of `tacit.torch.Site`.

    Returns:
        The site. Train until it is `finished`, and then call its `end`.
    """
    state = None
    if resume_from is not None:
        accelerator.load_state(os.fspath(resume_from))
        path = pathlib.Path(resume_from, _STATE_FILE)
        state = json.loads(path.read_text()) if path.exists() else None
    batch_size = loader.total_batch_size // accelerator.num_processes * accelerator.gradient_accumulation_steps
    follower = _Scheduler(scheduler, accelerator) if isinstance(scheduler, AcceleratedScheduler) else scheduler
    site = Site(model, optimizer, **{"batch_size": batch_size, "scheduler": follower, "state": state} | options)
    site.shard(loader)

    def save_shared_model(models: list[torch.nn.Module], weights: list[dict[str, torch.Tensor]], directory: str) -> None:
        with site.shared_model():
            for index, own in enumerate(weights):
                if models[index] is model:
                    own.update(_copy(accelerator.get_state_dict(model, unwrap=False)))
            if accelerator.is_main_process:
                pathlib.Path(directory, _STATE_FILE).write_text(json.dumps(site.state_dict()))

    accelerator.register_save_state_pre_hook(save_shared_model)
    return site


def _copy(tensors: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Return copies in host memory. Tied weights stay tied, so that they are saved once."""
    copies = {(tensor.data_ptr(), tensor.shape): tensor for tensor in tensors.values()}
    copies = {key: tensor.to("cpu", copy=True) for key, tensor in copies.items()}
    return {name: copies[tensor.data_ptr(), tensor.shape] for name, tensor in tensors.items()}


class _Scheduler:
    """Counts in optimizer steps, whereas Accelerate steps a scheduler once for each process."""

    def __init__(self, prepared: AcceleratedScheduler, accelerator: Accelerator) -> None:
        self._inner = prepared.scheduler
        self._ticks = accelerator.num_processes if prepared.step_with_optimizer and not prepared.split_batches else 1

    @property
    def last_epoch(self) -> int:
        return int(self._inner.last_epoch // self._ticks)

    def step(self) -> None:
        for _ in range(self._ticks):
            self._inner.step()
