"""Implements the device and network callbacks with PyTorch, so that buffers stay on their device and use a process group."""

from __future__ import annotations

import bisect
import contextlib
import ctypes
import datetime
import functools
import math
import os
import re
import time
import weakref
from collections.abc import Iterator
from typing import TYPE_CHECKING

import torch
import torch.distributed as dist

from ..._errors import Error, PeerLostError, TimeoutError
from ..._ffi import _native
from ..._ffi._callbacks import BackgroundCall, Buffer, HelperThreads, Message, SparseChunks, Term
from ..._session import Session
from . import _sparse, _staging

if TYPE_CHECKING:
    from ctypes import _Pointer as Pointer

_DTYPES = {_native.FLOAT16: torch.float16, _native.BFLOAT16: torch.bfloat16}
CHUNK = 1 << 22  # elements per temporary
_DRAIN_TIMEOUT_S, _POLL_INTERVAL_S = 2, 2e-4
_PEERS_PER_BATCH = 32  # NCCL can hang on a batch with hundreds of peers
_UNUSED_TAGS = range(1 << 20, (1 << 20) + 8)


def host_bytes(address: int, size: int) -> torch.Tensor:
    """Return a view of host memory."""
    return torch.frombuffer((ctypes.c_char * size).from_address(address), dtype=torch.uint8)


def host_tensor(buffer: Buffer) -> torch.Tensor:
    """Return a view of a buffer in host memory."""
    return host_bytes(buffer.data, 4 * buffer.size).view(torch.float32)


class Host:
    """Gives a network access to buffers in host memory. `device` is that of the model."""

    def __init__(self, device: torch.device) -> None:
        self.device = device

    tensor = staticmethod(host_tensor)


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

    def tensor(self, buffer: Buffer) -> torch.Tensor:
        address = buffer.data or 0
        start = self._starts[bisect.bisect_right(self._starts, address) - 1]
        if start not in self._allocations:
            self._allocations[start] = torch.zeros(self._sizes[start], dtype=torch.float32, device=self.device)
        offset = (address - start) // 4
        return self._allocations[start][offset:offset + buffer.size]

    def address_of(self, first: torch.Tensor, size: int) -> int | None:
        """Return the address of the allocation of `size` bytes that begins with a tensor, if there is one."""
        return next((start for start, own in self._allocations.items()
                     if (own.device, own.data_ptr(), own.nbytes) == (first.device, first.data_ptr(), size)), None)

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

    def copy_to_host(self, buffer: Pointer[Buffer], address: int) -> None:
        if buffer[0].size:
            _staging.copy([host_tensor(Buffer(address, buffer[0].size))], [self.tensor(buffer[0])])

    def copy_from_host(self, address: int, buffer: Pointer[Buffer]) -> None:
        if buffer[0].size:
            _staging.copy([self.tensor(buffer[0])], [host_tensor(Buffer(address, buffer[0].size))])

    def combine(self, out: Pointer[Buffer], terms: Pointer[Term], count: int) -> None:
        for first in range(0, out[0].size, CHUNK):
            buffers = [out[0], *(terms[k].buffer for k in range(count))]
            parts = {b.data: self.tensor(Buffer(b.data + 4 * first, min(CHUNK, b.size - first))) for b in buffers}
            _combine(parts[out[0].data], [(terms[k].weight, parts[terms[k].buffer.data]) for k in range(count)])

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
        chunks = zip(self.tensor(first[0]).split(CHUNK), self.tensor(second[0]).split(CHUNK))
        result[0] = float(functools.reduce(torch.add, ((a - b).double().square_().sum() for a, b in chunks)))

    def dot(self, first: Pointer[Buffer], second: Pointer[Buffer], result: Pointer[ctypes.c_double]) -> None:
        chunks = zip(self.tensor(first[0]).split(CHUNK), self.tensor(second[0]).split(CHUNK))
        result[0] = float(functools.reduce(torch.add, (a.double().mul_(b).sum() for a, b in chunks)))

    def encode_sparse(self, chunks: Pointer[SparseChunks], values: Pointer[Buffer]) -> None:
        layout, message = sparse_message(chunks[0])
        _staging.copy([message.view(-1)], [_sparse.encode(self.tensor(values[0]).view(len(message), -1), layout).view(-1)])

    def decode_sparse(self, chunks: Pointer[SparseChunks], weight: float, total: Pointer[Buffer]) -> None:
        layout, message = sparse_message(chunks[0])
        uploaded = torch.empty_like(message, device=self.device)
        _staging.copy([uploaded.view(-1)], [message.view(-1)])
        _sparse.decode(uploaded, layout, weight, self.tensor(total[0]).view(len(message), -1))


def _combine(target: torch.Tensor, terms: list[tuple[float, torch.Tensor]]) -> None:
    """Add the terms in order, without fused operations. Addition commutes, so a sum may overwrite either operand."""
    total, total_writable = None, False
    for weight, part in terms:
        writable = part is target
        if weight != 1:
            part, writable = part.mul_(weight) if writable else part * weight, True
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


def sparse_message(chunks: SparseChunks) -> tuple[_sparse.Format, torch.Tensor]:
    """Return the layout of the chunks, and their bytes in host memory with one row each."""
    layout = _sparse.Format(chunks.size, chunks.entries, chunks.fallback_entries, chunks.levels, chunks.bits, chunks.chunk_bytes)
    return layout, host_bytes(chunks.data, chunks.count * chunks.chunk_bytes).view(chunks.count, -1)


_idle_groups: weakref.WeakKeyDictionary[dist.ProcessGroup, list[dist.ProcessGroup]] = weakref.WeakKeyDictionary()


def default_group(session: Session) -> dist.ProcessGroup | None:
    """Return a group of all the script's ranks if they are those of the job, and None otherwise. Collective.

    It is separate from the script's own group, whose collectives would otherwise queue behind an overlapped round.
    """
    if not dist.is_available() or not dist.is_initialized() or int(os.environ.get("TACIT_MIN_RANKS") or 0) > 0:
        return None
    if dist.get_world_size() == 1 or session.size not in (1, dist.get_world_size()):
        return None
    Session._end_abandoned()  # other ranks may still need them before they can get here
    world = dist.distributed_c10d._get_default_group()
    idle = _idle_groups.setdefault(world, [])
    timeout = world._get_backend(world._device_types[0]).options._timeout
    return idle.pop() if idle else dist.new_group(timeout=timeout)


def _transfer_device(group: dist.ProcessGroup, preferred: torch.device) -> torch.device:
    """Return the device of all messages. A group with a backend per device would not keep them in order otherwise."""
    if dist.get_backend(group) == "gloo":
        return torch.device("cpu")
    types = [device.type for device in group._device_types]
    if preferred.type in types or "cuda" not in types:
        return preferred
    return torch.device("cuda", torch.cuda.current_device())


def close_gloo_connections(group: dist.ProcessGroup) -> None:
    """Gloo ignores abort(), but closes all connections when a receive times out. The tag selects the network interface."""
    for peer in set(range(group.size())) - {group.rank()}:
        for tag in _UNUSED_TAGS:
            with contextlib.suppress(RuntimeError):
                group.recv([torch.empty(1, device="cpu")], peer, tag).wait(datetime.timedelta(milliseconds=1))


_session_counts: weakref.WeakKeyDictionary[dist.ProcessGroup, int] = weakref.WeakKeyDictionary()


class Network:
    """Implements `tacit_network` over a process group. Rounded buffers are sent as float16 or bfloat16.

    Helper threads wait for the transfers, so that their times are known and signals can interrupt the training thread.
    """

    def __init__(self, group: dist.ProcessGroup, device: Device | Host, *, deterministic: bool = True,
                 owns_group: bool = False) -> None:
        self._owns_group = owns_group
        self.all_reduce = None if deterministic else self._all_reduce
        self._group, self._device, self._rank = group, device, dist.get_rank(group)
        self._ranks = [dist.get_global_rank(group, k) if group is not dist.group.WORLD else k
                       for k in range(dist.get_world_size(group))]
        self._staging = _transfer_device(group, device.device)
        gpu = next((place for place in (self._staging, device.device) if place.type == "cuda"), None)
        self._side_stream = torch.cuda.Stream(gpu) if gpu else None  # copies received data without blocking the training stream
        self._threads = HelperThreads()
        self._transfers: dict[int, BackgroundCall] = {}  # the last one of each id

    def is_connected(self) -> bool:
        """Return False after `destroy_process_group`."""
        return self._group in dist.distributed_c10d._world.pg_map

    def post(self, tag: int, sends: Pointer[Message], send_count: int, receives: Pointer[Message], receive_count: int) -> None:
        size = len(self._ranks)
        operations, copies = [], []  # the distance from sender to receiver puts both ends of a message in the same batch
        with self._communicating():
            # Gloo's peer sends only after it learns of the receive, and that notice must not queue behind this rank's data.
            for message in receives[:receive_count]:
                staged, destination = self._tensors(message)
                operation = dist.P2POp(dist.irecv, staged, self._ranks[message.peer], self._group, tag)
                operations.append(((self._rank - message.peer) % size, operation))
                if staged is not destination:
                    copies.append((staged, destination))
            for message in sends[:send_count]:
                operation = dist.P2POp(dist.isend, self._staged_copy(message)[0], self._ranks[message.peer], self._group, tag)
                operations.append(((message.peer - self._rank) % size, operation))
            requests = []
            for first in range(0, size, _PEERS_PER_BATCH):
                if batch := [operation for distance, operation in operations if first <= distance < first + _PEERS_PER_BATCH]:
                    requests += dist.batch_isend_irecv(batch)
        self._complete_in_background(tag, requests, copies, operations)

    def wait(self, tag: int) -> None:
        with self._communicating():
            self._transfers[tag].result()

    def poll(self, tag: int, seconds: Pointer[ctypes.c_double]) -> None:
        transfer = self._transfers[tag]
        seconds[0] = time.monotonic() - transfer.finished_s if transfer.done.is_set() else -1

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
        with contextlib.suppress(RuntimeError):  # the group may have been destroyed
            close_gloo_connections(self._group) if self._staging.type == "cpu" else self._group.abort()

    def on_end(self) -> None:
        """Let a later session use a group from `default_group`."""
        if self._owns_group:
            _idle_groups.setdefault(dist.distributed_c10d._get_default_group(), []).append(self._group)

    def on_failure(self, reason: str) -> None:
        """Make the other ranks fail too, unless that would break a group that belongs to the script."""
        if self._owns_group and self.is_connected():
            self.store(b"abort", f"rank {self._rank} failed: {reason}".encode())
            with contextlib.suppress(RuntimeError):
                self._store.check(["abort"])  # returns once the store has the reason
            self.abort()

    def drain(self) -> bool:
        """End all transfers, and return whether that has succeeded."""
        if self._is_idle():
            return True
        self.abort()
        return self._is_idle()

    def _is_idle(self) -> bool:
        return all(transfer.done.wait(_DRAIN_TIMEOUT_S) for transfer in self._transfers.values())

    def _all_reduce(self, tag: int, buffer: Pointer[Buffer], dtype: int) -> None:
        with self._communicating():
            staged, destination = self._staged_copy(Message(0, dtype, buffer[0]))
            request = dist.all_reduce(staged, group=self._group, async_op=True)
        self._complete_in_background(tag, [request], [] if staged is destination else [(staged, destination)], staged)

    def _complete_in_background(self, tag: int, requests: list[dist.Work], copies: list[tuple[torch.Tensor, torch.Tensor]],
                                _kept_alive: object) -> None:
        """Wait for the requests, and then copy each staged tensor to its destination."""
        stream = self._side_stream
        earlier_work = None if stream is None else torch.cuda.current_stream(stream.device).record_event()

        def complete(_kept_alive: object = _kept_alive) -> None:
            if stream is not None and earlier_work is not None:
                torch.cuda.set_device(stream.device)
                torch.cuda.set_stream(stream)
                stream.wait_event(earlier_work)
            for request in requests:
                # NCCL's wait() does not block. It would stall the stream, which PyTorch may also have given to others.
                while self._staging.type == "cuda" and not request.is_completed():
                    time.sleep(_POLL_INTERVAL_S)
                request.wait()
            for staged, destination in copies:
                _staging.copy([destination], [staged])
            if stream is not None:
                stream.synchronize()

        self._transfers[tag] = self._threads.submit(complete)

    @functools.cached_property
    def _store(self) -> torch._C._distributed_c10d.Store:
        """The group's store, under a prefix for this session. All ranks open their sessions in the same order."""
        number = _session_counts[self._group] = _session_counts.get(self._group, 0) + 1
        store = dist.distributed_c10d._get_process_group_store(self._group)
        return torch._C._distributed_c10d.PrefixStore(f"tacit/{number}", store)

    def _tensors(self, message: Message) -> tuple[torch.Tensor, torch.Tensor]:
        """Return a tensor to transfer and the message's own. The first is uninitialized, unless they are the same object."""
        tensor = self._device.tensor(message.buffer) if message.buffer.size else host_bytes(message.data, message.size)
        dtype = _DTYPES.get(message.dtype, tensor.dtype)
        is_ready = (tensor.device, tensor.dtype) == (self._staging, dtype)
        return tensor if is_ready else torch.empty_like(tensor, device=self._staging, dtype=dtype), tensor

    def _staged_copy(self, message: Message) -> tuple[torch.Tensor, torch.Tensor]:
        """Like `_tensors`, but also copy the message's values to the tensor to transfer."""
        staged, tensor = self._tensors(message)
        if staged is not tensor:
            _staging.copy([staged], [tensor])
        return staged, tensor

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
