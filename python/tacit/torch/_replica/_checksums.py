"""Compares tensors without sending them."""

import torch

from ._flat import PIECE, part, pieces

_CHUNK_BYTES = 1 << 25
_HOST_PIECE = 1 << 15  # elements, so that the temporaries stay in the CPU's cache


def checksum(tensor: torch.Tensor) -> int:
    """Return a 64-bit hash of the tensor's bytes."""
    total = 0
    for chunk in tensor.detach().contiguous().reshape(-1).view(torch.uint8).split(_CHUNK_BYTES):
        # The copy is aligned.
        words = torch.nn.functional.pad(chunk, (0, -len(chunk) % 8)).view(torch.int64)
        # The weights are odd, so that the products lose no bits.
        weights = torch.arange(1, 2 * len(words) + 1, 2, device=words.device)
        total = (31 * total + int((words * weights).sum())) % (1 << 64)
    return total


def model_checksum(span: range, values: torch.Tensor) -> torch.Tensor:
    """Return `tacit_storage.checksum` of the elements `span` of a model, on their device."""
    total = torch.zeros(1, dtype=torch.int64, device=values.device)
    for piece in pieces(span, _HOST_PIECE if values.is_cpu else PIECE):
        weights = torch.arange(2 * piece.start + 1, 2 * piece.stop + 1, 2, device=values.device)
        total += weights.mul_(part(values, span, piece).view(torch.int32)).sum()
    return total
