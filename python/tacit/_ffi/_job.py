"""The Python counterpart of `tacit_job`."""

import ctypes
import enum
import json
import socket
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from .._errors import Error
from ._callbacks import Weights, deferring_signals
from ._native import EXCEPTIONS, check, library


class Outcome(enum.IntEnum):
    """Mirrors `tacit_outcome`."""

    PENDING = 0
    COMMITTED = 1
    ABORTED = 2


class MachineStatus(NamedTuple):
    """The state of this machine's launcher and mirrors, as `tacit_job_status` returns it."""

    sent_bytes: float = 0
    is_starting: bool = False
    error: str = ""
    checkpoint: str = ""
    is_sending: bool = False
    must_restart: bool = False


class Job:
    """This process's membership in a launch; see src/runtime/private_api/job.h.

    All methods except `close` are thread-safe.

    Attributes:
        handle: The `tacit_job`, or null once it is closed.
        description: The result of `tacit_job_describe`.
    """

    def __init__(self, options: Mapping[str, object]) -> None:
        self.handle = ctypes.c_void_p()
        _check(library.tacit_job_open(json.dumps(options).encode(), ctypes.byref(self.handle)))
        self.description: dict[str, Any] = json.loads(library.tacit_job_describe(self.handle))

    def connect(self, peer: int, name: str) -> socket.socket:
        descriptor = _check(library.tacit_job_connect(self._open_handle, peer, name.encode()))
        return socket.socket(fileno=descriptor)

    def store(self) -> tuple[int, int]:
        """Return the local port, and the descriptor of the server's listening socket or -1."""
        server = ctypes.c_int()
        port = _check(library.tacit_job_store(self._open_handle, ctypes.byref(server)))
        return port, server.value

    def copy(self, ranks: Sequence[int], weights: Weights) -> bool:
        """Call `tacit_job_copy`. Only the thread that runs the sessions may do so."""
        members = (ctypes.c_int * len(ranks))(*ranks)
        with deferring_signals():
            result = library.tacit_job_copy(
                self._open_handle, members, len(ranks), ctypes.byref(weights)
            )
            return bool(check(result))

    def check(self, timeout_s: float) -> int:
        """Return the latest generation after `timeout_s`, or raise PeerLostError on a failure."""
        return _check(library.tacit_job_check(self._open_handle, timeout_s))

    def status(self, summary: str | None = None, min_save_bytes: int = 0) -> MachineStatus:
        text = ctypes.c_char_p()
        encoded = None if summary is None else summary.encode(errors="replace")
        _check(
            library.tacit_job_status(self._open_handle, encoded, min_save_bytes, ctypes.byref(text))
        )
        return MachineStatus(**json.loads(text.value or b""))

    def members(self) -> dict[str, Any]:
        return dict(json.loads(library.tacit_job_members(self._open_handle)))

    def vote(
        self, generation: int, operation: str, voters: Sequence[int], timeout_s: float
    ) -> None:
        ranks = (ctypes.c_int * len(voters))(*voters)
        arguments = generation, operation.encode(), ranks, len(ranks), timeout_s
        _check(library.tacit_job_vote(self._open_handle, *arguments))

    def outcome(self, generation: int, operation: str, timeout_s: float) -> Outcome:
        arguments = generation, operation.encode(), timeout_s
        return Outcome(_check(library.tacit_job_outcome(self._open_handle, *arguments)))

    def report(self, generation: int, peer: int, reason: str, is_late: bool) -> None:
        text = reason.encode(errors="replace")
        _check(library.tacit_job_report(self._open_handle, generation, peer, text, is_late))

    def abort(self, reason: str) -> None:
        _check(library.tacit_job_abort(self._open_handle, reason.encode(errors="replace")))

    def restart(self) -> None:
        _check(library.tacit_job_restart(self._open_handle))

    @property
    def is_restarting(self) -> bool:
        return bool(self.handle and library.tacit_job_is_restarting(self.handle))

    def claim_report(self) -> bool:
        return bool(_check(library.tacit_job_claim_report(self._open_handle)))

    def forbid_restart(self) -> None:
        _check(library.tacit_job_forbid_restart(self._open_handle))

    def end(self) -> None:
        _check(library.tacit_job_end(self._open_handle))

    def close(self) -> None:
        handle = self.handle
        self.handle = ctypes.c_void_p()
        library.tacit_job_close(handle)

    @property
    def _open_handle(self) -> ctypes.c_void_p:
        if not self.handle:
            raise Error("this rank has left its job")
        return self.handle


def _check(result: int) -> int:
    """Raise for a failure, but leave the exceptions of a session's callbacks to its thread."""
    if result < 0:
        raise EXCEPTIONS.get(result, Error)(library.tacit_last_error().decode(errors="replace"))
    return result
