"""Turns SIGTERM into a notice, so that a site can leave its job in good order.

torchrun and Slurm also signal DataLoader workers, which the script needs to finish its step. They
postpone SIGTERM with a handler, and their parent terminates them with SIGKILL instead. Blocking the
signal would let a worker identify the sender, but a dataset's subprocesses would inherit the mask.
"""

import contextlib
import functools
import multiprocessing
import os
import signal
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from multiprocessing.process import BaseProcess
from typing import Any

from torch.utils.data._utils import signal_handling, worker

EXIT_CODE = 128 + signal.SIGTERM
_DELIVERY_S = 18
_GRACE_S = 20
_EXIT_S = 25  # torchrun, Slurm and Kubernetes send SIGKILL after 30 s
_WORKER_CHECK = "_error_if_any_worker_fails"  # called by PyTorch's SIGCHLD handler


class Preemption:
    """Sets `deadline_s` for the last round at the first SIGTERM, unless the script handles it.

    Args:
        leave: Called on another thread if the script has not reacted in time, before the process is
            terminated.
    """

    def __init__(self, leave: Callable[[], None]) -> None:
        self.deadline_s = 0.0
        self._leave = leave
        self._pid = os.getpid()
        self._hooks = contextlib.ExitStack()
        self._timers = (
            threading.Timer(_GRACE_S, self._terminate),
            threading.Timer(_EXIT_S, os._exit, [EXIT_CODE]),
        )
        self.install(instead_of=signal.SIG_DFL)

    def install(self, instead_of: object) -> None:
        self._replace(instead_of, self._on_signal)
        self._hooks.close()
        if signal.getsignal(signal.SIGTERM) == self._on_signal:
            self._hooks.enter_context(_wrapped(BaseProcess, "start", _start_process))
            self._hooks.enter_context(_wrapped(signal_handling, _WORKER_CHECK, _check_workers))

    def remove(self) -> None:
        self._replace(self._on_signal, signal.SIG_DFL)
        self._hooks.close()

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


@contextlib.contextmanager
def _wrapped(owner: object, name: str, wrapper: Callable[..., object]) -> Iterator[None]:
    """Replace a function within the block. `wrapper` receives the original and its arguments."""
    original = getattr(owner, name)
    setattr(owner, name, lambda *arguments: wrapper(original, *arguments))
    try:
        yield
    finally:
        setattr(owner, name, original)


def _check_workers(check: Callable[[], None]) -> None:
    """Tolerate SIGTERM in workers that predate the site. Their loader raises if it needs them."""
    try:
        check()
    except RuntimeError as error:
        if f"signal: {signal.strsignal(signal.SIGTERM)}" not in str(error):
            raise


def _start_process(start: Callable[[Any], None], process: Any) -> None:
    """Start a process, which postpones SIGTERM if it is a DataLoader worker."""
    if getattr(process, "_target", None) is not worker._worker_loop:
        start(process)
        return
    has_server = (process._start_method or multiprocessing.get_start_method()) == "forkserver"
    process._target = functools.partial(_run_worker, process._target, has_server)
    # The mask protects a worker until it has its handler. A fork server would keep it for good.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, [] if has_server else [signal.SIGTERM])
    try:
        start(process)
        # At exit, multiprocessing bypasses `process.terminate`.
        process._popen.terminate = functools.partial(_kill_worker, weakref.proxy(process._popen))
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _kill_worker(popen: Any) -> None:
    """Kill and reap a worker, so that PyTorch does not report it as failed."""
    with _wrapped(signal_handling, _WORKER_CHECK, lambda _: None):
        popen.kill()
        popen.wait()


def _run_worker(loop: Callable[..., None], has_server: bool, *arguments: object) -> None:
    """Run a DataLoader worker, at most until its parent exits."""
    parent = multiprocessing.parent_process()
    assert parent is not None

    def exit_with_parent() -> None:  # PyTorch's watchdog misses a worker that is blocked
        parent.join()
        os._exit(0)

    threading.Thread(target=exit_with_parent, daemon=True).start()
    if has_server:  # the watchdog would monitor the server, which SIGTERM terminates
        vars(worker)["ManagerWatchdog"] = lambda: parent
    with _wrapped(signal_handling, "_set_worker_signal_handlers", _set_worker_handlers):
        loop(*arguments)


def _set_worker_handlers(set_defaults: Callable[[], None]) -> None:
    def exit_later(*_: object) -> None:
        timer = threading.Timer(_EXIT_S, os._exit, [0])  # a failure could interrupt a checkpoint
        timer.daemon = True
        timer.start()

    set_defaults()
    signal.signal(signal.SIGTERM, exit_later)
    signal.siginterrupt(signal.SIGTERM, False)
    os.register_at_fork(after_in_child=lambda: signal.signal(signal.SIGTERM, signal.SIG_DFL))
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
