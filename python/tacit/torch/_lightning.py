"""Adapts the precision plugins of Lightning and Fabric.

GradScaler must call the wrapper even in a step that it skips, or the other ranks would wait, and does so only for optimizers
that declare `_step_supports_amp_scaling`. Lightning neither unscales nor clips the gradients of such optimizers. With this
adapter, the wrapper declares it only while the plugin's scaler is stepping.
"""

from __future__ import annotations

from typing import Any

import torch


class ScalerAdapter:
    """Forwards to a GradScaler and records whether its `step` is running."""

    def __init__(self, scaler: torch.amp.GradScaler) -> None:
        self._scaler, self.stepping = scaler, False

    def __getattr__(self, name: str) -> Any:
        if name == "_scaler":  # not set yet during unpickling
            raise AttributeError(name)
        return getattr(self._scaler, name)

    def step(self, optimizer: torch.optim.Optimizer, *args: object, **kwargs: object) -> float | None:
        self.stepping = True
        try:
            return self._scaler.step(optimizer, *args, **kwargs)
        finally:
            self.stepping = False


def adapt(plugin: Any) -> None:
    scaler = getattr(plugin, "scaler", None)
    if scaler is not None and not isinstance(scaler, ScalerAdapter):
        plugin.scaler = ScalerAdapter(scaler)


def is_stepping(plugin: object) -> bool:
    return bool(getattr(getattr(plugin, "scaler", None), "stepping", False))
