"""Copies between a GPU and the library's host memory, which is pageable, through pinned buffers."""

import collections
import ctypes

import torch

from ..._ffi._callbacks import Buffer

_PIECE = 1 << 22  # elements per pinned buffer
# Bytes per pinned buffer of a message. Each piece makes a round wait for the GPU.
_MESSAGE_PIECE = 1 << 27
_IN_FLIGHT = 3  # pieces; the GPU transfers some while the host copies another


def host_memory(address: int, size: int) -> ctypes.Array[ctypes.c_char]:
    return (ctypes.c_char * size).from_address(address)


def host_bytes(address: int, size: int) -> torch.Tensor:
    return torch.frombuffer(host_memory(address, size), dtype=torch.uint8)


def host_tensor(buffer: Buffer) -> torch.Tensor:
    return host_bytes(buffer.data, 4 * buffer.size).view(torch.float32)


def _pinned_like(tensor: torch.Tensor) -> torch.Tensor:
    """Return a buffer from PyTorch's cache of pinned memory.

    The cache does not reuse the buffer until its transfers have ended.
    """
    return torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu", pin_memory=True)


def _split(tensor: torch.Tensor) -> tuple[torch.Tensor, ...]:
    return torch.split(tensor, _MESSAGE_PIECE if tensor.dtype == torch.uint8 else _PIECE)


def copy(whole_target: torch.Tensor, whole_source: torch.Tensor) -> None:
    """Copy a flat tensor on the current stream. On return, host memory is no longer in use."""
    in_flight: collections.deque[tuple[torch.cuda.Event, torch.Tensor, torch.Tensor]] = (
        collections.deque()
    )

    def complete_oldest() -> None:
        transferred, target, staged = in_flight.popleft()
        transferred.synchronize()
        if not target.is_cuda:
            target.copy_(staged)

    if whole_source.is_cuda == whole_target.is_cuda:
        whole_target.copy_(whole_source)
        return
    for target, source in zip(_split(whole_target), _split(whole_source)):
        if source.is_cuda:
            staged = _pinned_like(target).copy_(source, non_blocking=True)
        else:
            staged = _pinned_like(source).copy_(source)
            target.copy_(staged, non_blocking=True)
        stream = torch.cuda.current_stream(source.device if source.is_cuda else target.device)
        in_flight.append((stream.record_event(), target, staged))
        if len(in_flight) == _IN_FLIGHT:
            complete_oldest()
    while in_flight and not whole_target.is_cuda:  # uploads may continue
        complete_oldest()
