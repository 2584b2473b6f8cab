"""The shared library and the types of its functions, as include/tacit/tacit.h has them."""

from __future__ import annotations

import ctypes
import os
import pathlib
import sys
import warnings

ABI = 1
FLOAT32, FLOAT64, FLOAT16, BFLOAT16 = range(4)
PARAMETERS, GRADIENTS, STATE, MEANS, VARIANCES, LOSS = range(6)
GRADIENT_NORMAL, GRADIENT_OUTSIZED, GRADIENT_NOT_FINITE = range(3)
STEP_NEW_GRADIENTS, STEP_RESTORED = 1, 2


class Error(RuntimeError):
    """What the library says went wrong, and what to do about it."""


class Warning(RuntimeWarning):
    """What works, but is probably not meant."""


def warn(text: str) -> None:
    """In the name of the program's line that has called this package."""
    frame, level = sys._getframe(), 1
    while frame.f_back and str(frame.f_globals.get("__name__")).split(".")[0] in (__package__, "torch", "contextlib"):
        frame, level = frame.f_back, level + 1
    warnings.warn(text, Warning, stacklevel=level)


class Tensor(ctypes.Structure):
    _fields_ = [("name", ctypes.c_char_p), ("data", ctypes.c_void_p), ("rows", ctypes.c_size_t),
                ("columns", ctypes.c_size_t), ("type", ctypes.c_int)]


HEEDED = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p)


def _path() -> str:
    """Of the library: the one that TACIT_LIBRARY names, or the one that came with this package."""
    if given := os.environ.get("TACIT_LIBRARY"):
        return given
    here = pathlib.Path(__file__).parent
    found = sorted(here.glob("libtacit_c.so*"))
    if not found:
        raise Error(f"there is no libtacit_c.so in {here}; install this package with pip, or let TACIT_LIBRARY name the "
                    "one that was built, as in build/release/src/libtacit_c.so")
    return str(found[0])


def _load() -> ctypes.CDLL:
    library = ctypes.CDLL(_path())
    run, text, number = ctypes.c_void_p, ctypes.c_char_p, ctypes.c_int
    functions = {
        "abi": (number,), "version": (text,), "error": (text,), "open": (run, text), "set": (number, run, text, text),
        "bind": (number, run, number, number, ctypes.POINTER(Tensor), ctypes.c_size_t), "start": (number, run),
        "rank": (number, run), "size": (number, run), "generation": (number, run), "joins": (number, run), "leave": (number, run), "begin_step": (number, run, ctypes.c_double, ctypes.c_double),
        "mark": (number, run, ctypes.c_double), "gradient_done": (number, run, ctypes.c_size_t, ctypes.c_void_p),
        "begin_step_if": (number, run, ctypes.c_double, ctypes.c_double, number), "end_step": (number, run),
        "average_gradients": (number, run, number, ctypes.c_void_p), "replace_model": (number, run, number),
        "step_flags": (number, run), "meet_at_exit": (number, run, ctypes.c_double),
        "leave_step": (number, run), "average": (number, run), "restore": (number, run), "save": (number, run, text),
        "load": (number, run, text), "wants": (number, run, number), "news": (text, run), "warnings": (number, run),
        "end": (number, run), "close": (None, run), "heed": (number, run, HEEDED, ctypes.c_void_p), "lend_home": (number, run, ctypes.c_void_p),
        "lend_network": (number, run, ctypes.c_void_p, ctypes.c_void_p)}
    for name, (result, *arguments) in functions.items():
        function = getattr(library, "tacit_" + name)
        function.restype, function.argtypes = result, arguments
    if library.tacit_abi() != ABI:
        raise Error(f"{_path()} has version {library.tacit_abi()} of the interface, and this package wants {ABI}; "
                    "install both from one release")
    return library


LIBRARY = _load()
failures: list[BaseException] = []  # of functions that the library has called


def checked(result):
    """What a function of the library has returned; raises what it has to say where it failed."""
    cause = failures.pop() if failures else None
    if isinstance(cause, (KeyboardInterrupt, SystemExit)):
        raise cause
    if result is None or (isinstance(result, int) and result < 0):
        raise Error(LIBRARY.tacit_error().decode(errors="replace")) from cause
    return result


def version() -> str:
    """Of the library."""
    return LIBRARY.tacit_version().decode()
