"""Runs PyTorch's CUDA build without a GPU, on the library in cuda/.

The allocator, streams, events, autograd's threads, the NCCL process group and FSDP2 are real. The
operators either compute on the CPU, or do nothing and are only counted. All calls are synchronous,
so it shows neither missing waits, which strict_device.py finds, nor the times of a GPU.
"""

import ctypes
import fcntl
import functools
import os
import pathlib
import re
import subprocess
import warnings
import weakref
import zlib

import torch

from strict_device import map_nested, restore_scalars
from tacit.torch._device._kernels import HostKernels
from tacit.torch._sync import _state

# The names of its two modes, as devices of the tests.
COMPUTING = "stand-in"
COUNTING = "counting stand-in"
COUNTERS = "launches", "waits", "uploaded_bytes", "downloaded_bytes", "nccl_bytes", "own_ns"
_HERE = pathlib.Path(__file__).parent
_PACKAGES = pathlib.Path(torch.__file__).parents[1]
_HEADERS = "nvidia/cu13/include", "nvidia/nccl/include", "triton/backends/nvidia/include"
# These operators do not compute, and need the real device.
_KEPT = set(
    "empty empty_strided resize_ set_ record_stream _local_scalar_dense is_set_to is_pinned "
    "_pin_memory view as_strided _reshape_alias unfold view_as_real view_as_complex "
    "_efficientzerotensor _fused_sdp_choice".split()
)


def is_available():
    """Return whether this PyTorch comes with the headers of CUDA 13. Release 2.13 lacks some."""
    required = *_HEADERS, "nvidia/cu13/include/nv/target"
    return all((_PACKAGES / path).exists() for path in required)


def environment():
    """Build the library if necessary, and return the variables for a process that uses it."""
    sources = sorted((_HERE / "cuda").iterdir())
    key = zlib.crc32(
        b"".join(map(pathlib.Path.read_bytes, [*sources, _PACKAGES / "torch/version.py"]))
    )
    directory = _HERE.parents[1] / f"build/cuda-stand-in/{key:08x}"
    directory.mkdir(parents=True, exist_ok=True)
    with open(directory / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (directory / "libcuda.so").exists():
            _build([source for source in sources if source.suffix == ".cpp"], directory)
    return {
        "LD_PRELOAD": str(directory / "libcuda.so.1"),
        "TRITON_LIBCUDA_PATH": str(directory),
        "TRITON_CACHE_DIR": str(directory / "triton"),
    }


def _build(sources, directory):
    """Any other function of CUDA, cuBLAS or NCCL that PyTorch or Triton imports just succeeds."""

    def run(*command):
        return subprocess.check_output(command, cwd=directory, text=True)

    includes = [f"-isystem{_PACKAGES / headers}" for headers in _HEADERS]
    run("g++", "-std=c++20", "-O1", "-fPIC", "-c", *includes, *sources)
    objects = [f"{source.stem}.o" for source in sources]
    defined = set(run("nm", "-g", "--defined-only", *objects).split())
    libraries = [
        f"lib{name}.so" for name in ("torch_cuda", "c10_cuda", "torch_python", "caffe2_nvrtc")
    ]
    imports = run("nm", "-Du", *(_PACKAGES / "torch/lib" / name for name in libraries))
    names = set(re.findall(r" ((?:__cuda|cuda[A-Z]|cu[A-Z]|nccl[A-Z]|cublas)\w*)", imports))
    launcher = (_PACKAGES / "triton/backends/nvidia/driver.c").read_text()
    for name in ["cuInit", *re.findall(r"\bcu[A-Z]\w+", launcher)]:
        names |= {name, f"{name}_v2"}
    stubs = "".join(f"int {name}() {{ return 0; }}\n" for name in sorted(names - defined))
    (directory / "stubs.c").write_text(stubs)
    run("gcc", "-fPIC", "-c", "stubs.c")
    run("g++", "-shared", "-Wl,-soname,libcuda.so.1", *objects, "stubs.o", "-o", "libcuda.so.1")
    (directory / "libcuda.so").symlink_to("libcuda.so.1")


@functools.cache
def _variable(kind, name):
    return kind.in_dll(ctypes.CDLL("libcuda.so.1"), f"stand_in_{name}")


def counts():
    """Return this process's totals so far."""
    return dict(zip(COUNTERS, _variable(ctypes.c_long * len(COUNTERS), "counts")))


def move_data(is_enabled):
    """Select whether copies and collectives touch device memory."""
    _variable(ctypes.c_int, "moves_data").value = is_enabled


def set_capacity(size):
    _variable(ctypes.c_size_t, "capacity").value = size


def compute_on_cpu():
    """Replace ATen's CUDA kernels, and let the C++ passes stand in for Triton's.

    With TRITON_INTERPRET=1, Triton's interpreter runs them instead.
    """
    global _library
    if os.environ.get("TRITON_INTERPRET") != "1":
        _state.kernels_for = lambda *_: HostKernels()
    _library = torch.library.Library("aten", "IMPL")
    with warnings.catch_warnings(action="ignore"):
        for key in [*torch._C._dispatch_get_registrations_for_dispatch_key("CUDA"), "aten::copy_"]:
            namespace, _, full_name = key.partition("::")
            name, _, overload = full_name.partition(".")
            if namespace == "aten" and name not in _KEPT:
                operator = getattr(getattr(torch.ops.aten, name), overload or "default")
                kernel = functools.partial(_compute, operator)
                _library.impl(operator, kernel, "CUDA", allow_override=True)
    for finalizer in list(weakref.finalize._registry):  # a rank computes after its exit functions
        finalizer.atexit = False


def _on_host(tensor):
    """Return a CPU tensor that shares a CUDA tensor's memory."""
    alias = torch.empty(tensor.shape if not tensor.numel() else 0, dtype=tensor.dtype, device="cpu")
    if not tensor.numel():
        return alias
    storage = tensor.untyped_storage()
    memory = torch._C._construct_storage_from_data_pointer(
        storage.data_ptr(), alias.device, storage.nbytes()
    )
    return alias.set_(memory, tensor.storage_offset(), tensor.shape, tensor.stride())


def _compute(operator, *args, **kwargs):
    name = operator._opname
    may_mix = name == "copy_" or name.startswith("_foreach_") or "index" in name
    originals = {}  # by the identities of their aliases
    devices = set()

    def convert_argument(value):
        if isinstance(value, torch.device) and value.type == "cuda":
            devices.add(torch.cuda.current_device() if value.index is None else value.index)
            return torch.device("cpu")
        if not isinstance(value, torch.Tensor):
            return None if isinstance(value, torch.Generator) else value
        if value.is_cuda:
            devices.add(value.device.index)
        elif value.dim() and not may_mix:
            raise RuntimeError(f"{operator} expected all tensors to be on the same device")
        alias = _on_host(value) if value.is_cuda else value
        originals[id(alias)] = value
        return alias

    def convert_result(result):
        if not isinstance(result, torch.Tensor):
            return result
        output = originals.get(id(result))
        if output is None:
            options = {"dtype": result.dtype, "device": torch.device("cuda", min(devices))}
            output = torch.empty_strided(result.shape, result.stride(), **options)
        elif output.shape == result.shape:
            return output
        _on_host(output.resize_(result.shape) if output.shape != result.shape else output).copy_(
            result
        )
        return output

    args, kwargs = map_nested(convert_argument, (restore_scalars(operator, args), kwargs))
    if len(devices) > 1 and name != "copy_":
        raise RuntimeError(f"{operator} has tensors on the devices {devices}")
    return map_nested(convert_result, operator(*args, **kwargs))
