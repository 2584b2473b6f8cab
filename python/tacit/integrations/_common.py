"""What the integrations of the frameworks have in common."""

import functools
from collections.abc import Callable
from typing import Any

import torch

from .._errors import warn
from ..torch._sites._data import Framework
from ..torch._sites._loaders import find_data_loader
from ..torch._sites._site import Site, plain_optimizers


class Wrapper:
    """Replaces a method of one object until `remove`.

    The replacement receives the original as its first argument.
    """

    def __init__(self, owner: object, name: str, replacement: Callable[..., Any]) -> None:
        self._attributes, self._name, self._previous = vars(owner), name, vars(owner).get(name)
        setattr(owner, name, functools.partial(replacement, getattr(owner, name)))

    def remove(self) -> None:
        del self._attributes[self._name]
        if self._previous is not None:
            self._attributes[self._name] = self._previous


def shard_or_warn(site: Site, loader: Any, framework: Framework) -> bool:
    """Shard a framework's loader if that is possible, and return whether it has changed."""
    if not isinstance(loader, torch.utils.data.DataLoader) and find_data_loader(loader) is None:
        if site._ranks.rank == 0 and site._launch.world is site._ranks:
            warn(
                "the dataset is not divided among the sites, because it is not a DataLoader; give "
                "each site its own data or random seed instead"
            )
        return False
    site._check_stepped()
    has_changed = site._data.shard_loader(loader, framework)
    site._catch_up()
    return has_changed


def follows_job(site: Site) -> bool:
    """Return whether the framework must pass over missed steps, and agree on its metrics."""
    return bool(site._data.sources) and not site._launch.has_backend


def site_saved_with_optimizer(
    model: torch.nn.Module, optimizer: Any, state: Any, **options: Any
) -> Site:
    """Return a site for a framework that saves only its progress.

    A backend's state is saved in the optimizer's.
    """
    plain = plain_optimizers(optimizer)[0]
    site = Site(model, optimizer, state=plain.param_groups[0].pop("tacit", state), **options)
    site._hooks.append(
        plain.register_state_dict_post_hook(
            lambda _, saved: saved["param_groups"][0].update(
                {"tacit": site.state_dict()} if site.session and site.holds_shared_model else {}
            )
        )
    )
    return site


def check_step_counter(site: Site, step: int) -> None:
    """Warn if a framework has resumed at a step from which it stops much too early."""
    if (
        site._steps
        and site._ranks.rank == 0
        and min(step, site._steps) > site._job_step + 0.05 * site._steps
    ):
        warn(
            f"the trainer resumes at step {step} of {site._steps}, but the job is at step "
            f"{site._job_step}, so this site may stop before the job is finished; use the total "
            "batch size of the site that wrote the checkpoint"
        )


def check_best_checkpoint(site: Site, own: str) -> None:
    """Warn if this site was absent when the others saved the job's best checkpoint.

    `own` describes this site's best one.
    """
    if (best := site.agree(own, "best checkpoint")) != own and site.rank == 0:
        warn(f"this site lacks the job's best checkpoint so far, {best}; copy it from another site")
