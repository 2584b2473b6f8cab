"""Finds out how a script's optimizer behaves, by stepping copies of it on small tensors."""

import collections
import contextlib
import enum
import functools
import importlib
import inspect
import logging
import math
import random
import sys
import types
from collections.abc import Iterator
from copy import copy as shallow_copy
from typing import Any
from unittest import mock

import torch
from torch.optim import Optimizer
from torch.utils._pytree import tree_map

from .._device import _streams
from . import _shards
from ._deepspeed import stateful_optimizer
from ._replica import ModelReplica

_MAX_COPIED_SIZE = 4096
_SAMPLES = 1024
_PROBE_STEPS = 12  # more than the usual period of slow weights
_PROBE_LR = 0.1
_SMALL_GRADIENT = 2**-12  # per element, below the usual thresholds of clipping
_GRADIENT_RATIO = 16
_LINEAR_GROWTH = 0.95 * _GRADIENT_RATIO
_MAX_DEPTH = 3  # of nested helper objects
_MIN_ALIGNMENT = 0.3  # of an update with its gradient, as a cosine
_SMALL_DECAY = 1e-6  # not zero, because some versions of LARS then act as SGD
DECAY_OPTIONS = "weight_decay", "wd"


def is_adaptive(replica: ModelReplica) -> bool:
    """Return whether the length of an update hardly depends on that of the gradient, as with LARS.

    The group of the largest tensor decides, because such optimizers often exempt biases. If a copy
    of the optimizer cannot step, its options decide. The optimizer's step may be collective.
    """
    if replica.is_adam_or_muon:
        return True
    optimizer = stateful_optimizer(replica.optimizer)
    if type(optimizer) is torch.optim.SGD:
        return False
    pairs = ((group, p) for group in optimizer.param_groups for p in group["params"])
    group, largest = max(pairs, key=lambda pair: pair[1].numel())
    if replica.has_moments:  # but some variants of SGD have an `eps` too
        return not _growth(optimizer, group, largest) > _LINEAR_GROWTH
    return normalizes_gradient(optimizer, group, largest)


def normalizes_gradient(optimizer: Optimizer, group: dict[str, Any], like: torch.Tensor) -> bool:
    """Return whether an optimizer normalizes the gradient of a tensor like one in its group."""
    return _growth(optimizer, group, like) < math.sqrt(_GRADIENT_RATIO)


def _growth(optimizer: Optimizer, group: dict[str, Any], like: torch.Tensor) -> float:
    """Return the factor by which a larger gradient lengthens an update, or NaN if it is unknown."""
    with contextlib.suppress(Exception):  # from a third party's step
        short, long = (
            _update_length(optimizer, group, like, _SMALL_GRADIENT * factor)
            for factor in (1, _GRADIENT_RATIO)
        )
        return long / short
    return math.nan


def _update_length(
    optimizer: Optimizer, group: dict[str, Any], like: torch.Tensor, gradient_scale: float
) -> float:
    """Return how far a copy of the optimizer moves a small tensor under a constant gradient.

    Returns NaN if that update is mostly noise, as from stochastic rounding.
    """
    device = _shards.local(like).device
    shape = (16, 16) if like.dim() > 1 else (256,)
    generator = torch.Generator().manual_seed(0)
    values = torch.randn(2, *shape, generator=generator, dtype=torch.float32, device="cpu")
    weights, gradient = values.to(device)
    options = tree_map(isolated, {key: value for key, value in group.items() if key != "params"})
    options["lr"] = options["lr"] * 0 + _PROBE_LR  # a warm-up may begin at zero
    for key in options.keys() & DECAY_OPTIONS:
        options[key] = options[key] and _SMALL_DECAY
    with unobserved(device):
        parameter = torch.nn.Parameter(weights.clone())
        copy = empty_copy(optimizer)
        copy.param_groups = [options | {"params": [parameter]}]
        for _ in range(_PROBE_STEPS):
            parameter.grad = gradient_scale * gradient
            copy.step()
    update = weights - parameter.detach()
    alignment = torch.cosine_similarity(update.flatten(), gradient.flatten(), dim=0)
    return float(update.norm()) if alignment > _MIN_ALIGNMENT else math.nan


def find_weight_copy(replica: ModelReplica) -> str | None:
    """After a step, return the name of any state with which the optimizer restores the weights.

    Rounds would not change that state, so it would pull each site back to its own path. Master
    weights are synchronized, and copies that are only written, such as an average, do no harm.
    """
    optimizer = stateful_optimizer(replica.optimizer)
    copies = set(map(id, replica.masters.all_copies()))
    for group in optimizer.param_groups:
        stateful = (p for p in group["params"] if optimizer.state.get(p))
        parameter = max(stateful, key=torch.numel, default=None)
        state = optimizer.state[parameter] if parameter is not None else {}
        for key, value in state.items() if isinstance(state, dict) else ():
            if id(value) in copies or not _resembles(value, parameter):
                continue
            with contextlib.suppress(Exception):  # from a third party's step
                if _follows(optimizer, group, key, _shards.local(value).device):
                    return str(key)
    return None


def _resembles(value: object, parameter: Any) -> bool:
    if not (isinstance(value, torch.Tensor) and value.numel() == parameter.numel() > 1):
        return False
    samples, weights = (
        _shards.local(tensor).detach().reshape(-1)[:_SAMPLES].cpu().float()
        for tensor in (value, parameter)
    )
    return samples.shape == weights.shape and bool(
        torch.cosine_similarity(samples, weights, dim=0) > 0.7
    )


def _follows(optimizer: Optimizer, group: dict[str, Any], key: str, device: torch.device) -> bool:
    """Return whether the weights move along with a shift of the state entry `key`."""
    generator = torch.Generator().manual_seed(0)
    values = torch.randn(3, 16, 16, generator=generator, dtype=torch.float32, device="cpu")
    weights, gradient, shift = values.to(device)
    options = {name: value for name, value in group.items() if name != "params"}
    ends = []
    for factor in (0, 100):
        parameter = torch.nn.Parameter(weights.clone())
        copy = empty_copy(optimizer)
        copy.param_groups = [tree_map(isolated, options) | {"params": [parameter]}]
        with unobserved(device):
            for step in range(1 + _PROBE_STEPS):
                parameter.grad = 0.01 * gradient
                copy.step()
                if step == 0:
                    state = copy.state[parameter][key]
                    if not _resembles(state, parameter):
                        return False
                    state.data.add_(shift.view_as(state), alpha=factor)
        ends.append(parameter.detach().flatten())
    return bool(torch.cosine_similarity(ends[1] - ends[0], shift.flatten(), dim=0) > 0.9)


def empty_copy(optimizer: Optimizer) -> Optimizer:
    """Return a copy without state, hooks or any means to change the script's tensors."""
    copy = object.__new__(type(optimizer))
    for name, value in vars(optimizer).items():
        if name.startswith("_optimizer_") and name.endswith("_hooks"):
            vars(copy)[name] = collections.OrderedDict()
        # A scheduler adds `step`, and GradScaler the last two.
        elif name not in ("state", "param_groups", "step", "grad_scale", "found_inf"):
            vars(copy)[name] = tree_map(isolated, value)
    copy.state = collections.defaultdict(dict)
    return copy


def isolated(value: object, depth: int = _MAX_DEPTH) -> object:
    """Return a value that a copy of an optimizer may change, or None.

    A helper object, such as a schedule with a counter, is copied with its attributes.
    """
    if isinstance(value, torch.Tensor):
        is_option = value.numel() <= _MAX_COPIED_SIZE and not value.requires_grad
        return value.clone() if is_option else None
    leads_to_weights = isinstance(value, torch.nn.Module) or hasattr(value, "param_groups")
    if leads_to_weights or inspect.ismethod(value):
        return None
    if isinstance(value, type | enum.Enum | types.ModuleType | logging.Logger):
        return value
    try:
        duplicate = shallow_copy(value)
    except Exception:  # a handle, such as a file or a process group
        return value
    if duplicate is not value and hasattr(duplicate, "__dict__"):
        if depth == 0:
            return None
        isolate = functools.partial(isolated, depth=depth - 1)
        vars(duplicate).update(tree_map(isolate, vars(duplicate)))
    return duplicate


@contextlib.contextmanager
def unobserved(device: torch.device) -> Iterator[None]:
    """Hide the steps in a block from global hooks, the compiler and the random generators."""
    hooks = importlib.import_module("torch.optim.optimizer")
    has_generator = device.type != "cpu" and hasattr(_streams.module_of(device), "get_rng_state")
    generators = {"devices": [device], "device_type": device.type} if has_generator else {}
    with (
        mock.patch.object(hooks, "_global_optimizer_pre_hooks", {}),
        mock.patch.object(hooks, "_global_optimizer_post_hooks", {}),
        torch.compiler.set_stance("force_eager"),
        torch.random.fork_rng(**generators or {"devices": [], "device_type": "cpu"}),
        _restoring_other_generators(),
        torch.inference_mode(False),
        torch.autocast(device.type, enabled=False),
    ):
        yield


@contextlib.contextmanager
def _restoring_other_generators() -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        stack.callback(random.setstate, random.getstate())
        if numpy_random := sys.modules.get("numpy.random"):
            stack.callback(numpy_random.set_state, numpy_random.get_state(legacy=False))
        yield
