"""Compares tensors without sending them."""

import ctypes

import torch

from ..._ffi._native import library
from ._flat import part, pieces

# In elements. On the host, the temporaries stay in the cache.
_HOST_PIECE = 1 << 15
_DEVICE_PIECE = 1 << 22


def checksum(tensor: torch.Tensor) -> int:
    """Return a 64-bit hash of the tensor's bytes."""
    data = tensor.detach().contiguous().reshape(-1).view(torch.uint8)
    if len(data) % 8 or data.storage_offset() % 8:
        data = torch.nn.functional.pad(data, (0, -len(data) % 8))  # the copy is aligned
    words = data.view(torch.int64) if len(data) else data
    span = range(len(words))
    total = torch.zeros((), dtype=torch.int64, device=words.device)
    for piece in pieces(span, _HOST_PIECE if words.is_cpu else _DEVICE_PIECE):
        total += _weighted(piece, part(words, span, piece)).sum()
    return int(total) % (1 << 64)


def add_model_checksum(total: torch.Tensor, span: range, values: torch.Tensor) -> None:
    """Add `tacit_checksum` of a range of a model, with these contiguous values, to an integer."""
    if values.is_cpu:
        unsigned = library.tacit_checksum(span.start, len(span), values.data_ptr())
        total += ctypes.c_int64(unsigned).value
        return
    for piece in pieces(span, _DEVICE_PIECE):
        total += _weighted(piece, part(values, span, piece).view(torch.int32)).sum()


def _weighted(span: range, words: torch.Tensor) -> torch.Tensor:
    """The weights are odd, so that the products lose no bits."""
    return torch.arange(2 * span.start + 1, 2 * span.stop + 1, 2, device=words.device).mul_(words)
