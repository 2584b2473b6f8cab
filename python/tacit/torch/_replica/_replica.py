"""The tensors of a model and its optimizers that tacit synchronizes."""

from __future__ import annotations

import collections
import copy
import hashlib
import re
from collections.abc import Iterable, Mapping, Sequence

import torch

from ..._errors import ConfigError, warn
from ..._ffi._native import Role
from . import _shards
from ._checksums import checksum
from ._deepspeed import ZeroOptimizer
from ._flat import row_sums
from ._masters import MasterWeights, optimized_parameters

Tensors = dict[str, torch.Tensor]
_SAMPLED_COLUMNS = 32


class Replica:
    """This rank's view of a model and its optimizers. Only `frozen_checksum` communicates.

    Args:
        model: The model, with or without the wrappers of DistributedDataParallel and torch.compile.
        optimizers: The optimizers that train it.
        master_weights: See `tacit.torch.Options`.

    Attributes:
        module: The model without its wrappers.
        parameters: Its trainable parameters, and any others that the optimizers train, such as a
            learned temperature.
        embeddings: The names of those that belong to embedding modules.
        masters: The master weights of each optimizer.
        is_sharded: Whether any trainable parameter is a DTensor.
        uses_zero: Whether the optimizer is that of DeepSpeed.
    """

    def __init__(
        self,
        model: torch.nn.Module,
        optimizers: Sequence[torch.optim.Optimizer],
        master_weights: Mapping[torch.Tensor, torch.Tensor] | None = None,
    ) -> None:
        model = _shards.unwrap(model)
        _check_sharding(model)
        _shards.reshard(model)
        self.module, self.optimizers = model, optimizers
        self.parameters = self._find_parameters()
        self.masters = [
            self._add_optimizer(optimizer, model, master_weights) for optimizer in optimizers
        ]
        if len(optimizers) > 1 and any(masters.in_param_groups for masters in self.masters):
            raise ConfigError(
                "an optimizer has master weights in its param_groups, and with several "
                "optimizers it is ambiguous which parameters they belong to; use one optimizer, "
                "or float32 parameters with autocast"
            )
        if not self.parameters:
            raise ConfigError(
                "the model has no trainable parameters; add adapters or unfreeze layers first"
            )
        self.is_sharded = any(hasattr(p, "device_mesh") for p in self.parameters.values())
        self.embeddings = self._find_embeddings()
        self.uses_zero = isinstance(optimizers[0], ZeroOptimizer)
        self._norm_layers = {
            plain_name(name): layer
            for name, layer in model.named_modules()
            if isinstance(getattr(layer, "running_mean", None), torch.Tensor)
        }
        self._finite_statistics: tuple[torch.Tensor, ...] = ()
        self.repair_statistics()

    @property
    def lr(self) -> float:
        return max(map(largest_lr, self.optimizers))

    @property
    def engine_micro_batches(self) -> int | None:
        """The micro-batches that DeepSpeed accumulates in each step, if it is in use."""
        optimizer = self.optimizers[0]
        return optimizer.accumulation_steps if isinstance(optimizer, ZeroOptimizer) else None

    @property
    def is_adaptive(self) -> bool:
        """Whether an optimizer normalizes gradients.

        Its options reveal that even through a framework's wrapper.
        """
        return any(
            "Muon" in type(optimizer).__name__ or group.keys() & {"betas", "eps", "ns_steps"}
            for optimizer in self.optimizers
            for group in optimizer.param_groups
        )

    def weights(self) -> Tensors:
        """Return each parameter's master weight, or else the parameter.

        Call `update_parameters` after changing them.
        """
        return self.parameters | {
            name: weight for masters in self.masters for name, weight in masters.tensors.items()
        }

    def update_parameters(self) -> None:
        for masters in self.masters:
            masters.copy_to_parameters()

    def statistics(self) -> dict[Role, Tensors]:
        """Return the running statistics of the normalization layers, if there are any."""
        roles = (
            {Role.RUNNING_MEANS: "running_mean", Role.RUNNING_VARIANCES: "running_var"}
            if self._norm_layers
            else {}
        )
        return {
            role: {name: getattr(layer, attribute) for name, layer in self._norm_layers.items()}
            for role, attribute in roles.items()
        }

    def synchronized_tensors(self) -> list[torch.Tensor]:
        return [
            tensor
            for tensors in (self.weights(), *self.statistics().values())
            for tensor in tensors.values()
        ]

    def local_checksums(self, with_statistics: bool = True) -> list[int]:
        return [
            checksum(_shards.local(t))
            for t in (self.synchronized_tensors() if with_statistics else self.parameters.values())
        ]

    def signature(self) -> int | None:
        """Return a hash of the last parameter, unless it is sharded."""
        return (
            None
            if self.is_sharded
            else checksum(next(reversed(self.parameters.values())).bfloat16())
        )

    def frozen_checksum(self) -> str:
        """Return a hash of the frozen parameters that does not depend on how they are sharded."""
        frozen = (
            (plain_name(name), p.detach())
            for name, p in self.module.named_parameters()
            if not p.requires_grad
        )
        sums = [(name, checksum(_shards.whole(p))) for name, p in frozen]
        return hashlib.sha256(repr(sums).encode()).hexdigest()[:12]

    def buffer_checksum(self) -> str:
        """Return a hash of the persistent floating-point buffers other than running statistics."""
        sums = [
            checksum(_shards.local(b))
            for layer in self.module.modules()
            for name, b in layer.named_buffers(recurse=False)
            if b.is_floating_point()
            and name not in ("running_mean", "running_var", *layer._non_persistent_buffers_set)
        ]
        return hashlib.sha256(repr(sums).encode()).hexdigest()[:12]

    def check_parameters(self) -> None:
        """Raise ConfigError if the script trains a parameter that is not synchronized."""
        known = set(map(id, (*self.parameters.values(), *self.weights().values())))
        optimized = (
            ("a parameter", p)
            for optimizer in self.optimizers
            for p in optimized_parameters(optimizer)
        )
        for name, parameter in (*self.module.named_parameters(), *optimized):
            if parameter.requires_grad and id(parameter) not in known:
                raise ConfigError(
                    f"{name} was added or unfrozen after the site was created, so it would not be "
                    "synchronized. Create the site while it is trainable; it may be frozen "
                    "afterwards"
                )

    def gradients(self, are_contiguous: bool = False) -> Tensors:
        """Return the gradients.

        Missing ones become -0, which an exact average keeps only if no site has them.
        """
        gradients = {}
        for name, parameter in self.parameters.items():
            gradient = (
                torch.full_like(parameter, -0.0) if parameter.grad is None else parameter.grad
            )
            if gradient.is_sparse:
                raise ConfigError(
                    f"{name} has a sparse gradient, which cannot be averaged; create its layer "
                    "with sparse=False"
                )
            gradients[name] = parameter.grad = gradient.contiguous() if are_contiguous else gradient
        return gradients

    def drop_gradients(self, parameters: Iterable[torch.Tensor] | None = None) -> None:
        """Make the optimizers skip some parameters, or all."""
        for parameter in (
            (*self.parameters.values(), *self.weights().values())
            if parameters is None
            else parameters
        ):
            parameter.grad = None

    def drop_unused_gradients(self, unused: list[bool]) -> None:
        """Skip frozen parameters and those that no site has used.

        Even zeros would apply momentum and weight decay.
        """
        self.drop_gradients(
            p
            for p, is_unused in zip(self.parameters.values(), unused)
            if is_unused or not p.requires_grad
        )

    def gradient_norm(self) -> float | None:
        """Return the L2 norm of the gradients, if there are any. Waits for the device once."""
        present = (
            p.grad
            for p in dict.fromkeys((*self.parameters.values(), *self.weights().values()))
            if p.grad is not None
        )
        dense = [g.coalesce().values() if g.is_sparse else g for g in present]
        norms = (
            torch._foreach_norm([g.float() if g.dtype == torch.float16 else g for g in dense])
            if dense
            else []
        )
        return (
            float(torch.stack([norm.to(norms[0].device) for norm in norms]).norm())
            if norms
            else None
        )

    def state_names(self) -> list[str]:
        """Return the keys of the optimizers' parameter-shaped state.

        The keys are found by stepping copies of the optimizers on small tensors.
        """
        names: dict[str, None] = {}
        for optimizer, group in (
            (one, group) for one in self.optimizers for group in one.param_groups if group["params"]
        ):
            first = group["params"][0]  # some optimizers, such as Muon, accept only matrices
            probe = torch.zeros(
                [3] * max(1, first.dim()),
                dtype=first.dtype,
                device=first.device,
                requires_grad=True,
            )
            probe.grad = torch.ones_like(probe)
            clone = copy.copy(optimizer)
            vars(clone).pop("step", None)  # a scheduler's wrapper, which would step the original
            clone.state = collections.defaultdict(dict)
            clone.param_groups = [{**group, "params": [probe]}]
            clone.step()
            names.update(
                {
                    name: None
                    for name, value in clone.state[probe].items()
                    if isinstance(value, torch.Tensor)
                    # The value must not be a master weight.
                    and value.shape == probe.shape
                    and not torch.equal(value.to(probe.dtype), probe)
                }
            )
        return list(names)

    def optimizer_state(self, key: str) -> Tensors:
        """Return one of `state_names` for each parameter, or zeros where it does not exist."""
        found = {
            p: state[key]
            for one in self.optimizers
            for p, state in one.state.items()
            if state.get(key) is not None
        }
        return {
            name: found[p] if p in found else torch.zeros_like(p)
            for name, p in self.parameters.items()
        }

    def row_moments(self, names: Iterable[str]) -> torch.Tensor:
        """Return this rank's part of the second moments of some parameters' rows, or zeros."""
        weights, sums = self.weights(), []
        for name in names:
            parameter = self.parameters[name]
            states = (
                one.state.get(key, {})
                for one in self.optimizers
                for key in (parameter, weights[name])
            )
            moments = next((state["exp_avg_sq"] for state in states if "exp_avg_sq" in state), None)
            # Some optimizers factor, quantize or offload their state.
            if (
                moments is not None
                and type(_shards.local(moments)) is torch.Tensor
                and moments.is_floating_point()
                and (moments.shape, moments.device) == (parameter.shape, parameter.device)
            ):
                sums.append(row_sums(moments, _SAMPLED_COLUMNS))
            else:
                sums.append(
                    torch.zeros(len(parameter), dtype=torch.float32, device=parameter.device)
                )
        return torch.cat([rows.to(sums[0].device) for rows in sums])

    def repair_statistics(self) -> None:
        """Restore this rank's last finite running statistics.

        A bad batch corrupts them even if its step is skipped.
        """
        tensors = [
            tensor for by_layer in self.statistics().values() for tensor in by_layer.values()
        ]
        if not tensors:
            return
        values = torch.cat([tensor.flatten().to(tensors[0].device) for tensor in tensors])
        if values.isfinite().all():
            self._finite_statistics = values.split([tensor.numel() for tensor in tensors])
        elif self._finite_statistics:
            warn(
                "the model's running statistics are not finite, so their last finite values were "
                "restored; check the data"
            )
            for tensor, finite in zip(tensors, self._finite_statistics):
                tensor.copy_(tensor.where(tensor.isfinite(), finite.view_as(tensor).to(tensor)))

    def refresh(self) -> None:
        """Find the master weights again, after the optimizers have stepped or loaded a state."""
        for masters in self.masters:
            masters.refresh()
            masters.check_explicit()

    def reset_optimizers(self) -> None:
        for masters in self.masters:
            masters.reset_optimizer()

    def _find_parameters(self) -> Tensors:
        return {
            plain_name(name): p for name, p in self.module.named_parameters() if p.requires_grad
        }

    def _find_embeddings(self) -> list[str]:
        weights = {
            id(dict(layer.named_parameters()).get("weight"))
            for layer in self.module.modules()
            if isinstance(layer, torch.nn.Embedding | torch.nn.EmbeddingBag)
        }
        return [name for name, parameter in self.parameters.items() if id(parameter) in weights]

    def _add_optimizer(
        self,
        optimizer: torch.optim.Optimizer,
        model: torch.nn.Module,
        explicit: Mapping[torch.Tensor, torch.Tensor] | None,
    ) -> MasterWeights:
        """Return an optimizer's master weights, and add its parameters from outside the model."""
        foreign = {id(p) for other in self.optimizers for p in optimized_parameters(other)}
        foreign -= set(map(id, optimized_parameters(optimizer)))
        own = {name: p for name, p in self.parameters.items() if id(p) not in foreign}
        masters = MasterWeights(optimizer, model, own, explicit)
        known = set(
            map(id, (*model.parameters(), *self.parameters.values(), *masters.tensors.values()))
        )
        outside = [
            p for p in optimized_parameters(optimizer) if p.requires_grad and id(p) not in known
        ]
        if outside:
            first = sum(name.startswith("optimizer.") for name in self.parameters)
            added = {f"optimizer.{k}": p for k, p in enumerate(outside, first)}
            self.parameters.update(added)
            masters = MasterWeights(optimizer, model, own | added, explicit)
        masters.check_explicit()
        return masters


class PartialReplica(Replica):
    """Some parameters of a script's models, given by their identities, and one optimizer."""

    def __init__(
        self, models: Sequence[torch.nn.Module], optimizer: torch.optim.Optimizer, ids: set[int]
    ) -> None:
        self._ids = ids
        super().__init__(torch.nn.ModuleList(models), [optimizer])

    def follow(self, optimizer: torch.optim.Optimizer) -> None:
        """Replace the optimizer if another one has taken a step."""
        if optimizer is not self.optimizers[0]:
            self.optimizers = [optimizer]
            self.masters = [self._add_optimizer(optimizer, self.module, None)]

    def statistics(self) -> dict[Role, Tensors]:
        return {}

    def check_parameters(self) -> None:
        """Do nothing, because the models have other parameters too."""

    def _find_parameters(self) -> Tensors:
        return {name: p for name, p in super()._find_parameters().items() if id(p) in self._ids}

    def _add_optimizer(
        self,
        optimizer: torch.optim.Optimizer,
        model: torch.nn.Module,
        explicit: Mapping[torch.Tensor, torch.Tensor] | None,
    ) -> MasterWeights:
        own = set(map(id, optimized_parameters(optimizer)))
        trained = {name: p for name, p in self.parameters.items() if id(p) in own}
        return MasterWeights(optimizer, model, trained, explicit)


def largest_lr(optimizer: torch.optim.Optimizer) -> float:
    """Return 1 for an optimizer that chooses its own, such as Adafactor."""
    rates = (group.get("lr") for group in optimizer.param_groups)
    return max(1.0 if lr is None else float(lr) for lr in rates)


def plain_name(name: str) -> str:
    """Return a parameter's or layer's name without wrappers, which may differ among replicas."""
    return re.sub(r"\b(_orig_mod|_checkpoint_wrapped_module)\.", "", name)


def find_unused(means: Sequence[torch.Tensor]) -> list[bool]:
    """Return which averaged gradients are -0 throughout.

    The first elements rule out most, in one transfer from the device.
    """
    firsts = torch.stack(
        [mean[(slice(1),) * mean.dim()].any().to(means[0].device) for mean in means]
    ).tolist()
    return [
        not (first or mean.any()) and bool(mean.signbit().all())
        for first, mean in zip(firsts, means)
    ]


def _check_sharding(model: torch.nn.Module) -> None:
    if any(type(module).__name__ == "FullyShardedDataParallel" for module in model.modules()):
        raise ConfigError(
            "FullyShardedDataParallel does not expose its shards; use "
            "torch.distributed.fsdp.fully_shard instead"
        )
    if any(hasattr(p, "ds_id") for p in model.parameters()):
        raise ConfigError(
            "DeepSpeed ZeRO-3 is not supported; use torch.distributed.fsdp.fully_shard"
        )
