"""Decides whether the state of `auto` fits on the training device."""

import torch

from .._device import _streams
from .._replica import _shards
from .._replica._replica import Replica

_RESERVE = 0.05  # of the device's memory, for fragmentation and the temporaries of a round


def missing_bytes(replica: Replica, device: torch.device, state_bytes: int) -> int:
    """After a backward pass, return by how much the state would exceed the device's memory."""
    module = _streams.module_of(device)
    if device.type == "cpu" or not hasattr(module, "mem_get_info"):
        return 0
    free, total = module.mem_get_info(device)
    available = free + module.memory_reserved(device) - _RESERVE * total
    needed = module.max_memory_allocated(device) + _future_optimizer_bytes(replica) + state_bytes
    return max(0, int(needed - available))


def _future_optimizer_bytes(replica: Replica) -> int:
    """Estimate the state that the optimizer will create in its first step."""
    state = replica.optimizer.state
    stateless = (p for p in replica.parameters.values() if not state.get(p))
    return (2 if replica.is_adaptive else 1) * sum(_shards.local(p).nbytes for p in stateless)
