"""Limits the communication of DistributedDataParallel (DDP) wrappers to one replica."""

import weakref
from collections.abc import Iterable

import torch
import torch.distributed as dist
from torch.nn.modules.module import register_module_module_registration_hook
from torch.nn.parallel import DistributedDataParallel

from ..._errors import ConfigError
from ._shards import uncopied

# A module does not know its wrappers, and frameworks often hand out only the module.
_wrappers: weakref.WeakSet[DistributedDataParallel] = weakref.WeakSet()
register_module_module_registration_hook(
    lambda parent, *_: (
        _wrappers.add(parent) if isinstance(parent, DistributedDataParallel) else None
    )
)


class DdpLimit:
    """Moves the wrappers of `parameters` that span all ranks to `group`, until `remove`.

    They may also be built later.
    """

    def __init__(
        self, model: torch.nn.Module, parameters: Iterable[torch.Tensor], group: dist.ProcessGroup
    ) -> None:
        self._parameters, self._group = set(map(id, parameters)), group
        self._original: weakref.WeakKeyDictionary[DistributedDataParallel, dist.ProcessGroup] = (
            weakref.WeakKeyDictionary()
        )
        _wrappers.update(
            module for module in model.modules() if isinstance(module, DistributedDataParallel)
        )
        self._hooks = [
            register_module_module_registration_hook(self._on_new_child),
            uncopied(model.register_forward_pre_hook(_require_known_wrapper)),
        ]
        for wrapper in filter(self._has_parameters, list(_wrappers)):
            self._on_new_child(wrapper, "module", wrapper.module)
            self._move(wrapper)  # the script may call `forward`, which bypasses hooks

    def remove(self) -> None:
        for hook in self._hooks:
            hook.remove()
        for wrapper, group in self._original.items():
            wrapper._update_process_group(group)

    def _has_parameters(self, module: torch.nn.Module) -> bool:
        return not self._parameters.isdisjoint(map(id, module.parameters()))

    def _on_new_child(
        self, parent: torch.nn.Module, name: str, child: torch.nn.Module | None
    ) -> None:
        if (
            not isinstance(parent, DistributedDataParallel)
            or child is None
            or not self._has_parameters(child)
        ):
            return
        for key, parameter in child.named_parameters():
            if parameter.requires_grad and id(parameter) not in self._parameters:
                raise ConfigError(
                    f"DDP no longer synchronizes {key} between the sites; pass the whole model to "
                    "the site"
                )
        self._hooks.append(uncopied(parent.register_forward_pre_hook(self._move)))

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _move(self, wrapper: DistributedDataParallel, *_: object) -> None:
        if wrapper.process_group.size() == dist.get_world_size():
            self._original[wrapper] = wrapper.process_group
            wrapper._update_process_group(self._group)
        if wrapper in self._original and wrapper._comm_hooks:
            raise ConfigError(
                "DDP's communication hook would still send gradients between the sites; remove it"
            )


def _require_known_wrapper(*_: object) -> None:
    if not torch.compiler.is_compiling() and DistributedDataParallel._active_ddp_module not in (
        None,
        *_wrappers,
    ):
        raise ConfigError(
            "DDP still sends gradients between the sites; pass the DDP wrapper to the site as "
            "its model"
        )
