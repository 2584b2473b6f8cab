"""Reads a few weights or gradients, to notice a change at little cost."""

import math
from collections.abc import Iterable, Sequence

import torch

from .._device._modes import computing
from .._replica import _shards

_TENSORS = 8
_ELEMENTS = 128  # of each sampled tensor


class WeightSampler:
    """Reads the first elements of a few parameters, or of their gradients.

    The samples stay on the device, so reading them does not wait for the device.
    """

    def __init__(self, parameters: Sequence[torch.Tensor]) -> None:
        self._all_parameters = parameters
        self._parameters = parameters[:: -math.ceil(len(parameters) / _TENSORS)]

    def weights(self) -> torch.Tensor:
        return _join(map(_first_elements, self._parameters))

    def summary(self) -> torch.Tensor:
        """Return the first elements and the norm of every parameter. Reads the whole model."""
        parts = [self.weights()]
        for parameter in self._all_parameters:
            weights = _shards.local(parameter).detach()
            if not weights.is_meta:
                dtype = torch.promote_types(weights.dtype, torch.float32)
                norm = torch.linalg.vector_norm(weights, dtype=dtype)
                parts += [_first_elements(weights), norm.reshape(1)]
        return _join(parts).nan_to_num()

    def gradients(self) -> torch.Tensor:
        return _join(
            torch.zeros_like(_first_elements(parameter))
            if parameter.grad is None or parameter.grad.is_sparse
            else _first_elements(parameter.grad)
            for parameter in self._parameters
        )


def _first_elements(tensor: torch.Tensor) -> torch.Tensor:
    return _shards.local(tensor).detach().reshape(-1)[:_ELEMENTS]


def _join(tensors: Iterable[torch.Tensor]) -> torch.Tensor:
    first, *rest = tensors
    with computing(first.device):
        return torch.cat([first, *(tensor.to(first.device) for tensor in rest)])
