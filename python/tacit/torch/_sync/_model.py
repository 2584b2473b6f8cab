"""Gives a session access to the script's tensors."""

import ctypes
import time
from collections.abc import Callable
from ctypes import _Pointer as Pointer
from typing import Any

import torch

from ..._errors import ConfigError, warn
from ..._ffi import _arrays, _callbacks
from ..._ffi._callbacks import Buffer, Pass, PassKind, Range, deferring_signals
from ..._ffi._native import Role
from ..._session import Session
from .._device import _staging, _streams
from .._device._stopwatch import Stopwatch
from .._device._update import Update
from .._replica import _shards
from .._replica._checksums import checksum
from .._replica._decay import WeightDecay
from .._replica._flat import FlatView, gather, part, pieces, scatter
from .._replica._ranks import Leader, Ranks
from .._replica._replica import Replica, Tensors
from ._local import Holding
from ._padding import Padding
from ._placement import missing_bytes
from ._sharded import ShardedState


class SiteModel:
    """A model that the ranks of a site hold together, replicated or sharded.

    All ranks of the site call each method together, unless noted.

    Args:
        replica: The parameters and their optimizer.
        ranks: Those of the site.
        looks_ahead: Whether the method has a shared model, which a `ShardedState` then keeps.
        location: That of this state: "device", "host", or None for the device if it fits.

    Attributes:
        state: That state, if any.
        is_offloaded: Whether it is in host memory, because of `location` or a lack of memory.
    """

    def __init__(
        self, replica: Replica, ranks: Ranks, looks_ahead: bool, location: str | None = None
    ) -> None:
        _check_layout(replica.module, ranks)
        self.device = _shards.local(next(iter(replica.weights().values()))).device
        for tensor in replica.weights().values():  # only some may be offloaded
            _staging.reserve(_shards.local(tensor).device)
        self._replica = replica
        self._ranks = ranks
        self._padding = Padding(replica.parameters if looks_ahead else {})
        self._bound_names = list(self._padding.insert(replica.parameters))
        self._leader = Leader(ranks)
        self._views: dict[Role, FlatView] = {}  # of the tensors that this `serve` has accessed
        self._weights = self._flatten(replica.weights())  # the last view
        self._session: Session | None = None
        self._dtypes: list[torch.dtype] = []  # of the weights, as the session knows them
        self._has_stepped = False
        self._busy_s = 0.0
        self._since_access = Stopwatch(self.device)  # by the script or the session
        self._decay: WeightDecay | None = None
        self.state: ShardedState | None = None
        self.is_offloaded = looks_ahead and self._must_offload(location)
        if looks_ahead:
            names = self._bound_names
            self._decay = WeightDecay(replica, warns=ranks.rank == 0)
            self.state = ShardedState(
                self._weights,
                ranks,
                self.device.type != "cpu" and not self.is_offloaded,
                lambda indices: replica.row_moments(names[index] for index in indices),
            )

    @torch.no_grad()
    def serve[Result](self, function: Callable[[], Result]) -> Result:
        """Call a function on the first rank, and return its result on all ranks.

        The session may meanwhile access the tensors.
        """
        self._since_access.start()
        try:
            return self._leader.run(self, function)
        finally:
            self._release_views()

    @torch.no_grad()
    def refresh(self) -> None:
        """After a step, find any master weights that the optimizer has created."""
        self._replica.masters.refresh()
        self._declare_weights()

    def weight_decays(self) -> list[float]:
        """After a step, return the argument of `Session.set_weight_decay`."""
        fractions = self._decay.after_step() if self._decay else {}
        lr = self._replica.lr if fractions else 0
        return [fractions.get(name, 0) / lr if lr else 0 for name in self._bound_names]

    def check_replicas(self) -> None:
        """After a step, raise ConfigError if the ranks do not train one model."""
        if self._has_stepped or self._ranks.size == 1:
            return
        self._has_stepped = True
        # The script may not have copied its master weights to the parameters yet.
        replicated = [p for p in self._replica.weights().values() if not hasattr(p, "device_mesh")]
        if not self._ranks.agree(list(map(checksum, replicated))):
            raise ConfigError(
                "the ranks of this site have different weights after a step. Their optimizers must "
                "compute the same update, or each rank must be a site (--ranks-per-site 1)"
            )

    def commit_edits(self, is_load: bool) -> bool:
        """After a step, call `ShardedState.commit_edits`."""
        return self.state is not None and self.state.commit_edits(self._current_weights(), is_load)

    def show(self, holding: Holding) -> None:
        """Write the shared model or the site's own to the weights. Any rank may call this alone."""
        if self.state is None or self.state.local.holding == holding:
            return
        local = self.state.local
        if local.holding == Holding.SHARED:
            self._replica.masters.follow_parameters()
        self._rewrite(local.show_own if holding == Holding.OWN else local.show_shared)

    def find_overwrites(self) -> None:
        """Call `LocalState.find_overwrites`. Any rank may call this alone."""
        if self.state is not None and self.state.local.holding == Holding.OWN:
            self._replica.masters.follow_parameters()
            self._rewrite(self.state.local.find_overwrites)

    def versions(self) -> list[int]:
        """Return each tensor's count of in-place operations. Any rank may call this alone."""
        return [one._version for one in self._padding.insert(self._replica.weights()).values()]

    def checksums(self) -> dict[str, int]:
        """Return those of this rank's part of the shared model. Any rank may call this alone."""
        return dict(zip(self._bound_names, self.state.local.checksums())) if self.state else {}

    # The following methods are for the first rank, within `serve`.

    def attach(self, session: Session) -> None:
        """Bind the tensors to a session that has not started."""
        self._session = session
        storage = _Storage(self) if self.state is None else _PassStorage(self)
        session._set_storage(_callbacks.Storage(storage))
        self._declare_weights()
        _declare(session, Role.GRADIENTS, self._padding.insert(self._replica.parameters))

    def keep_alive(self) -> None:
        """Keep the other ranks from timing out during a long wait."""
        self._leader.keep_alive()

    def call[Result](
        self, method: Callable[..., Result], *arguments: object, **local: object
    ) -> Result:
        """Call a method on all ranks. Only rank 0 receives the `local` arguments."""
        begin_s = time.monotonic()
        access = Stopwatch(self.device)
        result = self._leader.call(self, method, *arguments, **local)
        self._busy_s += time.monotonic() - begin_s + self._since_access.overlap_s(access)
        self._since_access.start()
        return result

    def idle_clock(self) -> float:
        """Return the seconds of a clock for measuring the session's waits.

        It stops while the session accesses tensors, and while the device still computes before
        an access that waits for it.
        """
        return time.monotonic() - self._busy_s

    def _declare_weights(self) -> None:
        """Tell the session the precision of the weights, which master weights may have changed."""
        weights = self._replica.weights()
        dtypes = [tensor.dtype for tensor in weights.values()]
        if self._session is not None and dtypes != self._dtypes:
            self._dtypes = dtypes
            padded = self._padding.insert(weights)
            _declare(self._session, Role.PARAMETERS, padded, is_rounded=self.state is None)

    # The following methods run on all ranks.

    def _read(self, role: Role, span: range, values: torch.Tensor | None = None) -> None:
        _gather(self._bound_view(role), span, values)

    def _write(self, role: Role, span: range, values: torch.Tensor | None = None) -> None:
        _scatter(values, span, self._bound_view(role))

    def _bound_view(self, role: Role) -> FlatView:
        """Return what the session accesses in place of the bound tensors."""
        if role == Role.PARAMETERS and self.state is not None:
            return self._weights.over(self.state.local.shared)
        return self._view(role)

    def _run_pass(self, kind: PassKind, update: Update) -> tuple[torch.Tensor | None, float]:
        """Return the result of `ShardedState.run`, and `tacit_pass.queued_s`."""
        assert self.state is not None
        stopwatch = Stopwatch(self.device)
        sums = self.state.run(kind, update, self._view(Role.PARAMETERS))
        is_timed = kind in (PassKind.SEND, PassKind.APPLY)
        return sums, stopwatch.await_device() if is_timed else 0

    def _checksum(self, span: range) -> int:
        assert self.state is not None
        return self.state.checksum(self._weights, span)

    def _view(self, role: Role) -> FlatView:
        if not self._views:
            _shards.reshard(self._replica.module)
        if role in self._views:
            return self._views[role]
        if role == Role.GRADIENTS:
            view = self._flatten(self._replica.gradients())
        else:
            view = self._current_weights()
        self._views[role] = view
        return view

    def _rewrite(self, function: Callable[[FlatView], None]) -> None:
        """Let the local state change the weights, unless the script has resized or freed them."""
        assert self.state is not None
        view = self._current_weights()
        if view.span != self.state.local.written.span or view.device.type == "meta":
            return
        before = self.state.local.holding
        with deferring_signals():
            function(view)
            if self.state.local.holding != before:
                self._replica.masters.copy_to_parameters()
                torch.clear_autocast_cache()
                if self._replica.is_sharded:
                    _shards.reshard(self._replica.module)

    def _current_weights(self) -> FlatView:
        weights = self._replica.weights()
        if not self._weights.is_of(self._padding.insert(weights).values()):
            self._weights = self._flatten(weights)
        return self._weights

    def _must_offload(self, location: str | None) -> bool:
        size = ShardedState.max_bytes(self._weights, self._ranks)
        missing = 0 if location else missing_bytes(self._replica, self.device, size)
        missing, is_forced = map(max, zip(*self._ranks.gather((missing, location == "host"))))
        if missing and not is_forced and self._ranks.rank == 0:
            moved_gb = (
                2 * sum(_shards.local(p).nbytes for p in self._replica.weights().values()) / 1e9
            )
            warn(
                f"{self.device} lacks {missing / 1e9:.2g} GB for the state of `auto`, so this site "
                f"keeps it in host memory. Each round then moves {moved_gb:.2g} GB per rank to the "
                "host and back, and compresses on the CPU, so rounds will be less frequent. A "
                "smaller batch with gradient accumulation avoids that; see also --state-location"
            )
        return bool(missing or is_forced)

    def _release_views(self) -> None:
        if Role.PARAMETERS in self._views:
            self._replica.masters.copy_to_parameters()
        self._views.clear()

    def _flatten(self, tensors: Tensors) -> FlatView:
        return FlatView(self._padding.insert(tensors).values(), self._ranks)


class _Storage:
    """Implements `tacit_storage`."""

    def __init__(self, model: SiteModel) -> None:
        self._model = model

    def read(self, source: Pointer[Range], buffer: Pointer[Buffer]) -> None:
        self._copy(SiteModel._read, source[0], buffer[0])

    def write(self, target: Pointer[Range], buffer: Pointer[Buffer]) -> None:
        self._copy(SiteModel._write, target[0], buffer[0])

    def synchronize(self) -> None:
        _streams.synchronize(self._model.device)

    def _copy(self, method: Callable[..., None], place: Range, buffer: Buffer) -> None:
        span = range(place.first, place.first + buffer.size)
        self._model.call(method, Role(place.role), span, values=_staging.host_tensor(buffer))


class _PassStorage(_Storage):
    """Implements `tacit_storage` for a method with lookahead."""

    def run_pass(self, pointer: Pointer[Pass]) -> None:
        source = pointer[0]
        assert self._model.state is not None
        source.is_overwritten = source.kind == PassKind.SEND and self._model.state.overwrites_mean
        sums, source.queued_s = self._model.call(
            SiteModel._run_pass, PassKind(source.kind), Update.view_of(source)
        )
        if sums is not None:
            source.squared_norm = float(sums[0])
            ctypes.memmove(source.samples, sums[1:].data_ptr(), sums[1:].nbytes)

    def checksum(self, first: int, size: int, result: Pointer[ctypes.c_ulonglong]) -> None:
        result[0] = self._model.call(SiteModel._checksum, range(first, first + size))


def _declare(session: Session, role: Role, tensors: Tensors, is_rounded: bool = False) -> None:
    """Bind only the tensors' shapes and, if the session must allow for rounding, their types."""
    declared = [
        _arrays.make_tensor(name, one.shape, str(one.dtype) if is_rounded else "float32", address=1)
        for name, one in tensors.items()
    ]
    session._bind_tensors(role, declared, 0)


def _gather(view: FlatView, whole: range, vector: torch.Tensor | None) -> None:
    """Copy a range of tensors to a vector in the host memory of rank 0."""
    for span in pieces(whole):
        rows = gather([view], [span], 0)
        if rows is not None and vector is not None:
            _staging.copy(part(vector, whole, span), rows[0])


def _scatter(vector: torch.Tensor | None, whole: range, view: FlatView) -> None:
    """Invert `_gather`."""
    for span in pieces(whole):
        scatter([view], [span], 0, None if vector is None else [part(vector, whole, span)])


def _check_layout(model: torch.nn.Module, ranks: Ranks) -> None:
    parameters: dict[str, Any] = dict(model.named_parameters())
    if not ranks.agree([(name, p.shape, p.requires_grad) for name, p in parameters.items()]):
        raise ConfigError(
            "the ranks of this site hold different parameters; pipeline and expert parallelism "
            "are not supported"
        )
    for name, p in parameters.items():
        if not hasattr(p, "device_mesh"):
            continue
        if p.device_mesh.mesh.flatten().tolist() != ranks.members:
            raise ConfigError(
                f"{name} is sharded over only some ranks of this site, or not in rank order, "
                "which is not supported"
            )
        if any(
            type(placement).__name__ not in ("Shard", "Replicate") for placement in p.placements
        ):
            raise ConfigError(
                f"{name} has the placements {p.placements}; only Shard and Replicate are supported"
            )
