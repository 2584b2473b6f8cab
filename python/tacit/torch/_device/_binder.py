"""Binds PyTorch tensors to a session.

Tensors that are contiguous in host memory are bound directly, and others through callbacks.
"""

from __future__ import annotations

import pathlib
import tempfile
from collections.abc import Iterable, Mapping
from ctypes import _Pointer as Pointer

import torch

from ..._ffi import _arrays, _callbacks
from ..._ffi._callbacks import Buffer, Range
from ..._ffi._native import Role
from ..._session import Session
from .._replica._flat import FlatView, part, pieces
from . import _staging, _streams


class Storage:
    """Implements `tacit_storage` on the current stream.

    Attributes:
        views: The bound tensors, by role and index.
    """

    def __init__(self) -> None:
        self.views: dict[tuple[int, int], FlatView] = {}

    def read(self, source: Pointer[Range], buffer: Pointer[Buffer]) -> None:
        view = self.views[source[0].role, source[0].index]
        whole = range(source[0].first, source[0].first + buffer[0].size)
        for span in pieces(whole):
            _staging.copy(part(_staging.host_tensor(buffer[0]), whole, span), view.read(span))

    def write(self, target: Pointer[Range], buffer: Pointer[Buffer]) -> None:
        view = self.views[target[0].role, target[0].index]
        whole = range(target[0].first, target[0].first + buffer[0].size)
        for span in pieces(whole):
            values = torch.empty(len(span), dtype=torch.float32, device=view.device)
            _staging.copy(values, part(_staging.host_tensor(buffer[0]), whole, span))
            view.write(span, values)

    def synchronize(self) -> None:
        if (view := self.views.get((Role.PARAMETERS, 0))) is not None:
            _streams.synchronize(view.device)


class Binder:
    """Binds tensors to a session that has not been started.

    `parameters` decide whether it accesses them in place.
    """

    def __init__(self, session: Session, parameters: Iterable[torch.Tensor]) -> None:
        self._session, self._storage = session, Storage()
        self._layouts: dict[tuple[int, int], object] = {}  # as last bound
        self.in_place = all(tensor.is_cpu and tensor.is_contiguous() for tensor in parameters)
        if not self.in_place:
            session._set_storage(_callbacks.Storage(self._storage))

    def bind(self, role: Role, named: Mapping[str, torch.Tensor], index: int = 0) -> None:
        """Bind the tensors. This is cheap if they have not moved since the last call."""
        layout = [(tensor.data_ptr(), tensor.dtype) for tensor in named.values()]
        if self._layouts.get((role, index)) == layout:
            return
        if self.in_place:
            self._session.bind(role, named, index)
        else:
            view = FlatView(named.values(), None)
            _staging.reserve(view.device)
            self._storage.views[role, index] = view
            shapes = [
                _arrays.make_tensor(name, tensor.shape, str(tensor.dtype), address=1)
                for name, tensor in named.items()
            ]
            self._session._bind_tensors(role, shapes, index)
        self._layouts[role, index] = layout

    def release_gradients(self) -> None:
        """Drop the references to the gradients, so that the script can free them.

        They must be bound again before use.
        """
        for references in (self._session._bound, self._storage.views, self._layouts):
            references.pop((Role.GRADIENTS, 0), None)


def save_state(session: Session) -> torch.Tensor:
    """Return the bytes that `Session.save` writes. They are mapped from a temporary file."""
    with tempfile.TemporaryDirectory() as directory:
        session.save(path := pathlib.Path(directory, "state"))
        return torch.from_file(str(path), size=path.stat().st_size, dtype=torch.uint8, device="cpu")


def load_state(session: Session, state: torch.Tensor) -> bool:
    """Pass the result of `save_state` to `Session.load`."""
    with tempfile.TemporaryDirectory() as directory:
        data = state.cpu().contiguous()
        (path := pathlib.Path(directory, "state")).write_bytes(
            _staging.host_memory(data.data_ptr(), data.nbytes)
        )
        return session.load(path)
