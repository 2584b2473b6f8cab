"""Divides the processes of one launcher into sites."""

from __future__ import annotations

import os
import secrets
import socket
from typing import Any

import torch
import torch.distributed as dist

from ..._errors import ConfigError, warn
from .._replica._ranks import Ranks

_UNITS = ("host", "process", "launch")


class Launch:
    """The ranks of the default process group, and the sites that they form. The constructor and `connect` are collective.

    Args:
        model: The model. If it is sharded, each mesh is a site.
        unit: What forms a site; see `per` of `tacit.torch.Site`. Empty selects the default.
        is_independent: Whether the script has a name or an address to join, and so is a site of a larger job.

    Attributes:
        world: All ranks.
        ranks: Those of this rank's site.
        count: The number of sites.
    """

    def __init__(self, model: torch.nn.Module, unit: str, is_independent: bool) -> None:
        if unit not in ("", *_UNITS):
            raise ConfigError(f"`per` or TACIT_SITE_PER must be one of {', '.join(_UNITS)}, got {unit!r}")
        if not is_independent and int(os.environ.get("WORLD_SIZE") or 1) > 1 and not dist.is_initialized():
            dist.init_process_group("gloo")
            unit = unit or "process"  # nothing keeps the processes of this script in step
        self.world = Ranks()
        host = socket.gethostname(), os.environ.get("GROUP_RANK")
        meshes = [p.device_mesh.mesh.flatten().tolist() for p in model.parameters() if hasattr(p, "device_mesh")]
        keys = {"host": max(meshes, key=len, default=host), "process": self.world.rank, "launch": None}
        sites: dict[str, list[int]] = {}
        for rank, key in enumerate(self.world.gather(keys[unit or ("launch" if is_independent else "host")])):
            sites.setdefault(repr(key), []).append(rank)
        self.count = len(sites)
        self.ranks = self.world if self.count == 1 else Ranks(list(sites.values()))
        if is_independent and self.count > 1:
            raise ConfigError("a launch with TACIT_SITE or TACIT_JOIN is one site, so it cannot be divided; set them on all of its "
                              "hosts or on none, and do not set TACIT_SITE_PER")
        if not self.world.agree(host) and self.count == 1 and not (unit or is_independent) and self.world.rank == 0:
            warn("the model is sharded across hosts, so PyTorch communicates between them in every step. If their link is "
                 "slow, shard the model within each host")

    def connect(self, port: int) -> dict[str, Any]:
        """Return the backend's arguments with which the sites find each other. Share a new secret unless they have one."""
        is_first = self.ranks.members[0] == 0
        if not (port and is_first):
            with socket.socket() as probe:
                probe.bind(("", 0))
                port = probe.getsockname()[1]
        has_secret = "TACIT_SECRET" in os.environ or "TACIT_SECRET_FILE" in os.environ
        host = os.environ.get("MASTER_ADDR") or socket.gethostname()
        host, first_port, secret = self.world.broadcast((host, port, None if has_secret else secrets.token_hex(32)))
        if secret:
            os.environ["TACIT_SECRET"] = secret
        if self.world.rank == 0:
            warn(f"the {self.world.size} ranks of this launch form {self.count} sites; to make them one, set TACIT_SITE")
        return {"name": f"{socket.gethostname()[:40]}-rank{self.ranks.members[0]}", "port": port,
                "join": "" if is_first else f"{f'[{host}]' if ':' in host else host}:{first_port}"}
