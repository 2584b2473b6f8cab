"""Gives gradient clipping and LARC about the effect that they have with DDP.

Both limit the length of a gradient. With DDP, they see the mean of all ranks' gradients. A site's
own gradient has more noise and is longer, so the same limit would shorten it more, which SGD cannot
tell from a lower learning rate. tacit therefore multiplies the limit by the ratio of the two
lengths, which `auto` estimates. See docs/concepts/update-rule.md.
"""

import inspect
import weakref
from collections.abc import Iterable
from typing import Any

import torch
from torch.optim import Optimizer

from .._replica._masters import optimized_parameters
from .._sync._optimizer_sync import OptimizerSync
from ._wrapping import Function, wraps


class ClippingLimits:
    """Raises the limits with which a script clips its site's gradients.

    Args:
        syncs: The list of the current syncs, which the caller keeps up to date.
    """

    def __init__(self, syncs: list[OptimizerSync]) -> None:
        self._syncs = syncs
        self._examined: weakref.WeakSet[Optimizer] = weakref.WeakSet()
        self._larc_classes: set[type] = set()

    def install(self) -> None:
        """Intercept PyTorch's clipping functions."""
        self._wrap_function("clip_grad_norm_", "max_norm")
        self._wrap_function("clip_grad_value_", "clip_value")
        self._wrap_function("clip_grads_with_norm_", "max_norm")

    def before_step(self, optimizer: Optimizer) -> None:
        """Intercept the optimizer's LARC wrapper once that is needed. Call this within its step."""
        if optimizer in self._examined or self._factor(optimized_parameters(optimizer)) == 1:
            return
        self._examined.add(optimizer)
        larc_class = _find_calling_larc(optimizer)
        if larc_class is not None and larc_class not in self._larc_classes:
            self._larc_classes.add(larc_class)
            self._wrap_larc(larc_class)

    def _factor(self, parameters: Iterable[torch.Tensor]) -> float:
        """Return the factor on a limit for the gradients of these parameters.

        It is 1 before the site has averaged them, because DDP's ranks would then clip their own
        gradients too.
        """
        ids = set(map(id, parameters))
        ratios = (
            sync.length_ratio
            for sync in self._syncs
            if sync.reductions and sync.has_own_gradients and not sync.ids.isdisjoint(ids)
        )
        return max(ratios, default=1)

    def _wrap_function(self, name: str, limit_name: str) -> None:
        utils = torch.nn.utils
        signature = inspect.signature(getattr(utils, name))

        @wraps(utils, name, may_be_compiled=True)
        def _(original: Function, *args: Any, **kwargs: Any) -> Any:
            # A limit that changes in every step would break the graph, which `fullgraph` forbids.
            if torch.compiler.is_compiling() or all(sync.length_ratio == 1 for sync in self._syncs):
                return original(*args, **kwargs)
            arguments = signature.bind(*args, **kwargs).arguments
            given = arguments["parameters"]  # may be a generator
            parameters = [given] if isinstance(given, torch.Tensor) else list(given)
            limit = float(arguments[limit_name]) * self._factor(parameters)
            return original(**arguments | {"parameters": parameters, limit_name: limit})

        # Scripts may import it from the module that defines it, where `pickle` also looks for it.
        wrapper = getattr(utils, name)
        wrapper.__qualname__ = name
        setattr(utils.clip_grad, name, wrapper)

    def _wrap_larc(self, larc_class: type) -> None:
        @wraps(larc_class, "step")
        def _(original: Function, larc: Any, *args: Any, **kwargs: Any) -> Any:
            trust = larc.trust_coefficient
            larc.trust_coefficient = trust * self._factor(optimized_parameters(larc.optim))
            try:
                return original(larc, *args, **kwargs)
            finally:
                larc.trust_coefficient = trust


def _find_calling_larc(optimizer: Optimizer) -> type | None:
    """Return the class of the LARC wrapper that has called the optimizer's step, if any.

    Scripts have their own copies of Apex's class, which is not an `Optimizer`. So only the call
    stack leads to it.
    """
    frame = inspect.currentframe()
    while frame is not None:
        code = frame.f_code
        is_step = code.co_name == "step" and code.co_argcount > 0
        caller = frame.f_locals.get(code.co_varnames[0]) if is_step else None
        attributes = getattr(caller, "__dict__", {})
        if "trust_coefficient" in attributes and attributes.get("optim") is optimizer:
            return type(caller)
        frame = frame.f_back
    return None
