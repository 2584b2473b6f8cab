"""Synchronizes frozen parameters and buffers. They are usually identical already and can be large, so checksums come first."""

from __future__ import annotations

import dataclasses

import torch
import torch.distributed as dist

from .._errors import ConfigError
from .._ffi._native import Role
from .._session import Session
from ._device._binder import Binder
from ._replica import _shards
from ._replica._checksums import checksum, saved_buffers


@dataclasses.dataclass
class Broadcaster:
    """Copies rank 0's tensors to the other ranks, in short sessions with the given settings."""

    group: dist.ProcessGroup | None
    backend: str | None
    min_ranks: int | None
    timeout_s: float | None

    def broadcast_frozen(self, model: torch.nn.Module) -> None:
        """Give all ranks rank 0's frozen parameters and floating-point buffers. A joining rank keeps its own."""
        frozen = {name: _shards.local(p.data) for name, p in model.named_parameters() if not p.requires_grad}
        frozen.update((name, buffer) for name, buffer in model.named_buffers()
                      if buffer.is_floating_point() and not name.endswith(("running_mean", "running_var")))
        if not frozen or (self.group is None and self._session("local").is_joining):
            return
        differing = self._differing(frozen)
        for name, tensor in differing.items():
            if not tensor.is_floating_point():
                raise ConfigError(f"the frozen parameter {name} differs between ranks, and its dtype {tensor.dtype} cannot be "
                                  "sent; load the same model on all ranks")
        if differing:
            self._start("parallel", differing).end()

    def broadcast_buffers(self, model: torch.nn.Module) -> None:
        """Give all ranks rank 0's `saved_buffers`."""
        saved = {name: _shards.local(buffer) for name, buffer in saved_buffers(model).items()}
        if saved and (differing := self._differing(saved)):
            # The library sends float32, which holds a byte exactly, whatever type that byte belongs to.
            sent = {name: buffer.contiguous().reshape(-1).view(torch.uint8).float() for name, buffer in differing.items()}
            self._start("parallel", sent).end()
            for name, buffer in differing.items():
                buffer.detach().copy_(sent[name].to(torch.uint8).view(buffer.dtype).view(buffer.shape))

    def _differing(self, tensors: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        """Return the tensors that differ from rank 0's on any rank."""
        device = next(iter(tensors.values())).device
        local = torch.tensor([checksum(tensor) for tensor in tensors.values()], dtype=torch.float32, device=device)
        shared = local.clone()
        session = self._start("local", {"checksums": shared})
        shared.copy_((shared != local).float())
        session.average_model()
        mismatches = shared.sum(1).tolist()
        session.end()
        return {name: tensor for (name, tensor), mismatch in zip(tensors.items(), mismatches) if mismatch}

    def _session(self, method: str) -> Session:
        # With average_in_backward, "parallel" sends nothing in end().
        return Session(method, backend=self.backend, min_ranks=self.min_ranks, timeout_s=self.timeout_s,
                       guard=method == "parallel", average_in_backward=method == "parallel")

    def _start(self, method: str, tensors: dict[str, torch.Tensor]) -> Session:
        """Start a session, which overwrites the tensors with rank 0's."""
        session = self._session(method)
        Binder(session, tensors.values(), self.group).bind(Role.PARAMETERS, tensors)
        session.start()
        return session
