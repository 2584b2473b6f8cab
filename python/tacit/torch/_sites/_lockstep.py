"""The pacing of sites that take their steps together.

Gossip, gradient averaging and adaptive periods require it.
"""

import dataclasses
import math
import time

from ..._errors import PeerLostError
from ..._ffi._native import GradientMode, MethodFlag, StepFlag
from ._state import Offer
from ._thread import POLL_S, SiteThread, Steps


@dataclasses.dataclass(frozen=True)
class Arrival:
    """A point in the script's step, at which it waits for the session."""

    has_updated: bool  # otherwise it has only computed the gradient
    loss: float
    lr: float
    samples: int  # as the script has counted them before this step


class LockstepThread(SiteThread):
    """Runs one step of the session for each step of the script, which waits for it.

    Attributes:
        applies_gradient: Whether the script should step its optimizer, with the gradient that the
            session has left.
    """

    _arrival: Arrival | None = None
    applies_gradient = False

    def arrive(self, arrival: Arrival) -> None:
        with self._changed:
            self._arrival, self.applies_gradient = arrival, False
            self._changed.notify_all()

    def holds_script(self) -> bool:
        return self._arrival is not None

    def hurry(self) -> None:
        """Do nothing, because the shared model changes only in the script's steps."""

    def _has_delivered(self, confirmed_rounds: int) -> bool:
        return confirmed_rounds >= 2  # the first round may have begun before the request

    def _patience_s(self) -> None:
        return None

    def _holds_up_the_end(self) -> bool:
        return False  # see _await_script

    def _step(self) -> None:
        if (arrival := self._await_script(is_between_steps=True)) is None:
            return
        if MethodFlag.LOCKSTEP not in self._settings.method:
            super()._step()
        elif self._settings.shares_launcher and arrival.samples < self.samples:
            # The others have passed this step during a reconnection.
            self._defer(Offer(discards=True))
        elif arrival.has_updated and MethodFlag.GRADIENTS in self._settings.method:
            # The first half of this step belonged to an earlier session.
            self._defer(Offer(discards=True))
        else:
            self._run_step(arrival)
        if self._pending != Offer():
            self._make_offer(Offer())
        self._resume_script()

    def _run_step(self, arrival: Arrival) -> None:
        session = self._active_session
        generation = session.generation
        applies = session.begin_step(arrival.lr, arrival.loss, valid=not math.isinf(arrival.loss))
        if not arrival.has_updated:
            self.applies_gradient = applies
            self._resume_script()
            self._await_script(is_between_steps=False)
        if not applies:  # any round has run without this site's change
            self._defer(Offer(takes=True, discards=session.gradient_mode == GradientMode.ONLY))
        else:
            if StepFlag.ROUND in session.step_flags:
                self._make_offer(Offer(gives=True))
                self._defer(Offer(discards=True))  # the script has no other change
            session.end_step()
        self._after_step(generation)

    def _await_script(self, is_between_steps: bool) -> Arrival | None:
        """Return the script's next arrival, or None if it has finished.

        Leave the job if other sites have waited too long.
        """
        since_s = time.monotonic()
        while True:
            # Admitting a site can take longer than the timeout.
            generation = self._active_session.generation
            if is_between_steps:
                self._idle(self.holds_script)
            else:
                self._sleep(POLL_S, self.holds_script)
                self._check_open()
                self._observe()
            if (self._arrival or self._is_finishing) and not (
                is_between_steps and self._pending != Offer()
            ):
                return self._arrival
            if (
                self.obstacle()
                or self._settings.shares_launcher
                or self._active_session.generation != generation
            ):
                since_s = time.monotonic()
            elif time.monotonic() > since_s + self._stall_timeout_s() and self.advice.get(
                "is_awaited"
            ):
                raise PeerLostError(
                    "its script has stalled, and the other sites were waiting for it"
                )

    def _connect(self) -> bool:
        if self.status.get("is_running") and self._settings.shares_launcher:
            raise PeerLostError(
                "a site in lockstep cannot rejoin the other sites of its launch; restart the launch"
            )
        # A site that rejoined while its script is stalled would hold up the others again.
        if self.status.get("is_running"):
            self._sleep(None, lambda: self._arrival or self._is_waiting)
        return super()._connect()

    def _resume_script(self) -> None:
        with self._changed:
            self._arrival = None
            if MethodFlag.LOCKSTEP in self._settings.method:  # the session has counted this step
                self.unsent = Steps()
            self._changed.notify_all()
