"""Compares tensors without sending them."""

import ctypes
import itertools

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


def add_model_checksums(
    sums: torch.Tensor, starts: range, span: range, values: torch.Tensor
) -> None:
    """Add `tacit_checksum` of a model's elements to the sums of the chunks that contain them.

    The number of device operations does not depend on the number of chunks.

    Args:
        sums: One integer for each chunk, on the device of `values`.
        starts: The first element of each chunk.
        span: The elements to add.
        values: Their contiguous values.
    """
    checksums_of = _host_checksums if values.is_cpu else _device_checksums
    for piece in pieces(span, _DEVICE_PIECE):
        first = (piece.start - starts.start) // starts.step
        cuts = range(starts[first] + starts.step, piece.stop, starts.step)
        sums[first : first + len(cuts) + 1].add_(
            checksums_of(piece, part(values, span, piece), cuts)
        )


def _host_checksums(span: range, values: torch.Tensor, cuts: range) -> torch.Tensor:
    unsigned = [
        library.tacit_checksum(start, stop - start, values[start - span.start :].data_ptr())
        for start, stop in itertools.pairwise([span.start, *cuts, span.stop])
    ]
    return torch.tensor([ctypes.c_int64(one).value for one in unsigned], device="cpu")


def _device_checksums(span: range, values: torch.Tensor, cuts: range) -> torch.Tensor:
    totals = _weighted(span, values.view(torch.int32)).cumsum_(0)
    before_cuts = totals[cuts.start - span.start - 1 : -1 : cuts.step]
    return torch.cat([totals.new_zeros(1), before_cuts, totals[-1:]]).diff()


def _weighted(span: range, words: torch.Tensor) -> torch.Tensor:
    """The weights are odd, so that the products lose no bits."""
    return torch.arange(2 * span.start + 1, 2 * span.stop + 1, 2, device=words.device).mul_(words)
