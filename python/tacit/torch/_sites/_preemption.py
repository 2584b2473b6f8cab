"""Turns SIGTERM into a notice, so that a site can leave its job in good order."""

import os
import signal
import threading
import time
from collections.abc import Callable

EXIT_CODE = 128 + signal.SIGTERM
_DELIVERY_S, _GRACE_S = 18, 20  # torchrun, Slurm and Kubernetes send SIGKILL after 30 s


class Preemption:
    """Sets `deadline_s` for the last round at the first SIGTERM, unless the script handles it.

    Args:
        leave: Called on another thread if the script has not reacted in time, before the process is
            terminated.
    """

    def __init__(self, leave: Callable[[], None]) -> None:
        self._leave, self._pid, self.deadline_s = leave, os.getpid(), 0.0
        self._timers = (
            threading.Timer(_GRACE_S, self._terminate),
            threading.Timer(_GRACE_S + 5, os._exit, [EXIT_CODE]),
        )
        self.install(instead_of=signal.SIG_DFL)

    def install(self, instead_of: object) -> None:
        self._replace(instead_of, self._on_signal)

    def remove(self) -> None:
        self._replace(self._on_signal, signal.SIG_DFL)

    def disarm(self) -> None:
        """Let a script that is exiting save a checkpoint, even if the signal is repeated."""
        for timer in self._timers:
            timer.cancel()

    @staticmethod
    def _replace(old: object, new: Callable[..., None] | signal.Handlers) -> None:
        if (
            threading.current_thread() is threading.main_thread()
            and signal.getsignal(signal.SIGTERM) == old
        ):
            signal.signal(signal.SIGTERM, new)

    def _on_signal(self, *_: object) -> None:
        # The process has survived an earlier signal.
        is_overdue = 0 < self.deadline_s < time.monotonic() - _GRACE_S
        if is_overdue or os.getpid() != self._pid:  # a forked process inherits the handler
            os._exit(EXIT_CODE)
        if self.deadline_s:  # a scheduler and torchrun may both send the signal
            return
        self.deadline_s = time.monotonic() + _DELIVERY_S
        for timer in self._timers:
            timer.daemon = True
            timer.start()

    def _terminate(self) -> None:
        self._leave()
        os._exit(EXIT_CODE)
