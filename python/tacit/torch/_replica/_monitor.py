"""Detects changes that a script makes to its model or optimizer without going through the wrapper."""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import functools
import weakref
from collections.abc import Callable, Iterable, Iterator

import torch

from ..._errors import ConfigError, Error, warn
from . import _shards
from ._checksums import checksum, saved_buffers


@dataclasses.dataclass
class _Loads:
    """The calls of `load_state_dict` since the last step."""

    baseline: list[list[int]] | None = None  # checksums from before the first load
    modules: set[int] = dataclasses.field(default_factory=set)  # ids of the modules that the latest load has reached
    swapped: bool = False  # other weights were in place between two loads
    replaced: bool | None = None  # determined before a direct step, which also changes the weights


class Monitor:
    """Monitors `model`, whose synchronized tensors are `parameters`, and the wrapped `optimizer`."""

    def __init__(self, model: torch.nn.Module, parameters: Iterable[torch.Tensor], optimizer: torch.optim.Optimizer) -> None:
        self._model = weakref.ref(model)
        self._parameters = list(parameters)
        self._known = {id(parameter) for parameter in self._parameters}
        self._loads = _Loads()
        self._buffers: dict[str, tuple[torch.Tensor, int]] = {}  # and their versions, in the first step
        self._frozen = [parameter for parameter in model.parameters() if not parameter.requires_grad]
        self._steps = self._direct_steps = 0
        self.expects_step = False  # the wrapper itself is stepping the optimizer
        self._hooks = [module._register_load_state_dict_pre_hook(_LoadHook(functools.partial(self._before_load, id(module))))
                       for module in model.modules()
                       if any(id(parameter) in self._known for parameter in module.parameters(recurse=False))]
        self._hooks.append(optimizer.register_step_pre_hook(self._before_step))
        self.mark_weights()

    def release(self) -> None:
        for hook in self._hooks:
            hook.remove()

    def mark_weights(self) -> None:
        """Make the current weights the baseline of `weights_replaced`."""
        self._loads = _Loads(self._checksum())

    def weights_replaced(self) -> bool | None:
        """Return whether a load, or anything after `mark_weights`, has changed the weights since the last call.

        Returns None if there was no load, or if other weights were swapped in and out again.
        """
        loads, self._loads = self._loads, _Loads()
        if loads.baseline is None:
            return loads.replaced
        return True if loads.baseline != self._checksum() else False if loads.modules and not loads.swapped else None

    @contextlib.contextmanager
    def ignoring_loads(self) -> Iterator[None]:
        """Ignore the loads within a block after which the weights are restored."""
        before = copy.deepcopy(self._loads)
        try:
            yield
        finally:
            self._loads = before

    def check_step(self) -> None:
        """Raise ConfigError if the model trains a parameter that is not synchronized. Called in each step of the wrapper."""
        self._direct_steps = 0
        self._steps += 1
        model = self._model()
        # Walking the module tree is slow enough to show in short steps.
        if model is None or (self._steps % 16 != 1 and not any(p.requires_grad for p in self._frozen)):
            return
        if self._steps in (1, 17):
            self._check_buffers(model)
        for name, parameter in model.named_parameters():
            if id(parameter) not in self._known and parameter.requires_grad and parameter.grad is not None:
                raise unsynchronized(name)

    def _checksum(self) -> list[list[int]]:
        return [checksum(_shards.local(parameter)) for parameter in self._parameters]

    def _before_load(self, module: int) -> None:
        loads = self._loads
        if loads.baseline is None:
            loads.baseline = self._checksum()
        elif module in loads.modules:  # another load begins
            loads.modules.clear()
            loads.swapped = loads.swapped or loads.baseline != self._checksum()
        loads.modules.add(module)

    def _check_buffers(self, model: torch.nn.Module) -> None:
        before = self._buffers
        now = {name: (buffer, buffer._version) for name, buffer in saved_buffers(model).items()
               if not name.endswith("num_batches_tracked") and not buffer.is_inference()}
        self._buffers = now if self._steps == 1 else {}
        for name, (buffer, version) in before.items():
            if name in now and (now[name][0] is not buffer or now[name][1] != version):
                warn(f"the buffer {name} changes during training. Unlike DDP, tacit does not broadcast buffers in each "
                     "step: every rank keeps its own until end(). If the forward pass depends on it, synchronize it yourself")
                return

    def _before_step(self, *_: object) -> None:
        if self.expects_step:
            return
        self._loads = _Loads(replaced=self.weights_replaced())
        self._direct_steps += 1
        if self._direct_steps > 1:  # one may be followed by mix()
            raise Error("step() was called on the optimizer inside the wrapper, so the ranks are not being synchronized. "
                        "Step the wrapper instead: optimizer = tacit.torch.Optimizer(optimizer, model, ...)")


def unsynchronized(name: str) -> ConfigError:
    return ConfigError(f"{name} was added or unfrozen after the optimizer was wrapped, so it is not synchronized. Wrap the "
                       "optimizer after adding adapters; with a Trainer: trainer.optimizer = tacit.torch.Optimizer("
                       "trainer.create_optimizer(), trainer.model, ...). To unfreeze a layer later, wrap while it is "
                       "trainable and freeze it afterwards")


class _LoadHook:
    """A hook that copies and pickles of the model replace with a harmless built-in, so that they do not depend on tacit."""

    def __init__(self, function: Callable[[], None]) -> None:
        self._function = function

    def __call__(self, *_: object) -> None:
        self._function()

    def __reduce__(self) -> tuple[object, ...]:
        return getattr, ("", "format")
