"""The Python counterpart of `tacit_tunnel`."""

import ctypes
import socket

from .._errors import Error
from ._native import EXCEPTIONS, Status, library

_ADDRESS_SIZE = 64
_ACCEPT_S = 3600


class RateLimit(ctypes.Structure):
    _fields_ = [("bytes_per_s", ctypes.c_double), ("one", ctypes.c_int), ("other", ctypes.c_int)]


class Tunnel:
    """Opens encrypted connections as local sockets. Thread-safe, and open until the process exits.

    Args:
        secret: 64 hexadecimal digits, or an empty string for TACIT_SECRET or TACIT_SECRET_FILE.
    """

    def __init__(self, secret: str) -> None:
        self._handle = ctypes.c_void_p()
        _check(library.tacit_tunnel_open(secret.encode() or None, ctypes.byref(self._handle)))

    def listen(self, address: str, port: int) -> int:
        """Return the port, or raise ConfigError if it is in use."""
        return _check(library.tacit_tunnel_listen(self._handle, address.encode(), port))

    def accept(self) -> tuple[socket.socket, str]:
        """Wait for a client that has the secret. Return its connection and its address."""
        address = ctypes.create_string_buffer(_ADDRESS_SIZE)
        result = Status.TIMEOUT
        while result == Status.TIMEOUT:
            result = library.tacit_tunnel_accept(self._handle, _ACCEPT_S, address)
        return socket.socket(fileno=_check(result)), address.value.decode()

    def connect(self, host: str, port: int, timeout_s: float) -> socket.socket:
        """Raise ConfigError for another secret or version, and TimeoutError for other failures."""
        result = library.tacit_tunnel_connect(self._handle, host.encode(), port, timeout_s)
        return socket.socket(fileno=_check(result))

    def splice(
        self, one: socket.socket, other: socket.socket, limit: RateLimit | None = None
    ) -> None:
        """Take over two sockets, and copy between them in the background."""
        pointer = None if limit is None else ctypes.byref(limit)
        _check(library.tacit_tunnel_splice(self._handle, one.detach(), other.detach(), pointer))


def _check(result: int) -> int:
    """Raise for a failure, but leave the exceptions of a session's callbacks to its thread."""
    if result < 0:
        raise EXCEPTIONS.get(result, Error)(library.tacit_last_error().decode(errors="replace"))
    return result
