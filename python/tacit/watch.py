"""Notices what a script does to its model or optimizer behind the wrapper's back."""

from __future__ import annotations

import weakref
from typing import Any, Callable, Iterable, Optional

import torch

from . import frozen, native, shards


class Watch:
    """Watches `model`, whose synchronized tensors are `parameters`, and the wrapped `optimizer`."""

    def __init__(self, model: torch.nn.Module, parameters: Iterable[torch.Tensor], optimizer: torch.optim.Optimizer) -> None:
        self._model = weakref.ref(model)
        self._parameters = list(parameters)
        self._known = {id(parameter) for parameter in self._parameters}
        self._checksums: Optional[list[list[int]]] = None  # from before a possible load
        self._replaced = False  # found before a direct step, which changes the weights too
        self._frozen = [parameter for parameter in model.parameters() if not parameter.requires_grad]
        self._steps = self._direct_steps = 0
        self.expects_step = False  # the wrapper itself is stepping the optimizer
        self._hooks = [module._register_load_state_dict_pre_hook(_LoadHook(self._before_load)) for module in model.modules()
                       if any(id(parameter) in self._known for parameter in module.parameters(recurse=False))]
        self._hooks.append(optimizer.register_step_pre_hook(self._before_step))
        self.mark_weights()

    def release(self) -> None:
        for hook in self._hooks:
            hook.remove()

    def mark_weights(self) -> None:
        """Make the current weights the baseline of `weights_replaced`."""
        self._checksums, self._replaced = self._checksum(), False

    def weights_replaced(self) -> bool:
        """Return whether the weights differ from those marked, or from those before a `load_state_dict`. Swapping in other
        weights for an evaluation and back does not count. Free unless there has been a mark or a load since the last call."""
        before, self._checksums = self._checksums, None
        replaced, self._replaced = self._replaced, False
        return replaced or (before is not None and before != self._checksum())

    def check_step(self) -> None:
        """Raise tacit.Error if the model trains a parameter that is not synchronized. Called in each step of the wrapper."""
        self._direct_steps = 0
        self._steps += 1
        model = self._model()
        # Walking the module tree is slow enough to show in short steps.
        if model is None or (self._steps % 16 != 1 and not any(p.requires_grad for p in self._frozen)):
            return
        for name, parameter in model.named_parameters():
            if id(parameter) not in self._known and parameter.requires_grad and parameter.grad is not None:
                raise unsynchronized(name)

    def _checksum(self) -> list[list[int]]:
        return [frozen.checksum(shards.local(parameter)) for parameter in self._parameters]

    def _before_load(self) -> None:
        if self._checksums is None:
            self._checksums = self._checksum()

    def _before_step(self, *_: Any) -> None:
        if self.expects_step:
            return
        self._replaced = self.weights_replaced()
        self._direct_steps += 1
        if self._direct_steps > 1:  # one may be followed by mix()
            raise native.Error("step() was called on the optimizer inside the wrapper, so the ranks are not being synchronized. "
                               "Step the wrapper instead: optimizer = tacit.torch.Optimizer(optimizer, model, ...)")


def unsynchronized(name: str) -> native.Error:
    return native.Error(f"{name} was added or unfrozen after the optimizer was wrapped, so it is not synchronized. Wrap the "
                        "optimizer after adding adapters; with a Trainer: trainer.optimizer = tacit.torch.Optimizer("
                        "trainer.create_optimizer(), trainer.model, ...). To unfreeze a layer later, wrap while it is "
                        "trainable and freeze it afterwards")


class _LoadHook:
    """Copies and pickles of the model get a built-in that ignores its arguments, so they do not depend on tacit."""

    def __init__(self, function: Callable[[], None]) -> None:
        self._function = function

    def __call__(self, *_: Any) -> None:
        self._function()

    def __reduce__(self) -> Any:
        return getattr, ("", "format")
