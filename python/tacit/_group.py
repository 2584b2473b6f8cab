"""Implements the device and network callbacks with PyTorch, so that buffers stay on their device and use a process group."""

from __future__ import annotations

import bisect
import contextlib
import ctypes
import datetime
import functools
import math
import re
import weakref
from collections.abc import Iterator
from typing import TYPE_CHECKING

import torch
import torch.distributed as dist

from . import _native
from ._callbacks import Buffer, InterruptibleCalls, Message, Term
from ._errors import Error, PeerLostError, TimeoutError

if TYPE_CHECKING:
    from ctypes import _Pointer as Pointer

_DTYPES = {_native.FLOAT16: torch.float16, _native.BFLOAT16: torch.bfloat16}
_CHUNK = 1 << 22  # elements per float64 temporary
_PEERS_PER_BATCH = 32  # NCCL can hang on a batch with hundreds of peers
_UNUSED_TAGS = range(1 << 20, (1 << 20) + 8)


def host_bytes(address: int, size: int) -> torch.Tensor:
    """Return a view of host memory."""
    return torch.frombuffer((ctypes.c_char * size).from_address(address), dtype=torch.uint8)


def host_tensor(buffer: Buffer) -> torch.Tensor:
    """Return a view of a buffer in host memory."""
    return host_bytes(buffer.data, 4 * buffer.size).view(torch.float32)


class Device:
    """Implements `tacit_device`, with the same rounding as the host's kernels.

    Buffers have fake addresses that support offsets but cannot be dereferenced. Memory is allocated on first access.
    """

    def __init__(self, device: torch.device) -> None:
        self.device = device
        self._next_address = 1 << 55  # not a valid address on any processor
        self._starts: list[int] = []
        self._sizes: dict[int, int] = {}
        self._allocations: dict[int, torch.Tensor] = {}
        self._views: dict[tuple[int, int], torch.Tensor] = {}

    def tensor(self, buffer: Buffer) -> torch.Tensor:
        address, size = key = buffer.data or 0, buffer.size
        if key not in self._views:
            start = self._starts[bisect.bisect_right(self._starts, address) - 1]
            if start not in self._allocations:
                self._allocations[start] = torch.zeros(self._sizes[start], dtype=torch.float32, device=self.device)
            offset = (address - start) // 4
            self._views[key] = self._allocations[start][offset:offset + size]
        return self._views[key]

    def allocate(self, size: int) -> int:
        start = self._next_address
        self._sizes[start] = size
        self._starts.append(start)
        self._next_address += (4 * size // 4096 + 2) * 4096
        return start

    def deallocate(self, start: int) -> None:
        self._allocations.pop(start, None)
        del self._sizes[start]
        self._starts.remove(start)
        self._views.clear()

    def copy_to_host(self, buffer: Pointer[Buffer], address: int) -> None:
        if buffer[0].size:
            host_tensor(Buffer(address, buffer[0].size)).copy_(self.tensor(buffer[0]))

    def copy_from_host(self, address: int, buffer: Pointer[Buffer]) -> None:
        if buffer[0].size:
            self.tensor(buffer[0]).copy_(host_tensor(Buffer(address, buffer[0].size)))

    def combine(self, out: Pointer[Buffer], terms: Pointer[Term], count: int) -> None:
        """Add the terms in order, without fused operations. Addition commutes, so a sum may overwrite either operand."""
        target = self.tensor(out[0])
        total, total_writable = None, False
        for term in terms[:count] if count else ():
            part = self.tensor(term.buffer)
            writable = part is target
            if term.weight != 1:
                part, writable = part.mul_(term.weight) if writable else part * term.weight, True
            if total is None:
                total, total_writable = part, writable
            elif total_writable and (total is target or not writable):
                total.add_(part)
            else:
                total, total_writable = part.add_(total) if writable else total + part, True
        if total is None:
            target.zero_()
        elif total is not target:
            target.copy_(total)

    def mean(self, out: Pointer[Buffer], buffers: Pointer[Buffer], count: int) -> None:
        total = self.tensor(buffers[0])
        for k in range(1, count):
            total = total + self.tensor(buffers[k]) if k == 1 else total.add_(self.tensor(buffers[k]))
        # Given a Python number, a GPU would multiply by its reciprocal, which rounds differently.
        divisor = torch.full((), float(count), dtype=torch.float32, device=self.device)
        torch.div(total, divisor, out=self.tensor(out[0]))

    def round(self, buffer: Pointer[Buffer], dtype: int) -> None:
        values = self.tensor(buffer[0])
        clamped = values.clamp(-65504, 65504) if dtype == _native.FLOAT16 else values
        values.copy_(clamped.to(_DTYPES[dtype]))

    def all_finite(self, buffer: Pointer[Buffer], result: Pointer[ctypes.c_int]) -> None:
        largest = torch.linalg.vector_norm(self.tensor(buffer[0]), math.inf) if buffer[0].size else 0
        result[0] = int(math.isfinite(largest))

    def squared_distance(self, first: Pointer[Buffer], second: Pointer[Buffer], result: Pointer[ctypes.c_double]) -> None:
        chunks = zip(self.tensor(first[0]).split(_CHUNK), self.tensor(second[0]).split(_CHUNK))
        result[0] = float(functools.reduce(torch.add, ((a - b).double().square_().sum() for a, b in chunks)))


_session_counts: weakref.WeakKeyDictionary[dist.ProcessGroup, int] = weakref.WeakKeyDictionary()


class Network:
    """Implements `tacit_network` over a process group. Rounded buffers are sent as float16 or bfloat16."""

    def __init__(self, group: dist.ProcessGroup, device: Device) -> None:
        self._group, self._device, self._rank = group, device, dist.get_rank(group)
        self._ranks = [dist.get_global_rank(group, k) if group is not dist.group.WORLD else k
                       for k in range(dist.get_world_size(group))]
        # All messages use one device. A group with a backend per device would not keep them in order otherwise.
        self._staging = torch.device("cpu") if dist.get_backend(group) == "gloo" else device.device
        # By id: the requests, the (staging, destination) pairs to copy, and the operations, which keep their tensors alive.
        self._pending: dict[int, tuple[list[dist.Work], list[tuple[torch.Tensor, torch.Tensor]], object]] = {}
        self._waiter = InterruptibleCalls()

    def is_connected(self) -> bool:
        """Return False after `destroy_process_group`."""
        return self._group in dist.distributed_c10d._world.pg_map

    def post(self, tag: int, sends: Pointer[Message], send_count: int, receives: Pointer[Message], receive_count: int) -> None:
        size = len(self._ranks)
        operations, copies = [], []  # the distance from sender to receiver puts both ends of a message in the same batch
        with self._communicating():
            for message in sends[:send_count]:
                operation = dist.P2POp(dist.isend, self._tensors(message)[0], self._ranks[message.peer], self._group, tag)
                operations.append(((message.peer - self._rank) % size, operation))
            for message in receives[:receive_count]:
                staged, destination = self._tensors(message)
                operation = dist.P2POp(dist.irecv, staged, self._ranks[message.peer], self._group, tag)
                operations.append(((self._rank - message.peer) % size, operation))
                if staged is not destination:
                    copies.append((staged, destination))
            requests = []
            for first in range(0, size, _PEERS_PER_BATCH):
                if batch := [operation for distance, operation in operations if first <= distance < first + _PEERS_PER_BATCH]:
                    requests += dist.batch_isend_irecv(batch)
        self._pending[tag] = requests, copies, operations

    def wait(self, tag: int) -> None:
        requests, copies, _operations = self._pending.pop(tag)
        stream = torch.cuda.current_stream(self._device.device) if self._device.device.type == "cuda" else None

        def complete() -> None:  # with NCCL, it is the copies to the host that block
            with torch.cuda.stream(stream) if stream else contextlib.nullcontext():
                for request in requests:
                    request.wait()
                for staged, destination in copies:
                    if not self._waiter.interrupted:
                        destination.copy_(staged)

        with self._communicating():
            self._waiter.run(complete)

    # The store serves diagnostics only, and its host may already have exited: its errors must not end a run.
    def store(self, key: bytes, value: bytes) -> None:
        with contextlib.suppress(RuntimeError, KeyError):
            self._store.set(key.decode(), value.decode(errors="replace"))

    def lookup(self, key: bytes, value: int, size: int) -> None:
        with contextlib.suppress(RuntimeError, KeyError):
            if self._store.check([key.decode()]):
                found = self._store.get(key.decode())[:size - 1] + b"\0"
                ctypes.memmove(value, found, len(found))

    def abort(self) -> None:
        """Fail all pending messages of the group, which cannot be used afterwards."""
        if self.is_connected():
            self._close_connections()
        if self._waiter.interrupted:  # the library frees the memory that an abandoned wait writes to
            self._waiter.stop(timeout_s=10)

    def _close_connections(self) -> None:
        if self._staging.type != "cpu":
            self._group.abort()
            return
        # Gloo ignores abort(), but closes all connections when a receive times out. The tag selects the network interface.
        peer = self._ranks[(self._rank + 1) % len(self._ranks)]
        for tag in _UNUSED_TAGS if len(self._ranks) > 1 else ():
            with contextlib.suppress(RuntimeError):
                if request := dist.irecv(torch.empty(1), peer, self._group, tag):
                    request.wait(datetime.timedelta(milliseconds=1))

    @functools.cached_property
    def _store(self) -> torch._C._distributed_c10d.Store:
        """The group's store, under a prefix for this session. All ranks open their sessions in the same order."""
        number = _session_counts[self._group] = _session_counts.get(self._group, 0) + 1
        store = dist.distributed_c10d._get_process_group_store(self._group)
        return torch._C._distributed_c10d.PrefixStore(f"tacit/{number}", store)

    def _tensors(self, message: Message) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the tensor to transfer and the message's own, which are the same object if no conversion is needed."""
        tensor = self._device.tensor(message.buffer) if message.buffer.size else host_bytes(message.data, message.size)
        return tensor.to(self._staging, _DTYPES.get(message.dtype, tensor.dtype)), tensor

    @contextlib.contextmanager
    def _communicating(self) -> Iterator[None]:
        """Translate the errors of the process group. Gloo raises plain RuntimeErrors, so only their text identifies them."""
        if not self.is_connected():
            raise Error("the process group has been destroyed; call end() before destroy_process_group()")
        try:
            yield
        except RuntimeError as error:
            if re.search(r"(?i)timed out|timeout", str(error)):
                raise TimeoutError(str(error)) from error
            if re.search(r"(?i)connection|peer|remote process|broken pipe", str(error)):
                raise PeerLostError(str(error)) from error
            raise
