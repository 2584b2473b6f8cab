"""Replaces the functions of another project."""

import functools
import sys
from collections.abc import Callable
from typing import Any

import torch

type Function = Callable[..., Any]
uncompiled: Any = torch.compiler.disable
_replacements: dict[int, Function] = {}  # by the identity of the original, which they keep alive


def wraps(owner: object, name: str, may_be_compiled: bool = False) -> Callable[[Function], None]:
    """Replace a function with the decorated one, whose first argument is the original.

    Unless it `may_be_compiled`, a call of the replacement ends a graph of `torch.compile`.
    """
    original = getattr(owner, name)

    def replace(replacement: Function) -> None:
        @functools.wraps(original)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            return replacement(original, *args, **kwargs)

        _replacements[id(original)] = wrapper if may_be_compiled else uncompiled(wrapper)
        setattr(owner, name, _replacements[id(original)])

    return replace


def update_imported_names() -> None:
    """Give the replacements to modules that have imported PyTorch's functions by name before."""
    for module_name, module in list(sys.modules.items()):
        if module_name.partition(".")[0] in ("torch", "tacit", *sys.stdlib_module_names):
            continue
        names = getattr(module, "__dict__", {})
        for name, value in list(names.items()):
            while id(value) in _replacements:
                value = names[name] = _replacements[id(value)]
