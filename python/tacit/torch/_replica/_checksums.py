"""Compares tensors without sending them."""

import ctypes

import torch

from ..._ffi._native import library
from ._flat import PIECE, part, pieces

_HOST_PIECE = 1 << 15  # elements, so that the temporaries stay in the CPU's cache


def checksum(tensor: torch.Tensor) -> int:
    """Return a 64-bit hash of the tensor's bytes."""
    data = tensor.detach().contiguous().reshape(-1).view(torch.uint8)
    if len(data) % 8 or data.storage_offset() % 8:
        data = torch.nn.functional.pad(data, (0, -len(data) % 8))  # the copy is aligned
    words = data.view(torch.int64) if len(data) else data
    return int(_weighted_sum(range(len(words)), words)) % (1 << 64)


def model_checksum(span: range, values: torch.Tensor) -> torch.Tensor:
    """Return `tacit_checksum` of the contiguous elements `span` of a model, on their device."""
    if values.is_cpu:
        unsigned = library.tacit_checksum(span.start, len(span), values.data_ptr())
        return torch.tensor(ctypes.c_int64(unsigned).value, device="cpu")
    return _weighted_sum(span, values.view(torch.int32))


def _weighted_sum(span: range, words: torch.Tensor) -> torch.Tensor:
    """The weights are odd, so that the products lose no bits."""
    total = torch.zeros((), dtype=torch.int64, device=words.device)
    for piece in pieces(span, _HOST_PIECE if words.is_cpu else PIECE):
        weights = torch.arange(2 * piece.start + 1, 2 * piece.stop + 1, 2, device=words.device)
        total += weights.mul_(part(words, span, piece)).sum()
    return total
