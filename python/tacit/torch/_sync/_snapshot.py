"""Keeps the values of tensors while others take their place."""

from typing import Any

import torch
import torch.distributed as dist

from .._replica import _shards
from .._replica._flat import PIECE, pieces
from .._replica._ranks import Ranks


class Snapshot:
    """The values of tensors in host memory.

    The ranks divide those that they all hold, so `restore` is collective.
    """

    def __init__(self, tensors: list[torch.Tensor], ranks: Ranks) -> None:
        # Each entry has a tensor, an index, the only holder and the value.
        self._saved: list[tuple[torch.Tensor, Any, int | None, torch.Tensor | None]] = []
        loads = [0] * ranks.size
        for tensor in tensors:
            local = _shards.local(tensor).detach()
            if (
                ranks.size == 1
                or hasattr(tensor, "device_mesh")
                or tensor.device != tensors[0].device  # such as offloaded master weights
                or local.numel() < PIECE // 16
            ):
                self._saved.append((tensor, ..., None, _to_host(local)))
                continue
            for span in pieces(range(len(local)), max(1, PIECE // local[0].numel())):
                rows = local[index := slice(span.start, span.stop)]
                holder = loads.index(min(loads))
                loads[holder] += rows.nbytes
                self._saved.append(
                    (
                        tensor,
                        index,
                        ranks.members[holder],
                        _to_host(rows) if holder == ranks.rank else None,
                    )
                )
        self._group = ranks.device_group
        self._device = tensors[0].device

    def restore(self) -> None:
        for tensor, index, holder, value in self._saved:
            # The script may have moved the model meanwhile.
            target = _shards.local(tensor).detach()[index]
            if value is not None:
                target.copy_(value)
            if holder is not None:
                staged = target.to(self._device).contiguous()
                dist.broadcast(staged, holder, self._group)
                target.copy_(staged)


def _to_host(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.detach().to("cpu", copy=True, memory_format=torch.contiguous_format)
