"""Helpers for modules that are wrapped or sharded."""

from collections import OrderedDict
from typing import Any, cast

import torch


def uncopied(handle: Any) -> Any:
    """Leave a module's hook out of its copies and pickles, so that these do not depend on tacit.

    Return the handle.
    """
    for hooks in (reference() for reference in (handle.hooks_dict_ref, *handle.extra_dict_ref)):
        vars(hooks).setdefault("uncopied", set()).add(handle.id)
        hooks.__reduce_ex__ = lambda _, own=hooks: (
            OrderedDict,
            (),
            None,
            None,
            ((k, own[k]) for k in own if k not in own.uncopied),
        )
    return handle


def local(tensor: torch.Tensor) -> torch.Tensor:
    """Return a view of this rank's shard, or the tensor itself if it is not sharded."""
    if not hasattr(tensor, "to_local"):
        return tensor
    with torch.no_grad():  # with autograd, the result would be a new tensor
        return cast(torch.Tensor, tensor.to_local())


def reshard(model: torch.nn.Module) -> None:
    """Discard the stale parameters that FSDP keeps gathered after a forward pass."""
    for module in model.modules():
        if callable(method := getattr(module, "reshard", None)):
            method()
