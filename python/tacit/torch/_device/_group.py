"""Lets a session communicate over torch.distributed."""

from __future__ import annotations

import contextlib
import ctypes
import datetime
import queue
import socket
import threading
import weakref
from typing import Any, cast

import torch
import torch.distributed as dist

from ..._ffi import _callbacks
from ..._ffi._native import Status, check, library
from ..._session import Session
from ._staging import host_bytes

IDLE_TIMEOUT = datetime.timedelta(days=20)  # Gloo counts milliseconds in 32 bits
# Some builds of PyTorch lack libuv. Since 2.16, TCPStore has no other backend.
STORE_OPTIONS = {"use_libuv": False} if torch.__version__ < "2.16.dev0" else {}
_UNUSED_TAGS = range(1 << 20, (1 << 20) + 8)


def close_gloo_connections(group: dist.ProcessGroup) -> None:
    """Gloo ignores abort(), but closes all connections when a receive times out.

    The tag selects the network interface.
    """
    for peer in set(range(group.size())) - {group.rank()}:
        for tag in _UNUSED_TAGS:
            with contextlib.suppress(RuntimeError):
                group.recv([torch.empty(1, device="cpu")], peer, tag).wait(
                    datetime.timedelta(milliseconds=1)
                )


def destroy(group: dist.ProcessGroup | None) -> None:
    """Let a group free its threads and sockets, unless the script has done so."""
    if group in dist.distributed_c10d._world.pg_map:
        dist.destroy_process_group(group)


def connect(session: Session) -> None:
    """Give a session a new Gloo group of all ranks, because its messages are in host memory.

    Collective.
    """
    network = _callbacks.Network(_Network(), rank=dist.get_rank(), size=dist.get_world_size())
    session._callbacks.append(network)
    check(library.tacit_set_network(session._handle, ctypes.byref(network)))


class _Network:
    """Implements `tacit_network`."""

    def __init__(self) -> None:
        self._group: Any = dist.new_group(backend="gloo", timeout=IDLE_TIMEOUT)
        weakref.finalize(self, destroy, self._group).atexit = False
        peers = set(range(self._group.size())) - {self._group.rank()}
        self._sends = {peer: _Waiter() for peer in peers}
        self._receives = {peer: _Waiter() for peer in peers}

    def send(self, peer: int, address: int, size: int) -> Status:
        return self._sends[peer].transfer(self._group.send, peer, host_bytes(address, size))

    def receive(self, peer: int, address: int, size: int) -> Status:
        return self._receives[peer].transfer(self._group.recv, peer, host_bytes(address, size))

    def abort(self) -> None:
        close_gloo_connections(self._group)
        for waiter in (*self._sends.values(), *self._receives.values()):
            waiter.abandon()


class _Waiter:
    """Waits for one transfer at a time, on a thread that can be abandoned.

    Gloo never ends a transfer that is under way when its connection fails.
    """

    def __init__(self) -> None:
        self._works: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self._results: queue.SimpleQueue[Status] = queue.SimpleQueue()
        queues = self._works, self._results
        threading.Thread(target=_wait_for_each, args=queues, name="tacit", daemon=True).start()
        weakref.finalize(self, self._works.put, None).atexit = False

    def transfer(self, operation: Any, peer: int, data: torch.Tensor) -> Status:
        try:
            work = operation([data], peer, 0)
        except RuntimeError:
            return Status.PEER_LOST
        self._works.put(work)
        return self._results.get()

    def abandon(self) -> None:
        """End the current transfer, whose connection must be closed. Thread-safe."""
        self._results.put(Status.PEER_LOST)


def _wait_for_each(works: queue.SimpleQueue[Any], results: queue.SimpleQueue[Status]) -> None:
    for work in iter(works.get, None):
        try:
            work.wait()
            status = Status.OK
        except RuntimeError:
            status = Status.PEER_LOST
        del work  # it would keep the group's sockets open
        results.put(status)


def serve_store(port: int = 0) -> Any:
    """Return a new TCPStore that listens only on loopback, unlike PyTorch's own."""
    listener = socket.create_server(("127.0.0.1", port))
    return cast(Any, dist).TCPStore(
        *listener.getsockname(),
        is_master=True,
        wait_for_workers=False,
        multi_tenant=True,  # PyTorch then reuses it for the same port
        master_listen_fd=listener.detach(),
        **STORE_OPTIONS,
    )
