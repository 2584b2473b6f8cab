"""Helpers for modules that are wrapped or sharded."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, cast

import torch

if TYPE_CHECKING:
    from torch.distributed.tensor import DTensor


class Hook:
    """A hook of a module that does nothing in its copies and pickles, so that these do not depend on tacit."""

    def __init__(self, function: Callable[..., None]) -> None:
        self._function = function

    def __call__(self, *arguments: object) -> None:
        self._function(*arguments)

    def __reduce__(self) -> tuple[object, ...]:
        return getattr, (0, "__init__")  # a built-in that takes any arguments and returns None


def local(tensor: torch.Tensor) -> torch.Tensor:
    """Return a view of this rank's shard, or the tensor itself if it is not sharded."""
    if not hasattr(tensor, "to_local"):
        return tensor
    with torch.no_grad():  # with autograd, the result would be a new tensor
        return cast("DTensor", tensor).to_local()


def unwrap(model: torch.nn.Module) -> torch.nn.Module:
    """Return the model without the wrappers of DistributedDataParallel and torch.compile."""
    while type(model).__name__ in ("DistributedDataParallel", "OptimizedModule"):
        model = model.get_submodule("module" if hasattr(model, "module") else "_orig_mod")
    return model


def reshard(model: torch.nn.Module) -> None:
    """Discard the stale parameters that FSDP keeps gathered after a forward pass."""
    for module in model.modules():
        if callable(method := getattr(module, "reshard", None)):
            method()
