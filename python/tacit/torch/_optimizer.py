"""The optimizer wrapper, which synchronizes a model between the ranks of one job."""

from __future__ import annotations

import collections
import contextlib
import copy
import functools
import gc
import itertools
import math
import os
import pathlib
import re
import types
import weakref
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Literal, ParamSpec, Protocol, SupportsFloat, TypeVar, overload

import torch
import torch.distributed as dist

from .._errors import ConfigError, Error, warn
from .._ffi._native import GradientMode, GradientStatus, MethodFlag, Role, StepFlag
from .._methods import MethodLike
from .._session import Session, method_flags
from . import _frozen, _lightning, _state
from ._device import _group
from ._device._binder import Binder
from ._replica import _gradients, _shards
from ._replica._masters import optimized_parameters
from ._replica._monitor import Monitor, unsynchronized
from ._replica._replica import Replica
from ._replica._shards import unwrap
from ._sampler import Sampler

if dist.is_available():
    from ._replica._ddp import DdpControl

_Arguments = ParamSpec("_Arguments")
_Result = TypeVar("_Result")
_Loss = TypeVar("_Loss", bound=SupportsFloat | None)

_optimizers: weakref.WeakKeyDictionary[torch.nn.Module, Optimizer] = weakref.WeakKeyDictionary()
_MAX_SKIPPED_STEPS = 100  # in a row, under synchronous training
_MAX_THREADS = 8  # a pass over the parameters is limited by memory bandwidth
_FINGERPRINTED_STEPS = 8  # the ranks compare their first batches
_STEPS_PER_STATISTICS_CHECK = 16  # a check waits for the device


class Optimizer(torch.optim.Optimizer):
    """Wraps an optimizer and synchronizes the model between ranks.

    ```python
    optimizer = tacit.torch.Optimizer(optimizer, model, tacit.DiLoCo(period=100))
    ```

    Use it in place of the wrapped optimizer; schedulers, GradScaler, closures, hooks and `state_dict` work as before. All ranks
    start from rank 0's weights. DistributedDataParallel over the same ranks stops communicating. Call `end` after the last
    step, or use the wrapper as a context manager; all ranks then hold the same model.

    Args:
        optimizer: The optimizer to wrap.
        model: The model that it trains, on its final device and with any adapters added. Its trainable parameters are
            synchronized, together with any other parameters of `optimizer`.
        method: A `tacit.Method` such as `tacit.LocalSGD(period=8)`, a name from `tacit list recipes`, the path of a .toml
            file, or TOML text. The default, "auto", adapts to the speed of the network.
        steps: Planned number of steps, which some schedules need. Training may continue beyond it.
        steps_per_epoch: Steps per epoch, which some schedules need.
        batch_size: This rank's batch size, which is its weight in averages.
        max_norm: If positive, clips the gradient norm after any averaging of gradients and before the update.
        process_group: The process group to communicate over. If the script has initialized torch.distributed, the default is
            a new group of all ranks, or for a sharded model of the ranks that hold the same shard. Otherwise, or with
            `backend`, `min_ranks` or `timeout_s`, tacit opens its own connections. Call `end` before destroying the group.
        deterministic: Whether results over a process group must be bitwise identical to those of the other backends. By
            default, values that can be summed use the group's own all-reduce, which is faster.
        state_location: Where tacit keeps its state and compresses updates: "host", or "device", which requires a process
            group. Default: on an accelerator if possible.
        backend: Backend spec, such as "tcp" or "tcp(rank=1, nodes=4, rendezvous=/shared/job)". Default: chosen from the
            launcher's environment variables.
        min_ranks: Enables fault tolerance: training continues while this many ranks are alive, and restarted ranks rejoin.
            By default, the loss of a rank ends the job.
        timeout_s: Seconds without progress after which waiting for a peer fails. Default: 300.
        guard: Whether to reject non-finite and outlier updates.
        output_dir: Directory for logs, checkpoints and an HTML report. By default, no files are written.
        log_every: Steps between log records. Each record costs an average of the model.
        save_every: Steps between checkpoints in `output_dir`.
        keep_checkpoints: Number of checkpoints to keep.
        resume: Checkpoint to resume from, or "auto" for the latest one in `output_dir`, if any.
        overlap_backward: Whether to send buckets of gradients during the backward pass. Requires one backward pass per step,
            and that the script does not modify gradients. Sharded models are not supported.
        master_weights: Maps parameters to the higher-precision copies that `optimizer` updates in their place. It is read
            again after each step. By default, such copies are detected by value; an empty mapping turns that off.
        distributed_checkpoint: Whether `state_dict` uses a layout that `get_state_dict` of torch.distributed.checkpoint
            preserves. Default: only for sharded models.

    Attributes:
        optimizer: The wrapped optimizer.
        session: The underlying `tacit.Session`, which provides `rank`, `size`, `stats()` and `request_leave()`.

    Raises:
        TypeError: An argument has the wrong type or an unknown name.
        tacit.ConfigError: A setting is invalid, or the ranks' models or settings differ.
        tacit.TimeoutError: A rank did not connect in time.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, model: torch.nn.Module, method: MethodLike = "auto", *,
                 steps: int | None = None, steps_per_epoch: int | None = None, batch_size: int | None = None,
                 max_norm: float = 0, process_group: dist.ProcessGroup | None = None, deterministic: bool = False,
                 state_location: Literal["host", "device"] | None = None, backend: str | None = None,
                 min_ranks: int | None = None, timeout_s: float | None = None, guard: bool = True,
                 output_dir: str | os.PathLike[str] | None = None, log_every: int | None = None, save_every: int | None = None,
                 keep_checkpoints: int | None = None, resume: str | os.PathLike[str] | None = None,
                 overlap_backward: bool = False, master_weights: Mapping[torch.Tensor, torch.Tensor] | None = None,
                 distributed_checkpoint: bool | None = None) -> None:
        _check_arguments(optimizer, model)
        self.optimizer = optimizer
        outer_model, model = model, unwrap(model)
        _shards.reshard(model)
        _end_earlier_runs(optimizer, model)
        mesh = _shards.mesh_of(model)
        if mesh is not None:
            if overlap_backward:
                raise ConfigError("overlap_backward does not support models that are sharded with fully_shard")
            process_group = process_group or _shards.replica_group(mesh)
            output_dir = output_dir and pathlib.Path(output_dir, f"shard-{_shards.shard_index(mesh)}")
        self._replica = replica = Replica(model, [optimizer], master_weights)
        self._parameters, self._mesh, self._max_norm = replica.parameters, mesh, max_norm
        self._state_names = _state_names(optimizer) if MethodFlag.OPTIMIZER_STATE in method_flags(method) else []
        self._state_was_probed = False
        self._step_wrapped: Callable[..., object] = lambda *closure: optimizer.step(*closure)  # schedulers replace `step`
        self.session = Session(method, steps=steps, steps_per_epoch=steps_per_epoch, batch_size=batch_size, backend=backend,
                               min_ranks=min_ranks, timeout_s=timeout_s, guard=guard, output_dir=output_dir, log_every=log_every,
                               save_every=save_every, keep_checkpoints=keep_checkpoints, resume=resume,
                               state_count=len(self._state_names), adaptive_optimizer=replica.is_adaptive,
                               average_in_backward=not overlap_backward, threads=min(torch.get_num_threads(), _MAX_THREADS))
        owns_group = (process_group, backend, min_ranks, timeout_s) == (None, None, None, None)
        if owns_group:
            process_group = _group.default_group(self.session)
        self._broadcaster = _frozen.Broadcaster(process_group, backend, min_ranks, timeout_s)
        self._broadcaster.broadcast_frozen(model)
        self._binder = Binder(self.session, self._parameters.values(), process_group, mesh, deterministic=deterministic,
                              owns_group=owns_group, state_location=state_location)
        self.session._call_context = functools.partial(_call_context, _weakly(self._bind_model), replica)
        self.session.start()
        self._initial_size, self._uses_loss = self.session.size, self.session.uses_loss
        self._gradient_mode, self._sends_state = self.session.gradient_mode, self.session.optimizer_state_count > 0
        if self._gradient_mode != GradientMode.UNUSED and replica.masters[0].in_param_groups:
            self.session.end()  # every rank raises; close() would give the others a misleading error first
            raise ConfigError(f"{type(optimizer).__name__} uses the gradients of its master weights, but the method averages "
                              "those of the model; use a method that only averages models, such as tacit.LocalSGD()")
        self._nests_state = mesh is not None if distributed_checkpoint is None else distributed_checkpoint
        self._state_key = f"tacit.{self.session.rank if mesh is None else dist.get_rank()}."  # unique across shards
        self._fingerprints_left = _FINGERPRINTED_STEPS
        self._steps = itertools.count()
        self._skipped = self._skipped_in_a_row = 0
        self._at_fault = False  # this rank's own gradient was unusable in the current step
        self._sync_enabled = True  # outside of no_sync()
        self._install_hooks(outer_model, overlap_backward)
        self._precision_plugin: Callable[[], object] = lambda: None
        if (plugin := getattr(getattr(model, "_trainer", None), "precision_plugin", None)) is not None:  # a LightningModule
            self.use_precision_plugin(plugin)
        _optimizers[model] = self

    @overload
    def step(self, closure: None = None, *, loss: _Loss = ...) -> _Loss: ...

    @overload
    def step(self, closure: Callable[[], _Loss]) -> _Loss: ...

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def step(self, closure: Callable[[], SupportsFloat | None] | None = None, *,
             loss: SupportsFloat | None = None) -> SupportsFloat | None:
        """Step the wrapped optimizer, and communicate if the method requires it. A step with a non-finite gradient is skipped.

        Args:
            closure: Computes the loss and its gradients, as for any optimizer.
            loss: The loss of this batch. Methods that adapt to the loss need it, or a closure.

        Returns:
            The result of `closure`, or else `loss`.

        Raises:
            tacit.PeerLostError: Another rank has failed, and `min_ranks` does not allow training to continue.
            tacit.TimeoutError: Another rank made no progress within `timeout_s`.
            tacit.ConfigError: A parameter was added or unfrozen after wrapping.
        """
        if closure is None and loss is None and self._is_state_initialization():
            self._update()
            return None
        if not self.session.active:
            raise Error("step() was called after end(); to continue training, wrap the optimizer again")
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        self._check_early_gradients()
        self._monitor.check_step()
        valid = self._check_gradients()
        if not valid:  # zero_grad() never clears these, so a NaN in them would spoil all later steps
            optimized = set(map(id, optimized_parameters(self)))
            for parameter in self._parameters.values():
                if parameter.grad is not None and id(parameter) not in optimized:
                    parameter.grad.zero_()
        self._run_step(self._update if closure is None else functools.partial(self._update, _replay(loss, closure)), loss, valid)
        self._binder.release_gradients()
        return loss

    def mix(self, *, loss: SupportsFloat | None = None) -> None:
        """Synchronize models after a step of the wrapped optimizer, for trainers that call that optimizer directly.

        Args:
            loss: The loss of this batch. Methods that adapt to the loss need it.

        Raises:
            tacit.ConfigError: The method averages gradients, which requires `step`.
        """
        if self._gradient_mode != GradientMode.UNUSED:
            raise ConfigError("mix() cannot be used with a method that averages gradients; call the wrapper's step() instead")
        self._monitor.check_step()
        self._run_step(lambda: None, loss, True)

    def end(self) -> None:
        """Finish training on this rank and wait for the others, which may have more batches.

        All ranks then hold the same model, which any of them can evaluate or save alone.

        Raises:
            tacit.PeerLostError: Another rank has failed.
        """
        try:
            if self.session.active:
                self._report_replaced_weights()
                self._replica.repair_statistics()
                self.session.end()
                if (model := self._replica.module()) is not None:
                    _shards.reshard(model)
                    if self.session.generation == 1 and self.session.size > 1:
                        self._broadcaster.broadcast_buffers(model)
        finally:
            _release(self.session, self._hooks)

    def __enter__(self) -> Optimizer:
        """Return this object."""
        return self

    def __exit__(self, exception_type: type[BaseException] | None, *_: object) -> None:
        """Call `end`, or abort the run if the block raised an exception."""
        if exception_type:
            self.session.close()
        self.end()

    @contextlib.contextmanager
    def no_sync(self) -> Iterator[None]:
        """Accumulate gradients without averaging them, like DistributedDataParallel.no_sync, for scripts that do not use DDP.

        Only synchronous training with uncompressed or 16-bit gradients averages after each backward pass. With other methods,
        this context has no effect.
        """
        previous, self._sync_enabled = self._sync_enabled, False
        try:
            yield
        finally:
            self._sync_enabled = previous

    @contextlib.contextmanager
    def intercept_steps(self) -> Iterator[None]:
        """Redirect the wrapped optimizer's own `step` to this wrapper within the block, and call `end` after it.

        ```python
        with tacit.torch.Optimizer(optimizer, model, tacit.LocalSGD(period=8)).intercept_steps():
            train(model, optimizer)
        ```
        """
        attributes, previous = vars(self.optimizer), self._step_wrapped
        scheduler_step, self._step_wrapped = attributes.get("step"), self.optimizer.step
        # Schedulers require a method that is bound to the wrapped optimizer.
        attributes["step"] = types.MethodType(lambda _, *args, **kwargs: self.step(*args, **kwargs), self.optimizer)
        try:
            with self:
                yield
        finally:
            self._step_wrapped = previous
            del attributes["step"]
            if scheduler_step is not None:
                attributes["step"] = scheduler_step

    def use_precision_plugin(self, plugin: object) -> None:
        """Let a precision plugin of Lightning or Fabric unscale and clip this optimizer's gradients.

        Otherwise they treat the wrapper like a fused optimizer, which unscales gradients in `step`. This call is made
        automatically if `model` is a LightningModule.

        Args:
            plugin: `trainer.precision_plugin` or `fabric.strategy.precision`. Its scaler is replaced with an adapter.
        """
        _lightning.adapt(plugin)
        self._precision_plugin = weakref.ref(plugin)

    def state_dict(self) -> dict[str, Any]:
        """Return the wrapped optimizer's state and, before `end`, this rank's synchronization state. Any rank may call this alone.

        Returns:
            The usual dictionary, with copies of tacit's tensors under "tacit". With `distributed_checkpoint`, they are in the
                state of the first parameter and are not copied, so save them before the next step. If each rank saves its own
                state, training resumes bitwise identically. All ranks may also load rank 0's.
        """
        state_dict = self.optimizer.state_dict()
        if self.session._ended:
            return state_dict
        saved = _state.export_tensors(self.session, self._binder.device, copy=not self._nests_state)
        if not self._nests_state:
            return {**state_dict, "tacit": saved}
        # torch.distributed.checkpoint keeps only per-parameter state, and one rank's value of each key. It requires tensors to
        # have a fixed size, but treats a tuple as opaque.
        indices = [index for group in state_dict["param_groups"] for index in group["params"]]
        states = {index: dict(state_dict["state"].get(index, {})) for index in indices}
        metadata = (saved[_state.METADATA],)
        states[indices[0]].update(_state.with_prefix(self._state_key, {**_state.split(saved), _state.METADATA: metadata}))
        return {**state_dict, "state": states}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Resume from a saved state, which also restores the trainable parameters. All ranks must call this after the same step.

        Args:
            state_dict: The result of `state_dict` in a job with the same method, or the state of an unwrapped optimizer.

        Raises:
            tacit.Error: Some rank's state is corrupt, or belongs to another method, model or step. The model and the optimizer
                are unchanged, unless torch.distributed.checkpoint has already loaded it in place.
        """
        states = {index: dict(state) for index, state in state_dict["state"].items()}
        nested = {key: state.pop(key) for state in states.values() for key in list(state) if str(key).startswith("tacit.")}
        saved = state_dict.get("tacit")
        previous = self.optimizer.state, self.optimizer.param_groups  # loading replaces both
        with _state.rejecting_load_on_error(self.session) if nested or saved is not None else contextlib.nullcontext():
            if nested:
                prefixes = [key.removesuffix(_state.METADATA) for key in nested if key.endswith(_state.METADATA)]
                if not prefixes:
                    raise Error("the saved state has no metadata; it is incomplete, or from another version of tacit")
                saved = _state.under_prefix(self._state_key if self._state_key in prefixes else prefixes[0], nested)
                saved[_state.METADATA] = saved[_state.METADATA][0]
            self.optimizer.load_state_dict({**{key: value for key, value in state_dict.items() if key != "tacit"},
                                            "state": {index: state for index, state in states.items() if state}})
        self._replica.refresh()
        if saved is None:
            # torch.distributed.checkpoint identifies parameters by name instead of by index.
            if any(isinstance(key, str) for group in state_dict["param_groups"] for key in group["params"]):
                warn("the checkpoint has no synchronization state, so schedules, outer momentum and error feedback restart. With "
                     "torch.distributed.checkpoint, pass distributed_checkpoint=True to tacit.torch.Optimizer")
            return
        try:
            _state.import_tensors(self.session, self._binder.device, saved if isinstance(saved, Mapping) else {})
        except Error:
            self.optimizer.state, self.optimizer.param_groups = previous
            self._replica.refresh()
            raise
        self._monitor.mark_weights()

    def state_tensors(self) -> dict[str, torch.Tensor]:
        """Return the contents of `state_dict` as a flat dictionary of tensors, for formats such as safetensors.

        ```python
        safetensors.torch.save_file(optimizer.state_tensors(), f"optimizer-{rank}.safetensors")
        ```

        The tensors are not copies, so save them before the next step. Any rank may call this alone.
        """
        own = {} if self.session._ended else _state.export_tensors(self.session, self._binder.device, copy=False)
        return _state.with_prefix("optimizer.", _state.flatten(self.optimizer.state_dict())) | _state.with_prefix("tacit.", own)

    def load_state_tensors(self, tensors: Mapping[str, torch.Tensor]) -> None:
        """Like `load_state_dict`, for the result of `state_tensors`.

        Args:
            tensors: The tensors by name, such as the result of `safetensors.torch.load_file`.

        Raises:
            tacit.Error: As for `load_state_dict`. The model and the optimizer are unchanged.
        """
        with _state.rejecting_load_on_error(self.session):
            if f"optimizer.{_state.METADATA}" not in tensors:
                raise Error("these tensors were not returned by state_tensors()")
            state_dict = _state.unflatten(_state.under_prefix("optimizer.", tensors), optimized_parameters(self))
        self.load_state_dict({**state_dict, "tacit": _state.under_prefix("tacit.", tensors) or None})

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Reset the gradients of the wrapped optimizer's parameters.

        Args:
            set_to_none: Whether to set them to None instead of zero.
        """
        self.optimizer.zero_grad(set_to_none=set_to_none)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Add a parameter group to the wrapped optimizer.

        Args:
            param_group: The parameters and their options, as for any optimizer.

        Raises:
            tacit.ConfigError: One of its trainable parameters was frozen or not in the model at the time of wrapping.
        """
        self.optimizer.add_param_group(param_group)  # also turns any iterable into a list
        known = set(map(id, self._parameters.values()))
        if any(p.requires_grad and id(p) not in known for p in self.param_groups[-1]["params"]):
            self.param_groups.pop()
            raise unsynchronized("a parameter of this group")

    @property
    def param_groups(self) -> list[dict[str, Any]]:  # type: ignore[override]
        """The wrapped optimizer's parameter groups."""
        return self.optimizer.param_groups

    @property
    def state(self) -> collections.defaultdict[torch.Tensor, Any]:  # type: ignore[override]
        """The wrapped optimizer's state."""
        if not self.optimizer.state:
            self._state_was_probed = all(p.grad is None for p in optimized_parameters(self))
        return self.optimizer.state

    @property
    def defaults(self) -> dict[str, Any]:  # type: ignore[override]
        """The wrapped optimizer's default options."""
        return self.optimizer.defaults

    def __getattr__(self, name: str) -> Any:
        """Forward all other attributes, including hooks, to the wrapped optimizer."""
        if name == "optimizer":  # not set yet during copying
            raise AttributeError(name)
        return getattr(self.optimizer, name)

    def __getstate__(self) -> dict[str, Any]:
        return dict(self.__dict__)

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.__dict__.update(state)

    def __repr__(self) -> str:
        return f"tacit.torch.Optimizer({self.optimizer!r})"

    @property
    def _step_supports_amp_scaling(self) -> bool:
        """Makes GradScaler call `step` even after an overflow. Otherwise the other ranks would wait for this one."""
        plugin = self._precision_plugin()
        return plugin is None or _lightning.is_stepping(plugin)

    def _install_hooks(self, model: torch.nn.Module, overlap_backward: bool) -> None:
        parameters = self._parameters.values()
        self._averages_in_backward = self._gradient_mode == GradientMode.EXPLICIT
        # A spike only triggers a comparison of the models if there is time for one before gradients are sent.
        self._spikes = _gradients.SpikeDetector(ratio=10 if self._averages_in_backward else 1000)
        self._average_valid: bool | None = None  # whether the averaged gradients are usable; None: not averaged yet
        self._averages_in_step, self._advised_no_sync = 0, False
        self._early_versions: dict[int, int] = {}  # version counters of the gradients reported as ready, by position
        self._monitor = Monitor(unwrap(model), parameters, self.optimizer)
        self._hooks: list[_Releasable] = [self._monitor]
        self._ddp = None
        if dist.is_available():
            self._ddp = DdpControl(model, parameters, _weakly(self._spans_job))
            self._hooks.append(self._ddp)
        if self._averages_in_backward:
            self._hooks.append(_gradients.AfterBackward(parameters, _weakly(self._after_backward)))
        elif overlap_backward and self._gradient_mode != GradientMode.UNUSED:
            for position, parameter in enumerate(parameters):
                parameter.register_post_accumulate_grad_hook(functools.partial(_weakly(self._gradient_ready), position))
        weakref.finalize(self, _release, self.session, self._hooks).atexit = False
        if self._gradient_mode < GradientMode.ONLY and any(isinstance(layer, torch.nn.SyncBatchNorm) for layer in model.modules()):
            warn("SyncBatchNorm communicates in every step, which defeats local training; use BatchNorm")

    def _spans_job(self, group: dist.ProcessGroup) -> bool:
        """Return whether a DDP wrapper's process group consists of exactly the ranks of this run."""
        if self._broadcaster.group is not None:
            return sorted(dist.get_process_group_ranks(group)) == sorted(dist.get_process_group_ranks(self._broadcaster.group))
        if dist.get_world_size(group) != self._initial_size:
            return False
        if not re.search(r"\brank\s*=", self._broadcaster.backend or ""):  # both have their ranks from the launcher
            return True
        ranks = [None] * self._initial_size
        dist.all_gather_object(ranks, self.session.rank, group)
        return len(set(ranks)) == self._initial_size

    def _is_state_initialization(self) -> bool:
        """Return whether this is the dummy step with which torch.distributed.checkpoint creates an optimizer's state.

        It finds `state` empty and the gradients None, and then steps with zero gradients and a learning rate of zero.
        """
        probed, self._state_was_probed = self._state_was_probed, False
        return (probed and all(float(group["lr"]) == 0 for group in self.param_groups)
                and all(p.grad is not None for p in optimized_parameters(self) if p.requires_grad)
                and _gradients.norm(optimized_parameters(self)) == 0)

    def _run_step(self, update: Callable[[], None], loss: SupportsFloat | None, valid: bool) -> None:
        """Run a step of the session around `update`. Communication is labeled for PyTorch's profiler."""
        self._report_replaced_weights()
        if self._ddp is not None and not self._averages_in_backward:  # which follows the script's no_sync()
            self._ddp.disable_all_sync()
        zero_filled = self._bind_gradients() if self._gradient_mode in (GradientMode.MIXED, GradientMode.ONLY) else []
        if self._fingerprints_left:
            self._fingerprints_left -= 1
            if loss is None and not self._averages_in_backward:
                self._fingerprint_batch()
        elif not self._uses_loss:
            loss = None  # reading it would wait for the GPU
        loss_value = math.nan if loss is None else float(loss.detach() if isinstance(loss, torch.Tensor) else loss)
        if self._mesh is not None:  # a replica steps as a whole; the session also rejects a batch whose loss is infinite
            valid = _shards.on_all_shards(valid and not math.isinf(loss_value), self._mesh)
        if next(self._steps) % _STEPS_PER_STATISTICS_CHECK == 0 or not valid:
            self._replica.repair_statistics()
        with _profiler_label("tacit: gradients"):
            applies_update = self.session.begin_step(self._replica.lr, loss_value, valid=valid)
        if self.session.generation > 1 and not Sampler._in_use:
            Sampler._in_use = True  # warn once
            if self.session.rank == 0:
                warn("ranks have joined or left, but each still trains on its original shard of the data. To reshard it, use "
                     "DataLoader(dataset, batch_size, sampler=tacit.torch.Sampler(dataset))")
        has_new_gradients = StepFlag.NEW_GRADIENTS in self.session.step_flags
        for parameter in zero_filled:  # a gradient of zero would still apply momentum and weight decay
            if not (has_new_gradients and parameter.requires_grad):
                parameter.grad = None
        if applies_update:
            if valid or has_new_gradients:
                if self._max_norm > 0:
                    torch.nn.utils.clip_grad_norm_(self._parameters.values(), self._max_norm)
                update()
            self._replica.refresh()
            self._replica.masters[0].check_explicit()
            if self._sends_state:
                self._bind_state()
            with _profiler_label("tacit: models"):
                self.session.end_step()
        flags = self.session.step_flags
        if StepFlag.OPTIMIZER_RESET in flags:
            for state in self.optimizer.state.values():
                if isinstance(state.get("step"), torch.Tensor):  # Adam's bias correction must restart with its moments
                    state["step"].zero_()
        if StepFlag.RESTORED in flags:
            self._replica.reset_optimizers()

    def _update(self, *closure: Callable[[], object]) -> None:
        self._monitor.expects_step = True
        try:
            self._step_wrapped(*closure)
        finally:
            self._monitor.expects_step = False

    def _report_replaced_weights(self) -> None:
        if (changed := self._monitor.weights_replaced()) is not None:
            self.session.replace_model(changed)

    def _after_backward(self) -> None:
        self._average_valid = None
        requested = self._sync_enabled and (self._ddp is None or not self._ddp.in_use or self._ddp.sync_requested)
        if not requested or not self.session.active:
            return
        self._average_gradients()
        self._averages_in_step += 1
        if self._averages_in_step > 1 and not self._advised_no_sync and self.session.rank == 0 and self.session.size > 1:
            self._advised_no_sync = True
            warn("gradients are averaged after every backward pass, several times per step. To send them once, run all "
                 "passes but the last inside `with optimizer.no_sync():`, or DDP's no_sync()")

    def _average_gradients(self) -> None:
        """Average the gradients. If some rank's are unusable, all become NaN, so that GradScaler backs off on all ranks."""
        self._report_replaced_weights()
        if self._fingerprints_left:
            self._fingerprint_batch()
        parameters = list(self._parameters.values())
        present = [p.grad is not None for p in parameters]
        status = self._spikes.status(_gradients.norm(parameters))
        if status == GradientStatus.NOT_FINITE:
            self._at_fault = True
        self._bind_gradients()
        with _profiler_label("tacit: gradients"):
            present_anywhere = self.session.average_gradients(status, present)
        self._average_valid = present_anywhere is not None
        for parameter, keep in zip(parameters, present_anywhere or present):
            if not keep:
                parameter.grad = None
            elif not self._average_valid and parameter.grad is not None:
                parameter.grad.fill_(math.nan)
        self._binder.release_gradients()

    def _check_gradients(self) -> bool:
        """Prepare the gradients for the update, and return whether they are usable."""
        if self._averages_in_backward and self._average_valid is None:
            self._average_gradients()
        valid, self._average_valid, self._averages_in_step = self._average_valid, None, 0
        # GradScaler sets these for the duration of the step.
        scale, overflowed = getattr(self, "grad_scale", None), getattr(self, "found_inf", None)
        if scale is not None:
            for parameter in optimized_parameters(self):
                if parameter.grad is not None:
                    parameter.grad.div_(scale.to(parameter.grad.device))
        if overflowed is not None and bool(overflowed):
            return False
        if valid is None:
            status = self._spikes.status(_gradients.norm(self._parameters.values()))
            # An outlier is discarded only if it would be sent to other ranks.
            valid = status == GradientStatus.NORMAL or (status == GradientStatus.OUTLIER
                                                        and self._gradient_mode == GradientMode.UNUSED)
            self._at_fault = not valid
        self._skipped_in_a_row = 0 if valid else self._skipped_in_a_row + 1
        if not valid and overflowed is None:
            self._report_skipped_step()
        self._at_fault = False
        return valid

    def _report_skipped_step(self) -> None:
        if self._averages_in_backward and self._skipped_in_a_row >= _MAX_SKIPPED_STEPS:
            raise Error(f"the last {_MAX_SKIPPED_STEPS} steps were skipped because gradients were not finite; see the "
                        "warnings for the rank, and check its data and the learning rate")
        self._skipped += self._at_fault
        if self._at_fault and math.log10(self._skipped).is_integer():
            warn(f"rank {self.session.rank} had a non-finite or outlier gradient, which was discarded "
                 f"({self._skipped} so far). If this recurs, check its data and the learning rate")

    def _gradient_ready(self, position: int, parameter: torch.Tensor) -> None:
        gradient = parameter.grad
        if self.session.active and gradient is not None and (gradient.is_contiguous() or not self._binder.in_place):
            self._report_replaced_weights()
            self._binder.bind_gradient(position, self._parameters, gradient)
            self._early_versions[position] = gradient._version
            self.session.gradient_ready(position, gradient.data_ptr())

    def _check_early_gradients(self) -> None:
        versions, self._early_versions = self._early_versions, {}
        gradients = [p.grad for p in self._parameters.values()] if versions else []
        if any(getattr(gradients[position], "_version", None) != version for position, version in versions.items()):
            raise ConfigError("gradients were modified, for example by GradScaler or clip_grad_norm_, after overlap_backward had "
                              "sent them; turn off overlap_backward, or clip with max_norm")

    def _fingerprint_batch(self) -> None:
        if norm := _gradients.norm(self._parameters.values()):
            self.session.fingerprint_batch(norm)

    def _bind_model(self) -> None:
        self._binder.bind(Role.PARAMETERS, self._replica.weights())
        for role, tensors in self._replica.statistics().items():
            self._binder.bind(role, tensors)

    def _bind_gradients(self) -> list[torch.Tensor]:
        """Bind the gradients. Return the parameters that had none and got zeros, since other ranks may have one."""
        gradients, zero_filled = {}, []
        for name, parameter in self._parameters.items():
            if parameter.grad is None:
                parameter.grad = torch.zeros_like(parameter)
                zero_filled.append(parameter)
            if parameter.grad.is_sparse:
                raise ConfigError(f"{name} has a sparse gradient, which cannot be averaged; create its layer with sparse=False")
            if self._binder.in_place and not parameter.grad.is_contiguous():
                parameter.grad = parameter.grad.contiguous()
            gradients[name] = parameter.grad
        self._binder.bind(Role.GRADIENTS, gradients)
        return zero_filled

    def _bind_state(self) -> None:
        for index, key in enumerate(self._state_names):
            state = {name: self.optimizer.state.get(p, {}).get(key) for name, p in self._parameters.items()}
            for name, parameter in self._parameters.items():
                if state[name] is None:  # the parameter has had no gradient yet
                    state[name] = torch.zeros_like(parameter)
            self._binder.bind(Role.OPTIMIZER_STATE, state, index)


def end(model: torch.nn.Module) -> None:
    """Call `Optimizer.end` on the model's wrapped optimizer, for frameworks that hide it or wrap it again.

    Args:
        model: The model that was passed to `Optimizer`.

    Raises:
        tacit.ConfigError: The model has no wrapped optimizer.
    """
    _optimizer_of(model, "end").end()


@contextlib.contextmanager
def averaged(model: torch.nn.Module) -> Iterator[torch.nn.Module]:
    """Replace the model's parameters and running statistics with their average over all ranks, for the duration of the block.

    All ranks must enter the block after the same step. After `Optimizer.end` it does nothing, and any rank may use it alone.
    `tacit.Auto` keeps a shared model on every rank, so any rank may use it alone unless the model has running statistics.

    Args:
        model: The model that was passed to `Optimizer`.

    Yields:
        The model.

    Raises:
        tacit.ConfigError: The model has no wrapped optimizer.
        tacit.Error: Another rank continued training or made a different collective call.
    """
    optimizer = _optimizer_of(model, "averaged")
    if optimizer.session.active:
        optimizer._report_replaced_weights()
    optimizer.session.average_model()
    _shards.reshard(model)
    try:
        with optimizer._monitor.ignoring_loads():
            yield model
    finally:
        optimizer.session.restore_model()
        _shards.reshard(model)


class _Releasable(Protocol):
    def release(self) -> None: ...


def _release(session: Session, hooks: list[_Releasable]) -> None:
    session._abandon()
    while hooks:
        hooks.pop().release()


def _check_arguments(optimizer: object, model: object) -> None:
    usage = "call tacit.torch.Optimizer(optimizer, model, method)"
    if isinstance(optimizer, Optimizer):
        raise TypeError("this optimizer is already wrapped; to start a new run, call its end() and wrap its `optimizer`")
    if not hasattr(optimizer, "param_groups"):
        raise TypeError(f"the first argument must be a torch.optim.Optimizer, got {type(optimizer).__name__}; {usage}")
    if not isinstance(model, torch.nn.Module):
        raise TypeError(f"the second argument must be a torch.nn.Module, got {type(model).__name__}; {usage}")


def _end_earlier_runs(optimizer: torch.optim.Optimizer, model: torch.nn.Module) -> None:
    """End the runs that a new wrapper replaces. Two runs must not synchronize the same parameter."""
    if any(other.session.active for other in _optimizers.values()):
        gc.collect()  # finds runs whose model the script has dropped, which the next start ends
    trainable = {id(parameter) for parameter in model.parameters() if parameter.requires_grad}
    for other in list(_optimizers.values()):
        if not other.session.active or trainable.isdisjoint(map(id, other._parameters.values())):
            continue
        if set(map(id, optimized_parameters(optimizer))).isdisjoint(map(id, optimized_parameters(other))):
            raise ConfigError("another wrapped optimizer already synchronizes parameters of this model. If you are done with it, "
                              "call its end(). To use both, give each the submodule that it trains, or "
                              "torch.nn.ParameterList(its parameters), in place of the whole model")
        other.end()


def _optimizer_of(model: torch.nn.Module, caller: str) -> Optimizer:
    optimizer = _optimizers.get(unwrap(model)) if isinstance(model, torch.nn.Module) else None
    if optimizer is None:
        raise ConfigError(f"{caller}() needs the model whose optimizer was wrapped: tacit.torch.Optimizer(optimizer, model, ...)")
    return optimizer


def _state_names(optimizer: torch.optim.Optimizer) -> list[str]:
    """Return the keys of the optimizer's parameter-shaped state, found by stepping a copy of it on a small tensor."""
    names: dict[str, None] = {}
    for group in optimizer.param_groups:
        if not group["params"]:
            continue
        first = group["params"][0]  # some optimizers, such as Muon, accept only matrices
        probe = torch.zeros([3] * max(1, first.dim()), dtype=first.dtype, device=first.device, requires_grad=True)
        probe.grad = torch.ones_like(probe)
        clone = copy.copy(optimizer)
        vars(clone).pop("step", None)  # a scheduler's wrapper, which would step the original
        clone.state, clone.param_groups = collections.defaultdict(dict), [{**group, "params": [probe]}]
        clone.step()
        names.update({name: None for name, value in clone.state[probe].items() if isinstance(value, torch.Tensor)
                      and value.shape == probe.shape and not torch.equal(value.to(probe.dtype), probe)})  # not a master weight
    return list(names)


@contextlib.contextmanager
def _call_context(bind_model: Callable[[], None], replica: Replica) -> Iterator[None]:
    """Surround a call of the library: bind tensors that the script has moved, and afterwards apply the master weights."""
    bind_model()
    yield
    replica.update_parameters()


def _profiler_label(name: str) -> contextlib.AbstractContextManager[object]:
    """Label a block for PyTorch's profiler. A label costs time even if no profiler is running."""
    return torch.profiler.record_function(name) if torch._C._autograd._profiler_enabled() else contextlib.nullcontext()


def _weakly(method: Callable[_Arguments, _Result]) -> Callable[_Arguments, _Result]:
    """Return a callback that does not keep the method's object alive, and returns None once that is gone."""
    reference = weakref.WeakMethod(method)
    return lambda *args: (alive := reference()) and alive(*args)  # type: ignore


def _replay(loss: object, closure: Callable[[], object]) -> Callable[[], object]:
    """Return a closure whose first call returns `loss` instead of evaluating `closure` again."""
    pending = [loss]
    return lambda: pending.pop() if pending else closure()
