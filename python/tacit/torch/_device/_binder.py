"""Binds PyTorch tensors to a session: directly if they are contiguous in host memory, and otherwise through callbacks."""

from __future__ import annotations

import bisect
import contextlib
import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Literal

import torch
import torch.distributed as dist

from ..._errors import ConfigError
from ..._ffi import _arrays, _callbacks
from ..._ffi._callbacks import Buffer, Range
from ..._ffi._native import Role
from ..._session import Session
from .._replica import _shards
from . import _group, _staging

if TYPE_CHECKING:
    from ctypes import _Pointer as Pointer

    from torch.distributed.device_mesh import DeviceMesh

_TEMPORARY_BYTES = 96  # per element of a chunk; an upper bound on what the device's operations allocate


class Storage:
    """Implements `tacit_storage`.

    Args:
        tensor_of: Returns the tensor behind a buffer.
        mesh: The ranks over which the model is sharded.
        on_device: Whether the session computes on the tensors' device.
    """

    run_pass: Callable[..., None] | None = None

    def __init__(self, tensor_of: Callable[[Buffer], torch.Tensor], mesh: DeviceMesh | None = None, *,
                 on_device: bool = False) -> None:
        self._tensor_of, self._mesh, self._on_device = tensor_of, mesh, on_device
        self._written_until = -1  # the end of the last write to the parameters
        self.bound: dict[tuple[int, int], list[torch.Tensor]] = {}
        self._offsets: dict[tuple[int, int], list[int]] = {}

    def bind(self, key: tuple[int, int], tensors: list[torch.Tensor]) -> None:
        self.bound[key], self._written_until = tensors, -1

    def read(self, source: Pointer[Range], buffer: Pointer[Buffer]) -> None:
        pieces = list(self._pieces(source[0], buffer[0]))
        _staging.copy([part for _, _, part in pieces], [tensor.reshape(-1)[span] for tensor, span, _ in pieces])

    def write(self, target: Pointer[Range], buffer: Pointer[Buffer]) -> None:
        if target[0].role == Role.PARAMETERS:
            if target[0].first != self._written_until:
                self._require_memory()
            self._written_until = target[0].first + buffer[0].size
        pieces = [(tensor, tensor.reshape(-1), span, part) for tensor, span, part in self._pieces(target[0], buffer[0])]
        _staging.copy([flat[span] for _, flat, span, _ in pieces], [part for *_, part in pieces])
        for tensor, flat, _, _ in pieces:
            if flat.data_ptr() != tensor.data_ptr():  # a copy, because the tensor is not contiguous
                tensor.copy_(flat.view(tensor.shape))

    def synchronize(self) -> None:
        if (device := self.bound[Role.PARAMETERS, 0][0].device).type == "cuda":
            torch.cuda.current_stream(device).synchronize()

    def sum_over_shards(self, address: int, count: int) -> None:
        if self._mesh is not None:
            values = _group.host_bytes(address, 8 * count).view(torch.float64)
            values.copy_(_shards.sum_over(self._mesh, values))

    def _require_memory(self) -> None:
        """Raise before the first chunk of an update is written if a later one might run out of memory.

        PyTorch's caching allocator keeps the freed block, and serves the temporaries of the later chunks from it.
        """
        tensors = self.bound[Role.PARAMETERS, 0]
        copied = max((tensor.nbytes for tensor in tensors if not tensor.is_contiguous()), default=0)
        chunk_size = min(sum(tensor.numel() for tensor in tensors), _group.CHUNK) if self._on_device else 0
        torch.empty(2 * copied + _TEMPORARY_BYTES * chunk_size, dtype=torch.uint8, device=tensors[0].device)

    def _pieces(self, where: Range, buffer: Buffer) -> Iterator[tuple[torch.Tensor, slice, torch.Tensor]]:
        """Yield each tensor that overlaps a range, its elements within the range, and their part of the buffer."""
        key, first, end = (where.role, where.index), where.first, where.first + buffer.size
        tensors, values = self.bound[key], self._tensor_of(buffer)
        if key not in self._offsets:  # sizes are fixed
            self._offsets[key] = [0, *itertools.accumulate(tensor.numel() for tensor in tensors)]
        offsets = self._offsets[key]
        for k in range(bisect.bisect_right(offsets, first) - 1, bisect.bisect_left(offsets, end)):
            low, high = max(first, offsets[k]), min(end, offsets[k + 1])
            yield tensors[k].detach(), slice(low - offsets[k], high - offsets[k]), values[low - first:high - first]


class Stream:
    """The CUDA stream that owns the library's memory and runs its work. The script may use another one in each step."""

    def __init__(self, device: torch.device) -> None:
        self._device, self.stream = device, torch.cuda.current_stream(device)

    @contextlib.contextmanager
    def synchronized(self) -> Iterator[None]:
        """Order the library's work after the script's earlier work and before its later work."""
        current = torch.cuda.current_stream(self._device)
        if current != self.stream:
            self.stream.wait_stream(current)
        yield
        if current != self.stream:
            current.wait_stream(self.stream)


def _callback_context(stream: Stream | None) -> contextlib.AbstractContextManager[object]:
    """Return the context of a callback. A buffer allocated in inference mode could not be updated in later steps."""
    stack = contextlib.ExitStack()
    if torch.is_inference_mode_enabled():
        stack.enter_context(torch.inference_mode(False))
    if stream is not None and torch.cuda.current_stream(stream.stream.device) != stream.stream:
        stack.enter_context(torch.cuda.stream(stream.stream))
    return stack


class Binder:
    """Sets up a session's callbacks and binds tensors to it.

    Args:
        session: A session that has not been started.
        parameters: The tensors that will be bound as parameters.
        group: The process group to communicate over, if any.
        mesh: The ranks over which the parameters are sharded.
        deterministic: Whether to avoid the group's own all-reduce.
        owns_group: Whether the group is from `default_group` and serves only this session.
        state_location: Where the session keeps its buffers; see `tacit.torch.Optimizer`.

    Attributes:
        device: The session's memory, unless that is host memory.
    """

    def __init__(self, session: Session, parameters: Iterable[torch.Tensor], group: dist.ProcessGroup | None,
                 mesh: DeviceMesh | None = None, *, deterministic: bool = True, owns_group: bool = False,
                 state_location: Literal["host", "device"] | None = None) -> None:
        self._session, self._mesh = session, mesh
        self._storage: Storage | None = None
        self._layouts: dict[tuple[int, int], tuple[list[int], list[torch.dtype]]] = {}  # addresses and dtypes as last bound
        shards = list(map(_shards.local, parameters))
        device = shards[0].device
        if state_location not in (None, "host", "device") or (state_location == "device" and group is None):
            raise ConfigError(f"state_location must be 'host', or 'device' with a process group, got {state_location!r}")
        on_device = group is not None and (state_location == "device" or (state_location is None and device.type != "cpu"))
        self.device = _group.Device(device) if on_device else None
        self.in_place = not on_device and mesh is None and device.type == "cpu" and all(s.is_contiguous() for s in shards)
        stream = Stream(device) if device.type == "cuda" else None
        if stream is not None:
            session._stream_context = stream.synchronized

        def context() -> contextlib.AbstractContextManager[object]:
            return _callback_context(stream)

        memory = self.device or _group.Host(device)
        if group is not None:
            network = _group.Network(group, memory, deterministic=deterministic, owns_group=owns_group)
            session._network = network
            session._set_network(_callbacks.Network(network, context, rank=dist.get_rank(group), size=dist.get_world_size(group)),
                                 _callbacks.Device(self.device, context) if self.device else None)
        if not self.in_place:
            self._storage = Storage(memory.tensor, mesh, on_device=on_device)
            session._set_storage(_callbacks.Storage(self._storage, context))

    def bind(self, role: Role, named: Mapping[str, torch.Tensor], index: int = 0) -> None:
        """Bind the tensors. This is cheap if they have not moved since the last call."""
        if self._mesh is not None:
            named = {name: _shards.local(tensor) for name, tensor in named.items()}
        key, tensors = (role, index), list(named.values())
        if self._storage is not None:
            self._storage.bind(key, tensors)
        addresses, dtypes = layout = [tensor.data_ptr() for tensor in tensors], [tensor.dtype for tensor in tensors]
        if self._layouts.get(key) == layout:
            return
        same_dtypes = key in self._layouts and self._layouts[key][1] == dtypes
        if self._storage is not None:
            if not same_dtypes:  # shapes are fixed
                shapes = [_arrays.make_tensor(name, tensor.shape, str(tensor.dtype), address=1) for name, tensor in named.items()]
                self._session._bind_tensors(role, shapes, index)
        elif role == Role.GRADIENTS and same_dtypes:  # they move in most steps, and always match the parameters
            self._session._rebind(role, named, addresses, index)
        else:
            self._session.bind(role, named, index)
        self._layouts[key] = layout

    def bind_gradient(self, position: int, parameters: Mapping[str, torch.Tensor], gradient: torch.Tensor) -> None:
        """Make the gradient of one of the parameters available for `Session.gradient_ready`."""
        if self._storage is not None:
            if (Role.GRADIENTS, 0) not in self._storage.bound:  # the library reads only the gradients that are ready
                self.bind(Role.GRADIENTS, parameters)
            self._storage.bound[Role.GRADIENTS, 0][position] = gradient

    def release_gradients(self) -> None:
        """Drop the references to the gradients, so that the script can free them. They must be bound again before use."""
        self._session._bound.pop((Role.GRADIENTS, 0), None)
        if self._storage is not None:
            self._storage.bound.pop((Role.GRADIENTS, 0), None)
