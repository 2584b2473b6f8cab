"""Functions of this program that the library calls, as include/tacit/device.h has them."""

from __future__ import annotations

import ctypes
from typing import Any, Callable

from . import native

_number, _many, _any = ctypes.c_int, ctypes.c_size_t, ctypes.c_void_p


class Buffer(ctypes.Structure):
    _fields_ = [("at", _any), ("size", _many)]


class Term(ctypes.Structure):
    _fields_ = [("weight", ctypes.c_float), ("buffer", Buffer)]


class Message(ctypes.Structure):
    _fields_ = [("peer", _number), ("type", _number), ("buffer", Buffer), ("data", _any), ("size", _many)]


_buffer, _messages = ctypes.POINTER(Buffer), ctypes.POINTER(Message)


def _function(*arguments: Any, result: Any = _number) -> Any:
    return ctypes.CFUNCTYPE(result, _any, *arguments)


class _Lent(ctypes.Structure):
    """A struct of functions: those of `owner` that have the names of its fields. What they raise reaches whoever
    called the library. `around` makes a context for each call."""

    def __init__(self, owner: Any, around: Callable[[], Any], **fields: int) -> None:
        super().__init__(bytes=ctypes.sizeof(self), **fields)
        for name, kind in self._fields_:
            if issubclass(kind, ctypes._CFuncPtr):
                setattr(self, name, kind(_guarded(getattr(owner, name), kind._restype_, around)))


def _guarded(function: Callable[..., Any], result: Any, around: Callable[[], Any]) -> Callable[..., Any]:
    def call(_: Any, *arguments: Any) -> Any:
        try:
            with around():
                answer = function(*arguments)
            return 0 if result is _number else answer
        except BaseException as error:  # it cannot pass through the library
            native.failures.append(error)
            return -1 if result is _number else None
    return call


class Home(_Lent):
    _fields_ = [("bytes", _many), ("user", _any), ("fetch", _function(_number, _number, _buffer)),
                ("put", _function(_number, _number, _buffer)), ("add", _function(_any, _many)),
                ("place", _function(_many, result=_any))]


class Device(_Lent):
    _fields_ = [("bytes", _many), ("user", _any), ("make", _function(_many, result=_any)),
                ("drop", _function(_any, result=None)), ("read", _function(_buffer, _any)), ("write", _function(_any, _buffer)),
                ("combine", _function(_buffer, ctypes.POINTER(Term), _many)), ("mean", _function(_buffer, _buffer, _many)),
                ("round", _function(_buffer, _number)), ("finite", _function(_buffer, ctypes.POINTER(_number))),
                ("squared_distance", _function(_buffer, _buffer, ctypes.POINTER(ctypes.c_double)))]


class Network(_Lent):
    _fields_ = [("bytes", _many), ("user", _any), ("rank", _number), ("size", _number),
                ("post", _function(_number, _messages, _many, _messages, _many)), ("wait", _function(_number)),
                ("store", _function(ctypes.c_char_p, ctypes.c_char_p)), ("lookup", _function(ctypes.c_char_p, _any, _many)),
                ("abort", _function())]
