"""Sites for Ray Train. Call these functions on all workers of a TorchTrainer."""

import itertools
import os
import pathlib
import tempfile
from collections.abc import Callable
from typing import Any

import ray.train
import torch

from ..torch import Site
from ..torch._replica._shards import unwrap

_FILE = "checkpoint.pt"
_ordinals = itertools.count()


def prepare_site(
    model: torch.nn.Module, optimizer: torch.optim.Optimizer, **options: Any
) -> tuple[Site, Callable[..., None]]:
    """Restore the run's latest checkpoint, if any, and make its workers one site of a job.

    ```python
    model = ray.train.torch.prepare_model(model)
    site, report = prepare_site(model, optimizer, batch_size=32, steps=10_000)
    ```

    With a FailureConfig, Ray restarts a site whose worker has failed, and the site then rejoins.

    Args:
        model: The model from `ray.train.torch.prepare_model`.
        optimizer: Its optimizer.
        **options: Arguments of `tacit.torch.Site`.

    Returns:
        The site, and a replacement for `ray.train.report(metrics)` that also stores a checkpoint.
            That is a file "checkpoint.pt" with the shared "model", and the states of the
            "optimizer", "scheduler" and "site".
    """
    objects: dict[str, Any] = {
        "model": unwrap(model),
        "optimizer": optimizer,
        "scheduler": options.get("scheduler"),
    }
    objects = {name: value for name, value in objects.items() if value is not None}
    if not all(hasattr(value, "state_dict") for value in objects.values()):
        raise TypeError(
            "prepare_site saves one optimizer and one scheduler; for several, create a "
            "tacit.torch.Site"
        )
    saved = {}
    if checkpoint := ray.train.get_checkpoint():
        with checkpoint.as_directory() as directory:
            saved = torch.load(pathlib.Path(directory, _FILE), map_location="cpu")
        for name, value in objects.items():
            value.load_state_dict(saved[name])
    options.setdefault("state", saved.get("site"))
    # Take a name even if it is unused, so that later sites keep their names after a restart.
    default_name = _next_job_name()
    has_backend = options.get("backend", os.environ.get("TACIT_BACKEND"))
    starts_job = not (has_backend or options.get("join", os.environ.get("TACIT_JOIN")))
    if starts_job and not options["state"] and not os.environ.get("TACIT_JOB_NAME"):
        options.setdefault("job_name", default_name)
    site = Site(model, optimizer, **options)

    def report(metrics: dict[str, Any]) -> None:
        with site.shared_model(), tempfile.TemporaryDirectory() as directory:
            is_first = ray.train.get_context().get_world_rank() == 0
            if is_first:
                torch.save(
                    {name: value.state_dict() for name, value in {**objects, "site": site}.items()},
                    pathlib.Path(directory, _FILE),
                )
            ray.train.report(
                metrics,
                checkpoint=ray.train.Checkpoint.from_directory(directory) if is_first else None,
            )

    return site, report


def _next_job_name() -> str | None:
    """Return a name that is unique but repeats when Ray restarts the workers.

    This requires a release of Ray that identifies its runs.
    """
    try:
        from ray.train.v2._internal.execution.context import get_train_context

        return f"ray-{get_train_context().train_run_context.run_id[:8]}-{next(_ordinals)}"
    except (ImportError, AttributeError, RuntimeError):
        return None
