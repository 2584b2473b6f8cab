"""Replaces the functions of another project."""

import functools
from collections.abc import Callable
from typing import Any

import torch

type Function = Callable[..., Any]
uncompiled: Any = torch.compiler.disable


def wraps(owner: object, name: str) -> Callable[[Function], None]:
    """Replace a function with the decorated one, whose first argument is the original."""
    original = getattr(owner, name)

    def replace(replacement: Function) -> None:
        @functools.wraps(original)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            return replacement(original, *args, **kwargs)

        setattr(owner, name, uncompiled(wrapper))

    return replace
