"""Connects any two ranks of a job, although only its first node may have an open port."""

import collections
import concurrent.futures
import contextlib
import itertools
import socket
import threading
import time
from typing import NoReturn

from ..._errors import Error, PeerLostError, inform
from ..._ffi._tunnel import Tunnel
from ._channel import wait
from ._gateway import REPLY_S, Request, describe, in_background, request
from ._rendezvous import DIAL_S, Rendezvous
from ._settings import LOOPBACK, Node

_FAILURE_S = 2  # for the cause of a failure to travel through rank 0


class Network:
    """This rank's place in the job. The constructor waits for all ranks.

    Two ranks meet at the gateway of either one's node, or else at that of the first node.

    Attributes:
        rank: This process's global rank.
        size: The number of ranks.
        settings: The job's settings.
        nodes: The ranks of each node.
        sites: The ranks of each site.
        site: The index of this rank's site.
        restarts: The most that any node has had.
        failure: The first reason to stop that this rank has learned of.
    """

    def __init__(self, node: Node) -> None:
        self._tunnel = Tunnel(node.invitation.secret)
        self._first = node.invitation
        rendezvous = Rendezvous(self._tunnel, node)
        self._members = rendezvous.members
        self._gateway = rendezvous.gateway
        self._lock = threading.Lock()  # guards `_control` while the script runs
        self._control = rendezvous.control
        self._connections: collections.Counter[tuple[int, str]] = collections.Counter()
        self.rank = rendezvous.rank
        self.size = len(self._members)
        self.settings = rendezvous.settings
        self.restarts = max(member.restarts for member in self._members)
        self.failure = ""
        by_node = itertools.groupby(range(self.size), lambda rank: self._members[rank].node)
        self.nodes = [list(ranks) for _, ranks in by_node]
        self._node_of = [index for index, ranks in enumerate(self.nodes) for _ in ranks]
        self._node = self._node_of[self.rank]
        self.sites = [list(ranks) for _, ranks in itertools.groupby(range(self.size), self.site_of)]
        self.site = self.site_of(self.rank)
        self._reachable = self._share_routes(self._probe_gateways() if self._gateway else [])
        if self.rank == 0:
            self._report_detours()

    def site_of(self, rank: int) -> int:
        return self._node_of[rank] // self.settings.nodes_per_site

    def name(self, rank: int) -> str:
        return f"rank {rank} on {self._members[rank].host}"

    def environment(self) -> dict[str, str]:
        """Return torchrun's variables. MASTER_PORT is a new local port that leads to the store."""
        listener = socket.create_server((LOOPBACK, 0))
        in_background(self._forward_store, listener)
        variables = {
            "RANK": self.rank,
            "ROLE_RANK": self.rank,
            "WORLD_SIZE": self.size,
            "ROLE_WORLD_SIZE": self.size,
            "GROUP_RANK": self._node,
            "GROUP_WORLD_SIZE": len(self.nodes),
            "MASTER_ADDR": LOOPBACK,
            "MASTER_PORT": listener.getsockname()[1],
            "TORCHELASTIC_RESTART_COUNT": self.restarts,
            "TORCHELASTIC_USE_AGENT_STORE": True,
            "TACIT_SITES": len(self.sites),
        }
        return {name: str(value) for name, value in variables.items()}

    def connect(self, peer: int, purpose: str) -> socket.socket:
        """Return a new connection to a rank that makes the same call, without waiting for that."""
        peer_site = self.site_of(peer)
        bytes_per_s = 0.0
        if peer_site != self.site:
            bytes_per_s = self.settings.mbit * 1e6 / 8 / (len(self.sites) - 1)
        self._connections[peer, purpose] += 1
        name = f"{sorted([self.rank, peer])} {purpose} {self._connections[peer, purpose]}"
        try:
            connection = self._dial(self._meeting_point(self._node, self._node_of[peer]))
        except Error:
            self.raise_lost(peer)
        return request(connection, Request.MEET, name, bytes_per_s, self.site, peer_site).socket

    def check(self, timeout_s: float = 0) -> None:
        """Raise PeerLostError if another rank has failed."""
        with self._lock:
            wait(self._control.values(), timeout_s)
            for channel in self._control.values():
                if channel.header:
                    self._raise(*channel.header)
            for rank, channel in self._control.items():
                if channel.is_closed and channel.header is None:
                    self._raise(self._loss_of(rank))

    def await_cause(self) -> None:
        """After a connection has failed, raise PeerLostError if the cause arrives soon."""
        self.check(_FAILURE_S)

    def raise_lost(self, peer: int) -> NoReturn:
        self.await_cause()
        self._raise(self._loss_of(peer))

    def abort(self, error: BaseException) -> None:
        """Send the other ranks the reason for which this one exits."""
        name = self.name(self.rank)
        if isinstance(error, KeyboardInterrupt):
            own = f"{name} has been interrupted"
        else:
            cause = error.__context__ if isinstance(error, SystemExit) else None  # as with Hydra
            own = f"{name} has failed: {type(cause or error).__name__}: {cause or error}"
        with contextlib.suppress(PeerLostError):  # another rank's failure may have caused this one
            self.check()
        self.failure = self.failure or own
        with self._lock:
            for channel in self._control.values():
                channel.post([self.failure])
        time.sleep(_FAILURE_S / 4)

    def close(self) -> None:
        """Wait until no rank needs this process to forward its bytes. Collective."""
        if self.rank > 0:
            self._control[0].send()
        for channel in self._control.values():
            with contextlib.suppress(PeerLostError):  # rank 0 answers by disconnecting
                channel.receive(REPLY_S)
        for channel in self._control.values():
            channel.socket.close()

    def _raise(self, failure: str) -> NoReturn:
        self.failure = self.failure or failure
        raise PeerLostError(self.failure) from None

    def _loss_of(self, rank: int) -> str:
        return f"{self.name(rank)} has exited, or has been unreachable for two minutes"

    def _dial(self, node: int, timeout_s: float = REPLY_S) -> socket.socket:
        leader = self._members[self.nodes[node][0]]
        if node == self._node and self._gateway:
            return self._gateway.connect()
        if node == self._node:
            return self._tunnel.connect(LOOPBACK, leader.port, timeout_s)
        if node == 0:
            return self._tunnel.connect(self._first.host, self._first.port, timeout_s)
        return self._tunnel.connect(leader.address, leader.port, timeout_s)

    def _probe_gateways(self) -> list[int]:
        """Return the nodes that this one can dial. The first node never needs to."""

        def answers(node: int) -> bool:
            try:  # a private address may lead to another node
                name, _ = describe(self._dial(node, DIAL_S))
            except Error:
                return False
            return bool(name == self._members[self.nodes[node][0]].node)

        others = range(1, len(self.nodes)) if self._node > 0 else ()
        with concurrent.futures.ThreadPoolExecutor(len(self.nodes)) as pool:
            return [0, *itertools.compress(others, pool.map(answers, others))]

    def _share_routes(self, own: list[int]) -> list[list[int]]:
        """Return the nodes that each node can dial."""
        if self.rank > 0:
            self._control[0].send(*own)
            return self._control[0].receive(REPLY_S)
        by_rank = [own, *(channel.receive(REPLY_S) for channel in self._control.values())]
        by_node = [by_rank[ranks[0]] for ranks in self.nodes]
        for channel in self._control.values():
            channel.send(*by_node)
        return by_node

    def _meeting_point(self, one: int, other: int) -> int:
        low, high = sorted([one, other])
        if low in self._reachable[high]:
            return low
        return high if high in self._reachable[low] else 0

    def _report_detours(self) -> None:
        leaders = [ranks[0] for ranks in self.sites[1:]]
        hosts = {
            self._members[rank].host
            for pair in itertools.combinations(leaders, 2)
            if self._meeting_point(*(self._node_of[rank] for rank in pair)) == 0
            for rank in pair
        }
        if hosts:
            inform(
                f"this machine forwards the traffic between {', '.join(sorted(hosts))}. To spare "
                f"its link, open port {self._first.port} on those too"
            )

    def _forward_store(self, listener: socket.socket) -> None:
        while True:
            client, _ = listener.accept()
            try:
                self._tunnel.splice(client, request(self._dial(0), Request.STORE).socket)
            except Error:
                client.close()
