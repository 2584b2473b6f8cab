"""Lets a session communicate over torch.distributed."""

from __future__ import annotations

import contextlib
import ctypes
import datetime
import socket
import weakref
from typing import Any, cast

import torch
import torch.distributed as dist

from ..._ffi import _callbacks
from ..._ffi._native import Status, check, library
from ..._session import Session
from ._staging import host_bytes

IDLE_TIMEOUT = datetime.timedelta(days=20)  # Gloo counts milliseconds in 32 bits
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

    def send(self, peer: int, address: int, size: int) -> Status:
        return _transfer(self._group.send, peer, host_bytes(address, size))

    def receive(self, peer: int, address: int, size: int) -> Status:
        return _transfer(self._group.recv, peer, host_bytes(address, size))

    def abort(self) -> None:
        close_gloo_connections(self._group)


def _transfer(operation: Any, peer: int, data: torch.Tensor) -> Status:
    try:
        operation([data], peer, 0).wait()
        return Status.OK
    except RuntimeError:
        return Status.PEER_LOST


def serve_store(port: int = 0) -> Any:
    """Return a new TCPStore that listens only on loopback, unlike PyTorch's own."""
    listener = socket.create_server(("127.0.0.1", port))
    return cast(Any, dist).TCPStore(
        *listener.getsockname(),
        is_master=True,
        wait_for_workers=False,
        multi_tenant=True,  # PyTorch then reuses it for the same port
        master_listen_fd=listener.detach(),
        use_libuv=False,  # some builds of PyTorch lack it
    )
