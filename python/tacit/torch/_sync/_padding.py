"""Keeps tiny tensors apart in the vector that `auto` compresses."""

import itertools

import torch

from .._device._terms import GROUPS, MAX_BLOCK_SIZE
from .._replica import _shards
from .._replica._replica import Tensors

_MAX_TINY_SIZE = 32
_MAX_FRACTION = 0.01  # of the model that all gaps add


class Padding:
    """Gaps of zeros on both sides of each tiny tensor.

    They give the tensor a block of the codec to itself if the model is large.

    Learned scalars and gates affect a whole layer, and often have their own learning rates. The
    elements of a block share one scale, so next to a matrix they would move in steps of its size,
    which may be a hundred times too long or too short.
    """

    def __init__(self, parameters: Tensors) -> None:
        sizes = {name: parameter.numel() for name, parameter in parameters.items()}
        before_gap = [
            one
            for one, other in itertools.pairwise(sizes)
            if min(sizes[one], sizes[other]) <= _MAX_TINY_SIZE
        ]
        size = min(
            MAX_BLOCK_SIZE, int(_MAX_FRACTION * sum(sizes.values()) / max(1, len(before_gap)))
        )
        self._gaps = {
            name: torch.zeros(
                size, dtype=torch.float32, device=_shards.local(parameters[name]).device
            )
            for name in before_gap
            if size >= 4 * GROUPS
        }

    def insert(self, tensors: Tensors) -> Tensors:
        """Return the parameters or their master weights, with the gaps between them."""
        padded = {}
        for name, tensor in tensors.items():
            padded[name] = tensor
            if name in self._gaps:
                padded[f"{name}.padding"] = self._gaps[name]
        return padded
