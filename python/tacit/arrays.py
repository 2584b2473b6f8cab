"""Where the numbers of an array lie, whatever library made it. Nothing is copied, so memory must be dense and writable."""

from __future__ import annotations

import ctypes
import math
from typing import Any, Sequence

from . import native

_TYPES = {"float32": native.FLOAT32, "float64": native.FLOAT64, "float16": native.FLOAT16,
          "bfloat16": native.BFLOAT16, "f4": native.FLOAT32, "f8": native.FLOAT64, "f2": native.FLOAT16,
          "f": native.FLOAT32, "d": native.FLOAT64, "e": native.FLOAT16}
_IMMUTABLE = ("jax", "jaxlib", "tensorflow", "mlx")  # their arrays export memory through DLPack as if it were writable


def described(name: str, shape: Sequence[int], kind: str, address: int) -> native.Tensor:
    """As the library wants it. `kind`: a type as NumPy, PyTorch or the module struct spell it."""
    key = kind.split(".")[-1].lstrip("<=|@")
    if key not in _TYPES:
        raise native.Error(f"{name} holds {kind}; floating-point numbers of 2, 4 or 8 bytes are wanted")
    count = math.prod(shape)
    rows = int(shape[0]) if len(shape) > 1 else 1
    return native.Tensor(name.encode(), address, rows, count // rows if rows else 0, _TYPES[key])


def tensor_of(name: str, array: Any) -> native.Tensor:
    if array is None:
        raise native.Error(f"{name} is None, and its shape is not known")
    if hasattr(array, "data_ptr"):  # a tensor of PyTorch
        if not array.is_contiguous() or array.device.type != "cpu":
            raise native.Error(f"{name} must be contiguous and in the host's memory, but lies on {array.device}; "
                               "move a model before its optimizer is wrapped")
        return described(name, array.shape, str(array.dtype), array.data_ptr())
    if hasattr(array, "__array_interface__"):
        about = array.__array_interface__
        if about.get("strides") or about["data"][1]:
            raise native.Error(f"{name} must be contiguous and writable")
        return described(name, about["shape"], about["typestr"], about["data"][0])
    if type(array).__module__.split(".")[0] in _IMMUTABLE:
        raise native.Error(f"{name} is immutable, so tacit can neither see its updates nor write averages to it. Bind a "
                           "writable copy, numpy.array(x); assign to it with `copy[...] = x` after each update, and read "
                           "it back after each step")
    if hasattr(array, "__dlpack__"):
        return _by_dlpack(name, array)
    view = memoryview(array)
    if not view.c_contiguous or view.readonly:
        raise native.Error(f"{name} must be contiguous and writable")
    return described(name, view.shape, view.format, ctypes.addressof(ctypes.c_char.from_buffer(view)))


class _DlTensor(ctypes.Structure):
    """The first fields of what a capsule of the DLPack exchange points to."""
    _fields_ = [("data", ctypes.c_void_p), ("device", ctypes.c_int32), ("device_id", ctypes.c_int32),
                ("dimensions", ctypes.c_int32), ("code", ctypes.c_uint8), ("bits", ctypes.c_uint8),
                ("lanes", ctypes.c_uint16), ("shape", ctypes.POINTER(ctypes.c_int64)),
                ("strides", ctypes.POINTER(ctypes.c_int64)), ("offset", ctypes.c_uint64)]


_HOST, _FLOAT, _BFLOAT = 1, 2, 4
_pointer = ctypes.pythonapi.PyCapsule_GetPointer
_pointer.restype, _pointer.argtypes = ctypes.c_void_p, (ctypes.py_object, ctypes.c_char_p)


def _by_dlpack(name: str, array: Any) -> native.Tensor:
    capsule = array.__dlpack__()
    about = _DlTensor.from_address(_pointer(capsule, b"dltensor"))
    shape = about.shape[:about.dimensions]
    dense = [math.prod(shape[k + 1:]) for k in range(len(shape))]
    if about.device != _HOST or (about.strides and about.strides[:about.dimensions] != dense):
        raise native.Error(f"{name} must be contiguous and in the host's memory")
    kind = {_FLOAT: "float", _BFLOAT: "bfloat"}.get(about.code, "code ") + str(about.bits)
    return described(name, shape, kind, about.data + about.offset)
