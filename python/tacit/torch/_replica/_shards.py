"""Supports models sharded with `fully_shard` or DTensor. Each rank has a session with the same shard of the other replicas."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

import torch
import torch.distributed as dist

from ..._errors import ConfigError

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh
    from torch.distributed.tensor import DTensor


def local(tensor: torch.Tensor) -> torch.Tensor:
    """Return a view of this rank's shard, or the tensor itself if it is not sharded."""
    if not hasattr(tensor, "to_local"):
        return tensor
    with torch.no_grad():  # with autograd, the result would be a new tensor
        return cast("DTensor", tensor).to_local()


def like(parameter: torch.Tensor, shard: torch.Tensor) -> torch.Tensor:
    """Return `shard` as a tensor that is sharded like the parameter, if it has the shape of the parameter's own shard."""
    if not hasattr(parameter, "to_local") or shard.shape != local(parameter).shape:
        return shard
    whole = torch.empty_like(parameter, dtype=shard.dtype)
    local(whole).copy_(shard)
    return whole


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


def mesh_of(model: torch.nn.Module) -> DeviceMesh | None:
    """Return the mesh over which the model is sharded, if any."""
    sharded = [cast("DTensor", p) for p in model.parameters() if hasattr(p, "device_mesh")]
    if not sharded:
        return None
    mesh = max((p.device_mesh for p in sharded), key=lambda candidate: candidate.size())
    for k in range(mesh.ndim):
        if mesh.size(k) > 1 and all(p.placements[k].is_replicate() for p in sharded if p.device_mesh == mesh):
            name = (mesh.mesh_dim_names or range(mesh.ndim))[k]
            raise ConfigError(f"the model is replicated over mesh dimension {name!r}, so PyTorch averages gradients in every "
                              "step. Pass only the other dimensions, as in fully_shard(model, mesh=mesh['shard']), and let "
                              "tacit synchronize the replicas")
    return mesh


def shard_index(mesh: DeviceMesh) -> int:
    return mesh.mesh.flatten().tolist().index(dist.get_rank())


def sum_over(mesh: DeviceMesh, values: torch.Tensor) -> torch.Tensor:
    """Return the sums of the values over all shards, on the mesh's device. Collective."""
    total = values.to(mesh.device_type, copy=True)
    for k in range(mesh.ndim):
        dist.all_reduce(total, group=mesh.get_group(k))
    return total


def on_all_shards(is_true: bool, mesh: DeviceMesh) -> bool:
    """Return whether a condition holds on every shard. Collective."""
    return int(sum_over(mesh, torch.tensor(int(is_true), device="cpu"))) == mesh.size()


def replica_group(mesh: DeviceMesh) -> dist.ProcessGroup:
    """Create the group of ranks that hold the same shard as this one. All ranks of the job must call this."""
    meshes: list[list[int]] = [[]] * dist.get_world_size()
    dist.all_gather_object(meshes, mesh.mesh.flatten().tolist())
    replicas = sorted(set(map(tuple, meshes)))
    if len(counts := {len(ranks) for ranks in replicas}) > 1:
        raise ConfigError(f"all replicas of the model must have the same number of shards, got {sorted(counts)}")
    group: dist.ProcessGroup = dist.new_subgroups_by_enumeration([list(ranks) for ranks in zip(*replicas)])[0]
    return group
