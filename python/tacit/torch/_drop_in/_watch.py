"""Stops the other machines' launchers when the first one gives up, since no restart can succeed.

They keep a connection to the first node's port, and reconnect whenever its ranks exit. Before the
first launcher exits with a failure, it takes over that port and answers them.
"""

import contextlib
import math
import os
import signal
import threading
import time

from ..._errors import Error
from ..._ffi._tunnel import Tunnel
from ._channel import POLL_S, Channel
from ._gateway import Request, in_background, request
from ._rendezvous import DIAL_S
from ._settings import Node

_ANNOUNCE_S = 3
_GRACE_S = 3  # in which the ranks can report the cause


def watch_first_node(node: Node) -> threading.Event:
    """Return an event that is set once the first launcher has stopped. SIGTERM then follows."""
    has_stopped = threading.Event()
    tunnel = Tunnel(node.invitation.secret)

    def watch() -> None:
        while not has_stopped.wait(POLL_S):
            with (
                contextlib.suppress(Error),
                tunnel.connect(node.invitation.host, node.invitation.port, DIAL_S) as connection,
            ):
                request(connection, Request.WATCH).receive(math.inf)
                has_stopped.set()
        time.sleep(_GRACE_S)
        os.kill(os.getpid(), signal.SIGTERM)

    in_background(watch)
    return has_stopped


def announce_stop(node: Node) -> None:
    """On the first node, tell the other launchers that it stops. Its ranks must have exited."""
    tunnel = Tunnel(node.invitation.secret)

    def answer() -> None:
        while True:
            connection, _ = tunnel.accept()
            channel = Channel(connection)
            with connection, contextlib.suppress(Error):
                if channel.receive(DIAL_S) == [Request.WATCH]:
                    channel.send()

    with contextlib.suppress(Error):  # another job has the port
        tunnel.listen(node.listening_address, node.port)
        in_background(answer)
        time.sleep(_ANNOUNCE_S)
