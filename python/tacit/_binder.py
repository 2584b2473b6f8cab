"""Binds PyTorch tensors to a session: directly if they are contiguous in host memory, and otherwise through callbacks."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING

import torch
import torch.distributed as dist

from . import _arrays, _callbacks, _group, _shards
from ._callbacks import Buffer
from ._errors import ConfigError
from ._native import Role
from ._session import Session

if TYPE_CHECKING:
    from ctypes import _Pointer as Pointer

    from torch.distributed.device_mesh import DeviceMesh


class Storage:
    """Implements `tacit_storage`.

    Args:
        tensor_of: Returns the tensor behind a buffer.
        mesh: The ranks over which the model is sharded.
        allocate: If given, allocates a buffer into which the parameters are moved, so that rounds need no copies.
    """

    def __init__(self, tensor_of: Callable[[Buffer], torch.Tensor], mesh: DeviceMesh | None = None,
                 allocate: Callable[[int], int] | None = None) -> None:
        self._tensor_of, self._mesh, self._allocate = tensor_of, mesh, allocate
        self._flat: Buffer | None = None
        self.bound: dict[tuple[int, int], list[torch.Tensor]] = {}

    def read(self, role: int, index: int, buffer: Pointer[Buffer]) -> None:
        tensors, slices = self._tensors_and_slices(role, index, buffer[0])
        torch._foreach_copy_(slices, tensors)

    def write(self, role: int, index: int, buffer: Pointer[Buffer]) -> None:
        torch._foreach_copy_(*self._tensors_and_slices(role, index, buffer[0]))

    def sum_over_shards(self, address: int, count: int) -> None:
        if self._mesh is not None:
            values = _group.host_bytes(address, 8 * count).view(torch.float64)
            total = values.to(next(iter(self.bound.values()))[0].device)
            for k in range(self._mesh.ndim):
                dist.all_reduce(total, group=self._mesh.get_group(k))
            values.copy_(total)

    def flat_parameters(self, size: int) -> int:
        if self._allocate is None or not all(isinstance(p, torch.nn.Parameter) and p.dtype == torch.float32 and p.is_contiguous()
                                             for p in self.bound[Role.PARAMETERS, 0]):
            return 0
        self._flat = Buffer(address := self._allocate(size), size)
        self.flatten()
        return address

    def flatten(self) -> None:
        """Move parameters into the flat buffer, if there is one and they are elsewhere, as after `model.to`."""
        if self._flat is None:
            return
        tensors, slices = self._tensors_and_slices(Role.PARAMETERS, 0, self._flat)
        for parameter, tensor, view in zip(self.bound[Role.PARAMETERS, 0], tensors, slices):
            if (tensor.device, tensor.dtype) != (view.device, view.dtype):
                raise ConfigError(f"the model was converted to {tensor.dtype} on {tensor.device} after its optimizer was "
                                  "wrapped; wrap it again, or pass flatten=False")
            if tensor.data_ptr() != view.data_ptr():
                parameter.data = _with_own_storage(view.copy_(tensor))

    def _tensors_and_slices(self, role: int, index: int, buffer: Buffer) -> tuple[list[torch.Tensor], list[torch.Tensor]]:
        tensors = [tensor.detach() for tensor in self.bound[role, index]]
        slices = self._tensor_of(buffer).split([tensor.numel() for tensor in tensors])
        return tensors, [part.view(tensor.shape) for tensor, part in zip(tensors, slices)]


def _with_own_storage(view: torch.Tensor) -> torch.Tensor:
    """Return the same memory under a separate storage object. Some serializers keep only one tensor per storage."""
    first = int(view.storage_offset()) * view.element_size()
    storage = view.untyped_storage()[first:first + view.numel() * view.element_size()]
    return view.new_empty(0).set_(storage, 0, view.shape, view.stride())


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
    if stream is not None:
        stack.enter_context(torch.cuda.stream(stream.stream))
    return stack


class Binder:
    """Sets up a session's callbacks and binds tensors to it.

    Args:
        session: A session that has not been started.
        parameters: The tensors that will be bound as parameters.
        group: The process group to communicate over, if any.
        mesh: The ranks over which the parameters are sharded.
        flatten: Whether the parameters may be moved into one buffer.
    """

    def __init__(self, session: Session, parameters: Iterable[torch.Tensor], group: dist.ProcessGroup | None,
                 mesh: DeviceMesh | None = None, flatten: bool = False) -> None:
        self._session, self._mesh = session, mesh
        self._storage: Storage | None = None
        self._layouts: dict[tuple[int, int], list[tuple[int, torch.dtype]]] = {}  # addresses and dtypes as last bound
        shards = list(map(_shards.local, parameters))
        device = shards[0].device
        self.in_place = group is None and device.type == "cpu" and all(shard.is_contiguous() for shard in shards)
        stream = Stream(device) if device.type == "cuda" else None
        if stream is not None:
            session._call_context = stream.synchronized

        def context() -> contextlib.AbstractContextManager[object]:
            return _callback_context(stream)

        if group is not None:
            memory = _group.Device(device)
            network = _group.Network(group, memory)
            self._storage = Storage(memory.tensor, mesh, memory.allocate if flatten and mesh is None else None)
            session._is_connected = network.is_connected
            session._set_network(_callbacks.Network(network, context, rank=dist.get_rank(group), size=dist.get_world_size(group)),
                                 _callbacks.Device(memory, context))
        elif not self.in_place:
            self._storage = Storage(_group.host_tensor)
        if self._storage is not None:
            session._set_storage(_callbacks.Storage(self._storage, context))

    def bind(self, role: Role, named: Mapping[str, torch.Tensor], index: int = 0) -> None:
        """Bind the tensors. This is cheap if they have not moved since the last call."""
        if self._mesh is not None:
            named = {name: _shards.local(tensor) for name, tensor in named.items()}
        key, tensors = (role, index), list(named.values())
        if self._storage is not None:
            self._storage.bound[key] = tensors
        if self._layouts.get(key) == _layout(tensors):
            return
        if self._storage is None:
            self._session.bind(role, named, index)
        else:
            if role == Role.PARAMETERS:
                self._storage.flatten()
            if [dtype for _, dtype in self._layouts.get(key, ())] != [tensor.dtype for tensor in tensors]:  # shapes are fixed
                shapes = [_arrays.make_tensor(name, tensor.shape, str(tensor.dtype), address=1) for name, tensor in named.items()]
                self._session._bind_tensors(role, shapes, index)
        self._layouts[key] = _layout(tensors)

    def release_gradients(self) -> None:
        """Drop the references to the gradients, so that the script can free them. They must be bound again before use."""
        self._session._bound.pop((Role.GRADIENTS, 0), None)
        if self._storage is not None:
            self._storage.bound.pop((Role.GRADIENTS, 0), None)


def _layout(tensors: list[torch.Tensor]) -> list[tuple[int, torch.dtype]]:
    return [(tensor.data_ptr(), tensor.dtype) for tensor in tensors]
