"""Assigns the global ranks. Each start of the job has one rendezvous."""

import collections
import contextlib
import math
import os
import queue
import socket
import time
from collections.abc import Callable
from typing import NamedTuple, TypeVar

from ..._errors import ConfigError, PeerLostError, TimeoutError, inform
from ..._ffi._tunnel import Tunnel
from ._channel import POLL_S, Channel, wait
from ._gateway import Gateway, Request, in_background, request
from ._settings import LOOPBACK, Invitation, Node, Settings

DIAL_S = 3
_TIMEOUT_S = 3600
_QUIET_S = 10
_Result = TypeVar("_Result")


class Member(NamedTuple):
    """One rank of the job."""

    node: str
    node_rank: int | None  # that the user has chosen
    local_rank: int
    local_size: int
    restarts: int
    host: str
    address: str  # of its gateway, if it has one
    port: int = 0


class Rendezvous:
    """Waits until all ranks have joined the first one.

    Attributes:
        rank: This process's global rank.
        members: By global rank.
        settings: Those of the first node.
        control: On rank 0, a channel to each other rank. On those, only one to rank 0.
        gateway: On local rank 0, the node's gateway.
    """

    def __init__(self, tunnel: Tunnel, node: Node) -> None:
        self._tunnel = tunnel
        self._node = node
        self._own = Member(
            node=node.name,
            node_rank=node.rank,
            local_rank=int(os.environ["LOCAL_RANK"]),
            local_size=int(os.environ["LOCAL_WORLD_SIZE"]),
            restarts=int(os.environ.get("TORCHELASTIC_RESTART_COUNT", 0)),
            host=socket.gethostname(),
            address=node.address,
        )
        self.rank = 0
        self.members: list[Member] = []
        self.settings = node.settings
        self.control: dict[int, Channel] = {}
        self.gateway: Gateway | None = None
        if node.rank != 0:
            keep_trying(tunnel, node.invitation, self._join)
        elif self._own.local_rank > 0:
            keep_trying(tunnel, Invitation(LOOPBACK, node.port), self._join)
        else:
            self._host(self._open_gateway())

    def _open_gateway(self) -> Gateway:
        self.gateway = self.gateway or Gateway(self._tunnel, self._node)
        self._own = self._own._replace(port=self.gateway.port)
        return self.gateway

    def _join(self, connection: socket.socket) -> None:
        if self._own.local_rank == 0:  # not earlier, or it might take the first node's port
            self._open_gateway()
        channel = request(connection, Request.JOIN, *self._own)
        match channel.receive(_TIMEOUT_S):
            case [rank, members, settings]:
                self.rank = rank
                self.members = [Member(*fields) for fields in members]
                self.settings = Settings(*settings)
                self.control = {0: channel}
            case [refusal]:
                raise PeerLostError(refusal)

    def _host(self, gateway: Gateway) -> None:
        if self._own.restarts:
            inform("restarting, and waiting for the others. If one has stopped, rerun its command")
        joined: dict[Member, Channel] = {}
        nodes = [self._node.name]
        deadline_s = time.monotonic() + _TIMEOUT_S
        while len(nodes) < self.settings.nnodes or self._node.name not in nodes:
            if time.monotonic() > deadline_s:
                raise TimeoutError(
                    f"only {len(nodes)} of {self.settings.nnodes} machines have joined"
                )
            with contextlib.suppress(queue.Empty):
                channel, address, fields = gateway.applicants.get(timeout=POLL_S)
                member = Member(*fields)
                joined[member._replace(address=member.address or address)] = channel
            wait(joined.values(), 0)
            joined = {member: one for member, one in joined.items() if not one.is_closed}
            before = len(nodes)
            nodes = _complete_nodes([self._own, *joined])[: self.settings.nnodes]
            if len(nodes) > max(before, 1):
                inform(f"{len(nodes)} of {self.settings.nnodes} machines have joined")
        self.members = _in_rank_order([one for one in (self._own, *joined) if one.node in nodes])
        for rank, member in enumerate(self.members[1:], 1):
            self.control[rank] = joined[member]
            self.control[rank].send(rank, self.members, self.settings)
        in_background(self._refuse_others, gateway)

    def _refuse_others(self, gateway: Gateway) -> None:
        while True:
            channel = gateway.applicants.get().channel
            channel.send(f"the job is running with all of its {self.settings.nnodes} machines")
            channel.socket.close()


def keep_trying(
    tunnel: Tunnel, first: Invitation, action: Callable[[socket.socket], _Result]
) -> _Result:
    """Call `action` with a connection to the first node, which may be starting or restarting."""
    begin_s = time.monotonic()
    reported = set()
    while True:
        try:
            return action(tunnel.connect(first.host, first.port, DIAL_S))
        except ConfigError:
            raise ConfigError(
                f"the job at {first.address} has refused this machine. Use the invitation or "
                "secret that its first machine has now, and the same version of tacit"
            ) from None
        except (PeerLostError, TimeoutError) as error:
            waited_s = time.monotonic() - begin_s
            if waited_s > _TIMEOUT_S:
                raise TimeoutError(f"cannot join the job at {first.address}: {error}") from None
            if waited_s > _QUIET_S and str(error) not in reported:
                reported.add(str(error))
                inform(f"waiting for the job at {first.address}, whose port must be open ({error})")
            time.sleep(POLL_S if waited_s < _QUIET_S else 1)


def _complete_nodes(members: list[Member]) -> list[str]:
    counts = collections.Counter((member.node, member.local_size) for member in members)
    return [node for (node, size), count in counts.items() if count == size]


def _in_rank_order(members: list[Member]) -> list[Member]:
    def position(member: Member) -> tuple[float, str, int]:
        node_rank = math.inf if member.node_rank is None else member.node_rank
        return node_rank, member.node, member.local_rank

    members = sorted(members, key=position)
    chosen = [member.node_rank for member in members if member.local_rank == 0]
    if any(rank not in (None, index) for index, rank in enumerate(chosen)):
        raise ConfigError(f"the values of --node-rank must count up from 0, but are {chosen}")
    return members
