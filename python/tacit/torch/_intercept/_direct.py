"""Observes a script's collectives if its own backend connects the sites (--trusted-network).

The groups are then PyTorch's own. As in `_group`, sums of gradients stay within the site, and other
calls show whether the loss uses features from other sites.
"""

import os
import socket
from typing import Any

import torch
import torch.distributed as dist
from torch.utils._pytree import tree_leaves

from ..._errors import ConfigError
from .._job._collectives import Collectives
from . import _group
from ._training import Training
from ._wrapping import Function, wraps

# The methods of a process group that give other ranks a tensor, under the names of all releases.
# Each has the name of its call, and the position of its input.
_DISTRIBUTIONS = {
    "allgather": ("all_gather", 1),
    "all_gather_single": ("all_gather", 1),
    "_allgather_base": ("all_gather", 1),
    "alltoall": ("all_to_all", 1),
    "all_to_all_single": ("all_to_all", 1),
    "alltoall_base": ("all_to_all", 1),
    "broadcast": ("broadcast", 0),
    "send": ("send", 0),
    "recv": ("recv", 0),
}


def check_gpus(collectives: Collectives, device: torch.device | None) -> None:
    """Before NCCL starts, raise ConfigError if two ranks have the same GPU. Collective.

    Without a `device`, PyTorch chooses by the local rank.
    """
    chosen = device or int(os.environ["LOCAL_RANK"]) % torch.cuda.device_count()
    own = f"{socket.gethostname()} {torch.cuda.get_device_properties(chosen).uuid}"
    gpus = collectives.gather("a comparison of the GPUs", own)
    for rank, gpu in enumerate(gpus):
        if (first := gpus.index(gpu)) != rank:
            raise ConfigError(
                f"{collectives.network.name(first)} and rank {rank} share a GPU, which NCCL does "
                "not allow. Give each rank its own, or remove --trusted-network"
            )


def observe_collectives(training: Training) -> None:
    @wraps(dist.ProcessGroup, "allreduce")
    def _(original: Function, group: Any, tensors: Any, *args: Any, **kwargs: Any) -> Any:
        if group in training.spanning_groups:
            opts = next(iter([*args, *kwargs.values()]), None)
            work = _group.reduce_gradients(training, group.size(), tree_leaves(tensors), opts)
            if work is not None:
                return work
            training.collectives.count_call()
        return original(group, tensors, *args, **kwargs)

    for name, (operation, position) in _DISTRIBUTIONS.items():
        if hasattr(dist.ProcessGroup, name):
            _observe_distribution(training, name, operation, position)


def _observe_distribution(training: Training, name: str, operation: str, position: int) -> None:
    @wraps(dist.ProcessGroup, name)
    def _(original: Function, group: Any, *args: Any, **kwargs: Any) -> Any:
        if group in training.spanning_groups and position < len(args):
            _group.check_outside_of_hook(operation)
            training.usage.note_distribution(operation, tree_leaves(args[position])[0])
            training.collectives.count_call()
        return original(group, *args, **kwargs)
