"""Follows a script's models and optimizers, and gives each optimizer an `OptimizerSync`."""

import contextlib
import functools
import gc
import math
import time
import weakref
from collections.abc import Iterable, Iterator
from typing import Any, ClassVar

import torch
import torch.distributed as dist
from torch.nn import Module
from torch.optim import Optimizer

from ..._errors import ConfigError
from ..._startup import sitecustomize as children
from .._job._collectives import Collectives
from .._job._copies import copy_weights
from .._job._mailbox import RankMailbox
from .._job._monitor import CallMonitor, ObservedCall
from .._replica import _shards
from .._replica._masters import optimized_parameters, without_gradients
from .._replica._ranks import SiteRanks
from .._replica._replica import ModelReplica
from .._sync._buffers import BufferBroadcast
from .._sync._driver import StartConditions
from .._sync._optimizer_sync import UNSEEN_BACKWARD, OptimizerSync, StepStage
from .._sync._statistics import averaged_statistics
from ._checks import (
    StartChecks,
    check_gradient_scales,
    check_outside_of_cuda_graph,
    check_weight_copy,
)
from ._clipping import ClippingLimits
from ._diagnostics import Diagnostics
from ._skips import SkipTracker
from ._wrapped import ReplicatedModel, ShardedModel, WrappedModel
from ._wrapping import uncompiled

_MAX_SYNCS = 16
# Each optimizer may take one step before any optimizer has gradients through DDP.
_MAX_UNATTACHED_STEPS = _MAX_SYNCS
_CHECKED_STEPS = 4
# A layer that is frozen again within this many steps counts as alternating.
_REFREEZE_WINDOW_STEPS = 32
_NOT_ATTACHED = (
    "no optimizer gets gradients through DistributedDataParallel, FSDP2 or DeepSpeed across all "
    "ranks, so tacit cannot synchronize the sites. Enable the script's DDP mode; on CPUs, "
    "Accelerate needs ACCELERATE_USE_CPU=1. If the script averages the gradients itself, wrap the "
    "model in DistributedDataParallel too"
)
_NOT_DISTRIBUTED = (
    "it has not called init_process_group, so tacit cannot synchronize the sites. Give it the "
    "arguments that it needs with torchrun, such as --dist-url env://. On CPUs, Accelerate needs "
    "ACCELERATE_USE_CPU=1"
)


class Training:
    """Receives the script's events from `_patches`, and manages the life cycle of its syncs.

    A *sync* is an `OptimizerSync`. It is created when an optimizer's parameters first get gradients
    through DDP, FSDP2 or DeepSpeed, and closed when the script replaces that model or ends.

    Attributes:
        current: The instance that follows this process's script, if any.
        collectives: Runs this rank's collectives between sites.
        monitor: Counts the steps and the script's own collectives.
        mailbox: Carries the script's messages between two ranks.
        checks: Compares the sites before an optimizer's first update.
        skips: Recognizes the steps that the script skips on this site alone.
        group: The process group that the script has last passed to DDP, or None for the default.
        spanning_groups: The script's process groups that span sites with its own backend.
        has_begun: Whether the script has called `init_process_group`.
        diagnostics: Prints the status lines and notices, and counts the traffic.
        clipping: Adapts the script's gradient clipping to the site's own gradients.
    """

    current: ClassVar[Training | None] = None

    def __init__(self, collectives: Collectives) -> None:
        self.collectives = collectives
        self.monitor = CallMonitor(warns=collectives.network.rank == 0)
        self.mailbox = RankMailbox(collectives)
        self.checks = StartChecks(collectives)
        self.skips = SkipTracker(collectives)
        self.group: Any = None
        self.spanning_groups: weakref.WeakSet[Any] = weakref.WeakSet()
        self.has_begun = False
        self._ranks: weakref.WeakKeyDictionary[Any, SiteRanks] = weakref.WeakKeyDictionary()
        self._models: weakref.WeakKeyDictionary[Module, WrappedModel] = weakref.WeakKeyDictionary()
        self._optimizers: list[weakref.ref[Optimizer]] = []
        # The number of steps that each optimizer has taken with the site's own gradients.
        self._own_steps: weakref.WeakKeyDictionary[Optimizer, int] = weakref.WeakKeyDictionary()
        # The optimizers that divide their parameters among the ranks of several sites.
        self._dividing: weakref.WeakSet[Optimizer] = weakref.WeakSet()
        # The optimizers whose `step` method is running.
        self._running: weakref.WeakSet[Optimizer] = weakref.WeakSet()
        self._syncs: list[OptimizerSync] = []  # `diagnostics` and `clipping` read this same list
        self._frozen_steps: dict[int, int] = {}  # when each parameter was last frozen, by its id
        # The syncs that have taken the step with the number `monitor.step`.
        self._stepped: weakref.WeakSet[OptimizerSync] = weakref.WeakSet()
        # The broadcast of each module's buffers, and the sync whose steps drive that broadcast.
        self._buffers: dict[Module, tuple[OptimizerSync, BufferBroadcast]] = {}
        # The value of `monitor.weights` before the optimizer's update.
        self._weights: ObservedCall | None = None
        self._unattached_steps = 0
        self._backward_passes = 0
        self._is_averaged = False
        self._step_begin_s = time.monotonic()
        collectives.count_pending_steps = lambda: len(self._awaiting_step())
        self.diagnostics = Diagnostics(collectives, self._syncs)
        self.clipping = ClippingLimits(self._syncs)

    @property
    def ranks(self) -> SiteRanks:
        """The ranks of this site. The first use after `init_process_group` is collective."""
        world = dist.distributed_c10d._get_default_group()
        if world not in self._ranks:
            timeout_s = self.collectives.survivors.timeout_within_site(self.collectives.timeout_s)
            network = self.collectives.network
            self._ranks[world] = SiteRanks(network.sites, timeout_s, network.is_direct)
            if network.is_direct:
                self.spanning_groups.discard(self._ranks[world].counterparts)
        return self._ranks[world]

    def site_groups(self) -> list[Any]:
        """Return the process groups of `ranks`, if they exist yet."""
        ranks = self._ranks.get(dist.distributed_c10d._get_default_group())
        groups = (ranks.group, ranks.device_group, ranks.counterparts) if ranks else ()
        return list(filter(None, groups))

    def add_wrapper(self, wrapper: Any) -> None:
        """Complete the initial broadcast of a DistributedDataParallel that spans only its site."""
        module = wrapper.module
        parameters, buffers = (
            [tensor for name, tensor in named if name not in wrapper.parameters_to_ignore]
            for named in (module.named_parameters(), module.named_buffers())
        )
        self._replace_model(parameters, buffers if _broadcasts_buffers(wrapper) else [])
        self._add_model(module, ReplicatedModel(wrapper, parameters))

    def add_copy(self, wrapper: Any) -> None:
        """Add a copy of a DDP wrapper, as for a moving average. Any rank may call this alone."""
        self._add_model(wrapper.module, ReplicatedModel(wrapper, wrapper.parameters()))

    def add_sharded(self, module: Module, model: ShardedModel) -> None:
        """Add a module that is sharded within its site, in place of its submodules."""
        for child in module.modules():
            self._models.pop(child, None)
        self._add_model(module, model)
        self._observe_forward(module)
        _shards.uncopied(module.register_forward_hook(uncompiled(self._after_sharded_forward)))

    def observe_method(self, module: Module, name: str) -> None:
        """Treat the calls of a sharded module's method as forward passes."""
        method = getattr(module, name)
        before_forward = uncompiled(self.before_forward)
        after_forward = uncompiled(self._after_sharded_forward)

        @functools.wraps(method)
        def observed(*args: Any, **kwargs: Any) -> Any:
            before_forward(module)
            outputs = method(*args, **kwargs)
            after_forward(module, args, outputs)
            return outputs

        setattr(module, name, observed)

    def add_engine(self, module: Module, model: WrappedModel | None) -> None:
        """Complete the initial broadcast of DeepSpeed, and add the model if it is trained."""
        self._replace_model(list(module.parameters()), [])
        if model is not None:
            self._add_model(module, model)
            self._observe_forward(module)

    def add_optimizer(self, optimizer: Optimizer) -> None:
        self._optimizers = [reference for reference in self._optimizers if reference() is not None]
        self._optimizers.append(weakref.ref(optimizer))
        self.diagnostics.warn_of_galore(optimizer)

    def arm(self, reducer: object) -> Any:
        """Note that a reducer of DDP expects a backward pass. Return its wrapper, if known."""
        wrapper = None
        for model in self._replicated_models().values():
            if getattr(model.wrapper, "reducer", None) is reducer:
                model.arm()
                wrapper = model.wrapper
        return wrapper

    def before_forward(self, module: Module) -> None:
        """Prepare a wrapped module's forward pass.

        A rank may call this alone if it could also run the pass alone without tacit.
        """
        if (model := self._models.get(module)) is None:
            return
        if isinstance(model, ShardedModel) and not model.is_checked:
            self._check_shards(module, model)
        model.before_forward(self.monitor, module.training or torch.is_grad_enabled())
        for sync in self._syncs:
            if not sync.ids.isdisjoint(model.parameters):
                sync.before_forward(module)

    def before_backward(self) -> None:
        if self._models:
            check_outside_of_cuda_graph()
        for model in self._models.values():
            model.before_backward(self.monitor)
        for sync in self._syncs:
            sync.before_backward()

    def after_backward(self, loss: torch.Tensor | None) -> None:
        self._backward_passes += 1
        models = [
            model for module, model in self._models.items() if model.after_backward(module, loss)
        ]
        self._update_syncs(models)
        self._report_gradients(models, loss)
        self.skips.after_backward()
        if self.monitor.step.bit_count() == 1:  # 1, 2, 4, ...
            for model in self._replicated_models().values():
                model.measure_gradients()

    def after_reduction(self, model: WrappedModel, loss: torch.Tensor | None = None) -> None:
        """Follow a reduction of gradients that is not a part of the backward pass."""
        model.is_reduced = True
        self._update_syncs([model])
        is_needed = self._averages_gradients(model)
        with model.reduced_gradients(self.ranks) if is_needed else contextlib.nullcontext():
            self._report_gradients([model], loss)

    def before_all_reduce(self, tensor: torch.Tensor) -> bool:
        """Return whether a sum over all ranks has gradients, and so can stay within the site.

        If DDP has not averaged the gradients, the first such sum counts as their reduction.
        """
        if self.monitor.step < _CHECKED_STEPS and tensor.numel() == 1:
            for candidate in self._models.values():
                if isinstance(candidate, ShardedModel):
                    candidate.check_summand(tensor)
        for module, model in self._replicated_models().items():
            if not (gradients := model.find_gradients(tensor)):
                continue
            if (scale := model.take_scale(gradients[0])) is not None:
                self._compare_scales(model, scale)
            if model.is_bypassed:
                self._observe_layers(module, model)
            if not model.is_reduced:
                owners = [
                    p
                    for gradient in gradients
                    for p in model.parameters.values()
                    if p.grad is gradient
                ]
                self.after_reduction(model)
                means = [torch.zeros_like(p) if p.grad is None else p.grad for p in owners]
                tensor.data.copy_(torch.cat([mean.reshape(-1) for mean in means]).view_as(tensor))
            return True
        return False

    def before_step(self, optimizer: Optimizer, awaits_closure: bool = False) -> None:
        for module, model in list(self._models.items()):
            if _completes_pass(module, model, optimizer):
                self.after_reduction(model)
            if model.features:
                self._require_all_ranks(f"the loss over gathered features ({model.features})")
        self._weights = self.monitor.weights
        self.monitor.is_distributing = optimizer in self._dividing
        syncs = self._syncs_of(optimized_parameters(optimizer))
        reductions = max((sync.reductions for sync in syncs), default=0)
        self.skips.before_step(optimizer, reductions + awaits_closure)
        self.clipping.before_step(optimizer)
        self._begin_step(optimizer, may_be_overwritten=awaits_closure)

    def _begin_step(self, optimizer: Optimizer, may_be_overwritten: bool) -> None:
        wrapped = self._wrapped_syncs()
        for sync in self._syncs_of(optimized_parameters(optimizer)):
            if sync.stage != StepStage.IDLE or sync in wrapped:
                sync.before_step(may_be_overwritten)
        self._running.add(optimizer)

    def cancel_step(self, optimizer: Optimizer) -> None:
        """Note that the optimizer's closure has raised an exception."""
        self._running.discard(optimizer)
        self.monitor.is_distributing = False
        for sync in self._syncs_of(optimized_parameters(optimizer)):
            sync.cancel_step()

    def after_step(self, optimizer: Optimizer) -> None:
        self._running.discard(optimizer)
        self.monitor.is_distributing = False
        stepped = set(map(id, optimized_parameters(optimizer)))
        for model in self._replicated_models().values():
            model.has_gradients &= stepped.isdisjoint(model.parameters)
        if self._backward_passes and not (self._syncs or self.monitor.step):
            self._unattached_steps += 1
            if not self._models or self._unattached_steps > _MAX_UNATTACHED_STEPS:
                reason = _NOT_ATTACHED if self.has_begun else _NOT_DISTRIBUTED
                raise ConfigError(f"the script has begun to train, but {reason}")
        if any(model.has_unseen_gradients(optimizer) for model in self._models.values()):
            raise ConfigError(UNSEEN_BACKWARD)
        for sync in self._syncs_of(optimized_parameters(optimizer)):
            if sync.stage == StepStage.IDLE:
                sync.after_idle_step(is_wrapped=sync in self._wrapped_syncs())
                continue
            self.checks.compare_options(optimizer)  # it may replace the sync's first optimizer
            has_own_gradients = sync.stage != StepStage.AVERAGED
            self._check_division(optimizer, has_own_gradients)
            sync.after_step(optimizer)
            if has_own_gradients:
                self._own_steps[optimizer] = self._own_steps.get(optimizer, 0) + 1
                if self._own_steps[optimizer] in (1, 4, 32):  # the first ones may overflow
                    check_weight_copy(sync.replica, self.ranks)
            for owner, buffers in self._buffers.values():
                if owner is sync:
                    buffers.after_step()
            self._step_begin_s = time.monotonic()
            self._count_step(sync)

    def before_zero_grad(self, parameters: Iterable[torch.Tensor]) -> None:
        """Take an empty step if the script has skipped one, because other sites may not have."""
        if not (syncs := self._awaiting_step()):
            return
        ids = set(map(id, parameters))
        for optimizer, sync in {sync.replica.optimizer: sync for sync in syncs}.items():
            is_dropped = sync.ids <= ids and optimizer not in self._running  # as in a closure
            if is_dropped and self.skips.is_skipped(sync, self.ranks):
                sync.note_skip()
                with without_gradients(optimizer):
                    self._begin_step(optimizer, may_be_overwritten=True)
                    self.after_step(optimizer)

    def synchronizes(self, optimizer: Optimizer) -> bool:
        return bool(self._syncs_of(optimized_parameters(optimizer)))

    def has_own_gradients(self, optimizer: Optimizer) -> bool:
        """Return whether other sites may take a step that an overflow would skip on this one."""
        syncs = self._syncs_of(optimized_parameters(optimizer))
        return any(sync.has_own_gradients for sync in syncs)

    @contextlib.contextmanager
    def loading(self, module: Module) -> Iterator[None]:
        self.checks.has_loaded = True
        for model in self._models.values():
            model.unattached = {}
            if isinstance(model, ShardedModel) and not model.passes:
                model.is_checked = False
        with contextlib.ExitStack() as stack:
            for sync in self._syncs_of(module.parameters()):
                stack.enter_context(sync.loading())
            yield

    def before_evaluation(self, module: Module) -> None:
        """Show the shared model of each sync whose parameters are all within the module.

        That leaves out single layers that stay in eval mode during training, such as frozen
        normalization.
        """
        if any(sync.uses_shared_model for sync in self._syncs):
            ids = set(map(id, module.parameters()))
            for sync in self._syncs:
                if sync.ids <= ids:
                    sync.before_access()

    def before_access(self) -> None:
        for sync in self._syncs:
            sync.before_access()

    def before_optimizer_access(self) -> None:
        for sync in self._syncs:
            if sync.replica.masters.tensors:
                sync.before_access()

    @contextlib.contextmanager
    def averaged(self) -> Iterator[None]:
        """Implement `averaged_model`."""
        if self._is_averaged:
            yield
            return
        if self._syncs and not dist.is_initialized():
            raise ConfigError("averaged_model() must precede destroy_process_group()")
        self.collectives.run("averaged_model()")
        with contextlib.ExitStack() as stack:
            for sync in self._syncs:
                stack.enter_context(sync.averaged())
            # The ranks may differ in their other models, such as copies and uncollected ones.
            trained = [sync.replica.module for sync in self._syncs]
            stack.enter_context(averaged_statistics(self.collectives, trained))
            self._is_averaged = True
            try:
                yield
            finally:
                self._is_averaged = False

    def finish(self) -> None:
        """Wait until all ranks have reached the end of the script."""
        if dist.is_initialized():
            self.before_zero_grad(
                p for sync in self._syncs for p in sync.replica.parameters.values()
            )
        self.collectives.timeout_s = float("inf")
        self.collectives.run("the end of the script")
        if self._backward_passes and not (self._syncs or self.monitor.step):
            raise ConfigError(f"the script has computed gradients, but {_NOT_ATTACHED}")
        distance = max((sync.finish() for sync in self._syncs), default=0)
        if not self.monitor.step:
            self.diagnostics.report_no_steps()
        self.close()
        self.diagnostics.report_final_distance(distance)

    def close(self) -> None:
        """Print the summary, and disconnect. Any rank may call this alone."""
        self.diagnostics.close()
        while self._syncs:
            self._remove(self._syncs[-1])

    def _update_syncs(self, models: list[WrappedModel]) -> None:
        """Create a sync for parameters with new gradients that have none, or an obsolete one."""
        if models and self._is_averaged:
            raise ConfigError("the script must not train within averaged_model()")
        reduced = {key for model in models if model.is_reduced for key in model.parameters}
        equal = {
            key for model in models if self._needs_equal_weights(model) for key in model.parameters
        }
        self._close(
            [
                sync
                for sync in self._syncs
                if sync.ids & reduced
                and (sync.was_replaced() or (sync.ids & equal and not sync.has_equal_weights))
            ]
        )
        for sync in self._syncs:
            if sync.ids & reduced:
                self._follow_frozen(sync)
        for reference in reversed(self._optimizers):  # the newest one is most likely in use
            if (optimizer := reference()) is not None:
                self._attach(optimizer, reduced)

    def _follow_frozen(self, sync: OptimizerSync) -> None:
        """Drop the pending updates of newly frozen tensors.

        A tensor that the script freezes and unfreezes in quick succession would never be trained,
        so it counts only the first time.
        """
        frozen = {id(p) for p in sync.replica.parameters.values() if not p.requires_grad}
        if not sync.uses_shared_model or frozen == sync.ids:
            return
        step = self.monitor.step
        earlier = self._frozen_steps
        sync.freeze(
            {key for key in frozen if step - earlier.get(key, -math.inf) > _REFREEZE_WINDOW_STEPS}
        )
        earlier |= dict.fromkeys(frozen, step)

    def _report_gradients(self, models: list[WrappedModel], loss: torch.Tensor | None) -> None:
        for sync in self._syncs:
            trained = [model for model in models if not sync.ids.isdisjoint(model.parameters)]
            if trained:
                sync.after_backward(loss, is_reduced=any(model.is_reduced for model in trained))
        for model in models:
            if model.passes.bit_count() == 1:  # 1, 2, 4, ...
                model.check_unattached(self._syncs)
        self._weights = self.monitor.weights  # the pass may be the closure of a step

    def _averages_gradients(self, model: WrappedModel) -> bool:
        return any(sync.may_average_gradients for sync in self._syncs_of(model.parameters.values()))

    def _compare_scales(self, model: WrappedModel, scale: float) -> None:
        """Raise ConfigError unless ranks that average their gradients have scaled them alike."""
        if self._averages_gradients(model):
            scales = self.collectives.gather("an all-reduce of gradients", scale)
        else:
            scales = self.ranks.gather(scale)
        check_gradient_scales(scales)

    def _replace_model(self, parameters: list[torch.Tensor], buffers: list[torch.Tensor]) -> None:
        """Close the syncs that a new wrapper makes obsolete, and copy rank 0's tensors."""
        self._close(self._syncs_of(parameters))
        self._close_abandoned()
        for key in map(id, parameters):  # a new tensor may have a freed one's id
            self._frozen_steps.pop(key, None)
        if copy_weights(self.collectives, parameters + buffers) and not self._syncs:
            self.checks.warn_of_loads()

    def _check_shards(self, module: Module, model: ShardedModel) -> None:
        """Before training, copy the first site's weights, which may be the only ones loaded."""
        if not (model.had_global_forward or (module.training and torch.is_grad_enabled())):
            return
        model.is_checked = True
        _shards.reshard(module)
        parameters = list(module.parameters())
        if not self._syncs_of(parameters) and copy_weights(self.collectives, parameters):
            self.checks.warn_of_loads()
        self._step_begin_s = time.monotonic()

    def _after_sharded_forward(self, module: Module, _: object, outputs: object) -> None:
        if isinstance(model := self._models.get(module), ShardedModel):
            model.after_forward(outputs)

    def _observe_forward(self, module: Module) -> None:
        hook = uncompiled(lambda called, _: self.before_forward(called))
        _shards.uncopied(module.register_forward_pre_hook(hook, prepend=True))

    def _observe_layers(self, module: Module, model: ReplicatedModel) -> None:
        """Let the first layer that a training pass calls stand for the wrapper."""
        model.is_bypassed = False
        reference = weakref.ref(module)

        def hook(*_: object) -> None:
            if (
                torch.is_grad_enabled()
                and not model.is_in_pass
                and (root := reference()) is not None
            ):
                self.before_forward(root)

        for layer in module.modules():
            if any(p.requires_grad for p in layer.parameters(recurse=False)):
                _shards.uncopied(layer.register_forward_pre_hook(uncompiled(hook), prepend=True))

    def _replicated_models(self) -> dict[Module, ReplicatedModel]:
        return {
            key: model for key, model in self._models.items() if isinstance(model, ReplicatedModel)
        }

    def _count_step(self, sync: OptimizerSync) -> None:
        """Count one step for all optimizers together, until any of them steps a second time."""
        if sync in self._stepped or not self._stepped:
            self._stepped.clear()
            self.monitor.step += 1
            self.diagnostics.after_step(self.monitor.step, self.checks.resumed_steps)
        self._stepped.add(sync)

    def _add_model(self, module: Module, model: WrappedModel) -> None:
        self._models[module] = model
        self._step_begin_s = time.monotonic()
        _shards.uncopied(module.register_state_dict_pre_hook(self._before_save))

    def _before_save(self, module: Module, *_: object) -> None:
        for sync in self._syncs_of(module.parameters()):
            sync.before_access() if self._is_averaged else sync.before_save()

    def _syncs_of(self, parameters: Iterable[torch.Tensor]) -> list[OptimizerSync]:
        ids = set(map(id, parameters))
        return [sync for sync in self._syncs if sync.ids & ids]

    def _awaiting_step(self) -> list[OptimizerSync]:
        """Return the syncs whose gradients the site has averaged, but not the job."""
        syncs = [sync for sync in self._syncs if sync.has_own_gradients]
        reduced = [model for model in self._models.values() if model.is_reduced] if syncs else []
        return [
            p for p in syncs if any(not p.ids.isdisjoint(model.parameters) for model in reduced)
        ]

    def _wrapped_syncs(self) -> list[OptimizerSync]:
        models = [model for model in self._models.values() if not model.is_abandoned]
        return self._syncs_of(p for model in models for p in model.parameters.values())

    def _attach(self, optimizer: Optimizer, reduced: set[int]) -> None:
        """Create a sync for an optimizer's parameters that have none, once some have gradients.

        The new sync replaces the optimizer's earlier syncs, whose rounds would compete for the
        link, and takes over their unsent updates. Without a shared model, that would lose the other
        sites' steps, so such syncs are replaced only at the limit of `_MAX_SYNCS`.
        """
        trained = {id(p) for p in optimized_parameters(optimizer) if p.requires_grad}
        ids = trained.difference(*(sync.ids for sync in self._syncs))
        if not ids & reduced:
            return
        self._frozen_steps |= dict.fromkeys(ids & self._frozen_steps.keys(), self.monitor.step)
        is_full = len(self._syncs) == _MAX_SYNCS
        earlier = [
            sync
            for sync in self._syncs
            if sync.replica.optimizer is optimizer and (sync.uses_shared_model or is_full)
        ]
        unsent = [sync.take_unsent_updates() for sync in earlier]
        self._close(earlier)
        ids = ids.union(*(sync.ids for sync in earlier))
        if len(self._syncs) == _MAX_SYNCS:
            raise ConfigError(
                f"at most {_MAX_SYNCS} optimizers are supported; use parameter groups"
            )
        step_s = time.monotonic() - self._step_begin_s
        children.allow_training()
        models = {
            key: model for key, model in self._models.items() if ids & model.parameters.keys()
        }
        ids &= {key for model in models.values() for key in model.parameters}
        replica = ModelReplica(list(models), optimizer, ids)
        if not self.monitor.step:
            self.checks.check_resumed_state(optimizer)
        self.checks.compare_options(optimizer)
        if copy_weights(self.collectives, list(replica.weights().values())):
            replica.masters.copy_to_parameters()
            if not self.monitor.step:
                self.checks.warn_of_loads()
        needs_equal_weights = self._agree_on_equal_weights(list(models.values()))
        conditions = StartConditions(step_s, needs_equal_weights, optimizer in self._own_steps)
        sync = OptimizerSync(replica, self.ranks, self.collectives, conditions)
        self._syncs.append(sync)
        for updates in unsent:
            sync.add_unsent_updates(updates)
        if optimizer in self._running:  # the sync begins in a closure
            sync.before_step()
        for module, model in self._replicated_models().items():
            if (
                module in models
                and module not in self._buffers
                and _has_broadcast_buffers(model.wrapper)
            ):
                self._buffers[module] = sync, BufferBroadcast(self.collectives, model.wrapper)
        self._step_begin_s = time.monotonic() - step_s
        self.monitor.parameters = sum(
            p.numel() for sync in self._syncs for p in sync.replica.parameters.values()
        )

    def _needs_equal_weights(self, model: WrappedModel) -> bool:
        """Return whether the sites' weights must be equal in the model's forward pass."""
        has_batch_norm = self.monitor.has_batch_norm and self.checks.has_shared_model
        return bool(model.features) or has_batch_norm or self._has_following_weights(model)

    def _has_following_weights(self, model: WrappedModel) -> bool:
        """Return whether frozen parameters would follow a site's own weights."""
        return model.changes_frozen and self.checks.has_shared_model

    def _agree_on_equal_weights(self, models: list[WrappedModel]) -> bool:
        """Return whether any rank needs equal weights on all sites, and explain why. Collective."""
        gather = next((str(model.features) for model in models if model.features), "")
        vote = gather, any(map(self._has_following_weights, models)), self.monitor.has_batch_norm
        votes = self.collectives.gather("the first step of an optimizer", vote)
        gather, changes_frozen, has_batch_norm = map(max, zip(*votes))
        reason = ""
        if gather:
            reason = f"the loss seems to use features from other sites ({gather})"
        elif changes_frozen:
            reason = "the forward pass changes frozen parameters, as for a momentum encoder"
        elif has_batch_norm and self.checks.has_shared_model:
            reason = "SyncBatchNorm uses statistics from other sites"
        self.checks.explain_method(reason, bool(gather), not (self._syncs or self.monitor.step))
        if changes_frozen and self.monitor.step:  # they have followed each site's own weights
            copy_weights(self.collectives, [p for model in models for p in model.frozen])
        return bool(reason)

    def _check_division(self, optimizer: Optimizer, has_own_gradients: bool) -> None:
        """If ranks have divided the optimizer's step, raise an error unless that is sound."""
        if self.monitor.weights is self._weights:
            return
        if has_own_gradients:
            raise ConfigError(
                "the optimizer divides the parameters among the ranks of several sites "
                f"({self.monitor.weights}), so each would be trained on one site's data alone. Use "
                "an optimizer in which each rank updates all parameters, or --method parallel"
            )
        self._dividing.add(optimizer)
        self._require_all_ranks(
            f"an optimizer that divides the parameters ({self.monitor.weights})"
        )

    def _require_all_ranks(self, subject: str) -> None:
        survivors = self.collectives.survivors
        survivors.require(range(self.collectives.network.size), survivors.latest(), subject)

    def _close(self, syncs: list[OptimizerSync]) -> None:
        for sync in syncs:
            self.collectives.run("the first step after load_state_dict or a new wrapper")
            sync.before_access()
            if self.ranks.rank == 0:
                self.diagnostics.count_closed(sync)
            self._remove(sync)

    def _remove(self, sync: OptimizerSync) -> None:
        self._syncs.remove(sync)
        self._stepped.discard(sync)
        sync.close()
        for module in [key for key, (owner, _) in self._buffers.items() if owner is sync]:
            self._buffers.pop(module)[1].close()

    def _close_abandoned(self) -> None:
        """Free the state of models that the script has dropped, as in cross-validation."""
        if self._syncs:
            gc.collect()
            used = self._wrapped_syncs()
            votes = self.collectives.gather("a new model", [sync in used for sync in self._syncs])
            self._close([sync for sync, *uses in zip(self._syncs, *votes) if not any(uses)])


def _completes_pass(module: Module, model: WrappedModel, optimizer: Optimizer) -> bool:
    """Return whether a step uses the gradients of a loss that does not depend on the outputs."""
    if not (isinstance(model, ShardedModel) and model.is_incomplete):
        return False
    _shards.reshard(module)
    is_stepped = set(map(id, module.parameters())) & set(map(id, optimized_parameters(optimizer)))
    return bool(is_stepped) and model.complete(module)


def _broadcasts_buffers(wrapper: Any) -> bool:
    attributes = vars(wrapper)
    return bool(attributes.get("forward_sync_buffers", attributes.get("broadcast_buffers")))


def _has_broadcast_buffers(wrapper: Any) -> bool:
    return wrapper is not None and _broadcasts_buffers(wrapper) and bool(wrapper.modules_buffers)
