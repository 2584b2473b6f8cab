"""The tensors of a model and its optimizer that tacit synchronizes."""

import re
from collections.abc import Iterable, Sequence

import torch

from ..._errors import ConfigError
from . import _shards
from ._flat import row_sums
from ._masters import MasterWeights, optimized_parameters

type Tensors = dict[str, torch.Tensor]
_SAMPLED_COLUMNS = 32


class ModelReplica:
    """This rank's view of the parameters that one optimizer trains. It does not communicate.

    Args:
        models: The modules that hold the parameters.
        optimizer: The optimizer that trains the parameters.
        ids: The identities of the parameters.

    Attributes:
        module: A list of the models.
        optimizer: The optimizer that has taken the latest step.
        parameters: The synchronized parameters, by name.
        embeddings: The names of the parameters that belong to embedding modules.
        masters: The optimizer's master weights.
        is_sharded: Whether any parameter is a DTensor.
    """

    def __init__(
        self, models: Sequence[torch.nn.Module], optimizer: torch.optim.Optimizer, ids: set[int]
    ) -> None:
        self.module = torch.nn.ModuleList(models)
        _shards.reshard(self.module)
        self.parameters: Tensors = {
            _plain_name(name): p for name, p in self.module.named_parameters() if id(p) in ids
        }
        for name, parameter in self.parameters.items():
            if parameter.is_complex():
                raise ConfigError(
                    f"{name.partition('.')[2]} is complex, which is not supported. Store it as a "
                    "real parameter, and use torch.view_as_complex in the forward pass"
                )
        self.optimizer = optimizer
        self.masters = self._find_masters()
        self.is_sharded = any(hasattr(p, "device_mesh") for p in self.parameters.values())
        self.embeddings = self._find_embeddings()

    @property
    def lr(self) -> float:
        """The largest learning rate, or 1 if the optimizer chooses its own, as Adafactor does."""
        rates = (group.get("lr") for group in self.optimizer.param_groups)
        return max(1.0 if lr is None else float(lr) for lr in rates)

    @property
    def is_adam_or_muon(self) -> bool:
        """Whether the optimizer normalizes gradients in the way of Adam or Muon.

        The optimizer's options reveal that even through a framework's wrapper.
        """
        return "Muon" in type(self.optimizer).__name__ or any(
            group.keys() & {"betas", "ns_steps"} for group in self.optimizer.param_groups
        )

    @property
    def has_moments(self) -> bool:
        """Whether the optimizer's options suggest that it normalizes gradients, as RMSprop's do."""
        return self.is_adam_or_muon or any("eps" in group for group in self.optimizer.param_groups)

    def follow(self, optimizer: torch.optim.Optimizer) -> None:
        """Switch to the given optimizer, which has just taken a step, if it is a different one."""
        if optimizer is not self.optimizer:
            self.optimizer = optimizer
            self.masters = self._find_masters()

    def reshard(self) -> None:
        """Discard the stale parameters that FSDP keeps gathered after a forward pass."""
        if self.is_sharded:
            _shards.reshard(self.module)

    def weights(self) -> Tensors:
        """Return each parameter's master weight, or else the parameter.

        Call `masters.copy_to_parameters` after changing them.
        """
        return {**self.parameters, **self.masters.tensors}

    def gradients(self) -> Tensors:
        """Return the gradients.

        A missing gradient becomes -0. An exact average keeps that value only if the gradient is
        missing on all sites.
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
            gradients[name] = parameter.grad = gradient
        return gradients

    def drop_gradients(self, parameters: Iterable[torch.Tensor] | None = None) -> None:
        """Make the optimizer skip some parameters, or all."""
        for parameter in (
            (*self.parameters.values(), *self.weights().values())
            if parameters is None
            else parameters
        ):
            parameter.grad = None

    def row_moments(self, names: Iterable[str]) -> torch.Tensor:
        """Return this rank's part of the second moments of some parameters' rows, or zeros."""
        weights, sums = self.weights(), []
        for name in names:
            parameter = self.parameters[name]
            states = (self.optimizer.state.get(key, {}) for key in (parameter, weights[name]))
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

    def _find_masters(self) -> MasterWeights:
        optimized_ids = set(map(id, optimized_parameters(self.optimizer)))
        trained = {name: p for name, p in self.parameters.items() if id(p) in optimized_ids}
        return MasterWeights(self.optimizer, trained)

    def _find_embeddings(self) -> list[str]:
        weights = {
            id(dict(layer.named_parameters()).get("weight"))
            for layer in self.module.modules()
            if isinstance(layer, torch.nn.Embedding | torch.nn.EmbeddingBag)
        }
        return [name for name, parameter in self.parameters.items() if id(parameter) in weights]


def _plain_name(name: str) -> str:
    """Return a parameter's or layer's name without wrappers, which may differ among replicas."""
    return re.sub(r"\b(_orig_mod|_checkpoint_wrapped_module)\.", "", name)


def find_unused(means: Sequence[torch.Tensor]) -> list[bool]:
    """Return which averaged gradients are -0 throughout.

    The gradients' first elements rule out most gradients, in one transfer from the device.
    """
    corners = [mean[(slice(1),) * mean.dim()].reshape(-1).to(means[0].device) for mean in means]
    firsts = torch.cat(corners).cpu().split_with_sizes(list(map(len, corners)))
    return [
        not (first.any() or mean.any()) and bool(mean.signbit().all())
        for first, mean in zip(firsts, means)
    ]
