"""Loads the shared library and mirrors the declarations of include/tacit/tacit.h."""

import contextlib
import ctypes
import enum
import importlib
import os
import pathlib
import threading

from .._errors import ConfigError, Error, PeerLostError, TimeoutError

ABI = 24
FLOAT32, FLOAT64, FLOAT16, BFLOAT16 = range(4)


class Status(enum.IntEnum):
    OK = 0
    INVALID_ARGUMENT = -1
    CALL_ORDER = -2
    TIMEOUT = -3
    PEER_LOST = -4
    INTERRUPTED = -5
    IO = -6
    CALLBACK = -7
    OTHER = -8


class Role(enum.IntEnum):
    """The purpose of the arrays passed to `Session.bind`."""

    PARAMETERS = 0
    GRADIENTS = 1
    OPTIMIZER_STATE = 2
    """Momentum and similar state, in the shapes of the parameters."""
    RUNNING_MEANS = 3
    """Running statistics of normalization layers. Optional."""
    RUNNING_VARIANCES = 4


class StepFlag(enum.IntFlag):
    """Events of a step; see `Session.step_flags`."""

    NEW_GRADIENTS = 1
    """`begin_step` replaced the bound gradients."""
    RESTORED = 2
    """This rank's update was rejected and its model restored.

    The caller should reset its optimizer.
    """
    GRADIENT_EXCLUDED = 4
    """Some rank's gradient was not finite and was excluded from the average."""
    OPTIMIZER_RESET = 8
    """`end_step` reset the bound optimizer state.

    The caller should reset the rest, such as Adam's step count.
    """


class MethodFlag(enum.IntFlag):
    LOOKAHEAD = 1
    GRADIENTS = 2
    LOSS = 4
    OPTIMIZER_STATE = 8
    RUN_LENGTH = 16
    EQUAL_WEIGHTS = 32
    DENSE = 64


class Tensor(ctypes.Structure):
    _fields_ = [
        ("name", ctypes.c_char_p),
        ("data", ctypes.c_void_p),
        ("rows", ctypes.c_size_t),
        ("columns", ctypes.c_size_t),
        ("dtype", ctypes.c_int),
    ]


class Record(ctypes.Structure):
    _fields_ = [
        ("step", ctypes.c_long),
        ("period", ctypes.c_long),
        ("averages", ctypes.c_long),
        ("time_s", ctypes.c_double),
        ("wait_s", ctypes.c_double),
        ("bytes", ctypes.c_double),
        ("train_loss", ctypes.c_double),
        ("loss", ctypes.c_double),
        ("consensus_distance", ctypes.c_double),
    ]


InterruptCallback = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p)

_PACKAGE = pathlib.Path(__file__).parents[1]
PROGRAM = _PACKAGE / "bin" / "tacit"


def _load() -> ctypes.CDLL:
    """Load the library that TACIT_LIBRARY names, or else the bundled one."""
    path = os.environ.get("TACIT_LIBRARY") or min(
        map(str, _PACKAGE.glob("libtacit_c.so*")), default=None
    )
    if path is None:
        raise Error(
            f"{_PACKAGE} contains no libtacit_c.so; install the package with pip, or set "
            "TACIT_LIBRARY to the path of the library, such as build/release/src/libtacit_c.so"
        )
    # The interpreter may bring a newer OpenSSL, as conda's does, and a process loads only one.
    with contextlib.suppress(ImportError):
        importlib.import_module("ssl")
    library = ctypes.CDLL(path)
    if library.tacit_abi() != ABI:
        raise Error(
            f"{path} has ABI version {library.tacit_abi()}, but this package requires {ABI}; "
            "install both from the same release"
        )
    pointer = ctypes.c_void_p
    text = ctypes.c_char_p
    integer = ctypes.c_int
    size = ctypes.c_size_t
    real = ctypes.c_double
    library.tacit_version.restype = text
    library.tacit_last_error.restype = text
    library.tacit_warning.restype = text
    library.tacit_close.restype = None
    library.tacit_show_own.restype = None
    library.tacit_compare_own.restype = None
    library.tacit_show_shared.restype = None
    library.tacit_add_messages.restype = None
    library.tacit_sum_by_sign.restype = None
    library.tacit_shift_by_sign.restype = None
    library.tacit_checksum.restype = ctypes.c_ulonglong
    library.tacit_send.restype = real
    library.tacit_job_close.restype = None
    library.tacit_job_describe.restype = text
    library.tacit_job_members.restype = text
    library.tacit_checksum.argtypes = size, size, pointer
    library.tacit_sum_by_sign.argtypes = pointer, size, pointer
    library.tacit_shift_by_sign.argtypes = pointer, size, ctypes.c_float, ctypes.c_float
    library.tacit_open.argtypes = text, pointer
    library.tacit_job_open.argtypes = text, pointer
    library.tacit_log_open.argtypes = text, text, pointer
    arguments_after_handle: dict[str, tuple[type, ...]] = {
        "set": (text, text),
        "bind": (integer, integer, pointer, size),
        "set_interrupt_callback": (InterruptCallback, pointer),
        "set_storage": (pointer,),
        "set_compute": (pointer,),
        "start": (),
        "rank": (),
        "size": (),
        "generation": (),
        "step_flags": (),
        "stats": (pointer,),
        "progress": (pointer,),
        "warning_count": (),
        "warning": (integer,),
        "begin_step": (real, real, integer),
        "end_step": (),
        "average_model": (),
        "restore_model": (),
        "save": (text,),
        "load": (text,),
        "end": (),
        "request_leave": (),
        "exit_barrier": (real,),
        "close": (),
        "set_step_time": (real,),
        "reserve_link": (real,),
        "set_timeout": (real,),
        "set_lr": (real,),
        "length_ratio": (pointer,),
        "set_weight_decay": (pointer, size),
        "method_flags": (),
        "show_own": (pointer,),
        "compare_own": (pointer,),
        "show_shared": (),
        "send": (pointer, integer),
        "add_messages": (pointer, pointer, pointer),
        "set_job": (pointer, pointer, size),
        "job_describe": (),
        "job_connect": (integer, text),
        "job_store": (pointer,),
        "job_copy": (pointer, size, pointer),
        "job_check": (real,),
        "job_status": (text, size, pointer),
        "job_members": (),
        "job_vote": (integer, text, pointer, size, real),
        "job_outcome": (integer, text, real),
        "job_report": (integer, integer, text, integer),
        "job_abort": (text,),
        "job_restart": (),
        "job_is_restarting": (),
        "job_claim_report": (),
        "job_forbid_restart": (),
        "job_end": (),
        "forget_checksums": (),
        "job_close": (),
        "log_write": (text,),
        "log_members": (integer, pointer, size, text),
        "log_close": (integer,),
    }
    for name, arguments in arguments_after_handle.items():
        getattr(library, f"tacit_{name}").argtypes = pointer, *arguments
    return library


class _CallbackErrors(threading.local):
    """The exceptions of this thread's callbacks, which cannot propagate through the library."""

    def __init__(self) -> None:
        self.pending: list[BaseException] = []


library = _load()
callback_errors = _CallbackErrors()
EXCEPTIONS: dict[int, type[Error]] = {
    Status.INVALID_ARGUMENT: ConfigError,
    Status.TIMEOUT: TimeoutError,
    Status.PEER_LOST: PeerLostError,
}


def check(result: int) -> int:
    """Return the result of a C function, or raise the exception for its status."""
    cause = next(iter(callback_errors.pending), None)
    callback_errors.pending.clear()
    if cause is not None and (
        not isinstance(cause, Exception) or (isinstance(cause, Error) and result == Status.CALLBACK)
    ):
        raise cause  # such as KeyboardInterrupt
    if result < 0:
        raise EXCEPTIONS.get(result, Error)(
            library.tacit_last_error().decode(errors="replace")
        ) from cause
    return result
