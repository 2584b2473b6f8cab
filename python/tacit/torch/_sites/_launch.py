"""Finds the ranks of a site, and makes all sites count the same steps."""

import contextlib
import os
import socket
import sys
import traceback
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any, ClassVar

import torch
import torch.distributed as dist

from ..._errors import ConfigError, warn
from ..._session import Session
from .._device._group import serve_store
from .._replica._masters import optimized_parameters
from .._replica._ranks import Ranks
from ._options import Options, check_backend_options

_GradScaler: Any = torch.amp.GradScaler
_step_if_finite = _GradScaler._maybe_opt_step
_RUNS_STEP_HOOKS = torch.optim.Optimizer.profile_hook_step(print).__code__
# Default groups that a site has created, not the script.
_own_groups: weakref.WeakSet[Any] = weakref.WeakSet()


class Launch:
    """The ranks of the default process group. They are one site, or with a backend one each.

    The constructor is collective.

    Attributes:
        world: All ranks.
        ranks: Those of this rank's site.
        has_backend: Whether each process is a rank of one of the library's backends.
        is_distributed: Whether the script has created the process group, and so knows its ranks.
    """

    def __init__(self, options: Options) -> None:
        if "TACIT_SITES" in os.environ:
            raise ConfigError(
                "this launch synchronizes its sites already; remove the script's Site or "
                "callback, or give each machine its own torchrun, and connect them with TACIT_JOIN"
            )
        is_independent = bool(options.name or options.join)
        self.is_distributed = dist.is_initialized() and dist.group.WORLD not in _own_groups
        # Nothing else would keep the processes of such a script in step.
        needs_backend = not (is_independent or self.is_distributed) and Session().size > 1
        self.has_backend = bool(options.backend) or needs_backend
        if self.has_backend:
            check_backend_options(options)
        if needs_backend and options.backend == "torch" and not dist.is_initialized():
            _init_process_group()
            _own_groups.add(dist.group.WORLD)
        self.world = Ranks()
        self.ranks = self.world
        if self.has_backend and self.world.size > 1:
            self.ranks = Ranks([[rank] for rank in self.world.members])
        spans_hosts = not self.ranks.agree((socket.gethostname(), os.environ.get("GROUP_RANK")))
        if spans_hosts and not is_independent and self.world.rank == 0:
            warn(
                "the hosts of this launch form one site, so PyTorch communicates between them in "
                "every step. If their link is slow, give each its own launcher, and connect them "
                "with TACIT_JOIN. Otherwise, name the site with TACIT_SITE"
            )


def _has_loopback_master() -> bool:
    return os.environ.get("MASTER_ADDR") in ("127.0.0.1", "localhost")


def _init_process_group() -> None:
    """Create the default group. In a local launch, its store listens on loopback only."""
    launcher_has_store = os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True"
    serves_store = os.environ.get("RANK") == "0" and not launcher_has_store
    port = int(os.environ.get("MASTER_PORT") or 0)
    store = None
    if serves_store and port and _has_loopback_master():
        store = serve_store(port)
    dist.init_process_group("gloo")
    del store  # the group now keeps the server alive


class EmptySteps:
    """Turns a step that GradScaler would skip into a step without gradients, until `remove`.

    An overflow affects only one site, but all sites must count the same steps.

    Args:
        optimizers: The site's optimizers.
        reads_gradients: Whether the site averages or clips the gradients of all of them at once.
    """

    _active: ClassVar[list["EmptySteps"]] = []

    def __init__(self, optimizers: Sequence[torch.optim.Optimizer], reads_gradients: bool) -> None:
        self._optimizers = optimizers
        self._reads_gradients = reads_gradients
        self._overflow = contextlib.ExitStack()  # open until the end of such a step
        # A fused optimizer is always stepped, but it would ignore the other sites' gradients too.
        self._hooks = [one.register_step_pre_hook(self._clear_overflow) for one in optimizers]
        self._hooks += [
            one.register_step_post_hook(once_per_step(lambda *_: self._overflow.close()))
            for one in optimizers
        ]
        self._active.append(self)
        _GradScaler._maybe_opt_step = EmptySteps._step_always

    def remove(self) -> None:
        self._active.remove(self)
        if not self._active:
            _GradScaler._maybe_opt_step = _step_if_finite
        for hook in self._hooks:
            hook.remove()

    @staticmethod
    def _step_always(scaler: Any, optimizer: Any, state: Any, *args: Any, **kwargs: Any) -> Any:
        for steps in EmptySteps._active:
            if optimizer in steps._optimizers:
                steps._check_scaling()
                if any(state["found_inf_per_device"].values()):
                    steps._overflow.enter_context(without_gradients(optimizer))
                return optimizer.step(*args, **kwargs)
        return _step_if_finite(scaler, optimizer, state, *args, **kwargs)

    def _check_scaling(self) -> None:
        if self._reads_gradients and len(self._optimizers) > 1:
            raise ConfigError(
                "GradScaler unscales the gradients of several optimizers at different times; use "
                "a method that only averages models, without max_norm"
            )

    def _clear_overflow(self, optimizer: Any, *_: object) -> None:
        if getattr(optimizer, "found_inf", None) is None:
            return
        self._check_scaling()
        if optimizer.found_inf:
            optimizer.found_inf = torch.zeros_like(optimizer.found_inf)
            self._overflow.enter_context(without_gradients(optimizer))


@contextlib.contextmanager
def without_gradients(optimizer: torch.optim.Optimizer) -> Iterator[None]:
    """Hide an optimizer's gradients, and restore them unless the block raises."""
    gradients = {parameter: parameter.grad for parameter in optimized_parameters(optimizer)}
    for parameter in gradients:
        parameter.grad = None
    yield
    for parameter, gradient in gradients.items():
        parameter.grad = gradient


def once_per_step(hook: Callable[..., Any]) -> Any:
    """Wrap a step hook, which PyTorch would run twice if a subclass calls `super().step()`."""

    def outermost(optimizer: torch.optim.Optimizer, *arguments: object) -> Any:
        frames = (
            frame
            for frame, _ in traceback.walk_stack(sys._getframe())
            if frame.f_code is _RUNS_STEP_HOOKS
        )
        return (
            None
            if sum(frame.f_locals.get("self") is optimizer for frame in frames) > 1
            else hook(optimizer, *arguments)
        )

    return torch.compiler.disable(outermost)
