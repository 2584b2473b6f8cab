"""Numbers that are not trained, as those of a base model beside small layers that are: compared by checksums, since they
are equal as a rule and may be much larger than all that is sent."""

from __future__ import annotations

from typing import Any, Optional

import torch
import torch.distributed as dist

from . import native, shards
from .group import Lender
from .session import Session

_PIECE = 1 << 25  # bytes that are summed at a time


def checksum(tensor: torch.Tensor) -> list[int]:
    """Two numbers of 24 bits that tell its bytes from others, whatever their type and place."""
    total = 0
    for piece in tensor.detach().contiguous().reshape(-1).view(torch.uint8).split(_PIECE):
        numbers = torch.nn.functional.pad(piece, (0, -len(piece) % 8)).view(torch.int64)  # a copy, which begins where it may
        weights = torch.arange(1, 2 * len(numbers), 2, device=numbers.device)  # odd: no byte is lost in the product
        total = (31 * total + int((numbers * weights).sum())) % (1 << 64)
    total = total * 0x9E3779B97F4A7C15 % (1 << 64)
    return [total >> 40, total >> 16 & 0xffffff]


def _differing(parameters: dict[str, torch.Tensor], group: Optional[dist.ProcessGroup], world: dict[str, Any]) -> list[str]:
    """Those that are not on all ranks as on rank 0, by name and on all ranks alike."""
    device = next(iter(parameters.values())).device
    mine = torch.tensor([checksum(one) for one in parameters.values()], dtype=torch.float32, device=device)
    seen = mine.clone()
    session = Session("local", guard=False, **world)
    Lender(session, [seen], group).bind(native.PARAMETERS, {"checksums": seen})
    session.start()
    seen.copy_((seen != mine).float())  # it had become that of rank 0
    session.average()
    differ = seen.sum(1).tolist()
    session.end()
    return [name for name, parts in zip(parameters, differ) if parts]


def share(model: torch.nn.Module, group: Optional[dist.ProcessGroup], world: dict[str, Any]) -> None:
    """Afterwards all have those of rank 0, and nobody sends them again."""
    frozen = {name: shards.local(p.data) for name, p in model.named_parameters() if not p.requires_grad}
    frozen.update((name, one) for name, one in model.named_buffers()
                  if one.is_floating_point() and not name.endswith(("running_mean", "running_var")))
    if not frozen or (group is None and Session("local", **world).joins):  # the others have done it
        return
    differing = {name: frozen[name] for name in _differing(frozen, group, world)}
    if not differing:
        return
    for name, tensor in differing.items():
        if not tensor.is_floating_point():
            raise native.Error(f"{name} is not trained, and differs between ranks: load the same model on all of them. It holds "
                               f"{tensor.dtype}, which is never sent")
    _broadcast(differing, group, world)


def saved_buffers(model: torch.nn.Module) -> dict[str, torch.Tensor]:
    """Return the persistent buffers, except running means and variances, which the library averages."""
    return {f"{prefix}.{name}".lstrip("."): buffer for prefix, module in model.named_modules()
            for name, buffer in module.named_buffers(recurse=False)
            if name not in ("running_mean", "running_var", *module._non_persistent_buffers_set)}


def share_buffers(model: torch.nn.Module, group: Optional[dist.ProcessGroup], world: dict[str, Any]) -> None:
    """Give all ranks rank 0's `saved_buffers`."""
    saved = {name: shards.local(buffer) for name, buffer in saved_buffers(model).items()}
    differing = {name: saved[name] for name in _differing(saved, group, world)} if saved else {}
    if differing:
        # The library sends float32, which holds a byte exactly, whatever type that byte belongs to.
        sent = {name: buffer.contiguous().reshape(-1).view(torch.uint8).float() for name, buffer in differing.items()}
        _broadcast(sent, group, world)
        for name, buffer in differing.items():
            buffer.detach().copy_(sent[name].to(torch.uint8).view(buffer.dtype).view(buffer.shape))


def _broadcast(tensors: dict[str, torch.Tensor], group: Optional[dist.ProcessGroup], world: dict[str, Any]) -> None:
    """Overwrite the tensors with rank 0's, as the start of any session does."""
    session = Session("parallel", average_in_backward=True, **world)  # which then sends nothing more
    Lender(session, tensors.values(), group).bind(native.PARAMETERS, tensors)
    session.start()
    session.end()
