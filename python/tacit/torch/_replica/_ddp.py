"""Limits or turns off the communication of DistributedDataParallel (DDP) wrappers, whenever and wherever the script builds them.

A module does not know its wrappers, and frameworks often hand out only the module, or call `forward` without its hooks. So while
there is an observer, the methods that begin and end a forward pass of any DDP wrapper call it first.
"""

from __future__ import annotations

import abc
import functools
import weakref
from collections.abc import Callable, Iterable
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from ..._errors import ConfigError

_observers: list[_Observer] = []
_originals: dict[str, Callable[..., Any]] = {}


def _observed(method: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(method)
    def call(wrapper: DistributedDataParallel, *args: Any, **kwargs: Any) -> Any:
        requested = _notify(wrapper)
        try:
            return method(wrapper, *args, **kwargs)
        finally:
            wrapper.require_backward_grad_sync = requested
    return call


@torch.compiler.disable  # type: ignore[untyped-decorator]
def _notify(wrapper: DistributedDataParallel) -> bool:
    """Call the observers, and return whether the script wants this pass's gradients to be averaged."""
    requested = wrapper.require_backward_grad_sync
    for observer in list(_observers):
        if wrapper not in observer.is_relevant:
            observer.is_relevant[wrapper] = not observer.parameters.isdisjoint(map(id, wrapper.parameters()))
        if observer.is_relevant[wrapper]:
            observer.observe(wrapper, requested)
    return requested


class _Observer(abc.ABC):
    """Observes the wrappers around any of `parameters`, until `release`."""

    def __init__(self, parameters: Iterable[torch.Tensor]) -> None:
        self.parameters = set(map(id, parameters))
        self.is_relevant: weakref.WeakKeyDictionary[DistributedDataParallel, bool] = weakref.WeakKeyDictionary()
        _observers.append(self)
        for name in {"_pre_forward", "_post_forward"} - set(_originals):
            _originals[name] = getattr(DistributedDataParallel, name)
            setattr(DistributedDataParallel, name, _observed(_originals[name]))

    @abc.abstractmethod
    def observe(self, wrapper: DistributedDataParallel, requested: bool) -> None: ...

    def release(self) -> None:
        if self in _observers:
            _observers.remove(self)
        while _originals and not _observers:
            setattr(DistributedDataParallel, *_originals.popitem())


class DdpLimit(_Observer):
    """Moves wrappers that span all ranks to the process group of this rank's replica."""

    def __init__(self, parameters: Iterable[torch.Tensor], group: dist.ProcessGroup) -> None:
        super().__init__(parameters)
        self._group = group
        self._original: weakref.WeakKeyDictionary[DistributedDataParallel, dist.ProcessGroup] = weakref.WeakKeyDictionary()

    def observe(self, wrapper: DistributedDataParallel, requested: bool) -> None:
        if wrapper.process_group.size() == dist.get_world_size():
            if wrapper._comm_hooks:
                raise ConfigError("DDP's communication hook would still send gradients between the sites; remove it")
            self._original[wrapper] = wrapper.process_group
            wrapper._update_process_group(self._group)

    def remove(self) -> None:
        """Return the wrappers to their own groups."""
        self.release()
        for wrapper, group in self._original.items():
            wrapper._update_process_group(group)


class DdpControl(_Observer):
    """Turns off the wrappers whose process group consists of exactly tacit's ranks.

    Args:
        parameters: The tensors that tacit synchronizes.
        spans_job: Returns whether a process group is such a group. Called on all of its ranks.

    Attributes:
        sync_requested: Whether the last forward pass in training was outside of the wrapper's `no_sync`.
    """

    def __init__(self, parameters: Iterable[torch.Tensor], spans_job: Callable[[dist.ProcessGroup], bool]) -> None:
        super().__init__(parameters)
        self._spans_job, self.sync_requested = spans_job, True
        self._is_disabled: weakref.WeakKeyDictionary[DistributedDataParallel, bool] = weakref.WeakKeyDictionary()
        self._static: weakref.WeakSet[DistributedDataParallel] = weakref.WeakSet()  # built with static_graph=True

    def release(self) -> None:
        super().release()
        for wrapper in self._static:
            wrapper.static_graph = True

    def observe(self, wrapper: DistributedDataParallel, requested: bool) -> None:
        if torch.is_grad_enabled():
            self.sync_requested = requested
        if wrapper not in self._is_disabled:
            spans_job = self._spans_job(wrapper.process_group)
            if spans_job:
                _require_all_synchronized(wrapper)
            self._is_disabled[wrapper] = spans_job
        if not self._is_disabled[wrapper]:
            return
        if wrapper._join_config.enable:
            raise ConfigError("DDP's join() cannot be combined with tacit. Remove it, and call optimizer.end() on each rank "
                              "when it runs out of data")
        wrapper.require_backward_grad_sync = False  # gradients and the map of unused parameters
        wrapper.require_forward_param_sync = False  # buffers
        if wrapper.static_graph:  # its first backward pass would all-reduce regardless
            self._static.add(wrapper)
            wrapper.static_graph = False


def _require_all_synchronized(wrapper: DistributedDataParallel) -> None:
    for name, parameter in wrapper.module.named_parameters():
        if parameter.requires_grad and not any(id(parameter) in observer.parameters for observer in _observers):
            raise ConfigError(f"tacit replaces DDP's communication, but {name} is trainable and belongs to no model that was "
                              "passed to tacit.torch.Optimizer. Pass the whole model, after adding any adapters, or wrap "
                              "that parameter's optimizer too")
