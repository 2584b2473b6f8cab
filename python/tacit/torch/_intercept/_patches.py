"""The points at which tacit intercepts PyTorch. `_fsdp`, `_zero` and `_clipping` have further ones.

PyTorch has a public hook only for optimizer steps, so other functions are wrapped. `_internals`
lists those that are private.
"""

import contextlib
import dataclasses
import datetime
import functools
import inspect
import itertools
import os
from collections.abc import Iterator
from typing import Any, NoReturn, Protocol, cast

import torch
import torch.distributed as dist
from torch.distributed.checkpoint.default_planner import DefaultSavePlanner
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils._pytree import tree_leaves

from ..._errors import ConfigError
from ..._startup import sitecustomize as children
from .._replica._masters import optimized_parameters, without_gradients
from . import _direct, _fsdp, _group, _zero
from ._training import Training
from ._wrapping import Function, uncompiled, wraps

_c10d: Any = dist.distributed_c10d


class StepObserver(Protocol):
    def before_backward(self) -> None: ...
    def after_backward(self, loss: torch.Tensor | None) -> None: ...
    def before_step(self, optimizer: Optimizer, awaits_closure: bool = False) -> None: ...
    def after_step(self, optimizer: Optimizer) -> None: ...
    def cancel_step(self, optimizer: Optimizer) -> None: ...


def install(training: Training) -> None:
    """Intercept PyTorch for the rest of the process."""
    Training.current = training
    _route_process_groups(training)
    if training.collectives.network.is_direct:
        _direct.confine_gradients(training)
    _repeat_object_gathers(training)
    _confine_ddp(training)
    if training.collectives.network.settings.site_batch_norm:
        _confine_batch_norm(training)
    _follow_timeouts(training)
    _refuse_exec()
    _fsdp.confine(training)
    children.after_import("deepspeed", lambda: _zero.confine(training))
    _save_first_site(training)
    _follow_optimizers(training)
    training.clipping.install()
    _complete_skipped_steps(training)
    _write_shared_model_before_access(training)
    observe_steps(training)


def observe_steps(observer: StepObserver) -> None:
    """Report each outermost backward pass with its unscaled loss, and each optimizer step."""
    depth = 0  # activation checkpointing may nest passes
    scale: Any = None

    @wraps(torch.amp.GradScaler, "scale")
    def _(original: Function, scaler: Any, outputs: Any) -> Any:
        nonlocal scale
        result = original(scaler, outputs)
        scale = scaler._scale if scaler.is_enabled() else None
        return result

    @wraps(torch.autograd, "backward")
    def _(original: Function, tensors: Any, *args: Any, **kwargs: Any) -> None:
        nonlocal depth, scale
        if depth == 0:
            observer.before_backward()
        depth += 1
        try:
            original(tensors, *args, **kwargs)
        finally:
            depth -= 1
        if depth > 0:
            return
        loss = None
        if isinstance(tensors, torch.Tensor) and tensors.numel() == 1:
            loss = tensors.detach() if scale is None else tensors.detach() / scale
        scale = None
        observer.after_backward(loss)

    after_step = uncompiled(lambda optimizer, *_: observer.after_step(optimizer))

    def before_step(optimizer: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Report the start of a step, and register the hook that reports its end.

        That hook runs before the script's own hooks, so their changes of the weights are edits.
        """
        hooks = optimizer._optimizer_step_post_hooks
        hooks[key] = after_step
        hooks.move_to_end(key, last=False)
        closure = args[1] if len(args) > 1 else kwargs.get("closure")
        closure = closure if callable(closure) else None  # some optimizers take a loss there
        is_deferred = closure is not None and _calls_closure_first(optimizer)
        if not is_deferred:
            observer.before_step(optimizer, awaits_closure=closure is not None)
        if closure is None:
            return None

        def run_closure(*closure_args: Any, **closure_kwargs: Any) -> Any:
            """Where possible, let `step(closure)` mean the same as `closure()` and `step()`."""
            try:
                loss = closure(*closure_args, **closure_kwargs)
            except BaseException:  # the script may catch it, as after running out of memory
                observer.cancel_step(optimizer)
                raise
            if is_deferred:
                uncompiled(observer.before_step)(optimizer)
            return loss

        if len(args) > 1:
            return (optimizer, run_closure, *args[2:]), kwargs
        return args, kwargs | {"closure": run_closure}

    key = register_optimizer_step_pre_hook(uncompiled(before_step)).id


def _calls_closure_first(optimizer: Optimizer) -> bool:
    """Return whether the optimizer is known to call its closure once, before anything else."""
    is_built_in = type(optimizer).step.__module__.startswith("torch.optim.")
    return is_built_in and not isinstance(optimizer, torch.optim.LBFGS)


def observe_skipped_steps(observer: StepObserver) -> None:
    """Also report the steps that GradScaler skips. The steps that it takes are reported twice."""

    @wraps(torch.amp.GradScaler, "step")
    def _(original: Function, scaler: Any, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        result = original(scaler, optimizer, *args, **kwargs)
        observer.after_step(optimizer)
        return result


def _route_process_groups(training: Training) -> None:
    """Give a group that spans sites tacit's backend, under the name of the requested one.

    With direct connections (--trusted-network), the group keeps the requested backend.
    """
    network = training.collectives.network
    create = functools.partial(_group.create_backend, training)
    dist.Backend.register_backend(_group.NAME, create, extended_api=True, devices=["cpu"])

    def init_process_group(original: Function, *args: Any, **kwargs: Any) -> None:
        """Wait outside of PyTorch, which would try to reach a failed rank 0 until its timeout."""
        timeout = inspect.signature(original).bind(*args, **kwargs).arguments.get("timeout")
        timeout_s = (timeout or dist.constants.default_pg_timeout).total_seconds()
        training.collectives.run("init_process_group", timeout_s=timeout_s)
        original(*args, **kwargs)
        training.collectives.run("the end of init_process_group", timeout_s=timeout_s)

    for module in (dist, _c10d, torch.distributed.device_mesh):
        if hasattr(module, "init_process_group"):
            wraps(module, "init_process_group")(init_process_group)

    default_groups = itertools.count()

    @wraps(_c10d, "_new_process_group_helper")
    def _(original: Function, *args: Any, **kwargs: Any) -> Any:
        arguments = inspect.signature(original).bind(*args, **kwargs).arguments
        ranks = arguments["global_ranks_in_group"]
        if not ranks:
            ranks = list(range(network.size))
            training.collectives.timeout_s = arguments["timeout"].total_seconds()
            training.has_begun = True
            children.allow_process_groups()
            # A group that the script has destroyed has left its ranks' addresses in the store.
            arguments["store"] = _c10d.PrefixStore(str(next(default_groups)), arguments["store"])
            if (arguments["group_rank"], arguments["group_size"]) != (network.rank, network.size):
                raise ConfigError("init_process_group must use torchrun's RANK and WORLD_SIZE")
        requested = _c10d.BackendConfig(arguments["backend"])
        device = arguments.get("device_id")
        if device and device.type not in requested.get_device_backend_map():
            device = arguments["device_id"] = None  # as for tacit's Gloo groups, beside an XPU
        if network.rank not in ranks or not network.spans_sites(ranks):
            return original(**arguments)
        if network.is_direct:
            uses_nccl = "cuda:nccl" in str(requested) and torch.cuda.is_available()
            if uses_nccl and not arguments["global_ranks_in_group"]:
                _direct.check_gpus(training.collectives, device)
            group, store = original(**arguments)
            _direct.observe(training, group)
            return group, store
        if ranks != sorted(ranks):
            raise ConfigError("the ranks of a process group that spans sites must be sorted")
        types = dict.fromkeys(["cpu", *requested.get_device_backend_map()])
        backend = ",".join(f"{device_type}:{_group.NAME}" for device_type in types)
        with _without_debug_wrapper():
            group, store = original(**arguments | {"backend": dist.Backend(backend)})
        _c10d._world.pg_map[group] = arguments["backend"], store
        _c10d._world.pg_backend_config[group] = str(requested)
        if device:
            group.bound_device_id = device  # the groups within a site inherit it
        return group, store

    @wraps(cast(Any, dist).Work, "wait")
    def _(original: Function, work: Any, *args: Any, **kwargs: Any) -> Any:
        """Drop the timeout, which the `Work` of tacit's backend rejects."""
        if (args or kwargs) and _group.has_created(work):
            return original(work)
        return original(work, *args, **kwargs)

    @wraps(cast(Any, dist).Work, "is_completed")
    def _(original: Function, work: Any) -> bool:
        """Report tacit's own `Work` as completed. PyTorch 2.15 does not ask a Python backend."""
        return original(work) or _group.has_created(work)

    def split_group(original: Function, *args: Any, **kwargs: Any) -> Any:
        """Create new groups instead of splitting, because only some may need tacit's backend."""
        arguments = inspect.signature(original).bind(*args, **kwargs).arguments
        parent: Any = arguments.get("parent_pg") or dist.group.WORLD
        if not _is_cross_site(training, parent):
            return original(**arguments)
        own_group: Any = (
            dist.GroupMember.NON_GROUP_MEMBER if torch.__version__ >= "2.15.dev0" else None
        )
        for members in arguments["split_ranks"]:
            ranks = [dist.get_global_rank(parent, member) for member in members]
            group = dist.new_group(
                ranks,
                timeout=arguments.get("timeout"),
                backend=arguments.get("backend") or dist.get_backend(parent),
                pg_options=arguments.get("pg_options"),
                use_local_synchronization=parent.size() < network.size,
                group_desc=arguments.get("group_desc"),
            )
            if network.rank in ranks:
                own_group = group
        return own_group

    for module in (dist, _c10d, torch.distributed.device_mesh):
        if hasattr(module, "split_group"):
            wraps(module, "split_group")(split_group)


@contextlib.contextmanager
def _without_debug_wrapper() -> Iterator[None]:
    """Leave out the checks of TORCH_DISTRIBUTED_DEBUG=DETAIL, whose Gloo cannot span sites.

    tacit's backend always compares the ranks' calls.
    """
    levels: Any = dist  # its stubs lack these names
    level = levels.get_debug_level()
    levels.set_debug_level(levels.DebugLevel.OFF)
    try:
        yield
    finally:
        levels.set_debug_level(level)


def _repeat_object_gathers(training: Training) -> None:
    """Repeat a gather of objects if the job has lost a rank during it.

    Such a gather exchanges sizes and then bytes, which do not match after a loss in between.
    """

    def gather_objects(original: Function, *args: Any, **kwargs: Any) -> Any:
        while True:
            with training.collectives.recording_generations() as generations:
                try:
                    result = original(*args, **kwargs)
                except Exception:
                    if len(generations) <= 1:
                        raise
            if len(generations) <= 1:
                return result

    for module in (dist, _c10d):
        for name in ("all_gather_object", "gather_object"):
            wraps(module, name)(gather_objects)


def _confine_ddp(training: Training) -> None:
    """Let DDP average gradients and broadcast buffers only within the site."""

    @wraps(torch.nn.parallel.distributed, "_get_default_group")  # copies of a wrapper use it too
    def _(original: Function) -> Any:
        return training.ranks.device_group

    @wraps(DistributedDataParallel, "__init__")
    def _(original: Function, wrapper: Any, *args: Any, **kwargs: Any) -> None:
        arguments = inspect.signature(original).bind(wrapper, *args, **kwargs).arguments
        mesh = arguments.get("device_mesh")
        group = arguments.get("process_group") if mesh is None else mesh.get_group()
        if group is not None and not _is_cross_site(training, group):
            original(**arguments)
            return
        if dist.get_world_size(group) != dist.get_world_size():
            raise ConfigError("DistributedDataParallel must span all ranks, or stay within a site")
        training.group = group
        training.collectives.timeout_s = _backend_of(group).options._timeout.total_seconds()
        original(**arguments | {"process_group": None, "device_mesh": None})
        training.add_wrapper(wrapper)
        if getattr(wrapper, "_use_python_reducer", False):
            raise ConfigError(
                "DDP's Python reducer, which compiled autograd uses, is not supported. Leave "
                "torch._dynamo.config.optimize_ddp at its default, and turn compiled autograd off"
            )

    @wraps(DistributedDataParallel, "__setstate__")
    def _(original: Function, wrapper: Any, state: Any) -> None:
        original(wrapper, state)
        training.add_copy(wrapper)

    @wraps(DistributedDataParallel, "_pre_forward")
    def _(original: Function, wrapper: Any, *args: Any, **kwargs: Any) -> Any:
        training.before_forward(wrapper.module)
        return original(wrapper, *args, **kwargs)

    @wraps(cast(Any, dist).Reducer, "prepare_for_backward")
    def _(original: Function, reducer: object, outputs: object) -> None:
        wrapper = training.arm(reducer)
        if wrapper is None or not _only_copies_gradients(wrapper):
            original(reducer, outputs)

    @wraps(DistributedDataParallel, "register_comm_hook")
    def _(original: Function, wrapper: Any, state: Any, hook: Function) -> None:
        site = wrapper.process_group

        @functools.wraps(hook)
        def confined(state: Any, bucket: Any) -> Any:
            with _group.within_site(site):
                return hook(state, bucket)

        # PyTorch's own hooks take the size from their group, and then overlap with computation.
        if not getattr(hook, "__module__", "").startswith("torch.distributed.algorithms"):
            original(wrapper, state, confined)
        elif state is None or _is_cross_site(training, state):
            original(wrapper, site, hook)
        else:
            if hasattr(state, "process_group"):
                state.process_group = site
            original(wrapper, state, hook)

    @wraps(DistributedDataParallel, "join_hook")
    def _(original: Function, wrapper: Any, **kwargs: Any) -> Any:
        hook = original(wrapper, **kwargs)
        if wrapper.process_group is training.ranks.device_group:
            hook.main_hook = _refuse_uneven_inputs  # on a rank that has run out of data
        return hook


def _only_copies_gradients(wrapper: Any) -> bool:
    """Return whether DDP would move the gradients to its buckets and back, without any effect.

    That is the case in a site of one rank. The pass may then run as it does within `no_sync`.
    """
    has_options = wrapper._comm_hooks or wrapper.static_graph or wrapper.gradient_as_bucket_view
    return wrapper.process_group.size() == 1 and not has_options


def _confine_batch_norm(training: Training) -> None:
    """Let SyncBatchNorm layers find the site's process group in place of one that spans sites.

    Each layer still stores the script's group, so that it can be copied and saved as before.
    """

    def get_group(layer: torch.nn.Module) -> Any:
        group = vars(layer)["process_group"]
        spans_sites = group is None or _is_cross_site(training, group)
        if not (spans_sites and dist.is_initialized() and training.site_groups()):
            return group
        if group and not set(training.ranks.members) <= set(dist.get_process_group_ranks(group)):
            raise ConfigError(
                "the process group of a SyncBatchNorm layer has only a part of one site, and ranks "
                "of another. For --site-batch-norm, use the default group, or groups of whole sites"
            )
        return training.ranks.device_group

    def set_group(layer: torch.nn.Module, group: Any) -> None:
        vars(layer)["process_group"] = group

    cast(Any, torch.nn.SyncBatchNorm).process_group = property(uncompiled(get_group), set_group)


def _follow_timeouts(training: Training) -> None:
    """Apply a new timeout of DDP's group to all that replaces its all-reduce."""

    def set_timeout(original: Function, timeout: datetime.timedelta, group: Any = None) -> None:
        world = dist.group.WORLD
        if not _is_cross_site(training, group or world):
            original(timeout, group)
            return
        if training.collectives.network.is_direct:
            original(timeout, group)
        else:
            _backend_of(group).set_timeout(timeout)
        if (group or world) is (training.group or world):
            training.collectives.timeout_s = timeout.total_seconds()
            within_s = training.collectives.survivors.timeout_within_site(timeout.total_seconds())
            for site_group in training.site_groups():
                original(datetime.timedelta(seconds=within_s), site_group)

    for module, name in ((dist, "set_timeout"), (_c10d, "set_timeout"), (_c10d, "_set_pg_timeout")):
        if hasattr(module, name):
            wraps(module, name)(set_timeout)


def _refuse_exec() -> None:
    """Keep the script from replacing this process with another program, such as torchrun.

    The other `os.exec*` functions call the two that are wrapped here.
    """
    rank_pid = os.getpid()

    def execute(original: Function, *args: Any, **kwargs: Any) -> None:
        if os.getpid() == rank_pid:
            raise ConfigError(children.REFUSAL)
        original(*args, **kwargs)

    for name in ("execv", "execve"):
        wraps(os, name)(execute)


def _save_first_site(training: Training) -> None:
    """Let the first rank that has an entry of a distributed checkpoint write it.

    PyTorch assumes that replicas are equal, so it would otherwise mix the sites' tensors.
    """
    network = training.collectives.network
    survivors = training.collectives.survivors
    # Whether a rank outside of site 0 has its own entries, such as the state of its data loader.
    has_own_entries = False

    @wraps(DefaultSavePlanner, "create_global_plan")
    def _(original: Function, planner: Any, all_plans: list[Any]) -> Any:
        nonlocal has_own_entries
        is_global = len(all_plans) == network.size
        members = survivors.latest()
        writers: dict[object, int] = {}
        plans = []
        for rank, plan in enumerate(all_plans):
            offered = plan.items if rank in members.ranks or not is_global else []
            items = [item for item in offered if writers.setdefault(item.index, rank) == rank]
            plans.append(dataclasses.replace(plan, items=items))
            has_own_entries |= is_global and bool(items) and network.site_of(rank) > 0
        if has_own_entries:
            subject = "a distributed checkpoint with entries for each rank"
            survivors.require(range(network.size), members, subject)
        return original(planner, plans)


def _follow_optimizers(training: Training) -> None:
    """Keep the sites' steps and learning rates equal, although gradients and statistics differ."""

    @wraps(Optimizer, "__init__")
    def _(original: Function, optimizer: Any, *args: Any, **kwargs: Any) -> None:
        if type(optimizer).__name__ == "ZeroRedundancyOptimizer":
            raise ConfigError(
                "ZeroRedundancyOptimizer is not supported, because it would send the whole model "
                "between the sites in every step. Use the plain optimizer, or fully_shard"
            )
        original(optimizer, *args, **kwargs)
        training.add_optimizer(optimizer)

    @wraps(torch.amp.GradScaler, "_maybe_opt_step")
    def _(
        original: Function, scaler: Any, optimizer: Any, state: Any, *args: Any, **kwargs: Any
    ) -> Any:
        if training.has_own_gradients(optimizer) and any(state["found_inf_per_device"].values()):
            with without_gradients(optimizer):
                return optimizer.step(*args, **kwargs)
        return original(scaler, optimizer, state, *args, **kwargs)

    @wraps(ReduceLROnPlateau, "step")
    def _(original: Function, scheduler: Any, metrics: Any, *args: Any, **kwargs: Any) -> None:
        if training.synchronizes(scheduler.optimizer):
            metrics = training.collectives.gather("ReduceLROnPlateau.step", float(metrics))[0]
        original(scheduler, metrics, *args, **kwargs)


def _complete_skipped_steps(training: Training) -> None:
    """Take an empty step if the script drops gradients that are not finite; see `_skips`."""

    @wraps(Optimizer, "zero_grad")
    def _(original: Function, optimizer: Any, *args: Any, **kwargs: Any) -> None:
        training.before_zero_grad(optimized_parameters(optimizer))
        original(optimizer, *args, **kwargs)

    @wraps(torch.nn.Module, "zero_grad")
    def _(original: Function, module: torch.nn.Module, *args: Any, **kwargs: Any) -> None:
        training.before_zero_grad(module.parameters())
        original(module, *args, **kwargs)

    @wraps(torch.amp.GradScaler, "scale")
    def _(original: Function, scaler: Any, outputs: Any) -> Any:
        training.skips.has_scaler |= scaler.is_enabled()
        return original(scaler, outputs)

    @wraps(LRScheduler, "__init__")
    def _(original: Function, scheduler: Any, *args: Any, **kwargs: Any) -> None:
        original(scheduler, *args, **kwargs)
        training.skips.add_scheduler(scheduler)


def _write_shared_model_before_access(training: Training) -> None:
    """Write the shared model before a load, evaluation or save that interrupts a step.

    `Training` covers a module's `state_dict` with a hook.
    """

    @wraps(torch.nn.Module, "load_state_dict")
    def _(original: Function, module: torch.nn.Module, *args: Any, **kwargs: Any) -> Any:
        with training.loading(module):
            return original(module, *args, **kwargs)

    @wraps(torch.nn.Module, "eval")
    def _(original: Function, module: torch.nn.Module) -> Any:
        training.before_evaluation(module)
        return original(module)

    @wraps(torch, "save")
    def _(original: Function, obj: object, *args: Any, **kwargs: Any) -> None:
        if any(isinstance(leaf, torch.nn.Module | torch.nn.Parameter) for leaf in tree_leaves(obj)):
            training.before_access()
        original(obj, *args, **kwargs)

    def access_state(original: Function, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        training.before_optimizer_access()
        return original(optimizer, *args, **kwargs)

    for name in ("state_dict", "load_state_dict"):
        wraps(Optimizer, name)(access_state)


def _backend_of(group: Any) -> Any:
    """Return the backend of a group that spans sites. None is the default group."""
    spanning: Any = group or dist.group.WORLD
    return spanning._get_backend(spanning._device_types[0])


def _is_cross_site(training: Training, group: object) -> bool:
    return isinstance(group, dist.ProcessGroup) and training.collectives.network.spans_sites(
        dist.get_process_group_ranks(group)
    )


def _refuse_uneven_inputs() -> NoReturn:
    raise ConfigError(
        "join() is not supported with uneven inputs. Give all ranks the same number of steps, as "
        "DistributedSampler does"
    )
