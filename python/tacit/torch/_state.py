"""Converts between a session's state and named PyTorch tensors."""

from __future__ import annotations

import contextlib
import io
import itertools
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch

from .._errors import Error
from .._ffi import _native
from .._ffi._callbacks import Buffer
from .._session import Session
from ._device import _group
from ._replica import _shards

METADATA = "metadata"  # the only tensor whose size varies
_PIECE = 1 << 23  # elements


def export_tensors(session: Session, device: _group.Device | None, *, copy: bool) -> dict[str, torch.Tensor]:
    """Return the session's state. Without `copy`, most tensors are the session's own buffers."""
    tensors = {}
    for name, tensor, owner in session._export_state(copy):
        if device is not None and tensor.on_device:
            tensors[name] = device.tensor(Buffer(tensor.data, tensor.bytes // 4)).detach()
        else:
            memory = _native.view_of(tensor, owner)
            tensors[name] = torch.frombuffer(memory, dtype=torch.uint8 if name == METADATA else torch.float32)
    return tensors


def split(tensors: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Return the vectors in pieces named NAME#K, because torch.distributed.checkpoint copies each tensor that it handles."""
    pieces = {METADATA: tensors[METADATA]}
    for name, vector in tensors.items():
        for k, piece in enumerate(vector.split(_PIECE) if name != METADATA else ()):
            first = 4 * int(piece.storage_offset())  # a view would be serialized with the storage of the whole vector
            pieces[f"{name}#{k}"] = piece.new_empty(0).set_(piece.untyped_storage()[first:first + piece.nbytes], 0, piece.shape)
    return pieces


def import_tensors(session: Session, device: _group.Device | None, tensors: Mapping[str, torch.Tensor]) -> None:
    """Load the result of `export_tensors` or `split`. Tensors that are not the session's own are read from host memory."""
    numbered: dict[str, dict[int, torch.Tensor]] = {}
    for key, tensor in tensors.items():
        name, _, number = key.partition("#")
        numbered.setdefault(name, {})[int(number or 0)] = tensor.detach()
    kept_alive, described = [], []
    for name, by_number in numbered.items():
        pieces = [by_number[number] for number in sorted(by_number)]
        size = sum(piece.nbytes for piece in pieces)
        is_whole = all(a.data_ptr() + a.nbytes == b.data_ptr() for a, b in itertools.pairwise(pieces))
        if device is not None and is_whole and (address := device.address_of(pieces[0], size)) is not None:
            described.append(_native.StateTensor(name.encode(), address, size, True))
            continue
        for piece in pieces:
            kept_alive.append(piece.cpu().contiguous())
            described.append(_native.StateTensor(name.encode(), kept_alive[-1].data_ptr(), piece.nbytes, False))
    session._import_state(described)


@contextlib.contextmanager
def rejecting_load_on_error(session: Session) -> Iterator[None]:
    """Make the other ranks' `import_tensors` fail if the block raises. Otherwise they would wait for this rank."""
    try:
        yield
    except Exception:
        with contextlib.suppress(Error):
            session._import_state([])
        raise


def flatten(state_dict: dict[str, Any]) -> dict[str, torch.Tensor]:
    """Return an optimizer's `state_dict` as named tensors. One of them holds the values that are not tensors."""
    tensors = {f"state.{index}.{key}": value for index, state in state_dict["state"].items()
               for key, value in state.items() if isinstance(value, torch.Tensor)}
    rest = {index: {key: value for key, value in state.items() if not isinstance(value, torch.Tensor)}
            for index, state in state_dict["state"].items()}
    torch.save({**state_dict, "state": rest}, file := io.BytesIO())
    return {**{name: _shards.local(tensor).contiguous() for name, tensor in tensors.items()},
            METADATA: torch.frombuffer(bytearray(file.getvalue()), dtype=torch.uint8)}


def unflatten(tensors: Mapping[str, torch.Tensor], parameters: Sequence[torch.Tensor]) -> dict[str, Any]:
    """Invert `flatten` for an optimizer of `parameters`."""
    state_dict: dict[str, Any] = torch.load(io.BytesIO(bytes(tensors[METADATA].tolist())), weights_only=True)
    for name, tensor in tensors.items():
        if name != METADATA:
            _, index, key = name.split(".", 2)
            state_dict["state"][int(index)][key] = _shards.like(parameters[int(index)], tensor)
    return state_dict


def with_prefix(prefix: str, entries: Mapping[str, Any]) -> dict[str, Any]:
    return {prefix + name: value for name, value in entries.items()}


def under_prefix(prefix: str, entries: Mapping[str, Any]) -> dict[str, Any]:
    """Return the entries whose names have the prefix, without it."""
    return {name.removeprefix(prefix): value for name, value in entries.items() if name.startswith(prefix)}
