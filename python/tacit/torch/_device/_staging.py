"""Copies between a GPU and the library's host memory, which is pageable, through pinned buffers."""

from __future__ import annotations

import collections
from collections.abc import Sequence

import torch

_PIECE = 1 << 20  # elements per pinned buffer
_IN_FLIGHT = 3  # pieces; the GPU transfers some while the host copies another


def _pinned_like(tensor: torch.Tensor) -> torch.Tensor:
    """Return a buffer from PyTorch's cache of pinned memory, which does not reuse it until its transfers have ended."""
    return torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu", pin_memory=True)


def copy(targets: Sequence[torch.Tensor], sources: Sequence[torch.Tensor]) -> None:
    """Copy flat tensors on the current stream. On return, those in host memory are no longer in use."""
    in_flight: collections.deque[tuple[torch.cuda.Event, torch.Tensor, torch.Tensor]] = collections.deque()

    def complete_oldest() -> None:
        transferred, target, staged = in_flight.popleft()
        transferred.synchronize()
        if not target.is_cuda:
            target.copy_(staged)

    for whole_target, whole_source in zip(targets, sources):
        if whole_source.is_cuda == whole_target.is_cuda:
            whole_target.copy_(whole_source)  # on CUDA, _foreach_copy_ mishandles targets of different dtypes
            continue
        for target, source in zip(whole_target.split(_PIECE), whole_source.split(_PIECE)):
            if source.is_cuda:
                staged = _pinned_like(target).copy_(source, non_blocking=True)
            else:
                staged = _pinned_like(source).copy_(source)
                target.copy_(staged, non_blocking=True)
            stream = torch.cuda.current_stream(source.device if source.is_cuda else target.device)
            in_flight.append((stream.record_event(), target, staged))
            if len(in_flight) == _IN_FLIGHT:
                complete_oldest()
    while not all(target.is_cuda for _, target, _ in in_flight):  # uploads may continue
        complete_oldest()
