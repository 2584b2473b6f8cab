"""Limits or turns off the communication of DistributedDataParallel (DDP) wrappers."""

from __future__ import annotations

import abc
import gc
import itertools
import weakref
from collections.abc import Callable, Iterable

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from ..._errors import ConfigError

# Several optimizers may control one wrapper.
_controls: weakref.WeakSet[DdpControl] = weakref.WeakSet()
# Each wrapper's own `require_backward_grad_sync`, which is restored after the forward pass.
_saved_grad_sync: weakref.WeakKeyDictionary[DistributedDataParallel, bool] = weakref.WeakKeyDictionary()


class _Finder(abc.ABC):
    """Finds the DDP wrappers around `parameters`, whether they are built before or after this object."""

    def __init__(self, model: torch.nn.Module, parameters: Iterable[torch.Tensor]) -> None:
        self._parameters = {id(parameter) for parameter in parameters}
        self._wrappers: weakref.WeakSet[DistributedDataParallel] = weakref.WeakSet()
        # A module does not know its wrappers, and frameworks often hand out only the module. The garbage collector
        # lists all of them, unless the script has called gc.freeze().
        existing = [module for module in itertools.chain(model.modules(), gc.get_objects())
                    if issubclass(type(module), DistributedDataParallel)]
        self._hooks = [torch.nn.modules.module.register_module_module_registration_hook(self._on_new_child)]
        for wrapper in existing:
            self._on_new_child(wrapper, "module", getattr(wrapper, "module", None))

    @abc.abstractmethod
    def _on_wrapper(self, wrapper: DistributedDataParallel) -> None:
        """Take a wrapper, whose constructor may still be running."""

    def _on_new_child(self, parent: torch.nn.Module, name: str, child: torch.nn.Module | None) -> None:
        if not isinstance(parent, DistributedDataParallel) or name != "module" or child is None or parent in self._wrappers:
            return
        if any(id(parameter) in self._parameters for parameter in child.parameters()):
            self._wrappers.add(parent)
            self._on_wrapper(parent)


class DdpLimit(_Finder):
    """Moves wrappers that span all ranks to the process group of this rank's replica, until `remove`."""

    def __init__(self, model: torch.nn.Module, parameters: Iterable[torch.Tensor], group: dist.ProcessGroup) -> None:
        self._group = group
        self._original: weakref.WeakKeyDictionary[DistributedDataParallel, dist.ProcessGroup] = weakref.WeakKeyDictionary()
        super().__init__(model, parameters)
        for wrapper in self._wrappers:  # the script may call `forward`, which bypasses hooks
            self._move(wrapper)

    def remove(self) -> None:
        for hook in self._hooks:
            hook.remove()
        for wrapper, group in self._original.items():
            wrapper._update_process_group(group)

    def _on_wrapper(self, wrapper: DistributedDataParallel) -> None:
        self._hooks.append(wrapper.register_forward_pre_hook(_Hook(self._move)))

    def _move(self, wrapper: DistributedDataParallel) -> None:
        if wrapper.process_group.size() == dist.get_world_size():
            self._original[wrapper] = wrapper.process_group
            wrapper._update_process_group(self._group)
        if wrapper in self._original and wrapper._comm_hooks:
            raise ConfigError("DDP's communication hook would still send gradients between the sites; remove it")


class DdpControl(_Finder):
    """Turns off the communication of DDP wrappers around `parameters`.

    A wrapper whose process group spans different ranks is not affected.

    Args:
        model: The model as the script has passed it, with or without its wrappers.
        parameters: The tensors that tacit synchronizes.
        spans_job: Returns whether a process group consists of exactly tacit's ranks. Called on all of its ranks.
    """

    def __init__(self, model: torch.nn.Module, parameters: Iterable[torch.Tensor],
                 spans_job: Callable[[dist.ProcessGroup], bool]) -> None:
        self._spans_job = spans_job
        self._sync_disabled: weakref.WeakKeyDictionary[DistributedDataParallel, bool] = weakref.WeakKeyDictionary()
        self._static: weakref.WeakSet[DistributedDataParallel] = weakref.WeakSet()  # built with static_graph=True
        _controls.add(self)
        self.sync_requested = False  # by the last forward pass in training
        super().__init__(model, parameters)

    @property
    def in_use(self) -> bool:
        """Whether the script runs its model through DDP."""
        return bool(self._sync_disabled)

    def release(self) -> None:
        """Remove all hooks, so that the wrappers average gradients again."""
        for hook in self._hooks:
            hook.remove()
        for wrapper, disabled in self._sync_disabled.items():
            if disabled:
                wrapper.require_backward_grad_sync, wrapper.static_graph = True, wrapper in self._static
        self._hooks.clear()
        self._sync_disabled.clear()
        _controls.discard(self)

    def disable_all_sync(self) -> None:
        """Turn off wrappers that the script calls as `wrapper.forward(...)`, which bypasses hooks."""
        for wrapper in self._wrappers:
            self._disable_sync(wrapper)

    def _on_wrapper(self, wrapper: DistributedDataParallel) -> None:
        self._hooks += [wrapper.register_forward_pre_hook(_Hook(self._before_forward)),
                        wrapper.register_forward_hook(_Hook(self._after_forward), always_call=True)]

    def _before_forward(self, wrapper: DistributedDataParallel) -> None:
        requested = _saved_grad_sync.setdefault(wrapper, wrapper.require_backward_grad_sync)
        if torch.is_grad_enabled():
            self.sync_requested = requested
        self._disable_sync(wrapper)

    def _disable_sync(self, wrapper: DistributedDataParallel) -> None:
        if wrapper not in self._sync_disabled:
            spans_job = self._spans_job(wrapper.process_group)
            if spans_job:
                _require_all_synchronized(wrapper)
            self._sync_disabled[wrapper] = spans_job
        if not self._sync_disabled[wrapper]:
            return
        if wrapper._join_config.enable:
            raise ConfigError("DDP's join() cannot be combined with tacit. Remove it, and call optimizer.end() on each rank "
                              "when it runs out of data")
        wrapper.require_backward_grad_sync = False  # gradients and the map of unused parameters
        wrapper.require_forward_param_sync = False  # buffers
        if wrapper.static_graph:  # its first backward pass would all-reduce regardless
            self._static.add(wrapper)
            wrapper.static_graph = False

    def _after_forward(self, wrapper: DistributedDataParallel) -> None:
        if wrapper in _saved_grad_sync:
            wrapper.require_backward_grad_sync = _saved_grad_sync.pop(wrapper)


def _require_all_synchronized(wrapper: DistributedDataParallel) -> None:
    for name, parameter in wrapper.module.named_parameters():
        if parameter.requires_grad and not any(id(parameter) in control._parameters for control in _controls):
            raise ConfigError(f"tacit replaces DDP's communication, but {name} is trainable and belongs to no model that was "
                              "passed to tacit.torch.Optimizer. Pass the whole model, after adding any adapters, or wrap "
                              "that parameter's optimizer too")


class _Hook:
    """A hook that receives only the module. torch.compile runs it eagerly, and copies of the module get a no-op."""

    def __init__(self, function: Callable[[DistributedDataParallel], None]) -> None:
        self._function = function

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def __call__(self, module: DistributedDataParallel, *_: object) -> None:
        self._function(module)

    def __reduce__(self) -> tuple[object, ...]:
        return _Hook, (id,)
