"""A stand-in accelerator that computes on the CPU, and rejects what would go wrong on a GPU.

* An operation must not mix its tensors with CPU tensors other than scalars.
* A process may use only its own device index. As with CUDA, a new thread starts on index 0.
* The host cannot dereference `data_ptr()`.
* A non-blocking download delivers when the host waits for it. The source of a non-blocking upload
  must not change until then.
* An allocation fails if all live tensors would exceed `memory.limit`.
* Like NCCL, its process group accepts only contiguous tensors on the device.

Load checkpoints with `map_location="cpu"`, because PyTorch cannot allocate a storage here.

It has one stream and synchronous collectives, so it finds neither races between streams nor NCCL's
deadlocks. `install` makes this module `torch.strict`, the counterpart of `torch.cuda`.
"""

import collections
import contextlib
import ctypes
import functools
import sys
import threading
import time
import weakref

import torch
import torch.distributed as dist
from torch.utils import backend_registration

NAME = "strict"
_CPU = torch.device("cpu")
_CPU_KERNELS = torch._C.DispatchKeySet(torch._C.DispatchKey.CPU)
_aten = torch.ops.aten
_thread = threading.local()
_own_index = None
_library = None


def install(index):
    """Register the device for the rest of the process, which may use only this index."""
    global _own_index, _library
    _own_index = index
    backend_registration._setup_privateuseone_for_python_backend(NAME, sys.modules[__name__])
    _library = torch.library.Library("_", "IMPL")
    _library.fallback(_dispatch, "PrivateUse1")
    dist.Backend.register_backend(NAME, _Group, devices=[NAME])
    # PyTorch gives a Python backend one device, no pinned memory and no allocator.
    torch.autograd.set_multithreading_enabled(False)
    torch.Tensor.to = functools.partialmethod(_to, torch.Tensor.to)
    torch.empty = functools.partial(_empty, torch.empty)
    torch.UntypedStorage.resize_ = functools.partialmethod(_resize, torch.UntypedStorage.resize_)
    torch.UntypedStorage.clone = _clone


def _to(tensor, original, *args, **kwargs):
    def with_index(value):
        lacks_index = isinstance(value, str | torch.device) and str(value) == NAME
        return _check_device(value) if lacks_index else value

    return original(tensor, *map_nested(with_index, args), **map_nested(with_index, kwargs))


def _empty(original, *args, pin_memory=False, **kwargs):
    return original(*args, **kwargs)


def _resize(storage, original, size):
    """Keep the memory that FSDP frees and allocates again."""
    return storage if storage.device.type == NAME else original(storage, size)


def _clone(storage):
    tensor = torch.empty(0, dtype=torch.uint8, device=storage.device)
    return tensor.set_(storage).clone().untyped_storage()


# Devices and streams


def is_available():
    return True


def is_initialized():
    return True


def _is_in_bad_fork():
    return False


def manual_seed_all(seed):
    """Do nothing, because the device uses the CPU's generator."""


def get_amp_supported_dtype():
    return [torch.bfloat16, torch.float16]


def device_count():
    return 8


def current_device():
    return getattr(_thread, "index", 0)


def set_device(device):
    _thread.index = _check_device(device).index


def _check_device(device):
    """Return the device with its index, which must be that of this process."""
    index = torch.device(NAME if device is None else device).index
    if index is None:
        index = current_device()
    if index != _own_index:
        raise RuntimeError(f"wrong device: the rank of {NAME}:{_own_index} uses {NAME}:{index}")
    return torch.device(NAME, index)


class _Stream:
    """Completes each transfer and event as late as possible."""

    stream_id = 0
    device_index = 0
    device_type = 0

    def __init__(self):
        self._lock = threading.Lock()
        self.pending = collections.deque()  # functions

    def run_until(self, event):
        with self._lock:
            while not event.query():
                self.pending.popleft()()

    def record_event(self):
        event = Event()
        event.record(self)
        return event

    def synchronize(self):
        self.record_event().synchronize()

    def wait_event(self, other):
        """Do nothing, because there is only one stream."""

    wait_stream = wait_event


_stream = _Stream()


class Event:
    def __init__(self, enable_timing=False):
        self._is_timed = enable_timing
        self._is_complete = True

    def record(self, stream=None):
        self._is_complete = False
        self._time_s = time.monotonic()
        (stream or current_stream()).pending.append(self._complete)

    def query(self):
        return self._is_complete

    def synchronize(self):
        _stream.run_until(self)

    def elapsed_time(self, end):
        if not all(event._is_timed and event.query() for event in (self, end)):
            raise RuntimeError("both events must be timed and complete")
        return 1e3 * (end._time_s - self._time_s)

    def _complete(self):
        self._is_complete = True


def current_stream(device=None):
    _check_device(device)
    return _stream


def Stream(device=None, priority=0):
    return current_stream(device)


def stream(selected):
    current_stream()  # CUDA would select the thread's device at the end of the block
    return contextlib.nullcontext()


def synchronize(device=None):
    current_stream(device).synchronize()


# Memory


class _Memory:
    """Counts the bytes of the storages that operators have created, while there is a limit."""

    def __init__(self):
        self.limit = None
        self.used = 0
        self.peak = 0

    def allocate(self, storage):
        if self.limit is None:
            return
        if self.used + storage.nbytes() > self.limit:
            raise torch.OutOfMemoryError(f"{NAME} is out of memory")
        self.used += storage.nbytes()
        self.peak = max(self.peak, self.used)
        weakref.finalize(storage, self._free, storage.nbytes())

    def _free(self, size):
        self.used -= size


memory = _Memory()


def mem_get_info(device=None):
    total = memory.limit or 1 << 40
    return total - memory.used, total


def memory_reserved(device=None):
    return memory.used


def max_memory_allocated(device=None):
    return memory.peak


# Operators


class _DLTensor(ctypes.Structure):
    """The first fields of a DLPack tensor."""

    _fields_ = [("data", ctypes.c_uint64), ("type", ctypes.c_int32), ("index", ctypes.c_int32)]


_DLPACK_TYPES = {"cpu": 1, NAME: 12}
_INVALID_ADDRESS_BIT = 1 << 54
_open_capsule = ctypes.PYFUNCTYPE(ctypes.POINTER(_DLTensor), ctypes.py_object, ctypes.c_char_p)(
    ("PyCapsule_GetPointer", ctypes.pythonapi)
)


def _alias(tensor, device_type, index):
    """Return a tensor on the other type of device that shares this one's memory."""
    capsule = torch.to_dlpack(tensor)
    fields = _open_capsule(capsule, b"dltensor").contents
    fields.data ^= _INVALID_ADDRESS_BIT
    fields.type = _DLPACK_TYPES[device_type]
    fields.index = index
    return torch._C._from_dlpack(capsule)


def _as_device(tensor):
    return _alias(tensor, NAME, _own_index)


def _as_host(value):
    """Convert an operator's argument for the CPU's kernel."""
    if isinstance(value, torch.device):
        _check_device(value)
        return _CPU
    if not isinstance(value, torch.Tensor) or value.is_cpu:
        return value
    if value.numel() == 0:  # the kernel may resize it
        return torch.empty(value.shape, dtype=value.dtype, device=_CPU)
    return _alias(value, "cpu", 0)


def map_nested(function, value):
    """Apply a function to nested values. PyTorch's `tree_map` would dominate the run time."""
    if isinstance(value, (list, tuple)):
        return type(value)([map_nested(function, item) for item in value])
    if isinstance(value, dict):
        return {key: map_nested(function, item) for key, item in value.items()}
    return function(value)


def _dispatch(operator, *args, **kwargs):
    if operator.is_view or operator.overloadpacket is _aten.set_:  # these do not access memory
        return operator.redispatch(_CPU_KERNELS, *args, **kwargs)
    if operator is _aten._copy_from.default:
        return _copy(*args)
    if operator is _aten._local_scalar_dense.default:
        _stream.synchronize()
    return _compute(operator, restore_scalars(operator, args), kwargs)


def restore_scalars(operator, args):
    """Undo the conversion of scalar tensors to numbers on their way to Python."""

    def restore(value, parameter):
        if isinstance(parameter.type, torch.TensorType) and isinstance(value, int | float):
            return torch.tensor(value, device=_CPU)
        return value

    if torch._C._should_allow_numbers_as_tensors(operator._opname):
        return args
    return list(map(restore, args, operator._schema.arguments))


def _compute(operator, args, kwargs):
    originals = {}  # by the identities of their aliases

    def convert_argument(value):
        if isinstance(value, torch.Tensor) and value.is_cpu and value.dim() > 0:
            raise RuntimeError(f"{operator} expected all tensors to be on the same device")
        alias = _as_host(value)
        originals[id(alias)] = value
        return alias

    def convert_result(result):
        if not isinstance(result, torch.Tensor):
            return result
        original = originals.get(id(result))
        if original is None:
            memory.allocate(result.untyped_storage())
            return _as_device(result)
        if original.shape != result.shape:
            original.set_(_as_device(result))
        return original

    args, kwargs = map_nested(convert_argument, (args, kwargs))
    return map_nested(convert_result, operator(*args, **kwargs))


def _copy(source, target, non_blocking=False):
    if source.is_cpu == target.is_cpu:
        _as_host(target).copy_(_as_host(source))
    elif not non_blocking:
        _stream.synchronize()
        _as_host(target).copy_(_as_host(source))
    elif target.is_cpu:
        _stream.pending.append(functools.partial(target.data.copy_, _as_host(source).clone()))
        target.data.fill_(torch.nan if target.is_floating_point() else -1)  # until then
    else:
        _as_host(target).copy_(source)
        _stream.pending.append(functools.partial(_check_unchanged, source, source.clone()))
    return target


def _check_unchanged(source, expected):
    if not torch.allclose(source, expected, rtol=0, atol=0, equal_nan=True):
        raise RuntimeError("missing wait: host memory has changed during its upload")


# Collectives


def _as_gloo_argument(value):
    if isinstance(value, torch.Tensor):
        if value.is_cpu:
            raise RuntimeError("No backend type associated with device type cpu")
        if not value.is_contiguous():
            raise ValueError("Tensors must be contiguous")
    return _as_host(value)


def _collective(name):
    def method(self, *args, **kwargs):
        getattr(self._gloo, name)(*map_nested(_as_gloo_argument, args), **kwargs).wait()
        future = torch.futures.Future()
        future.set_result(args[0] if args else [])
        return torch._C._distributed_c10d._create_work_from_future(future)

    return method


# Before PyTorch 2.15, a backend in Python has to be a whole group.
_Base = torch._C._distributed_c10d.Backend if torch.__version__ >= "2.15" else dist.ProcessGroup


class _Group(_Base):
    """Runs collectives over Gloo."""

    supports_splitting = True  # so that PyTorch passes the script's device_id

    def __init__(self, store, rank, size, timeout):
        super().__init__(rank, size)
        self._gloo = dist.ProcessGroupGloo(store, rank, size, timeout)

    allgather = _collective("allgather")
    allreduce = _collective("allreduce")
    allreduce_coalesced = _collective("allreduce_coalesced")
    all_gather_single = _collective("_allgather_base")
    all_to_all_single = _collective("alltoall_base")
    barrier = _collective("barrier")
    broadcast = _collective("broadcast")
    gather = _collective("gather")
    recv = _collective("recv")
    reduce = _collective("reduce")
    reduce_scatter = _collective("reduce_scatter")
    reduce_scatter_single = _collective("_reduce_scatter_base")
    scatter = _collective("scatter")
    send = _collective("send")

    def all_gather_single_coalesced(self, outputs, inputs, opts=None):
        for output, input in zip(outputs, inputs):
            work = self.all_gather_single(output, input)
        return work

    # The names in earlier versions of PyTorch.
    alltoall_base = all_to_all_single
    _allgather_base = all_gather_single
    _reduce_scatter_base = reduce_scatter_single
    allgather_into_tensor_coalesced = all_gather_single_coalesced

    @property
    def _device_types(self):
        return [_check_device(None)]

    def _get_backend(self, device):
        return self

    def eager_connect_single_device(self, device):
        self.bound_device_id = device

    def getBackendName(self):
        return NAME

    def getGroupName(self):
        return self._name

    def _set_group_name(self, name):
        self._name = name

    group_name = property(getGroupName)
