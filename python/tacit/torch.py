"""PyTorch: an optimizer that trains with the others.

    optimizer = tacit.torch.Optimizer(optimizer, model, "gossip-aga", steps=10_000)
    ...
    optimizer.step(loss=loss)
"""

from __future__ import annotations

import collections
import contextlib
import copy
import ctypes
import functools
import gc
import io
import math
import os
import pathlib
import re
import sys
import types
import weakref
from typing import Any, Callable, ContextManager, Iterator, Optional, Union

import torch
import torch.distributed as dist

if torch.__version__ < "2.3":  # compares as a version
    raise ImportError(f"tacit.torch requires PyTorch 2.3 or newer, found {torch.__version__}")

from . import convolutions, frozen, gradients, native, shards
from .group import Lender
from .masters import Masters
from .sampler import Sampler
from .session import Session
from .watch import Watch, unsynchronized

if dist.is_available():
    from .ddp import DdpControl
    from .hook import Gradients, hook

__all__ = ["Gradients", "LocalSGD", "Optimizer", "Sampler", "averaged", "end", "hook"]

_optimizers: "weakref.WeakKeyDictionary[torch.nn.Module, Optimizer]" = weakref.WeakKeyDictionary()
_MAX_SKIPPED_STEPS = 100  # in a row, under synchronous training


def _plain(model: torch.nn.Module) -> torch.nn.Module:
    """Without what DistributedDataParallel and torch.compile put around it."""
    while type(model).__name__ in ("DistributedDataParallel", "OptimizedModule"):
        model = model.module if hasattr(model, "module") else model._orig_mod
    return model


def _asked_by(module: str) -> bool:
    """Whether a function of that module of PyTorch has called this package's, perhaps through a wrapper."""
    frame, wrappers = sys._getframe(2), 3
    while frame and wrappers and frame.f_globals.get("__name__") != module:
        frame, wrappers = frame.f_back, wrappers - 1
    return bool(frame and wrappers)


_CHECKPOINTS = "torch.distributed.checkpoint.state_dict"


class _Parcel(io.BytesIO):
    """A tensor that torch.distributed.checkpoint takes for bytes, whose number may change."""

    def __init__(self, tensor: torch.Tensor) -> None:
        super().__init__()
        self.tensor = tensor

    def __reduce_ex__(self, _: Any) -> Any:
        return _Parcel, (self.tensor,)


def _state_names(optimizer: torch.optim.Optimizer) -> list[str]:
    """What it keeps beside each parameter, as a twin of it does for one of its own."""
    names: dict[str, None] = {}
    for group in optimizer.param_groups:
        if not group["params"]:
            continue
        like = group["params"][0]  # some optimizers, such as Muon, accept only matrices
        probe = torch.zeros([3] * max(1, like.dim()), dtype=like.dtype, device=like.device, requires_grad=True)
        probe.grad = torch.ones_like(probe)
        twin = copy.copy(optimizer)
        vars(twin).pop("step", None)  # a scheduler's wrapper, which would step the original
        twin.state, twin.param_groups = collections.defaultdict(dict), [{**group, "params": [probe]}]
        twin.step()
        names.update({name: None for name, value in twin.state[probe].items() if isinstance(value, torch.Tensor)
                      and value.shape == probe.shape and not torch.equal(value.to(probe.dtype), probe)})  # a copy of it is none
    return list(names)


def _found(lend: "weakref.WeakMethod[Callable[[], None]]", around: Callable[[], ContextManager]) -> Callable[[], ContextManager]:
    """`around` a call of the library, before which tensors are lent again where the program has moved them."""
    @contextlib.contextmanager
    def both() -> Iterator[None]:
        if there := lend():
            there()
        with around():
            yield
    return both


def _text_of(recipe: str) -> str:
    return pathlib.Path(recipe).read_text() if recipe.endswith(".toml") else recipe


def _weakly(method: Callable[..., Any]) -> Callable[..., Any]:
    """Return a callback that does not keep the method's object alive, and does nothing once that is gone."""
    reference = weakref.WeakMethod(method)
    return lambda *arguments: (alive := reference()) and alive(*arguments)


def _stepped(optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def _check_arguments(optimizer: Any, model: Any, recipe: Any) -> None:
    usage = 'call tacit.torch.Optimizer(optimizer, model, "auto")'
    if isinstance(optimizer, Optimizer):
        raise TypeError("this optimizer is wrapped already; to start a new run, call its end() and wrap its `optimizer`")
    if not hasattr(optimizer, "param_groups"):
        raise TypeError(f"the first argument must be a torch.optim.Optimizer, got {type(optimizer).__name__}; {usage}")
    if not isinstance(model, torch.nn.Module):
        raise TypeError(f"the second argument must be a torch.nn.Module, got {type(model).__name__}; {usage}")
    if not isinstance(recipe, (str, os.PathLike)):
        raise TypeError(f"the recipe must be a name, a path or TOML text, got {type(recipe).__name__}; {usage}")


def _end_earlier_runs(optimizer: torch.optim.Optimizer, model: torch.nn.Module) -> None:
    """End the runs that a new wrapper replaces. Two runs must not synchronize the same parameter."""
    if any(other.session.active for other in _optimizers.values()):
        gc.collect()  # finds runs whose model the script has dropped, which the next start ends
    trainable = {id(parameter) for parameter in model.parameters() if parameter.requires_grad}
    for other in list(_optimizers.values()):
        if not other.session.active or trainable.isdisjoint(map(id, other._parameters.values())):
            continue
        if set(map(id, _stepped(optimizer))).isdisjoint(map(id, _stepped(other.optimizer))):
            raise native.Error("another wrapped optimizer already synchronizes parameters of this model. If you are done with it, "
                               "call its end(). To use both, give each the submodule that it trains, or "
                               "torch.nn.ParameterList(its parameters), in place of the whole model")
        other.end()


def _release(session: Session, hooks: list[Any]) -> None:
    session._forget()
    while hooks:
        hooks.pop().release()


class Optimizer(torch.optim.Optimizer):
    """Wraps an optimizer and synchronizes the model between ranks according to a recipe.

    Use it in place of the wrapped optimizer; schedulers, GradScaler, closures, hooks and `state_dict` work as before. All ranks
    start from rank 0's weights. DistributedDataParallel over the same ranks stops communicating. Call `end` after the last
    step; all ranks then hold the same model.

        optimizer = tacit.torch.Optimizer(optimizer, model, "auto")

    Args:
        optimizer: The optimizer to wrap.
        model: The model that it trains, on its final device and with any adapters added. Its trainable parameters are
            synchronized, together with any other parameters of `optimizer`.
        recipe: A name such as "auto" (adapts to the network), "parallel" (averages gradients like DDP), "local" or "diloco"; the path of
            a .toml file; or TOML text. `tacit list recipes` shows all names.
        group: A torch.distributed process group to communicate over, with tensors staying on their device. By default tacit
            opens its own TCP connections. For a sharded model the default is the ranks that hold the same shard.
        max_norm: If positive, clips the gradient norm after gradients have been averaged and before the update.
        early: Sends buckets of gradients during the backward pass. Requires one backward pass per step, and that the script
            does not modify gradients.
        flat: With `group`, moves float32 parameters into one contiguous buffer, which avoids copies.
        **settings: Any key of the recipe, such as `schedule="every(16)"` (see `tacit list keys`), and:

            - steps: The planned number of steps, which some schedules need.
            - batch: This rank's batch size. Averages are weighted by it.
            - epoch: Steps per epoch, which some schedules need.
            - least: Enables fault tolerance: training continues while at least this many ranks are alive, and restarted ranks
              rejoin. By default the loss of a rank ends the job. Not available with `group`.
            - timeout_s: Seconds without progress after which waiting for a peer fails (default 300).
            - guard: Whether non-finite and outsized updates are rejected (default True). Costs a float32 copy of the model.
            - world: The backend and its options, such as "tcp(rank=1, nodes=4, rendezvous=/shared/job)". By default these
              come from the launcher's environment variables.
            - folder: A directory for logs, checkpoints and a report.
            - sample: Steps between log records in `folder`.
            - save, keep: Steps between checkpoints in `folder`, and how many to keep.
            - resume: A checkpoint to resume from, or "auto" for the latest one in `folder`, if any.

    Raises:
        TypeError: An argument has the wrong type.
        tacit.Error: A setting is invalid, the ranks' models or settings differ, or a rank cannot be reached.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, model: torch.nn.Module,
                 recipe: Union[str, os.PathLike] = "gossip-pga", group: Optional[dist.ProcessGroup] = None, max_norm: float = 0,
                 early: bool = False, flat: bool = True, **settings: Any) -> None:
        _check_arguments(optimizer, model, recipe)
        self.optimizer = optimizer
        given, model, recipe = model, _plain(model), os.fspath(recipe)
        settings = {key: value for key, value in settings.items() if value is not None}
        _end_earlier_runs(optimizer, model)
        mesh = shards.mesh_of(model)
        if mesh is not None:
            group = group or shards.replicas(mesh)
            if folder := settings.get("folder"):  # each shard has a run
                settings["folder"] = f"{folder}/shard-{shards.place_in(mesh)}"
        self._model, self._group, self._max_norm = weakref.ref(model), group, max_norm
        self._backend = {key: settings[key] for key in ("world", "least", "timeout_s") if key in settings}
        self._parameters = {name: p for name, p in model.named_parameters() if p.requires_grad}
        self._masters = Masters(optimizer, self._parameters, model)
        if not self._parameters:
            raise native.Error("the model has no trainable parameters; add adapters or unfreeze layers before wrapping")
        speaks_of_momentum = "momentum" in settings or re.search(r"^\s*momentum\s*=", _text_of(recipe), re.MULTILINE)
        self._state_names = _state_names(optimizer) if speaks_of_momentum else []
        self._creates_state = not optimizer.state  # in its first step
        self.session = Session(recipe, state=len(self._state_names), average_in_backward=not early, **settings)
        convolutions.check(model)
        frozen.share(model, group, self._backend)
        self._lender = Lender(self.session, self._parameters.values(), group, mesh, flat)
        # With running means and variances. Other buffers are the program's business.
        self._normalising = {name: one for name, one in model.named_modules()
                             if isinstance(getattr(one, "running_mean", None), torch.Tensor)}
        self.session.around = _found(weakref.WeakMethod(self._lend), self._masters.followed(self.session.around))
        self._lend()
        self.session.start()
        self._ranks = self.session.size
        # Under which it saves: nodes of several runs do it together where the model is in shards.
        self._name = f"tacit.{self.session.rank if mesh is None else dist.get_rank()}"
        self._sends_gradients = self.session.wants(native.GRADIENTS)
        if self._sends_gradients and self._masters.replace_parameters:
            self.session.end()  # on all ranks alike: closed, it would hide from the others why
            raise native.Error(f"{type(optimizer).__name__} steps on copies of the parameters that have gradients of their own, and "
                               f"{recipe} averages those of the model; take a recipe that averages models, such as gossip-pga")
        self._sends_state = self.session.wants(native.STATE)
        self._looks_at_loss = self.session.wants(native.LOSS)
        self._unmarked = 8  # first batches, which ranks compare
        self._skipped = self._skipped_in_a_row = 0
        self._at_fault = False  # this rank's own gradient was unusable in the current step
        self._install_hooks(given, early)
        _optimizers[model] = self

    def _install_hooks(self, model: torch.nn.Module, early: bool) -> None:
        parameters = self._parameters.values()
        self._averages_in_backward = self._sends_gradients == 3
        # A spike only triggers a comparison of the models if there is time for one before gradients are sent.
        self._spikes = gradients.SpikeDetector(ratio=10 if self._averages_in_backward else 1000)
        self._syncs = True  # outside of no_sync()
        self._averaged: Optional[bool] = None  # whether the current gradients were usable; None: not averaged yet
        self._averages_in_step, self._advised_no_sync = 0, False
        self._final: dict[int, int] = {}  # gradients that may leave early, and how often each had been written
        self._watch = Watch(_plain(model), parameters, self.optimizer)
        self._hooks: list[Any] = [self._watch]
        self._ddp = None
        if dist.is_available():
            self._ddp = DdpControl(model, parameters, _weakly(self._spans_job))
            self._hooks.append(self._ddp)
        if self._averages_in_backward:
            self._hooks.append(gradients.AfterBackward(parameters, _weakly(self._after_backward)))
        elif early and self._sends_gradients:
            for place, parameter in enumerate(parameters):
                parameter.register_post_accumulate_grad_hook(functools.partial(_weakly(self._gradient_done), place))
        weakref.finalize(self, _release, self.session, self._hooks).atexit = False
        if self._sends_gradients < 2 and any(isinstance(one, torch.nn.SyncBatchNorm) for one in model.modules()):
            native.warn("SyncBatchNorm communicates in every step, which defeats local training; use BatchNorm")

    def _spans_job(self, group: dist.ProcessGroup) -> bool:
        """Return whether a DDP wrapper's process group consists of exactly the ranks of this run."""
        if self._group is not None:
            return sorted(dist.get_process_group_ranks(group)) == sorted(dist.get_process_group_ranks(self._group))
        if dist.get_world_size(group) != self._ranks:
            return False
        if not re.search(r"\brank\s*=", str(self._backend.get("world"))):  # both have their ranks from the launcher
            return True
        ranks = [None] * self._ranks
        dist.all_gather_object(ranks, self.session.rank, group)
        return len(set(ranks)) == self._ranks

    # What is asked of an optimizer is the wrapped one's, hooks among it.
    @property
    def param_groups(self):
        return self.optimizer.param_groups

    @property
    def state(self):
        return self.optimizer.state

    @property
    def defaults(self):
        return self.optimizer.defaults

    def __getattr__(self, name: str) -> Any:
        if name == "optimizer":  # not there yet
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
        """GradScaler must call also for a step that is to be skipped, or the others would wait. To others this is an optimizer
        like most: Lightning clips no gradients of those that say so."""
        return any(map(_asked_by, ("torch.amp.grad_scaler", "torch.cuda.amp.grad_scaler")))

    def zero_grad(self, set_to_none: bool = True) -> None:
        self.optimizer.zero_grad(set_to_none=set_to_none)

    def add_param_group(self, group: dict[str, Any]) -> None:
        """Add a group to the wrapped optimizer. Its trainable parameters must have been trainable in the model at wrapping."""
        self.optimizer.add_param_group(group)  # which turns any iterable into a list
        known = set(map(id, self._parameters.values()))
        if any(p.requires_grad and id(p) not in known for p in self.param_groups[-1]["params"]):
            self.param_groups.pop()
            raise unsynchronized("a parameter of this group")

    @contextlib.contextmanager
    def no_sync(self) -> Iterator[None]:
        """Accumulate gradients without averaging them, like DistributedDataParallel.no_sync, for scripts that do not use DDP.

        Only the recipes "parallel" and "bf16" average gradients after each backward pass; with others this has no effect.
        """
        before, self._syncs = self._syncs, False
        try:
            yield
        finally:
            self._syncs = before

    @torch.compiler.disable
    def step(self, closure: Optional[Callable[[], torch.Tensor]] = None, *, loss: Any = None) -> Any:
        """Step the wrapped optimizer, and communicate if the recipe asks for it. A step with a non-finite gradient is skipped.

        Args:
            closure: Computes the loss and its gradients, as for any optimizer.
            loss: The loss of this batch. Recipes that adapt to the loss need it, or a closure.
        """
        if _asked_by(_CHECKPOINTS):  # which makes the optimizer's state so: no step of the run
            return self._update()
        if not self.session.active:
            raise native.Error("step() was called after end(); to train on, wrap the optimizer again")
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        self._expect_untouched()
        self._watch.check_step()
        usable = self._check_gradients()
        if not usable:  # zero_grad() never clears these, so a NaN in them would spoil all later steps
            stepped = set(map(id, _stepped(self)))
            for parameter in self._parameters.values():
                if parameter.grad is not None and id(parameter) not in stepped:
                    parameter.grad.zero_()
        self._take(self._update if closure is None else functools.partial(self._update, _replayed(loss, closure)), loss, usable)
        self._lender.release(native.GRADIENTS)
        return loss

    def mix(self, *, loss: Any = None) -> None:
        """For trainers that make the wrapped optimizer's steps themselves: after each, what the recipe does with models."""
        if self._sends_gradients:
            raise native.Error("this recipe averages gradients, which comes before the optimizer's step: call `step` here instead of it")
        self._watch.check_step()
        self._take(lambda: None, loss, True)

    def _update(self, *closure: Any) -> Any:
        """Step the wrapped optimizer. Its method is looked up now, because schedulers replace it."""
        self._watch.expects_step = True
        try:
            return self._inner_step(*closure)
        finally:
            self._watch.expects_step = False

    def _inner_step(self, *closure: Any) -> Any:
        return self.optimizer.step(*closure)

    def _report_replaced_weights(self) -> None:
        if (changed := self._watch.weights_replaced()) is not None:
            self.session.replace_model(changed)

    def _after_backward(self) -> None:
        self._averaged = None
        requested = self._syncs and (self._ddp is None or not self._ddp.in_use or self._ddp.sync_requested)
        if not requested or not self.session.active:
            return
        self._average_gradients()
        self._averages_in_step += 1
        if self._averages_in_step > 1 and not self._advised_no_sync and self.session.rank == 0 and self.session.size > 1:
            self._advised_no_sync = True
            native.warn("gradients are averaged after every backward pass, several times per step. To send them once, run all "
                        "passes but the last inside `with optimizer.no_sync():`, or DDP's no_sync()")

    def _average_gradients(self) -> None:
        """Average the gradients. If some rank's are unusable, all become NaN, so that GradScaler backs off on all ranks."""
        self._report_replaced_weights()
        if self._unmarked:
            self._mark()
        parameters = list(self._parameters.values())
        present = [p.grad is not None for p in parameters]
        status = self._spikes.status(gradients.norm(parameters))
        if status == native.GRADIENT_NOT_FINITE:
            self._at_fault = True
        self._lend_gradients()
        with torch.profiler.record_function("tacit: gradients"):
            anywhere = self.session.average_gradients(status, present)
        self._averaged = anywhere is not None
        for parameter, keep in zip(parameters, anywhere or present):
            if not keep:
                parameter.grad = None
            elif not self._averaged:
                parameter.grad.fill_(math.nan)
        self._lender.release(native.GRADIENTS)

    def _check_gradients(self) -> bool:
        """Prepare the gradients for the update, and return whether they are usable."""
        if self._averages_in_backward and self._averaged is None:
            self._average_gradients()
        averaged, self._averaged, self._averages_in_step = self._averaged, None, 0
        # GradScaler sets these for the duration of the step.
        scale, overflowed = getattr(self, "grad_scale", None), getattr(self, "found_inf", None)
        if scale is not None:
            for parameter in _stepped(self):
                if parameter.grad is not None:
                    parameter.grad.div_(scale.to(parameter.grad.device))
        if overflowed is not None and bool(overflowed):
            return False
        if averaged is None:
            status = self._spikes.status(gradients.norm(self._parameters.values()))
            # A large gradient that is not sent is the script's own business.
            usable = status == native.GRADIENT_NORMAL or (status == native.GRADIENT_OUTSIZED and not self._sends_gradients)
            self._at_fault = not usable
        else:
            usable = averaged
        self._skipped_in_a_row = 0 if usable else self._skipped_in_a_row + 1
        if not usable and overflowed is None:
            self._report_skipped_step()
        self._at_fault = False
        return usable

    def _report_skipped_step(self) -> None:
        if self._averages_in_backward and self._skipped_in_a_row >= _MAX_SKIPPED_STEPS:
            raise native.Error(f"the last {_MAX_SKIPPED_STEPS} steps were skipped because gradients were not finite; see the "
                               "warnings for the rank, and check its data and the learning rate")
        self._skipped += self._at_fault
        if self._at_fault and math.log10(self._skipped).is_integer():
            native.warn(f"rank {self.session.rank} had a non-finite or outsized gradient, which was discarded "
                        f"({self._skipped} so far). If this recurs, check its data and the learning rate")

    def _take(self, update: Callable[[], Any], loss: Any, usable: bool) -> None:
        """A step of the run, with the update in the middle. What takes time for others bears names that profilers show."""
        self._report_replaced_weights()
        if self._ddp is not None and not self._averages_in_backward:  # which goes by the script's no_sync
            self._ddp.silence_all()
        zeroed = self._lend_gradients() if self._sends_gradients and not self._averages_in_backward else []
        if self._unmarked:
            self._unmarked -= 1
            if loss is None and not self._averages_in_backward:
                self._mark()
        elif not self._looks_at_loss:
            loss = None  # to read it would be to wait for a GPU
        rate = max(float(group["lr"]) for group in self.param_groups)
        value = math.nan if loss is None else float(loss.detach() if isinstance(loss, torch.Tensor) else loss)
        with torch.profiler.record_function("tacit: gradients"):
            begun = self.session.begin_step(rate, value, usable)
        if self.session.generation > 1 and not Sampler.in_use:
            self._advise()
        has_new_gradients = self.session.step_flags & native.STEP_NEW_GRADIENTS
        for parameter in zeroed:  # a gradient of zero would still apply momentum and weight decay
            if not (has_new_gradients and parameter.requires_grad):
                parameter.grad = None
        if begun:
            if usable or has_new_gradients:
                if self._max_norm > 0:
                    torch.nn.utils.clip_grad_norm_(self._parameters.values(), self._max_norm)
                update()
            self._masters.look_again()
            if self._sends_state:
                self._lend_state()
            with torch.profiler.record_function("tacit: models"):
                if self.session.end_step():
                    self._count_anew()
        if self.session.step_flags & native.STEP_RESTORED:
            self._reset_state()

    def _reset_state(self) -> None:
        """Clear the wrapped optimizer's state, which a rejected update may have corrupted."""
        if self._creates_state:
            self.optimizer.state.clear()
        else:
            masters = set(map(id, self._masters.lent.values()))
            for state in self.optimizer.state.values():
                for value in state.values():
                    if isinstance(value, torch.Tensor) and id(value) not in masters:
                        value.zero_()
        self._masters.look_again()

    def _advise(self) -> None:
        Sampler.in_use = True  # said once
        if self.session.rank == 0:
            native.warn("ranks have gone or come, and each goes on with the data that it was dealt at first. This deals them anew: "
                        "DataLoader(data, batch_size, sampler=tacit.torch.Sampler(data))")

    def _gradient_done(self, place: int, parameter: torch.Tensor) -> None:
        gradient = parameter.grad
        if self.session.active and gradient.device.type == "cpu" and gradient.is_contiguous():
            self._report_replaced_weights()
            self._final[place] = gradient._version
            self.session.gradient_done(place, gradient.data_ptr())

    def _expect_untouched(self) -> None:
        """Gradients that may have left."""
        final, self._final = self._final, {}
        parameters = list(self._parameters.values()) if final else []
        if any(parameters[place].grad is None or parameters[place].grad._version != version for place, version in final.items()):
            raise native.Error("gradients have been changed after the backward pass, when some had left already, as by GradScaler or "
                               "clip_grad_norm_: leave `early` out; `max_norm` clips what is averaged")

    def _mark(self) -> None:
        """Tells the first batches from those of other ranks by their gradient, where the loss is not known."""
        if norm := gradients.norm(self._parameters.values()):
            self.session.mark(norm)

    def _lend(self) -> None:
        """Parameters, or what stands for them, and running statistics: again where something has moved them."""
        self._lender.bind(native.PARAMETERS, self._masters.lent)
        self._lender.bind(native.MEANS, {name: layer.running_mean for name, layer in self._normalising.items()})
        self._lender.bind(native.VARIANCES, {name: layer.running_var for name, layer in self._normalising.items()})

    def _lend_gradients(self) -> list[torch.Tensor]:
        """Bind the gradients. Returns the parameters that had none and got zeros, since other ranks may have one."""
        zeroed = [parameter for parameter in self._parameters.values() if parameter.grad is None]
        for parameter in zeroed:
            parameter.grad = torch.zeros_like(parameter)
        for name, parameter in self._parameters.items():
            if parameter.grad.is_sparse:
                raise native.Error(f"{name} has a sparse gradient, which cannot be averaged; make its layer with sparse=False")
            if self._lender.in_place and not parameter.grad.is_contiguous():
                parameter.grad = parameter.grad.contiguous()
        self._lender.bind(native.GRADIENTS, {name: parameter.grad for name, parameter in self._parameters.items()})
        return zeroed

    def _lend_state(self) -> None:
        for number, key in enumerate(self._state_names):
            state = {name: self.optimizer.state.get(p, {}).get(key) for name, p in self._parameters.items()}
            for name, parameter in self._parameters.items():
                if state[name] is None:  # it had no gradient yet
                    state[name] = torch.zeros_like(parameter)
            self._lender.bind(native.STATE, state, number)

    def _count_anew(self) -> None:
        """The steps of Adam and its like, whose moments have been reset."""
        for state in self.optimizer.state.values():
            if isinstance(state.get("step"), torch.Tensor):
                state["step"].zero_()

    def state_dict(self) -> dict[str, Any]:
        """That of the wrapped optimizer, and under "tacit" all that this node carries, as one tensor. Where rank 0 alone saves,
        all can load that; where each saves its own, all resume bitwise identically. After `end` there is no "tacit"."""
        state = self.optimizer.state_dict()
        if self.session._ended:
            return state
        node = torch.frombuffer(self.session.state(), dtype=torch.uint8)
        if not _asked_by(_CHECKPOINTS):
            return {**state, "tacit": node}
        # That keeps what is said of parameters alone, and one rank's of each name.
        numbers = [number for group in state["param_groups"] for number in group["params"]]
        states = {number: dict(state["state"].get(number, {})) for number in numbers}
        states[numbers[0]][self._name] = _Parcel(node)
        return {**state, "state": states}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Resume from `state_dict` in a job with the same recipe; this also restores the model's trainable parameters. All
        ranks must call it after the same step. Without a "tacit" entry, only the wrapped optimizer's state is loaded.

        Raises:
            tacit.Error: The state is damaged or belongs to another recipe. The model and the optimizer are unchanged.
        """
        mine, nodes = dict(state_dict), {}
        mine["state"] = {number: dict(state) for number, state in mine["state"].items()}
        for state in mine["state"].values():
            for name in [name for name in state if str(name).startswith("tacit.")]:
                nodes[name] = state.pop(name).tensor
        node = mine.pop("tacit", None) if not nodes else nodes.get(self._name, next(iter(nodes.values())))
        mine["state"] = {number: state for number, state in mine["state"].items() if state}
        before = self.optimizer.state, self.optimizer.param_groups  # loading replaces both
        self.optimizer.load_state_dict(mine)
        self._masters.look_again()
        if node is None:
            return
        try:
            self.session.load_state(_bytes_of(node))
        except native.Error:
            self.optimizer.state, self.optimizer.param_groups = before
            self._masters.look_again()
            raise
        self._watch.mark_weights()

    def end(self) -> None:
        """Finish training on this rank, and serve the other ranks until they have finished too, so they may have more batches.

        All ranks then hold the same model, which any of them can evaluate or save alone.
        """
        try:
            if self.session.active:
                self._report_replaced_weights()
                self.session.end()
                if self.session.generation == 1 and self.session.size > 1 and (model := self._model()) is not None:
                    frozen.share_buffers(model, self._group, self._backend)
        finally:
            _release(self.session, self._hooks)

    def __enter__(self) -> "Optimizer":
        return self

    def __exit__(self, kind: Any, *_: Any) -> None:
        if kind:
            self.session.close()
        self.end()


def _bytes_of(state: Any) -> Any:
    """Return a tensor's bytes without copying them if it is on the host."""
    if not isinstance(state, torch.Tensor):
        return state
    host = state.cpu().contiguous()
    view = (ctypes.c_ubyte * (host.numel() * host.element_size())).from_address(host.data_ptr())
    view.owner = host
    return view


def _replayed(loss: Any, closure: Callable[[], Any]) -> Callable[[], Any]:
    """A closure whose first call has been made already."""
    first = [loss]
    return lambda: first.pop() if first else closure()


def _optimizer_of(model: torch.nn.Module, caller: str) -> Optimizer:
    optimizer = _optimizers.get(_plain(model)) if isinstance(model, torch.nn.Module) else None
    if optimizer is None:
        raise native.Error(f"{caller}() needs the model whose optimizer was wrapped: tacit.torch.Optimizer(optimizer, model, ...)")
    return optimizer


def end(model: torch.nn.Module) -> None:
    """Call `Optimizer.end` on the model's wrapped optimizer, for frameworks that hide it or wrap it again."""
    _optimizer_of(model, "end").end()


@contextlib.contextmanager
def averaged(model: torch.nn.Module) -> Iterator[torch.nn.Module]:
    """Within it the model is the average of all nodes', with its running statistics; then again this node's own.

    All ranks must enter it after the same step. After `optimizer.end()` it does nothing, and any rank may use it alone.
    """
    optimizer = _optimizer_of(model, "averaged")
    optimizer.session.average()
    _gather_anew(model)
    try:
        with optimizer._watch.ignoring_loads():
            yield model
    finally:
        optimizer.session.restore()
        _gather_anew(model)


def _gather_anew(model: torch.nn.Module) -> None:
    """Layers in shards that have been gathered by a look at the model hold numbers of before."""
    for module in model.modules():
        if hasattr(module, "reshard"):
            module.reshard()


class LocalSGD:
    """Within it an optimizer's steps are local, and every `sync_every`-th is followed by an average over all nodes.

        with tacit.torch.LocalSGD(model, optimizer, sync_every=8):
            ...
            optimizer.step()
    """

    def __init__(self, model: torch.nn.Module, optimizer: torch.optim.Optimizer, sync_every: int, **settings: Any) -> None:
        self._make = lambda: Optimizer(optimizer, model, "local", schedule=f"every({sync_every})", **settings)
        self._model, self._plain = _plain(model), optimizer

    def __enter__(self) -> torch.optim.Optimizer:
        wrapped = self._wrapped = self._make()
        wrapped._inner_step = self._plain.step
        # Schedulers want a method of this very optimizer.
        self._plain.step = types.MethodType(lambda _, *arguments, **words: wrapped.step(*arguments, **words), self._plain)
        return self._plain

    def __exit__(self, kind: Any, *_: Any) -> None:
        del self._plain.step
        self._wrapped.__exit__(kind)
        del _optimizers[self._model]
