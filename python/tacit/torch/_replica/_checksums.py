"""Compares tensors without sending them."""

import ctypes

import torch

from ..._ffi._native import library

_PIECE = 1 << 22  # elements per temporary on a device


def checksum(tensor: torch.Tensor) -> int:
    """Return a 64-bit hash of the tensor's bytes."""
    data = tensor.detach().contiguous().reshape(-1).view(torch.uint8)
    if len(data) % 4 or data.storage_offset() % 4:
        data = torch.nn.functional.pad(data, (0, -len(data) % 4))  # the copy is aligned
    return int(model_checksum(0, data.view(torch.float32))) % 2**64 if len(data) else 0


def model_checksum(first: int, values: torch.Tensor) -> torch.Tensor:
    """Return `tacit_checksum` of contiguous elements of a model, as a signed number."""
    if values.is_cpu and type(values) is torch.Tensor:
        unsigned = library.tacit_checksum(first, len(values), values.data_ptr())
        return torch.tensor(ctypes.c_int64(unsigned).value, device="cpu")
    total = values.new_zeros((), dtype=torch.int64)
    for words in values.view(torch.int32).split(_PIECE):
        odd = torch.arange(2 * first + 1, 2 * (first + len(words)) + 1, 2, device=values.device)
        total += odd.mul_(words).sum()
        first += len(words)
    return total
