"""Messages between the sites that are read some steps later, so that nothing waits for the link."""

import time
from collections.abc import Iterable
from typing import Any

from ..._errors import TimeoutError
from .._job._channel import Channel, Payload, wait
from .._job._collectives import Collectives

INTERVAL = 13  # steps; a prime, so that reports fall on all phases of a period


class Reports:
    """Connects the first ranks of all sites. Each must `receive` between two calls of `post`."""

    def __init__(self, collectives: Collectives, purpose: str) -> None:
        network = collectives.network
        self._collectives = collectives
        self._channels = {
            ranks[0]: Channel(network.connect(ranks[0], purpose))
            for ranks in network.sites
            if ranks[0] != network.rank
        }

    def post(self, header: Iterable[object], payload: Payload = b"") -> None:
        for channel in self._channels.values():
            channel.post(header, payload)

    def pump(self) -> None:
        """Continue to transfer reports that exceed the sockets' buffers."""
        wait(self._channels.values(), 0)

    def receive(self) -> dict[int, tuple[list[Any], bytearray]]:
        """Return the other sites' reports, by rank."""
        return {peer: self._receive(peer) for peer in self._channels}

    def close(self) -> None:
        for channel in self._channels.values():
            channel.socket.close()

    def _receive(self, peer: int) -> tuple[list[Any], bytearray]:
        channel = self._channels[peer]
        network = self._collectives.network
        deadline_s = time.monotonic() + self._collectives.timeout_s
        while not channel.has_message:
            if channel.is_closed:
                network.raise_lost(peer)
            if time.monotonic() > deadline_s:
                raise TimeoutError(
                    f"{network.name(peer)} has not continued to train within "
                    f"{self._collectives.timeout_s:g} s, the timeout of DDP's process group"
                )
            self._collectives.check()
            wait(self._channels.values())
        return channel.take()
