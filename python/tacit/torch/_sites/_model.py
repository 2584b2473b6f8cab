"""Gives a session access to the script's tensors."""

from __future__ import annotations

import abc
import contextlib
import ctypes
import time
from collections.abc import Callable, Iterator, Sequence
from ctypes import _Pointer as Pointer
from typing import Any

import torch

from ..._errors import ConfigError, warn
from ..._ffi import _arrays, _callbacks
from ..._ffi._callbacks import Buffer, Pass, PassKind, Range
from ..._ffi._native import MethodFlag, Role, library
from ..._session import Session
from .._device import _staging, _streams
from .._device._binder import Binder
from .._device._stopwatch import Stopwatch
from .._device._update import Update
from .._replica import _shards
from .._replica._checksums import checksum
from .._replica._decay import WeightDecay
from .._replica._flat import FlatView, part, pieces
from .._replica._ranks import Leader, Ranks
from .._replica._replica import Tensors
from ._job import Progress, Result, Script, StepJob
from ._padding import Padding
from ._sharded import ShardedState
from ._snapshot import Snapshot


class Model(abc.ABC):
    """The script's model. All ranks of the site call each method together.

    Attributes:
        step: The job's steps that the shared model contains, or None if it contains all.
    """

    step: int | None = None

    def __init__(self, script: Script, method: MethodFlag) -> None:
        self._replica = script.replica
        self._ranks = script.ranks
        self._final = Snapshot([], None)
        self._bound_names = list(self._replica.parameters)  # in the session's order
        self._decay: WeightDecay | None = None
        if MethodFlag.LOOKAHEAD in method:
            self._decay = WeightDecay(self._replica, warns=self._ranks.rank == 0)
        self.device = _shards.local(next(iter(self._replica.weights().values()))).device
        for tensor in self._replica.synchronized_tensors():  # only some may be offloaded
            _staging.reserve(_shards.local(tensor).device)

    @abc.abstractmethod
    def serve(self, function: Callable[[], Result], roles: Sequence[Role] = ()) -> Result:
        """Call a function on rank 0, and return its result on all ranks.

        The session may meanwhile access the weights, the running statistics and the `roles`.
        """

    def serve_job(
        self, job: StepJob, function: Callable[[], Result], roles: Sequence[Role]
    ) -> tuple[Result, Progress]:
        """Like `serve`, but also return the job's progress after the call."""
        return self.serve(lambda: (function(), job.progress()), roles)

    def weight_decays(self) -> list[float]:
        """After a step, return the argument of `Session.set_weight_decay`."""
        fractions = self._decay.after_step() if self._decay else {}
        lr = self._replica.lr if fractions else 0
        return [fractions.get(name, 0) / lr if lr else 0 for name in self._bound_names]

    def check_replicas(self) -> None:
        """After a step, raise ConfigError if the ranks do not train one model."""

    @abc.abstractmethod
    def load_shared(self) -> None:
        """Replace the parameters with the shared model."""

    @abc.abstractmethod
    def load_own(self, timeout_s: float) -> None:
        """Undo `load_shared`. Unless `timeout_s` is 0, all ranks must arrive within it."""

    @abc.abstractmethod
    def keep_final(self) -> None:
        """Remember the model with which the job has ended."""

    def load_final(self) -> None:
        """Undo all changes since `keep_final`."""
        self._final.restore()
        self._replica.update_parameters()

    def close(self) -> None:
        """Free what only an open site needs. Any rank may call this alone."""


class BoundModel(Model):
    """The model of one process of a backend. Its session works directly on the tensors."""

    def __init__(self, script: Script, method: MethodFlag) -> None:
        if script.replica.is_sharded:
            raise ConfigError(
                "with a backend, each process needs the whole model; to use a sharded model, set "
                "none"
            )
        super().__init__(script, method)
        self._reads_moments = MethodFlag.LOOKAHEAD in method and self._replica.is_adaptive
        self._is_final = False
        has_state = MethodFlag.OPTIMIZER_STATE in method
        self.state_names = self._replica.state_names() if has_state else []

    def attach(self, session: Session) -> None:
        self._session = session
        self._binder = Binder(session, self._replica.parameters.values())
        if self._reads_moments:
            session._set_moment_callback(self._read_moments)

    @torch.no_grad()
    def serve(self, function: Callable[[], Result], roles: Sequence[Role] = ()) -> Result:
        if Role.GRADIENTS in roles:
            self._binder.bind(Role.GRADIENTS, self._replica.gradients(self._binder.in_place))
        if Role.OPTIMIZER_STATE in roles:
            self._replica.refresh()
            for index, name in enumerate(self.state_names):
                self._binder.bind(Role.OPTIMIZER_STATE, self._replica.optimizer_state(name), index)
        self._binder.bind(Role.PARAMETERS, self._replica.weights())  # the script may move tensors
        for role, tensors in self._replica.statistics().items():
            self._binder.bind(role, tensors)
        result = function()
        self._binder.release_gradients()
        self._replica.update_parameters()
        return result

    def load_shared(self) -> None:
        if self._session.active:
            self.serve(self._session.average_model)
        elif not self._is_final:
            warn(
                "the other sites are gone, so this site's own weights take the place of the "
                "shared model"
            )

    def load_own(self, timeout_s: float) -> None:
        if self._session.active:
            self.serve(self._session.restore_model)
        elif self._is_final:
            self.load_final()

    def keep_final(self) -> None:
        self._is_final = True
        self._final = Snapshot(self._replica.synchronized_tensors(), None)

    def close(self) -> None:
        self._final = Snapshot([], None)

    def _read_moments(self, index: int, address: int) -> None:
        moments = self._replica.row_moments([list(self._replica.parameters)[index]]).cpu()
        ctypes.memmove(address, moments.data_ptr(), moments.nbytes)


class SiteModel(Model):
    """A model that the ranks of a site hold together, replicated or sharded.

    It keeps the shared model, which therefore outlives a failed session: in a `ShardedState` with
    `auto`, and otherwise as a copy on rank 0. Methods that are not part of `Model` are for rank 0,
    within `serve`.
    """

    step: int = 0

    def __init__(self, script: Script, method: MethodFlag) -> None:
        super().__init__(script, method)
        _check_layout(self._replica.module, self._ranks)
        looks_ahead = MethodFlag.LOOKAHEAD in method
        self._padding = Padding(self._replica.parameters if looks_ahead else {})
        self._bound_names = list(self._padding.insert(self._replica.parameters))
        self._leader = Leader(self._ranks)
        self._views: dict[Role, FlatView] = {}  # of the tensors that this `serve` has accessed
        self._session: Session | None = None
        self._dtypes: list[torch.dtype] = []  # of the weights, as the session knows them
        self._own: Snapshot | None = None  # while other weights are loaded
        self._has_stepped = False
        self._busy_s = 0.0
        self._since_access = Stopwatch(self.device)  # by the script or the session
        self._state: ShardedState | None = None
        self._copy = torch.empty(0, dtype=torch.float32, device="cpu")
        weights = self._flatten(self._replica.weights())
        self._weights = weights  # the last view
        location = script.options.state_location
        if looks_ahead:
            names = self._bound_names
            self._state = ShardedState(
                weights,
                self._ranks,
                location == "device" if location else self.device.type != "cpu",
                lambda indices: script.replica.row_moments(names[index] for index in indices),
            )
        elif location == "device":
            raise ConfigError("state_location must be 'host', or 'device' with tacit.Auto")
        else:
            self._copy.resize_(len(weights.span) if self._ranks.rank == 0 else 0)
            _gather(weights, weights.span, self._copy)

    @torch.no_grad()
    def serve(self, function: Callable[[], Result], roles: Sequence[Role] = ()) -> Result:
        if Role.OPTIMIZER_STATE in roles:
            self._replica.refresh()
            self._declare_weights()
        self._since_access.start()
        try:
            result, self.step = self._leader.run(self, lambda: (function(), self.step))
            return result
        finally:
            self._release_views()

    def serve_job(
        self, job: StepJob, function: Callable[[], Result], roles: Sequence[Role]
    ) -> tuple[Result, Progress]:
        def lead() -> tuple[Result, Progress]:
            result = function()
            progress = job.progress()
            self._leader.counter = progress.samples  # most steps change nothing else
            return result, progress._replace(samples=0)

        result, progress = self.serve(lead, roles)
        return result, progress._replace(samples=self._leader.counter)

    def check_replicas(self) -> None:
        if self._has_stepped or self._ranks.size == 1:
            return
        self._has_stepped = True
        # The script may not have copied its master weights to the parameters yet.
        replicated = [p for p in self._replica.weights().values() if not hasattr(p, "device_mesh")]
        if not self._ranks.agree(list(map(checksum, replicated))):
            raise ConfigError(
                "the ranks of this site have different weights after a step. tacit only connects "
                "sites; wrap the model in DistributedDataParallel, shard it with fully_shard, or "
                "set TACIT_BACKEND=torch to make each process a site"
            )

    @torch.no_grad()
    def load_shared(self) -> None:
        self._replica.repair_statistics()
        self._own = self._snapshot()
        self._final.restore()
        self._write_shared(self._flatten(self._replica.weights()))
        self._replica.update_parameters()
        self.step = self._ranks.broadcast(self.step)

    @torch.no_grad()
    def load_own(self, timeout_s: float) -> None:
        assert self._own is not None
        own = self._own
        self._own = None
        if own.is_collective:
            self._ranks.barrier(timeout_s)
        _shards.reshard(self._replica.module)
        own.restore()

    def keep_final(self) -> None:
        self._final = Snapshot(self._statistics(), None)
        self.load_final()

    @torch.no_grad()
    def load_final(self) -> None:
        self._replica.refresh()
        self._reset()
        self._release_views()
        self._final.restore()

    def attach(self, session: Session) -> None:
        """Bind a new session. If it is not the first, return to the shared model."""
        if self._session is not None:
            self.reset()
        self._session = session
        self._dtypes = []
        storage = _Storage(self) if self._state is None else _PassStorage(self)
        session._set_storage(_callbacks.Storage(storage))
        self._declare_weights()
        _declare(session, Role.GRADIENTS, self._padding.insert(self._replica.parameters))
        for role, tensors in self._replica.statistics().items():
            _declare(session, role, tensors)

    def keep_shared(self, step: int) -> None:
        """Copy the session's shared model, or its last one if it has ended."""
        assert self._session is not None
        if self._state is not None:
            return
        copy = self._copy
        if self._session.active:
            self._session._call(library.tacit_copy_shared_model, copy.data_ptr(), len(copy))
        else:
            self.call(SiteModel._read, Role.PARAMETERS, range(len(copy)), values=copy)
        self.step = step

    def reset(self) -> None:
        """Discard the steps that have not reached the shared model."""
        self.call(SiteModel._reset)

    def keep_alive(self) -> None:
        """Keep the other ranks from timing out during a long wait."""
        self._leader.keep_alive()

    @contextlib.contextmanager
    def own_weights(self) -> Iterator[None]:
        """Interrupt a block of `load_shared`, if any, so that the session can access the model."""
        self.call(SiteModel._swap_weights)
        try:
            yield
        finally:
            self.call(SiteModel._swap_weights)

    def call(self, method: Callable[..., Result], *arguments: object, **local: object) -> Result:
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
            _declare(self._session, Role.PARAMETERS, padded, is_rounded=self._state is None)

    # The following methods run on all ranks.

    def _read(self, role: Role, span: range, values: torch.Tensor | None = None) -> None:
        if role == Role.PARAMETERS and self._state is not None:
            self._state.read(span, values)
        else:
            _gather(self._view(role), span, values)

    def _write(self, role: Role, span: range, values: torch.Tensor | None = None) -> None:
        if role == Role.PARAMETERS and self._state is not None:
            self._state.write(span, values)
        else:
            _scatter(values, span, self._view(role))

    def _run_pass(self, kind: PassKind, update: Update) -> tuple[torch.Tensor | None, float]:
        """Return the result of `ShardedState.run`, and `tacit_pass.queued_s`."""
        assert self._state is not None
        stopwatch = Stopwatch(self.device)
        sums = self._state.run(kind, update, self._view(Role.PARAMETERS))
        is_timed = kind in (PassKind.SEND, PassKind.APPLY)
        return sums, stopwatch.await_device() if is_timed else 0

    def _checksums(self, span: range, chunk_size: int) -> torch.Tensor:
        assert self._state is not None
        return self._state.checksums(span, chunk_size)

    def _reset(self) -> None:
        if self._state is None:
            self._write_shared(self._view(Role.PARAMETERS))
        else:
            self._state.reset(self._view(Role.PARAMETERS))

    def _write_shared(self, view: FlatView) -> None:
        if self._state is None:
            _scatter(self._copy if self._ranks.rank == 0 else None, view.span, view)
        else:
            self._state.load_shared(view)

    def _swap_weights(self) -> None:
        if self._own is not None:
            self._release_views()
            current = self._snapshot()
            self._own.restore()
            self._own = current

    def _snapshot(self) -> Snapshot:
        _shards.reshard(self._replica.module)
        tensors = list(self._replica.parameters.values())
        for masters in self._replica.masters:
            tensors += masters.all_copies()
        return Snapshot(tensors + self._statistics(), self._ranks)

    def _statistics(self) -> list[torch.Tensor]:
        return [one for layers in self._replica.statistics().values() for one in layers.values()]

    def _view(self, role: Role) -> FlatView:
        if not self._views:
            _shards.reshard(self._replica.module)
            self._replica.check_parameters()
            self._replica.repair_statistics()
        if role in self._views:
            return self._views[role]
        if role == Role.PARAMETERS:
            weights = self._replica.weights()
            if not self._weights.is_of(self._padding.insert(weights).values()):
                self._weights = self._flatten(weights)
            view = self._weights
        elif role == Role.GRADIENTS:
            view = self._flatten(self._replica.gradients())
        else:
            view = FlatView(self._replica.statistics()[role].values(), self._ranks)
        self._views[role] = view
        return view

    def _release_views(self) -> None:
        if Role.PARAMETERS in self._views:
            self._replica.update_parameters()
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
        sums, source.queued_s = self._model.call(
            SiteModel._run_pass, PassKind(source.kind), Update.view_of(source)
        )
        self._model.step = source.model_step
        if sums is not None:
            source.squared_norm = float(sums[0])
            ctypes.memmove(source.samples, sums[1:].data_ptr(), sums[1:].nbytes)

    def checksums(
        self, first: int, size: int, chunk_size: int, results: Pointer[ctypes.c_ulonglong]
    ) -> None:
        sums = self._model.call(SiteModel._checksums, range(first, first + size), chunk_size)
        ctypes.memmove(results, sums.data_ptr(), sums.nbytes)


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
        values = view.gather([span], 0)
        if values is not None and vector is not None:
            _staging.copy(part(vector, whole, span), values)


def _scatter(vector: torch.Tensor | None, whole: range, view: FlatView) -> None:
    """Invert `_gather`."""
    for span in pieces(whole):
        view.scatter([span], 0, None if vector is None else part(vector, whole, span))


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
