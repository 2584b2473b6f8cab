"""The options of a job, and what a launcher passes to its ranks."""

from __future__ import annotations

import argparse
import json
import os
import pathlib
import re
from typing import Any, NamedTuple

from ..._errors import ConfigError
from ..._ffi._native import MethodFlag
from ..._session import method_flags

DEFAULT_PORT = 29600
LOOPBACK = "127.0.0.1"
INVITATION_VARIABLE = "TACIT_INVITATION"
_VARIABLE = "TACIT_NODE"
_INVITATION = re.compile(
    r"(?:(?P<secret>[0-9a-f]{64})@)?(?P<host>[\w.-]+|\[[0-9a-fA-F:.]+\]):(?P<port>\d{1,5})",
    re.ASCII,
)


class Invitation(NamedTuple):
    """The address of a job's first node, and the secret unless the machines have their own."""

    host: str
    port: int
    secret: str = ""

    @classmethod
    def parse(cls, text: str) -> Invitation:
        match = _INVITATION.fullmatch(text.strip())
        if not match or not 0 < int(match["port"]) < 1 << 16:
            raise ConfigError(
                "the invitation must be SECRET@HOST:PORT, as the first machine has printed it, or "
                "a file that contains it"
            )
        return cls(match["host"].strip("[]"), int(match["port"]), match["secret"] or "")

    @property
    def address(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def is_loopback(self) -> bool:
        return self.host in (LOOPBACK, "localhost")

    def __str__(self) -> str:
        return f"{self.secret}@{self.address}" if self.secret else self.address


class Settings(NamedTuple):
    """The options that the first node sets for the whole job."""

    nnodes: int
    nproc_per_node: str = "1"  # a default for the other nodes, like `max_restarts`
    max_restarts: int = 0
    method: str = "auto"
    steps: int | None = None
    steps_per_epoch: int | None = None
    nodes_per_site: int = 1
    share: list[str] = []
    mbit: float = 0

    @property
    def sites(self) -> int:
        return self.nnodes // self.nodes_per_site

    def check(self) -> None:
        """Raise ConfigError for a mistake that needs no other node to be found."""
        if self.nodes_per_site < 1 or self.nnodes % self.nodes_per_site or self.sites < 2:
            raise ConfigError(
                f"--nnodes {self.nnodes} does not form two or more sites of {self.nodes_per_site} "
                "node each; for a single site, use torchrun alone"
            )
        try:
            flags = method_flags(self.method, self.steps_per_epoch)
        except ConfigError as error:
            raise ConfigError(str(error).replace("steps_per_epoch", "--steps-per-epoch")) from None
        if MethodFlag.OPTIMIZER_STATE in flags:
            raise ConfigError("sites do not share their optimizers' state; choose another --method")
        if MethodFlag.RUN_LENGTH in flags and not self.steps:
            raise ConfigError(
                "this method needs the number of optimizer steps; pass --steps before the script"
            )


class Node(NamedTuple):
    """What the ranks of one launcher need to find their job."""

    name: str  # unique, and kept when the ranks restart
    rank: int | None  # or any above 0
    invitation: Invitation
    settings: Settings
    port: int
    address: str = ""  # at which the others can reach it; default: that from which it connects

    @property
    def listening_address(self) -> str:
        return LOOPBACK if self.invitation.is_loopback else "::"

    def export(self) -> None:
        """Pass this to child processes, without showing the secret in the process list."""
        os.environ[_VARIABLE] = json.dumps(self)

    @classmethod
    def inherit(cls) -> Node | None:
        """Return what the parent has exported, and hide that from the script."""
        if _VARIABLE not in os.environ:
            return None
        name, rank, invitation, settings, *rest = json.loads(os.environ.pop(_VARIABLE))
        return cls(name, rank, Invitation(*invitation), Settings(*settings), *rest)


def add_arguments(parser: argparse.ArgumentParser) -> argparse._ArgumentGroup:
    """Add the options of `Settings` that torchrun does not have."""
    group = parser.add_argument_group("options of tacit")
    group.add_argument(
        "--method",
        type=_read_recipe,
        help="a name from `tacit list recipes`, or a TOML file (default: auto)",
    )
    group.add_argument("--steps", type=int, help="total optimizer steps, if the method needs them")
    group.add_argument("--steps-per-epoch", type=int, help="if the method needs them")
    group.add_argument(
        "--nodes-per-site",
        type=int,
        metavar="N",
        help="let DDP span each N consecutive nodes, which have a fast network (default: 1)",
    )
    group.add_argument(
        "--share",
        action="append",
        metavar="PATH",
        help="copy this file or directory from the first node before each start; repeatable",
    )
    group.add_argument("--mbit", type=float, help="limit each site's bandwidth, in Mbit/s")
    return group


def given_settings(arguments: argparse.Namespace) -> dict[str, Any]:
    """Return the fields of `Settings` that are on the command line."""
    values = {name: getattr(arguments, name, None) for name in Settings._fields}
    return {name: value for name, value in values.items() if value is not None}


def _read_recipe(method: str) -> str:
    """Return a file's text, because the other nodes may not have the file."""
    is_file = method.endswith(".toml") and os.path.isfile(method)
    return pathlib.Path(method).read_text() if is_file else method
