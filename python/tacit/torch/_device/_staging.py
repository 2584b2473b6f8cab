"""Copies between a GPU and the library's host memory, which is pageable, through pinned buffers."""

import collections
import ctypes
import functools
import mmap
import threading
import weakref
from typing import Any

import torch

from ..._errors import ConfigError
from ..._ffi._callbacks import Buffer
from . import _streams

_BUFFER_BYTES = 1 << 27  # a download waits for the GPU once per buffer
_BUFFERS = 2  # the GPU transfers one while the host copies the other
_ALIGNMENT = 256


def host_bytes(address: int, size: int) -> torch.Tensor:
    return torch.frombuffer(ctypes.memoryview_at(address, size), dtype=torch.uint8)


def host_tensor(buffer: Buffer) -> torch.Tensor:
    return host_bytes(buffer.data, 4 * buffer.size).view(torch.float32)


def reserve(device: torch.device) -> None:
    """Allocate a device's pinned buffers, which last as long as the process.

    Pinning may wait for the device, so it could deadlock with a collective if a round did it.
    """
    if _streams.has_streams(device):
        _ring_of(device)


@torch.no_grad()
def copy(target: torch.Tensor, source: torch.Tensor) -> None:
    """Copy a flat tensor on the current stream. On return, host memory is no longer in use."""
    if source.is_cpu and _streams.has_streams(target.device):
        _ring_of(target.device).upload(target, source)
    elif target.is_cpu and _streams.has_streams(source.device):
        _ring_of(source.device).download(target, source)
    else:
        target.copy_(source)


def mapped_zeros(size: int, device: torch.device) -> torch.Tensor:
    """Return a CUDA tensor of bytes that are in pinned host memory.

    PyTorch's own pinned allocations are rounded up to a power of two.
    """
    memory = _MappedMemory(max(1, size), device)
    return torch.as_tensor(memory, device=device)[:size]


class _MappedMemory:
    """Lives as long as the tensors that refer to it."""

    def __init__(self, size: int, device: torch.device) -> None:
        portable_and_mapped = 3
        pages = torch.frombuffer(mmap.mmap(-1, size, mmap.MAP_PRIVATE), dtype=torch.uint8)
        runtime: Any = torch.cuda.cudart()
        with torch.cuda.device(device):
            if int(runtime.cudaHostRegister(pages.data_ptr(), size, portable_and_mapped)):
                raise ConfigError(
                    f"cannot pin {size / 1e9:.2g} GB of host memory for the state of `auto`. Free "
                    f"that much memory on the host or on {device}"
                )

        def release() -> None:
            torch.cuda.synchronize(device)
            runtime.cudaHostUnregister(pages.data_ptr())

        weakref.finalize(self, release).atexit = False
        self.__cuda_array_interface__ = {
            "version": 2,
            "shape": (size,),
            "typestr": "|u1",
            "data": (pages.data_ptr(), False),
        }


class HostBuffer:
    """Memory for one transfer to or from a device at a time. The caller waits for the device."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._is_pinned = _streams.has_streams(device)
        self._memory = torch.empty(0, dtype=torch.uint8, device="cpu")

    def take(self, size: int) -> torch.Tensor:
        if size > len(self._memory):
            capacity = 1 << (size - 1).bit_length() if self._is_pinned else size
            self._memory = torch.empty(
                capacity, dtype=torch.uint8, device="cpu", pin_memory=self._is_pinned
            )
        return self._memory[:size]

    def upload(self, taken: torch.Tensor) -> torch.Tensor:
        """Begin to copy the result of `take` to the device."""
        return taken.to(self._device, non_blocking=self._is_pinned)

    def download(self, *tensors: torch.Tensor) -> list[torch.Tensor]:
        """Begin to copy flat tensors to the host. Those with larger elements must come first."""
        if not self._is_pinned:
            return [tensor.cpu() for tensor in tensors]
        sizes = [tensor.nbytes for tensor in tensors]
        parts = self.take(sum(sizes)).split_with_sizes(sizes)
        return [
            part.view(tensor.dtype).copy_(tensor, non_blocking=True)
            for part, tensor in zip(parts, tensors)
        ]


class _PinnedBuffer:
    """Holds consecutive transfers, so that small uploads do not wait for each other."""

    def __init__(self) -> None:
        with torch.inference_mode(False):
            self._memory = torch.empty(
                _BUFFER_BYTES, dtype=torch.uint8, device="cpu", pin_memory=True
            )
        self._used = 0
        self._events: dict[object, Any] = {}  # the end of the last transfer, by stream

    def fits(self, tensor: torch.Tensor) -> bool:
        return self._used + tensor.nbytes <= len(self._memory)

    def take(self, like: torch.Tensor) -> torch.Tensor:
        taken = self._memory[self._used : self._used + like.nbytes]
        self._used += like.nbytes + -like.nbytes % _ALIGNMENT
        return taken.view(like.dtype)

    def record(self, device: torch.device) -> Any:
        """Return an event that follows the transfer which was just started."""
        stream = _streams.current_stream(device)
        self._events[stream] = stream.record_event()
        return self._events[stream]

    def clear(self) -> None:
        """Wait for all transfers, and make their memory available again."""
        for event in self._events.values():
            event.synchronize()
        self._events.clear()
        self._used = 0


class _Ring:
    """The pinned buffers of one device, which are filled in turn. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._buffers = collections.deque(_PinnedBuffer() for _ in range(_BUFFERS))

    def upload(self, target: torch.Tensor, source: torch.Tensor) -> None:
        with self._lock:
            for piece in _split(source):
                buffer = self._buffer_for(source[piece])
                staged = buffer.take(source[piece]).copy_(source[piece])
                target[piece].copy_(staged, non_blocking=True)
                buffer.record(target.device)

    def download(self, target: torch.Tensor, source: torch.Tensor) -> None:
        in_flight: collections.deque[tuple[Any, slice, torch.Tensor]] = collections.deque()

        def complete_oldest() -> None:
            event, piece, staged = in_flight.popleft()
            event.synchronize()
            target[piece].copy_(staged)

        with self._lock:
            for piece in _split(target):
                buffer = self._buffer_for(target[piece])
                staged = buffer.take(target[piece]).copy_(source[piece], non_blocking=True)
                in_flight.append((buffer.record(source.device), piece, staged))
                if len(in_flight) == _BUFFERS:  # the next piece may need the oldest one's buffer
                    complete_oldest()
            while in_flight:
                complete_oldest()

    def _buffer_for(self, tensor: torch.Tensor) -> _PinnedBuffer:
        if not self._buffers[0].fits(tensor):
            self._buffers.rotate()
            self._buffers[0].clear()
        return self._buffers[0]


@functools.cache
def _ring_of(device: torch.device) -> _Ring:
    return _Ring()


def _split(tensor: torch.Tensor) -> list[slice]:
    size = _BUFFER_BYTES // tensor.element_size()
    return [slice(first, first + size) for first in range(0, len(tensor), size)]
