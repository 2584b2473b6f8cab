"""The Python counterpart of `tacit_session`."""

import atexit
import contextlib
import ctypes
import json
import math
import os
import sys
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from ._errors import Error, warn
from ._ffi import _arrays, _callbacks, _native
from ._ffi._job import Job
from ._ffi._log import write_report
from ._ffi._native import MethodFlag, Role, Status, StepFlag, check, library

# How long a process that exits without end() waits for idle ranks to do the same.
_EXIT_TIMEOUT_S = 5.0


class Session:
    """One rank of a job, for a training loop that updates writable arrays in place.

    ```python
    session = tacit.Session("local(period=8)")
    session.bind(tacit.Role.PARAMETERS, {"w": w})
    session.start()
    for batch in batches:
        if session.begin_step(lr):
            w -= lr * gradient(w, batch)
            session.end_step()
    session.end()
    ```

    All ranks must call a *collective* method after the same step. Any method that communicates may
    raise `TimeoutError` or `PeerLostError`, after which the session can only be closed. A setting
    of None selects its default.

    Args:
        method: As on the command line, such as "gossip-pga(period=8, topology=ring)" or the path of
            a recipe. Many methods, including the default, also require bound gradients.
        steps: Planned number of steps, which some schedules need. Training may continue beyond it.
        steps_per_epoch: Steps per epoch, which some schedules need.
        batch_size: This rank's batch size, which is its weight in averages.
        backend: Backend spec, such as "tcp(rank=1, nodes=4, rendezvous=/shared/job)". Default:
            chosen from the launcher's environment variables.
        min_ranks: Enables fault tolerance: training continues while this many ranks are alive, and
            restarted ranks rejoin. By default, the loss of a rank ends the job.
        timeout_s: Seconds without progress after which waiting for a peer fails. Default: 300.
        guard: Whether to reject non-finite and outlier updates.
        threads: Threads that compress and apply updates in host memory. Default: 1.
        output_dir: Directory for logs, the final model and an HTML report. By default, no files are
            written.
        log_every: Steps between log records. Each record costs an average of the model.
        resumed_step: The step of the state that the caller will `load`. Earlier log records in
            `output_dir` are kept.
        state_count: Number of `Role.OPTIMIZER_STATE` lists that the caller can bind, such as 2 for
            Adam.
        adaptive_optimizer: Whether the length of an update is independent of the scale of the
            gradient, as with Adam. With AdamW, also call `set_weight_decay`.
        embeddings: Names of the parameters whose rows are looked up, as by token.

    Raises:
        ConfigError: The method or a setting is invalid.
    """

    def __init__(
        self,
        method: str | os.PathLike[str] = "auto",
        *,
        steps: int | None = None,
        steps_per_epoch: int | None = None,
        batch_size: int | None = None,
        backend: str | None = None,
        min_ranks: int | None = None,
        timeout_s: float | None = None,
        guard: bool = True,
        threads: int | None = None,
        output_dir: str | os.PathLike[str] | None = None,
        log_every: int | None = None,
        resumed_step: int | None = None,
        state_count: int = 0,
        adaptive_optimizer: bool = False,
        embeddings: Sequence[str] = (),
    ) -> None:
        self._bound: dict[tuple[Role, int], object] = {}  # keeps the arrays alive
        self._callbacks: list[object] = []
        self._signal_callback = _callbacks.signal_callback()
        self._ended = self._failed = False
        self._warn: Callable[[str], None] = warn
        self._warnings_logged = 0
        self._output_dir = os.path.abspath(output_dir) if output_dir else None
        self._pointer = ctypes.c_void_p()
        check(library.tacit_open(os.fsencode(method), ctypes.byref(self._pointer)))
        self._finalizer = weakref.finalize(self, library.tacit_close, self._pointer)
        self._finalizer.atexit = False
        settings = {
            "steps": steps,
            "steps_per_epoch": steps_per_epoch,
            "batch_size": batch_size,
            "backend": backend,
            "min_ranks": min_ranks,
            "timeout_s": timeout_s,
            "guard": int(guard),
            "threads": threads,
            "output_dir": self._output_dir,
            "log_every": log_every,
            "resumed_step": resumed_step,
            "state_count": state_count,
            "adaptive_optimizer": int(adaptive_optimizer),
            "embeddings": "\n".join(embeddings),
        }
        self._set(settings)

    @property
    def active(self) -> bool:
        """Whether the session has neither ended nor been closed."""
        return self._finalizer.alive and not self._ended

    @property
    def rank(self) -> int:
        """This process's rank; before `start`, as set by the launcher."""
        return int(library.tacit_rank(self._handle))

    @property
    def size(self) -> int:
        """The number of ranks; before `start`, as set by the launcher."""
        return int(library.tacit_size(self._handle))

    @property
    def generation(self) -> int:
        """A counter that starts at 1 and increases with each membership change.

        Such a change may also change `rank` and `size`.
        """
        return int(library.tacit_generation(self._handle))

    @property
    def step_flags(self) -> StepFlag:
        """The events of the current step, or of the last one if none is in progress."""
        return StepFlag(library.tacit_step_flags(self._handle) if self._finalizer.alive else 0)

    def stats(self) -> dict[str, Any]:
        """Return the summary that `tacit run --json` prints, as of the last log record.

        Only rank 0 receives log records.

        Returns:
            A dictionary. On any rank, "warnings" lists the library's warnings, and "steps" after
                `start` is the step from which a joining rank continues.
        """
        text = ctypes.c_char_p()
        check(library.tacit_stats(self._handle, ctypes.byref(text)))
        return dict(json.loads(text.value or b"{}"))

    def progress(self) -> dict[str, float]:
        """Return this rank's current counters, without communication.

        Returns:
            The completed "step", the "period" and the number of "averages", the "bytes" that this
                rank has sent, and its "time_s" and "wait_s".
        """
        record = _native.Record()
        check(library.tacit_progress(self._handle, ctypes.byref(record)))
        names = "step", "period", "averages", "bytes", "time_s", "wait_s"
        return {name: getattr(record, name) for name in names}

    def bind(
        self, role: Role, arrays: Mapping[str, object] | Iterable[object], index: int = 0
    ) -> None:
        """Register arrays that the library reads and writes in place.

        Bind them again if they move in memory.

        Args:
            role: The purpose of the arrays.
            arrays: Contiguous, writable floating-point arrays in host memory, optionally by name.
                They may be PyTorch tensors or support the NumPy array interface, DLPack or the
                buffer protocol.
            index: Selects the list for `Role.OPTIMIZER_STATE`.

        Raises:
            ConfigError: An array is unsupported, or its size has changed.
        """
        named = (
            dict(arrays)
            if isinstance(arrays, Mapping)
            else {str(k): array for k, array in enumerate(arrays)}
        )
        self._bind_tensors(
            role, [_arrays.describe(name, array) for name, array in named.items()], index
        )
        self._bound[role, index] = named

    def start(self) -> None:
        """Connect to the other ranks and copy rank 0's model to all of them. Collective.

        Raises:
            ConfigError: The settings are inconsistent, or the ranks' models or methods differ.
            TimeoutError: A rank did not connect in time.
        """
        check(library.tacit_set_interrupt_callback(self._handle, self._signal_callback, None))
        # This also keeps the session alive after the function that created it has returned.
        atexit.register(self._at_exit)
        self._call(library.tacit_start)

    def set_weight_decay(self, decays: Sequence[float]) -> None:
        """Declare the optimizer's decoupled weight decay, so that `auto` does not scale it.

        Call this after `start`, and again if the values change.

        Args:
            decays: For each bound parameter, the coefficient with which an update multiplies it
                by `1 - lr * decay`, as in AdamW. An L2 penalty in the gradient does not count.
        """
        values = (ctypes.c_double * len(decays))(*decays)
        check(library.tacit_set_weight_decay(self._handle, values, len(values)))

    def begin_step(self, lr: float, loss: float = math.nan, *, valid: bool = True) -> bool:
        """Begin a step after computing a batch's gradients; average them if the method needs it.

        Args:
            lr: The learning rate of this step.
            loss: The loss of this batch. Required by methods that adapt to the loss.
            valid: False excludes this rank's batch, for example after an overflow.

        Returns:
            True if the caller must update the parameters and call `end_step`. False if the step is
                over without an update.
        """
        return bool(self._call(library.tacit_begin_step, loss, lr, valid))

    def end_step(self) -> None:
        """End the step after the update, and synchronize models if the method requires it."""
        self._call(library.tacit_end_step)

    def average_model(self) -> None:
        """Replace the parameters and running statistics with their average over all ranks.

        The average stays in place until `restore_model`. Collective.
        """
        self._call(library.tacit_average_model)

    def restore_model(self) -> None:
        """Restore this rank's own model after `average_model`."""
        self._call(library.tacit_restore_model)

    def save(self, path: str | os.PathLike[str]) -> None:
        """Write everything that this rank needs to resume, including its parameters.

        Any rank may call this alone.

        Args:
            path: The file, which is replaced atomically.
        """
        self._call(library.tacit_save, os.fsencode(path))

    def load(self, path: str | os.PathLike[str]) -> bool:
        """Resume from a saved state, and return whether any rank has loaded another rank's state.

        Loading another rank's state resets residuals. Collective.

        Args:
            path: A file that this rank, or rank 0, has saved with the same method and arrays.

        Raises:
            Error: Some rank's state is corrupt, or belongs to another method, model or step.
                Nothing has been changed.
        """
        return bool(self._call(library.tacit_load, os.fsencode(path)))

    def end(self) -> None:
        """Finish training on this rank and wait for the other ranks, which may have more batches.

        All ranks then hold the same model.

        A process that exits without this call counts as failed if other ranks still need it.
        """
        if self.active:
            self._call(library.tacit_end)
            self._ended = True
            atexit.unregister(self._at_exit)
            if self._output_dir and self.rank == 0:
                _write_report(self._output_dir)

    def request_leave(self) -> bool:
        """Ask to leave the job early, for example on a preemption notice.

        The other ranks continue if `min_ranks` allows it.

        Returns:
            False if the caller must train another step and ask again. True once the other ranks
                have received this rank's progress; then call `sys.exit(143)`, because `tacit
                launch` treats exit code 0 as the end of the job.
        """
        self._ended = self._ended or bool(self._call(library.tacit_request_leave))
        if self._ended:
            atexit.unregister(self._at_exit)
        return self._ended

    def close(self) -> None:
        """Free the session.

        If it has not ended, the other ranks fail with an error that names this one.
        """
        if self._finalizer.detach():
            library.tacit_close(self._pointer)
            atexit.unregister(self._at_exit)

    @property
    def _handle(self) -> ctypes.c_void_p:
        if not self._finalizer.alive:
            raise Error("this session has been closed")
        return self._pointer

    def _set(self, settings: Mapping[str, object]) -> None:
        for key, value in settings.items():
            if value is not None:
                check(library.tacit_set(self._handle, key.encode(), os.fsencode(str(value))))

    def _call(self, function: Callable[..., int], *arguments: object) -> int:
        """Call a C function that may communicate or access bound arrays, and log new warnings."""
        handle = self._handle
        with _callbacks.deferring_signals() if self._callbacks else contextlib.nullcontext():
            result = function(handle, *arguments)
            self._failed |= result < 0 and result not in (Status.CALL_ORDER, Status.IO)
            check(result)
        while self._warnings_logged < library.tacit_warning_count(handle):
            message = library.tacit_warning(handle, self._warnings_logged)
            self._warnings_logged += 1
            self._warn(message.decode(errors="replace"))
        return result

    def _bind_tensors(self, role: Role, tensors: list[_native.Tensor], index: int) -> None:
        described = (_native.Tensor * len(tensors))(*tensors)
        check(library.tacit_bind(self._handle, role, index, described, len(described)))

    def _set_storage(self, target: object) -> None:
        """Use the methods of `target` as the callbacks of `tacit_storage` and `tacit_compute`."""
        storage = _callbacks.Storage(target)
        compute = _callbacks.Compute(target)
        self._callbacks += [storage, compute]
        check(library.tacit_set_storage(self._handle, ctypes.byref(storage)))
        check(library.tacit_set_compute(self._handle, ctypes.byref(compute)))

    def _set_job(self, job: Job, ranks: Sequence[int]) -> None:
        members = (ctypes.c_int * len(ranks))(*ranks)
        check(library.tacit_set_job(self._handle, job.handle, members, len(members)))

    def _start_polling(self, on_wait: Callable[[], None]) -> None:
        """Like `start`, but call `on_wait` about every 0.1 s while any call is blocked."""
        callback = _callbacks.wait_callback(on_wait)
        self._callbacks.append(callback)
        check(library.tacit_set_interrupt_callback(self._handle, callback, None))
        self._call(library.tacit_start)

    def _set_timeout(self, seconds: float) -> None:
        check(library.tacit_set_timeout(self._handle, seconds))

    def _length_ratio(self) -> float:
        ratio = ctypes.c_double()
        check(library.tacit_length_ratio(self._handle, ctypes.byref(ratio)))
        return ratio.value

    def _forget_checksums(self) -> None:
        check(library.tacit_forget_checksums(self._handle))

    def _reserve_link(self, fraction: float) -> None:
        check(library.tacit_reserve_link(self._handle, fraction))

    def _set_step_time(self, seconds: float) -> None:
        check(library.tacit_set_step_time(self._handle, seconds))

    def _set_lr(self, lr: float) -> None:
        check(library.tacit_set_lr(self._handle, lr))

    def _at_exit(self) -> None:
        """Shut down without knowing whether the script has succeeded.

        Exit handlers cannot see the code of `sys.exit`.

        The job is complete only if all ranks stop after the same step. Ending it costs a transfer
        of the model, so that is done only if files are to be written.
        """
        if self.active and not self._failed and not hasattr(sys, "last_value"):
            try:
                self._call(library.tacit_exit_barrier, _EXIT_TIMEOUT_S)
                if self._output_dir:
                    self.end()
            except Error:  # the ranks that are still training report it
                if self._output_dir:
                    warn(
                        "the final model and report were not written to output_dir; call end() "
                        "on all ranks"
                    )
        if not self._ended:
            self.close()


def method_flags(method: str, steps_per_epoch: int | None = None) -> MethodFlag:
    with contextlib.closing(Session(method, steps_per_epoch=steps_per_epoch)) as session:
        return MethodFlag(check(library.tacit_method_flags(session._handle)))


def _write_report(directory: str) -> None:
    try:
        write_report([directory], os.path.join(directory, "report.html"))
    except Error as error:
        warn(str(error))
