"""Mirrors the callback structs of include/tacit/device.h, and passes exceptions and signals across the library."""

from __future__ import annotations

import contextlib
import ctypes
import enum
import queue
import signal
import threading
import time
import weakref
from collections.abc import Callable, Generator, Iterator
from contextlib import AbstractContextManager
from types import FrameType
from typing import TypeAlias

from .._errors import PeerLostError, TimeoutError
from . import _native
from ._native import Status

ContextFactory: TypeAlias = Callable[[], AbstractContextManager[object]]

_int, _size, _pointer, _text = ctypes.c_int, ctypes.c_size_t, ctypes.c_void_p, ctypes.c_char_p


class Buffer(ctypes.Structure):
    _fields_ = [("data", _pointer), ("size", _size)]


class Term(ctypes.Structure):
    _fields_ = [("weight", ctypes.c_float), ("buffer", Buffer)]


class Range(ctypes.Structure):
    _fields_ = [("role", _int), ("index", _int), ("first", _size)]


class SparseChunks(ctypes.Structure):
    _fields_ = [("count", _size), ("size", _size), ("entries", _size), ("fallback_entries", _size), ("levels", _size),
                ("bits", _int), ("chunk_bytes", _size), ("data", _pointer)]


class SparseTerm(ctypes.Structure):
    _fields_ = [("first", _size), ("weight", ctypes.c_float), ("chunks", SparseChunks)]


class PassKind(enum.IntEnum):
    SEND, APPLY, ROLL_BACK, COMMIT, REPLACE, MEASURE = range(6)


class Pass(ctypes.Structure):
    _fields_ = [("kind", _int), ("own", ctypes.POINTER(SparseTerm)), ("mean", ctypes.POINTER(SparseTerm)), ("own_count", _size),
                ("mean_count", _size), ("total_samples", ctypes.c_longlong), ("factor", ctypes.c_float), ("decay", ctypes.c_float),
                ("share", ctypes.c_float), ("has_unsent_work", _int), ("sample_indices", ctypes.POINTER(_size)),
                ("sample_count", _size), ("samples", _pointer), ("squared_norm", ctypes.c_double), ("codec_s", ctypes.c_double),
                ("work", _native.Work)]


class Message(ctypes.Structure):
    _fields_ = [("peer", _int), ("dtype", _int), ("buffer", Buffer), ("data", _pointer), ("size", _size)]


_buffer, _messages, _range = ctypes.POINTER(Buffer), ctypes.POINTER(Message), ctypes.POINTER(Range)
_chunks, _double = ctypes.POINTER(SparseChunks), ctypes.POINTER(ctypes.c_double)


def _callback(*arguments: type, result: type | None = _int) -> type:
    return ctypes.CFUNCTYPE(result, _pointer, *arguments)


class _Callbacks(ctypes.Structure):
    """A struct whose callbacks are the methods of `target` with the same names, unless None. Each runs in `context()`."""

    def __init__(self, target: object, context: ContextFactory, **fields: int) -> None:
        super().__init__(struct_size=ctypes.sizeof(self), **fields)
        for name, field_type, *_ in self._fields_:
            if hasattr(field_type, "_restype_") and getattr(target, name) is not None:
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
    _fields_ = [("struct_size", _size), ("user", _pointer), ("read", _callback(_range, _buffer)),
                ("write", _callback(_range, _buffer)), ("sum_over_shards", _callback(_pointer, _size)),
                ("synchronize", _callback()), ("run_pass", _callback(ctypes.POINTER(Pass)))]


class Device(_Callbacks):
    _fields_ = [("struct_size", _size), ("user", _pointer), ("allocate", _callback(_size, result=_pointer)),
                ("deallocate", _callback(_pointer, result=None)), ("copy_to_host", _callback(_buffer, _pointer)),
                ("copy_from_host", _callback(_pointer, _buffer)), ("combine", _callback(_buffer, ctypes.POINTER(Term), _size)),
                ("mean", _callback(_buffer, _buffer, _size)), ("round", _callback(_buffer, _int)),
                ("all_finite", _callback(_buffer, ctypes.POINTER(_int))),
                ("squared_distance", _callback(_buffer, _buffer, _double)), ("dot", _callback(_buffer, _buffer, _double)),
                ("encode_sparse", _callback(_chunks, _buffer)),
                ("decode_sparse", _callback(_chunks, ctypes.c_float, _buffer))]


class Network(_Callbacks):
    _fields_ = [("struct_size", _size), ("user", _pointer), ("rank", _int), ("size", _int),
                ("post", _callback(_int, _messages, _size, _messages, _size)), ("wait", _callback(_int)),
                ("store", _callback(_text, _text)), ("lookup", _callback(_text, _pointer, _size)), ("abort", _callback()),
                ("poll", _callback(_int, _double)), ("all_reduce", _callback(_int, _buffer, _int))]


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


class BackgroundCall:
    """A blocking call that runs on a helper thread.

    Attributes:
        finished_s: When it returned, by `time.monotonic`. Valid once `done` is set.
    """

    def __init__(self, function: Callable[[], None]) -> None:
        self._function: Callable[[], None] | None = function
        self._error: Exception | None = None
        self.done = threading.Event()
        self.finished_s = 0.0

    def run(self) -> None:
        try:
            if self._function is not None:
                self._function()
        except Exception as error:
            self._error = error
        self.finished_s = time.monotonic()
        # Free the tensors before the caller can exit: PyTorch aborts if a daemon thread does so during interpreter shutdown.
        self._function = None
        self.done.set()

    def result(self) -> None:
        """Wait for the call and raise its exception, if any. Raise InterruptedError as soon as a signal handler raises."""
        while not self.done.wait(0.1):
            if threading.current_thread() is threading.main_thread() and next(_poller):
                raise InterruptedError
        if self._error is not None:
            raise self._error


class HelperThreads:
    """Runs each call on a thread of its own. Unlike a ThreadPoolExecutor, it still works in exit handlers."""

    def __init__(self) -> None:
        self._calls: queue.SimpleQueue[BackgroundCall | None] = queue.SimpleQueue()
        self._idle = threading.Semaphore(0)
        weakref.finalize(self, self._calls.put, None).atexit = False

    def submit(self, function: Callable[[], None]) -> BackgroundCall:
        if not self._idle.acquire(blocking=False):
            with contextlib.suppress(RuntimeError):  # Python 3.12 starts no threads at exit, so the call waits for a busy one
                threading.Thread(target=self._serve, args=(self._calls, self._idle), name="tacit-wait", daemon=True).start()
        self._calls.put(call := BackgroundCall(function))
        return call

    @staticmethod
    def _serve(calls: queue.SimpleQueue[BackgroundCall | None], idle: threading.Semaphore) -> None:
        while call := calls.get():
            call.run()
            idle.release()
        calls.put(None)  # for the next thread
