"""Divides the processes of one launcher into sites."""

import contextlib
import os
import secrets
import socket
import sys
import traceback
import weakref
from collections.abc import Callable, Sequence
from typing import Any, ClassVar, cast

import torch
import torch.distributed as dist

from ..._errors import ConfigError, inform, warn
from ..._session import Session
from .._replica._masters import optimized_parameters
from .._replica._ranks import Ranks
from ._options import Options, check_backend_options, reject_options

_COUNTED_STEPS = 8
_GradScaler: Any = torch.amp.GradScaler
_step_if_finite = _GradScaler._maybe_opt_step
_RUNS_STEP_HOOKS = torch.optim.Optimizer.profile_hook_step(print).__code__
# Default groups that a site has created, not the script.
_own_groups: weakref.WeakSet[Any] = weakref.WeakSet()


class Launch:
    """The ranks of the default process group, and the sites that they form.

    The constructor and `connect` are collective.

    Args:
        model: The model. If it is sharded, each mesh is a site.
        options: The site's options.

    Attributes:
        world: All ranks.
        ranks: Those of this rank's site.
        count: The number of sites that they form.
        has_backend: Whether each process is a rank of one of the library's backends.
        is_distributed: Whether the script has created the process group, and so knows its ranks.
        is_divided: Whether the sites share a launcher, so that each script keeps its own steps.
    """

    def __init__(self, model: torch.nn.Module, options: Options) -> None:
        unit, is_independent = options.per, bool(options.name or options.join)
        self.has_backend = bool(options.backend)
        if not (is_independent or dist.is_initialized()) and Session().size > 1:
            unit = unit or "process"  # nothing keeps the processes of this script in step
            # A process group needs torchrun's variables, and does not admit a restarted rank.
            self.has_backend |= (
                "WORLD_SIZE" not in os.environ or int(os.environ.get("TACIT_MIN_RANKS") or 0) > 0
            )
            if options.backend == "torch" or not self.has_backend:
                _init_process_group()
                _own_groups.add(dist.group.WORLD)
        elif not is_independent and dist.group.WORLD in _own_groups:
            unit = unit or "process"
        if self.has_backend:
            check_backend_options(options)
        unit = "process" if self.has_backend else unit
        self.is_distributed = dist.is_initialized() and dist.group.WORLD not in _own_groups
        self.world = Ranks()
        host = socket.gethostname(), os.environ.get("GROUP_RANK")
        meshes = [
            p.device_mesh.mesh.flatten().tolist()
            for p in model.parameters()
            if hasattr(p, "device_mesh")
        ]
        keys = {
            "host": max(meshes, key=len, default=host),
            "process": self.world.rank,
            "launch": None,
        }
        sites: dict[str, list[int]] = {}
        for rank, key in enumerate(
            self.world.gather(keys[unit or ("launch" if is_independent else "host")])
        ):
            sites.setdefault(repr(key), []).append(rank)
        self.count = len(sites)
        self.is_divided = self.count > 1 or self.has_backend
        self.ranks = self.world if self.count == 1 else Ranks(list(sites.values()))
        if is_independent and self.count > 1:
            raise ConfigError(
                "a launch with TACIT_SITE or TACIT_JOIN is one site, so it cannot be divided; "
                "set them on all of its hosts or on none, and do not set TACIT_SITE_PER"
            )
        if self.is_divided and options.batch == "grow":
            reject_options(options, ["batch"], "the sites of one launch keep the script's steps")
        if (
            not self.world.agree(host)
            and self.count == 1
            and not (unit or is_independent)
            and self.world.rank == 0
        ):
            warn(
                "the model is sharded across hosts, so PyTorch communicates between them in "
                "every step. If their link is slow, shard the model within each host"
            )

    def connect(self, port: int) -> dict[str, Any]:
        """Return the backend's arguments with which the sites find each other.

        Share a new secret unless they have one.
        """
        is_first = self.ranks.members[0] == 0
        is_first_on_host = (
            self.world.gather(socket.gethostname()).index(socket.gethostname()) == self.world.rank
        )
        if not (port and is_first_on_host):
            with socket.socket() as probe:
                probe.bind(("", 0))
                port = probe.getsockname()[1]
        has_secret = os.environ.get("TACIT_SECRET") or os.environ.get("TACIT_SECRET_FILE")
        host = os.environ.get("MASTER_ADDR") or socket.gethostname()
        host, first_port, secret = self.world.broadcast(
            (host, port, None if has_secret else secrets.token_hex(32))
        )
        allows_loopback = os.environ.get("TACIT_SITE_IFNAME", "") in ("", "lo")
        is_local = all(self.world.gather(allows_loopback and _is_on_one_host(self.world.size)))
        if is_local:
            host = "127.0.0.1"
        if secret:
            os.environ["TACIT_SECRET"] = secret
        if self.world.rank == 0 and dist.group.WORLD not in _own_groups:
            inform(
                f"the {self.world.size} ranks of this launch form {self.count} sites; to make "
                "them one, set TACIT_SITE"
            )
        return {
            "name": f"{socket.gethostname()[:40]}-rank{self.ranks.members[0]}",
            "port": port,
            "interface": "lo" if is_local else "",
            "join": "" if is_first else f"{f'[{host}]' if ':' in host else host}:{first_port}",
        }


def _has_loopback_master() -> bool:
    return os.environ.get("MASTER_ADDR") in ("127.0.0.1", "localhost")


def _is_on_one_host(world_size: int) -> bool:
    """Return whether the launcher's variables show that all ranks run on this host.

    Equal host names would not prove that, because cloned machines and containers may share one.
    """
    return _has_loopback_master() or os.environ.get("LOCAL_WORLD_SIZE") == str(world_size)


def _init_process_group() -> None:
    """Create the default group. In a local launch, its store listens on loopback only."""
    launcher_has_store = os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True"
    serves_store = os.environ.get("RANK") == "0" and not launcher_has_store
    port = int(os.environ.get("MASTER_PORT") or 0)
    store = None
    if serves_store and port and _has_loopback_master():
        # PyTorch would listen on all interfaces, but it reuses a multi-tenant server on its port.
        listener = socket.create_server(("127.0.0.1", port))
        store = cast(Any, dist).TCPStore(
            "127.0.0.1",
            port,
            is_master=True,
            wait_for_workers=False,
            multi_tenant=True,
            master_listen_fd=listener.detach(),
            use_libuv=False,  # some builds of PyTorch lack it
        )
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
        self._hidden: dict[torch.Tensor, torch.Tensor | None] = {}
        # A fused optimizer is always stepped, but it would ignore the other sites' gradients too.
        self._hooks = [one.register_step_pre_hook(self._clear_overflow) for one in optimizers]
        self._hooks += [
            one.register_step_post_hook(once_per_step(self._restore_gradients))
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
                    steps._hide_gradients(optimizer)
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
            self._hide_gradients(optimizer)

    def _hide_gradients(self, optimizer: torch.optim.Optimizer) -> None:
        for parameter in optimized_parameters(optimizer):
            self._hidden[parameter] = parameter.grad
            parameter.grad = None

    def _restore_gradients(self, *_: object) -> None:
        for parameter in list(self._hidden):
            parameter.grad = self._hidden.pop(parameter)


class CollectiveCounter:
    """A step hook that warns if the script uses the default process group, which spans all sites.

    It warns only if the group is used in each of some early steps.
    """

    def __init__(self) -> None:
        self._counts: list[int] = []

    def __call__(self, *_: object) -> None:
        if len(self._counts) == _COUNTED_STEPS:
            return
        # Only Gloo, NCCL and UCC count their collectives.
        with contextlib.suppress(AttributeError, RuntimeError):
            self._counts.append(cast(Any, dist.group.WORLD)._get_sequence_number_for_group())
        if len(set(self._counts)) == _COUNTED_STEPS:
            warn(
                "the script's own collectives cross the link between the sites in every step. "
                "Metrics only cost a round trip, but a sharded optimizer sends the whole model. "
                "To keep them within a site, give each host its own launcher, and connect them "
                "with TACIT_JOIN"
            )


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
