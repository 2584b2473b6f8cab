"""Mirrors the callback structs of include/tacit/device.h, and passes exceptions and signals across the library."""

from __future__ import annotations

import contextlib
import ctypes
import queue
import signal
import threading
import weakref
from collections.abc import Callable, Generator, Iterator
from contextlib import AbstractContextManager
from types import FrameType
from typing import TypeAlias

from . import _native
from ._errors import PeerLostError, TimeoutError
from ._native import Status

ContextFactory: TypeAlias = Callable[[], AbstractContextManager[object]]

_int, _size, _pointer, _text = ctypes.c_int, ctypes.c_size_t, ctypes.c_void_p, ctypes.c_char_p


class Buffer(ctypes.Structure):
    _fields_ = [("data", _pointer), ("size", _size)]


class Term(ctypes.Structure):
    _fields_ = [("weight", ctypes.c_float), ("buffer", Buffer)]


class Message(ctypes.Structure):
    _fields_ = [("peer", _int), ("dtype", _int), ("buffer", Buffer), ("data", _pointer), ("size", _size)]


_buffer, _messages = ctypes.POINTER(Buffer), ctypes.POINTER(Message)


def _callback(*arguments: type, result: type | None = _int) -> type:
    return ctypes.CFUNCTYPE(result, _pointer, *arguments)


class _Callbacks(ctypes.Structure):
    """A struct whose callbacks are the methods of `target` with the same names. Each runs inside `context()`."""

    def __init__(self, target: object, context: ContextFactory, **fields: int) -> None:
        super().__init__(struct_size=ctypes.sizeof(self), **fields)
        for name, field_type, *_ in self._fields_:
            if hasattr(field_type, "_restype_"):
                setattr(self, name, field_type(_guarded(getattr(target, name), field_type._restype_ is _int, context)))


def _guarded(function: Callable[..., object], returns_status: bool, context: ContextFactory) -> Callable[..., object]:
    def call(_user: object, *arguments: object) -> object:
        try:
            with context():
                result = function(*arguments)
            return Status.OK if returns_status else result
        except BaseException as error:
            _native.callback_errors.append(error)
            statuses = {TimeoutError: Status.TIMEOUT, PeerLostError: Status.PEER_LOST, InterruptedError: Status.INTERRUPTED}
            return statuses.get(type(error), Status.CALLBACK) if returns_status else None  # type: ignore[arg-type]
    return call


class Storage(_Callbacks):
    _fields_ = [("struct_size", _size), ("user", _pointer), ("read", _callback(_int, _int, _buffer)),
                ("write", _callback(_int, _int, _buffer)), ("sum_over_shards", _callback(_pointer, _size)),
                ("flat_parameters", _callback(_size, result=_pointer))]


class Device(_Callbacks):
    _fields_ = [("struct_size", _size), ("user", _pointer), ("allocate", _callback(_size, result=_pointer)),
                ("deallocate", _callback(_pointer, result=None)), ("copy_to_host", _callback(_buffer, _pointer)),
                ("copy_from_host", _callback(_pointer, _buffer)), ("combine", _callback(_buffer, ctypes.POINTER(Term), _size)),
                ("mean", _callback(_buffer, _buffer, _size)), ("round", _callback(_buffer, _int)),
                ("all_finite", _callback(_buffer, ctypes.POINTER(_int))),
                ("squared_distance", _callback(_buffer, _buffer, ctypes.POINTER(ctypes.c_double)))]


class Network(_Callbacks):
    _fields_ = [("struct_size", _size), ("user", _pointer), ("rank", _int), ("size", _int),
                ("post", _callback(_int, _messages, _size, _messages, _size)), ("wait", _callback(_int)),
                ("store", _callback(_text, _text)), ("lookup", _callback(_text, _pointer, _size)), ("abort", _callback())]


_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGALRM, signal.SIGUSR1, signal.SIGUSR2)
_deferred: dict[int, Callable[[int, FrameType | None], object]] = {}  # repeated signals coalesce, as in the kernel


@contextlib.contextmanager
def deferring_signals() -> Iterator[None]:
    """Postpone Python's signal handlers until the interrupt callback is polled or the block ends.

    Otherwise a pending handler runs on entry to the next callback, before its `try` block. ctypes would discard an exception
    such as KeyboardInterrupt, and the library would continue as if the callback had done its work.
    """
    numbers = _SIGNALS if threading.current_thread() is threading.main_thread() else ()
    handlers = {int(number): handler for number in numbers if callable(handler := signal.getsignal(number))}
    try:
        for number in handlers:
            signal.signal(number, lambda received, _: _deferred.setdefault(received, handlers[received]))
        yield
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
        _run_deferred_handlers()


def _run_deferred_handlers() -> None:
    if _deferred and threading.current_thread() is threading.main_thread():
        number, handler = _deferred.popitem()
        try:
            handler(number, None)
        finally:  # a handler left pending would run in an unrelated later call
            _run_deferred_handlers()


def _poll_signals() -> Generator[int, object, None]:
    """Yield whether a signal handler has raised. A generator resumes inside its `try` block, which a function cannot."""
    interrupted = 0
    while True:
        try:
            yield interrupted
            interrupted = 0
            _run_deferred_handlers()
        except GeneratorExit:
            return
        except BaseException as error:
            _native.callback_errors.append(error)
            interrupted = 1


_poller = _poll_signals()
next(_poller)
interrupt_callback = _native.InterruptCallback(_poller.send)


class InterruptibleCalls:
    """Runs blocking calls on a helper thread, so that the main thread can run signal handlers while it waits for them.

    Attributes:
        interrupted: Whether a signal handler has raised. The abandoned call may still be running, and later calls fail.
    """

    def __init__(self) -> None:
        self.interrupted = False
        self._calls: queue.SimpleQueue[Callable[[], object] | None] = queue.SimpleQueue()
        self._errors: queue.SimpleQueue[Exception | None] = queue.SimpleQueue()
        # Unlike a ThreadPoolExecutor, a daemon thread still works in exit handlers.
        self._thread = threading.Thread(target=self._serve, args=(self._calls, self._errors), name="tacit-wait", daemon=True)
        self._thread.start()
        weakref.finalize(self, self._calls.put, None).atexit = False

    def run(self, call: Callable[[], None]) -> None:
        """Wait for `call` and raise its exception, if any. Raise InterruptedError as soon as a signal handler raises."""
        if not self.interrupted:
            if threading.current_thread() is not threading.main_thread():
                return call()
            self._calls.put(call)
        while not self.interrupted:
            try:
                if error := self._errors.get(timeout=0.1):
                    raise error
                return
            except queue.Empty:
                self.interrupted = bool(next(_poller))
        raise InterruptedError

    def stop(self, timeout_s: float) -> None:
        """Wait for an abandoned call to return, and end the thread."""
        self._calls.put(None)
        self._thread.join(timeout_s)

    @staticmethod
    def _serve(calls: queue.SimpleQueue[Callable[[], object] | None], errors: queue.SimpleQueue[Exception | None]) -> None:
        while call := calls.get():
            try:
                call()
                del call  # releases its tensors
                errors.put(None)
            except Exception as error:
                errors.put(error)
