"""A model as the ranks of one site hold it together, replicated or sharded, and rank 0's copy of it in host memory."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import Any

import torch
import torch.distributed as dist

from ..._errors import ConfigError
from ..._ffi._native import Role
from .._replica import _shards
from .._replica._checksums import checksum, saved_buffers
from .._replica._replica import Replica, Tensors, plain_name
from ._thread import Offer

Saved = list[tuple[torch.Tensor, torch.Tensor]]  # tensors and their values


class Ranks:
    """The ranks of a site: those of the default process group, or a single process."""

    def __init__(self) -> None:
        is_distributed = dist.is_available() and dist.is_initialized()
        self.rank, self.size = (dist.get_rank(), dist.get_world_size()) if is_distributed else (0, 1)
        self._group = dist.new_group(backend="gloo") if self.size > 1 else None  # it does not wait for a GPU

    def broadcast(self, value: Any) -> Any:
        """Return rank 0's value."""
        values = [value]
        if self.size > 1:
            dist.broadcast_object_list(values, 0, self._group, device=torch.device("cpu"))
        return values[0]

    def agree(self, value: object) -> bool:
        """Return whether all ranks have passed the same value."""
        values = [value] * self.size
        if self.size > 1:
            dist.all_gather_object(values, value, self._group)
        return values.count(values[0]) == self.size


class SiteModel:
    """Moves the trainable parameters between a site's ranks and its copy. All methods are collective.

    Attributes:
        copy: By role, the tensors that the site's session synchronizes. Empty on all ranks but 0.
        is_sharded: Whether any trainable parameter is a DTensor.
    """

    def __init__(self, model: torch.nn.Module, replica: Replica, ranks: Ranks) -> None:
        self._model, self._replica, self._parameters, self._ranks = model, replica, replica.parameters, ranks
        self._trainable_count = sum(p.requires_grad for p in model.parameters())
        _check_layout(model, ranks)
        self.is_sharded = any(hasattr(p, "device_mesh") for p in self._parameters.values())
        self._base: Tensors = {}  # the parameters after the last exchange, in their own precision
        for name, tensor in self._replica.weights().items():
            whole = _gather(tensor)
            if ranks.rank == 0:
                self._base[name] = _to_host(whole)
        self.copy = {role: {name: _to_host(tensor).float() for name, tensor in tensors.items()}
                     for role, tensors in {Role.PARAMETERS: self._base, **replica.statistics()}.items() if ranks.rank == 0}

    def frozen_checksum(self) -> str:
        """Return a hash of the frozen parameters that does not depend on how they are sharded."""
        sums = [(plain_name(name), checksum(_gather(p))) for name, p in self._model.named_parameters() if not p.requires_grad]
        return hashlib.sha256(repr(sums).encode()).hexdigest()[:12]

    def buffer_checksum(self) -> str:
        """Return a hash of the floating-point buffers other than running statistics. It does not communicate."""
        sums = [checksum(_shards.local(b)) for b in saved_buffers(self._model).values() if b.is_floating_point()]
        return hashlib.sha256(repr(sums).encode()).hexdigest()[:12]

    def check_replicas(self) -> None:
        """Raise ConfigError if the ranks' replicated parameters differ."""
        sums = [checksum(p) for p in self._parameters.values() if not hasattr(p, "device_mesh")]
        if self._ranks.size > 1 and not self._ranks.agree(sums):
            raise ConfigError("the ranks of this site have different weights after a step. tacit only connects sites; wrap the "
                              "model in DistributedDataParallel, or shard it with fully_shard")

    @torch.no_grad()
    def exchange(self, offer: Offer) -> None:
        """Serve an offer. Changes are relative to the stored values, so rounding to 16 bits is never sent as an update."""
        if sum(p.requires_grad for p in self._model.parameters()) > self._trainable_count:
            raise ConfigError("a parameter was added or unfrozen after the site was created, so it would not be synchronized")
        self._replica.refresh()
        _shards.reshard(self._model)
        for name, tensor in self._replica.weights().items():
            whole = None if offer.discards else _gather(tensor)
            result = self._merge(name, whole, tensor.dtype, offer) if self._ranks.rank == 0 else None
            if offer.takes or offer.discards:
                self._scatter(result, tensor)
        self._replica.update_parameters()
        if offer.resets:
            self._replica.reset_optimizers()
        statistics = self._statistics_with_copies()
        if offer.discards:
            for tensor, copy in statistics:
                self._scatter(copy, tensor)
        self._replica.repair_statistics()
        for tensor, copy in statistics:
            if offer.gives and copy is not None:
                copy.copy_(tensor)

    @torch.no_grad()
    def replace(self, values: Mapping[str, torch.Tensor], only_rank_0: bool, with_statistics: bool) -> Saved:
        """Load rank 0's values, and optionally the copy's running statistics. Return this rank's previous ones, for `restore`."""
        _shards.reshard(self._model)
        self._replica.repair_statistics()
        pairs = [(tensor, values.get(name)) for name, tensor in self._parameters.items()]
        if with_statistics:
            pairs += self._statistics_with_copies()
        previous = [(tensor, _to_host(_shards.local(tensor))) for tensor, _ in pairs]
        for tensor, value in pairs:
            if only_rank_0 and value is not None:
                tensor.copy_(value)
            else:
                self._scatter(value, tensor)
        return previous

    @torch.no_grad()
    def restore(self, previous: Saved) -> None:
        _shards.reshard(self._model)
        for tensor, value in previous:
            _shards.local(tensor).copy_(value)

    def local_checksums(self) -> list[list[int]]:
        """Return hashes of this rank's parameters and running statistics. It does not communicate."""
        statistics = (tensor for tensor, _ in self._statistics_with_copies())
        return [checksum(_shards.local(tensor)) for tensor in (*self._parameters.values(), *statistics)]

    def _statistics_with_copies(self) -> list[tuple[torch.Tensor, torch.Tensor | None]]:
        return [(tensor, self.copy[role][name] if self.copy else None)
                for role, tensors in self._replica.statistics().items() for name, tensor in tensors.items()]

    def _merge(self, name: str, whole: torch.Tensor | None, dtype: torch.dtype, offer: Offer) -> torch.Tensor | None:
        """Update the copy and the base of one parameter. Return its new value, unless that stays the same."""
        copy, base = self.copy[Role.PARAMETERS][name], self._base[name].to(dtype)  # master weights may appear late
        self._base[name] = base
        if whole is None:
            return base.copy_(copy)
        own = whole.cpu()
        change = own.float() - base
        if offer.gives:
            copy.add_(change)
        base.copy_(copy if offer.takes else own)
        if not offer.takes:
            return None
        return base if offer.gives else change.add_(base)  # a change that was not given remains for a later round

    def _scatter(self, value: torch.Tensor | None, tensor: torch.Tensor) -> None:
        """Copy rank 0's value to all ranks' parts of a tensor."""
        local = _shards.local(tensor)
        if self._ranks.size == 1 and value is not None:
            local.copy_(value)
            return
        whole = torch.empty(tensor.shape, dtype=tensor.dtype, device=local.device)
        if value is not None:
            whole.copy_(value)
        if hasattr(tensor, "device_mesh"):
            from torch.distributed.tensor import distribute_tensor
            whole = distribute_tensor(whole, tensor.device_mesh, tensor.placements).to_local()  # type: ignore[attr-defined]
        else:
            dist.broadcast(whole, 0)
        local.copy_(whole)


def _gather(tensor: torch.Tensor) -> torch.Tensor:
    detached: Any = tensor.detach()
    return detached.full_tensor() if hasattr(detached, "full_tensor") else detached  # type: ignore[no-any-return]


def _to_host(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.detach().to("cpu", copy=True, memory_format=torch.contiguous_format)


def _check_layout(model: torch.nn.Module, ranks: Ranks) -> None:
    parameters: dict[str, Any] = dict(model.named_parameters())
    if not ranks.agree([(name, p.shape, p.requires_grad) for name, p in parameters.items()]):
        raise ConfigError("the ranks of this site hold different parameters; pipeline and expert parallelism are not supported")
    for name, p in parameters.items():
        if not hasattr(p, "device_mesh"):
            continue
        if p.device_mesh.mesh.flatten().tolist() != list(range(ranks.size)):
            raise ConfigError(f"{name} is sharded over only some ranks of this site, or not in rank order, which is not supported")
        if any(type(placement).__name__ not in ("Shard", "Replicate") for placement in p.placements):
            raise ConfigError(f"{name} has the placements {p.placements}; only Shard and Replicate are supported")
