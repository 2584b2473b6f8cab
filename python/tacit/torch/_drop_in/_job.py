"""A session between the sites of a launch, whose members never change."""

import re
import socket
from collections.abc import Callable

from ..._errors import Error, PeerLostError, TimeoutError
from ..._session import Session
from .._sites._job import Progress, Result, Script, StepJob
from .._sites._model import SiteModel
from ._collectives import Collectives


class FixedJob(StepJob):
    """Connects the first rank of each site to those of the others.

    Args:
        script: The method and the tensors.
        model: Serves the session's accesses.
        collectives: Those of the script, which may keep another site from taking its step.
        first_step_s: The time of the step that has preceded the session.
    """

    def __init__(
        self, script: Script, model: SiteModel, collectives: Collectives, first_step_s: float
    ) -> None:
        self._session = script.make_session(timeout_s=collectives.timeout_s)
        self._model = model
        self._collectives = collectives
        self._sockets: dict[int, socket.socket] = {}  # by site
        self._unmeasured_s = first_step_s
        self._waited_s = 0.0  # as of this session's last call

    @property
    def session(self) -> Session:
        return self._session

    def join(self) -> None:
        network = self._collectives.network
        for site, ranks in enumerate(network.sites):
            if site != network.site:
                self._sockets[site] = network.connect(ranks[0], "rounds")
        self._session._set_sockets(network.site, self._sockets)
        self._model.attach(self._session)
        self.run(lambda: self._session._start_site(self._on_wait))

    def progress(self) -> Progress:
        return Progress(0, 1)

    def step_correction_s(self) -> float:
        """Exclude other waits for the link, or larger messages would seem to fit ever better."""
        waited_s = self._collectives.waited_s - self._waited_s
        return self._unmeasured_s - waited_s

    def begin_step(self, step_s: float) -> None:
        self._session._set_step_time(step_s)
        self._session._set_timeout(self._collectives.timeout_s)  # the script may have changed it
        self._unmeasured_s = 0

    def run(self, action: Callable[[], Result]) -> Result:
        begin_s = self._model.idle_clock()
        try:
            return action()
        except Error as error:
            if isinstance(error.__cause__, Error):  # from `_on_wait`
                raise error.__cause__ from None
            if isinstance(error, PeerLostError):
                self._collectives.network.await_cause()
            raise type(error)(_in_terms_of_launch(error)) from error.__cause__
        finally:
            self._collectives.waited_s += max(0, self._model.idle_clock() - begin_s)
            self._waited_s = self._collectives.waited_s

    def end_step(self) -> None:
        self._collectives.check()

    def close(self) -> None:
        for connection in self._sockets.values():
            connection.shutdown(socket.SHUT_RDWR)
        self._session.close()
        while self._sockets:
            self._sockets.popitem()[1].close()

    def _on_wait(self) -> None:
        self._model.keep_alive()
        self._collectives.check()


def _in_terms_of_launch(error: Error) -> str:
    message = re.sub(r"\brank(s? \d)", r"site\1", str(error))
    if isinstance(error, TimeoutError):
        message += ". The limit is the timeout of DDP's process group"
    return message
