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


def whole(tensor: Any) -> torch.Tensor:
    """Gather a tensor's shards, if any, on its mesh's device. They may be offloaded. Collective."""
    if hasattr(tensor, "device_mesh"):
        tensor = tensor.to(tensor.device_mesh.device_type).full_tensor()
    return cast(torch.Tensor, tensor)


def unwrap(model: torch.nn.Module) -> torch.nn.Module:
    """Return the model without the wrappers of DDP, DeepSpeed and torch.compile."""
    while type(model).__name__ in ("DistributedDataParallel", "DeepSpeedEngine", "OptimizedModule"):
        model = model.get_submodule("module" if hasattr(model, "module") else "_orig_mod")
    return model


def reshard(model: torch.nn.Module) -> None:
    """Discard the stale parameters that FSDP keeps gathered after a forward pass."""
    for module in model.modules():
        if callable(method := getattr(module, "reshard", None)):
            method()
