"""Compares tensors without sending them."""

import torch

_CHUNK_BYTES = 1 << 25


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
