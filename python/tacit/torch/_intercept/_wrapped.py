"""Follows the passes of a module that the script has wrapped with DDP or sharded."""

import weakref
from collections.abc import Iterable
from typing import Any

import torch
from torch.nn import Module
from torch.optim import Optimizer

from ..._errors import ConfigError
from .._job._collectives import Transfer, Usage
from .._replica import _shards
from .._replica._checksums import checksum
from .._replica._masters import optimized_parameters
from .._sync._part import Part

_MAX_PASSES_PER_STEP = 256


class WrappedModel:
    """The gradients that PyTorch would have averaged over all ranks for one module."""

    def __init__(self, wrapper: Any = None, parameters: Iterable[torch.Tensor] = ()) -> None:
        self._wrapper = None if wrapper is None else weakref.ref(wrapper)
        self._versions: list[object] = []
        self._is_in_pass = False  # a forward pass in training awaits its backward pass
        self._earlier_features: Transfer | None = None  # from before that
        self._is_armed = False  # DDP will average the next gradients
        self._frozen_checksums: list[int] = []  # from before the forward pass
        self._next_check = 0  # the step in which to compare them: 0, 1, 2, 4, ...
        parameters = list(parameters)
        self.parameters = {id(p): p for p in parameters if p.requires_grad}
        self.frozen = [p for p in parameters if not p.requires_grad]
        self.changes_frozen = False  # in the forward pass, as for a momentum encoder
        self.is_reduced = False  # the latest gradients are the site's mean, unlike in `no_sync`
        self.passes = 0  # backward passes that have computed gradients
        self.features: Transfer | None = None  # a gather between a forward and a backward pass
        self.unattached: dict[int, int] = {}  # checksums of parameters that no optimizer steps

    @property
    def wrapper(self) -> Any:
        return self._wrapper and self._wrapper()

    @property
    def is_abandoned(self) -> bool:
        return self._wrapper is not None and self._wrapper() is None

    def arm(self, reducer: object) -> None:
        if getattr(self.wrapper, "reducer", None) is reducer:
            self._is_armed = True

    def before_forward(self, usage: Usage, is_training: bool) -> None:
        if not self._is_in_pass:
            self._earlier_features = usage.features
        self._is_in_pass = is_training
        is_due = torch.is_grad_enabled() and usage.step >= self._next_check
        if is_due and self.parameters:
            self._frozen_checksums = self._checksum_frozen()

    def before_backward(self, usage: Usage) -> None:
        if self._is_in_pass and usage.features is not self._earlier_features:
            self.features = usage.features
        if self._frozen_checksums:
            self.changes_frozen |= self._frozen_checksums != self._checksum_frozen()
            self._frozen_checksums = []
            self._next_check = 1 << usage.step.bit_length()
        self._versions = self._gradient_versions()

    def after_backward(self, module: Module) -> bool:
        """Return whether the module has new gradients."""
        if not self.parameters:  # FSDP replaces them until its first pass
            _shards.reshard(module)
            self.parameters = {id(p): p for p in module.parameters()}
        if self.is_abandoned or self._gradient_versions() == self._versions:
            return False
        self.is_reduced = self._is_armed or self._wrapper is None
        self._is_armed = False
        self._is_in_pass = False
        self.passes += 1
        return True

    def has_unseen_gradients(self, optimizer: Optimizer) -> bool:
        """Return whether an optimizer has gradients, although no backward pass has been seen."""
        if self.passes or self.is_abandoned or not self.parameters:
            return False
        gradients = (p.grad for p in optimized_parameters(optimizer) if id(p) in self.parameters)
        return any(one.to_dense().any() for one in gradients if one is not None)

    def check_unattached(self, parts: list[Part]) -> None:
        """Raise ConfigError if parameters change that no optimizer holds, or ever steps."""
        is_early = self.passes < _MAX_PASSES_PER_STEP
        attached = {key for part in parts if part.steps or is_early for key in part.ids}
        before = self.unattached
        self.unattached = {
            key: checksum(_shards.local(p))
            for key, p in self.parameters.items()
            if self.is_reduced and p.grad is not None and key not in attached
        }
        if any(before.get(key, value) != value for key, value in self.unattached.items()):
            raise ConfigError(
                "the script changes parameters without passing them to a torch.optim.Optimizer "
                "and calling its step(), so tacit cannot synchronize them. If the optimizer has "
                "float32 copies of them, use autocast instead"
            )

    def _checksum_frozen(self) -> list[int]:
        return [checksum(_shards.local(p)) for p in self.frozen]

    def _gradient_versions(self) -> list[object]:
        gradients = (p.grad for p in self.parameters.values())
        return [(id(one), _shards.local(one)._version) for one in gradients if one is not None]
