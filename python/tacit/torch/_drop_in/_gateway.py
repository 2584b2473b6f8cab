"""The one port of a node, at which ranks meet."""

import contextlib
import enum
import math
import queue
import socket
import threading
from collections.abc import Callable
from typing import Any, NamedTuple

from ..._errors import ConfigError, Error
from ..._ffi._tunnel import RateLimit, Tunnel
from .._device._group import serve_store
from ._channel import Channel
from ._settings import LOOPBACK, Node

REPLY_S = 150  # longer than an outage that connections survive


class Request(str, enum.Enum):
    """The first message on a connection to a gateway."""

    DESCRIBE = "describe"  # answered with the node's name and settings
    JOIN = "join"  # of a rank, to the first node
    STORE = "store"  # continues as a connection to the job's TCPStore
    MEET = "meet"  # continues as a connection to the client that has sent the same name
    WATCH = "watch"  # never answered by a gateway; see _watch.py


class Applicant(NamedTuple):
    channel: Channel
    address: str
    fields: list[Any]


class Gateway:
    """Serves requests in the background. Local rank 0 of each node has one.

    Attributes:
        port: The node's port. If that is taken on any node but the first, a free one.
        applicants: The ranks that have asked to join.
    """

    def __init__(self, tunnel: Tunnel, node: Node) -> None:
        self._tunnel = tunnel
        self._node = node
        self._store = serve_store() if node.rank == 0 else None
        self._lock = threading.Lock()  # guards `_waiting`
        self._waiting: dict[str, socket.socket] = {}
        self.applicants: queue.SimpleQueue[Applicant] = queue.SimpleQueue()
        address = node.listening_address
        try:
            self.port = tunnel.listen(address, node.port)
        except ConfigError:
            if node.rank == 0:
                raise ConfigError(
                    f"cannot listen on port {node.port}; stop the process that uses it, or choose "
                    "another with --master-port (with torchrun, TACIT_PORT)"
                ) from None
            self.port = tunnel.listen(address, 0)
        in_background(self._accept)

    def connect(self) -> socket.socket:
        """Return a connection from this process, which needs no encryption."""
        client, server = socket.socketpair()
        in_background(self._serve, server, LOOPBACK)
        return client

    def _accept(self) -> None:
        while True:
            in_background(self._serve, *self._tunnel.accept())

    def _serve(self, connection: socket.socket, address: str) -> None:
        channel = Channel(connection)
        with contextlib.suppress(Error, OSError):
            match channel.receive(REPLY_S):
                case [Request.DESCRIBE]:
                    channel.send(self._node.name, self._node.settings)
                case [Request.JOIN, *fields]:
                    return self.applicants.put(Applicant(channel, address, fields))
                case [Request.WATCH]:
                    channel.receive(math.inf)  # until either side exits
                case [Request.STORE] if self._store is not None:
                    store = socket.create_connection((LOOPBACK, self._store.port))
                    return self._tunnel.splice(connection, store)
                case [Request.MEET, str(name), float(bytes_per_s), int(site), int(peer_site)]:
                    return self._meet(connection, name, RateLimit(bytes_per_s, site, peer_site))
        connection.close()

    def _meet(self, connection: socket.socket, name: str, limit: RateLimit) -> None:
        with self._lock:
            if name in self._waiting:
                self._tunnel.splice(connection, self._waiting.pop(name), limit)
            else:
                self._waiting[name] = connection


def request(connection: socket.socket, kind: Request, *arguments: object) -> Channel:
    """Send a request on a new connection to a gateway."""
    channel = Channel(connection)
    channel.send(kind, *arguments)
    return channel


def describe(connection: socket.socket) -> list[Any]:
    """Return a gateway's answer to `Request.DESCRIBE`, and close the connection."""
    with connection:
        return request(connection, Request.DESCRIBE).receive(REPLY_S)


def in_background(function: Callable[..., object], *arguments: object) -> None:
    threading.Thread(target=function, args=arguments, name="tacit", daemon=True).start()
