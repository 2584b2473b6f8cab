"""Describes the memory of an array from any library, without copying it."""

import ctypes
import math
from collections.abc import Sequence
from typing import Any

from .._errors import ConfigError
from . import _native

_DTYPES = {
    "float32": _native.FLOAT32,
    "float64": _native.FLOAT64,
    "float16": _native.FLOAT16,
    "bfloat16": _native.BFLOAT16,
    "f4": _native.FLOAT32,
    "f8": _native.FLOAT64,
    "f2": _native.FLOAT16,
    "f": _native.FLOAT32,
    "d": _native.FLOAT64,
    "e": _native.FLOAT16,
}
# These libraries' arrays export memory through DLPack as if it were writable.
_IMMUTABLE = ("jax", "jaxlib", "tensorflow", "mlx")


def make_tensor(name: str, shape: Sequence[int], dtype: str, address: int) -> _native.Tensor:
    """Return a `tacit_tensor`. `dtype` is a type name of NumPy, PyTorch or the `struct` module."""
    key = dtype.rsplit(".", 1)[-1].lstrip("<=|@")
    if key not in _DTYPES:
        raise ConfigError(
            f"{name} has dtype {dtype}; expected float16, bfloat16, float32 or float64"
        )
    rows = int(shape[0]) if len(shape) > 1 else 1
    return _native.Tensor(
        name.encode(), address, rows, math.prod(shape) // rows if rows else 0, _DTYPES[key]
    )


def describe(name: str, array: Any) -> _native.Tensor:
    """Return the `tacit_tensor` of a contiguous, writable array in host memory."""
    if array is None:
        raise ConfigError(f"{name} is None; expected an array")
    if hasattr(array, "data_ptr"):  # PyTorch
        if not array.is_contiguous() or array.device.type != "cpu":
            raise ConfigError(f"{name} (on {array.device}) must be contiguous and in host memory")
        return make_tensor(name, array.shape, str(array.dtype), array.data_ptr())
    if hasattr(array, "__array_interface__"):
        interface = array.__array_interface__
        if interface.get("strides") or interface["data"][1]:
            raise ConfigError(f"{name} must be contiguous and writable")
        return make_tensor(name, interface["shape"], interface["typestr"], interface["data"][0])
    if type(array).__module__.split(".")[0] in _IMMUTABLE:
        raise ConfigError(
            f"{name} is immutable, so tacit can neither see its updates nor write averages to it. "
            "Bind a writable copy, numpy.array(x); assign to it with `copy[...] = x` after each "
            "update, and read it back after each step"
        )
    if hasattr(array, "__dlpack__"):
        return _from_dlpack(name, array.__dlpack__())
    view = memoryview(array)
    if not view.c_contiguous or view.readonly:
        raise ConfigError(f"{name} must be contiguous and writable")
    return make_tensor(
        name, view.shape or (), view.format, ctypes.addressof(ctypes.c_char.from_buffer(view))
    )


class _DLTensor(ctypes.Structure):
    _fields_ = [
        ("data", ctypes.c_void_p),
        ("device_type", ctypes.c_int32),
        ("device_id", ctypes.c_int32),
        ("ndim", ctypes.c_int32),
        ("code", ctypes.c_uint8),
        ("bits", ctypes.c_uint8),
        ("lanes", ctypes.c_uint16),
        ("shape", ctypes.POINTER(ctypes.c_int64)),
        ("strides", ctypes.POINTER(ctypes.c_int64)),
        ("byte_offset", ctypes.c_uint64),
    ]


_DL_CPU, _DL_FLOAT, _DL_BFLOAT = 1, 2, 4
_capsule_pointer = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.py_object, ctypes.c_char_p)(
    ("PyCapsule_GetPointer", ctypes.pythonapi)
)


def _from_dlpack(name: str, capsule: object) -> _native.Tensor:
    tensor = _DLTensor.from_address(_capsule_pointer(capsule, b"dltensor"))
    shape = tensor.shape[: tensor.ndim]
    contiguous_strides = [math.prod(shape[k + 1 :]) for k in range(len(shape))]
    if tensor.device_type != _DL_CPU or (
        tensor.strides and tensor.strides[: tensor.ndim] != contiguous_strides
    ):
        raise ConfigError(f"{name} must be contiguous and in host memory")
    dtype = {_DL_FLOAT: "float", _DL_BFLOAT: "bfloat"}.get(tensor.code, "code ") + str(tensor.bits)
    return make_tensor(name, shape, dtype, tensor.data + tensor.byte_offset)
