"""Compares tensors without sending them."""

import torch

_CHUNK_BYTES = 1 << 25


def checksum(tensor: torch.Tensor) -> list[int]:
    """Return two hashes of the tensor's bytes. Each has 24 bits, so that float32 represents it exactly."""
    total = 0
    for chunk in tensor.detach().contiguous().reshape(-1).view(torch.uint8).split(_CHUNK_BYTES):
        words = torch.nn.functional.pad(chunk, (0, -len(chunk) % 8)).view(torch.int64)  # the copy is aligned
        weights = torch.arange(1, 2 * len(words) + 1, 2, device=words.device)  # odd, so that the products lose no bits
        total = (31 * total + int((words * weights).sum())) % (1 << 64)
    total = total * 0x9E3779B97F4A7C15 % (1 << 64)
    return [total >> 40, total >> 16 & 0xffffff]


def saved_buffers(model: torch.nn.Module) -> dict[str, torch.Tensor]:
    """Return the persistent buffers, except running means and variances, which the library averages."""
    return {f"{prefix}.{name}".lstrip("."): buffer for prefix, module in model.named_modules()
            for name, buffer in module.named_buffers(recurse=False)
            if name not in ("running_mean", "running_var", *module._non_persistent_buffers_set)}
