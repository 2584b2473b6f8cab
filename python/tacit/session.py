"""One node of a run, for a loop over arrays."""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import json
import math
import os
import pathlib
import sys
import tempfile
import weakref
from typing import Any, Callable, ContextManager, Iterable, Iterator, Mapping, Optional, Sequence, Union

from . import native
from .arrays import tensor_of
from .native import LIBRARY, checked


def _interruptions() -> Iterator[int]:
    """Whether somebody has pressed Ctrl-C, asked again and again. Python looks for that where a generator goes on, which is
    within `try` here; at the beginning of a function it would be before."""
    interrupted = 0
    while True:
        try:
            yield interrupted
            interrupted = 0
        except GeneratorExit:
            return
        except BaseException as signal:
            native.failures.append(signal)
            interrupted = 1


_heard = _interruptions()
next(_heard)
_heed = native.HEEDED(_heard.send)


_ERRANDS = (LIBRARY.tacit_save, LIBRARY.tacit_load, LIBRARY.tacit_average, LIBRARY.tacit_restore)  # their failure ends no run
_EXIT_TIMEOUT_S = 5.0  # how long a process that exits without end() waits for idle ranks to do the same

Arrays = Union[Mapping[str, Any], Iterable[Any]]


class Session:
    """One rank of a job, for a training loop over writable arrays. `start` connects to the other ranks.

    Args:
        recipe: A name from `tacit list recipes`, the path of a .toml file, or TOML text.
        **settings: Recipe keys (`tacit list keys`) and the job settings listed in `tacit.torch.Optimizer`. A value of None
            selects the default.

    Raises:
        tacit.Error: The recipe or a setting is invalid.
    """

    _latest: Callable[[], Optional["Session"]] = lambda: None
    _forgotten: list["Session"] = []

    def __init__(self, recipe: Union[str, os.PathLike] = "gossip-pga", **settings: Any) -> None:
        self._kept: dict[Any, Any] = {}  # what the library looks into must live
        self._open, self._ended, self._failed = None, False, False
        self._warned = 0
        self._writes_files = bool(settings.get("folder"))
        self.around: Callable[[], ContextManager] = contextlib.nullcontext  # of each call that may touch arrays
        self._open = checked(LIBRARY.tacit_open(os.fsencode(recipe)))
        self._free = weakref.finalize(self, LIBRARY.tacit_close, self._open)
        self._free.atexit = False
        for key, value in settings.items():
            if value is not None:
                text = str(int(value) if isinstance(value, bool) else value)
                checked(LIBRARY.tacit_set(self._run, key.encode(), text.encode()))

    @property
    def _run(self) -> int:
        if not self._open:
            raise native.Error("this session has been closed")
        return self._open

    @property
    def active(self) -> bool:
        """Whether the session has neither ended nor been closed."""
        return bool(self._open) and not self._ended

    def _ask(self, function: Callable[..., int], *arguments: Any) -> int:
        try:
            with self.around():
                answer = checked(function(self._run, *arguments))
        except native.Error:
            self._failed = self._failed or function not in _ERRANDS
            raise
        self._failed = False
        if LIBRARY.tacit_warnings(self._run) > self._warned:
            self._warn()
        return answer

    def _warn(self) -> None:
        """Issue the library's new warnings."""
        known, self._warned = self._warned, len(found := self.news()["warnings"])
        for text in found[known:]:
            native.warn(text)

    def bind(self, role: int, arrays: Arrays, number: int = 0) -> None:
        """Lends arrays: parameters, gradients and so on (`tacit.native.PARAMETERS`, ...)."""
        named = arrays.items() if isinstance(arrays, Mapping) else ((str(k), one) for k, one in enumerate(arrays))
        pairs = list(named)
        self.bind_tensors(role, [tensor_of(name, array) for name, array in pairs], number)
        self._kept[role, number] = pairs

    def release(self, role: int) -> None:
        """Arrays that need not live on: they will be lent anew before they are looked at."""
        self._kept.pop((role, 0), None)

    def bind_tensors(self, role: int, tensors: list[native.Tensor], number: int = 0) -> None:
        array = (native.Tensor * len(tensors))(*tensors)
        checked(LIBRARY.tacit_bind(self._run, role, number, array, len(tensors)))

    def lend(self, home: Any = None, network: Any = None, device: Any = None) -> None:
        """Functions for what the library cannot reach, as `tacit.lent` has them."""
        self._kept["lent"] = home, network, device
        if home is not None:
            checked(LIBRARY.tacit_lend_home(self._run, ctypes.byref(home)))
        if network is not None:
            checked(LIBRARY.tacit_lend_network(self._run, ctypes.byref(network), device and ctypes.byref(device)))

    def start(self) -> None:
        """Brings all processes together; the arrays then hold the model of rank 0."""
        while Session._forgotten:
            forgotten = Session._forgotten.pop()
            forgotten.close() if forgotten._failed else forgotten.end()
        checked(LIBRARY.tacit_heed(self._run, _heed, None))
        self._ask(LIBRARY.tacit_start)
        atexit.register(self._exit)  # also keeps the session alive after the function that made it has returned
        Session._latest = weakref.ref(self)

    @property
    def rank(self) -> int:
        return LIBRARY.tacit_rank(self._run)

    @property
    def size(self) -> int:
        return LIBRARY.tacit_size(self._run)

    @property
    def generation(self) -> int:
        """1, and more each time that processes have gone or come (`least`): rank and size are others then."""
        return LIBRARY.tacit_generation(self._run)

    @staticmethod
    def place() -> Optional[tuple[int, int, int]]:
        """Generation, rank and size of the run of this process whose members have gone or come, if there is one."""
        latest = Session._latest()
        generation = latest.generation if latest is not None and latest._open else 1
        return (generation, latest.rank, latest.size) if generation > 1 else None

    @property
    def joins(self) -> bool:
        """Before the start: the others are under way, and this process is about to join them."""
        return bool(checked(LIBRARY.tacit_joins(self._run)))

    def wants(self, role: int) -> int:
        """How many vectors of a role the recipe looks at, so that they must be bound; of gradients 2 where nothing else is
        exchanged, 3 where `average_gradients` must be called too, and of `native.LOSS` 1 where somebody looks at it."""
        return LIBRARY.tacit_wants(self._run, role)

    def mark(self, number: float) -> None:
        """Before a step whose loss is not told: any number that tells its batch from others. Ranks whose first batches are all
        the same are warned."""
        checked(LIBRARY.tacit_mark(self._run, number))

    def gradient_done(self, tensor: int, data: int) -> None:
        """While a batch's gradients are computed: that of a tensor, by its place among those bound, is final and lies at that
        address. Recipes that average gradients in buckets send it ahead."""
        if self.active:  # a model may be trained on
            checked(LIBRARY.tacit_gradient_done(self._run, tensor, data))

    def average_gradients(self, status: int, present: Sequence[bool]) -> Optional[list[bool]]:
        """Replace the bound gradients with their average. All ranks must call this equally often in a step.

        Args:
            status: `native.GRADIENT_NORMAL`, `GRADIENT_OUTSIZED` or `GRADIENT_NOT_FINITE`.
            present: For each tensor, whether this rank has computed its gradient.

        Returns:
            For each tensor, whether any rank has. None if some rank's gradient was unusable and nothing was averaged.
        """
        flags = (ctypes.c_ubyte * len(present))(*present)
        return list(map(bool, flags)) if self._ask(LIBRARY.tacit_average_gradients, status, flags) else None

    def replace_model(self, changed: bool = True) -> None:
        """Report that weights were loaded into the bound parameters. If they `changed` on any rank, they become the shared
        model instead of counting as an update. After the first step, all ranks must call this after the same step."""
        checked(LIBRARY.tacit_replace_model(self._run, changed))

    @property
    def step_flags(self) -> int:
        """What has happened in the current or last step: `native.STEP_NEW_GRADIENTS` and `native.STEP_RESTORED`."""
        return LIBRARY.tacit_step_flags(self._run)

    def begin_step(self, rate: float, loss: float = math.nan, usable: Optional[bool] = None) -> int:
        """A batch has been taken. Unless 0, the program makes its update now and calls `end_step`; 2 says that some process
        was left out, whose gradients are not finite. So is this one where it is not `usable`; where that is not said, a rate
        of zero says it."""
        return self._ask(LIBRARY.tacit_begin_step_if, loss, rate, rate > 0 if usable is None else usable)

    def end_step(self) -> bool:
        """True where the optimizer's state has been reset."""
        return bool(self._ask(LIBRARY.tacit_end_step))

    def leave_step(self) -> None:
        """The update has been made. What is to be sent leaves while the program reads its next batch, say; the arrays must
        rest until `end_step`, which waits."""
        self._ask(LIBRARY.tacit_leave_step)

    def steps(self, rate: float, loss: float = math.nan) -> Iterator[None]:
        """`for _ in session.steps(rate, loss): update()` updates once, or not at all."""
        if self.begin_step(rate, loss):
            yield
            self.end_step()

    def average(self) -> None:
        """The arrays become the average over all nodes, until `restore`. All processes do it in the same step."""
        self._ask(LIBRARY.tacit_average)

    def restore(self) -> None:
        self._ask(LIBRARY.tacit_restore)

    def state(self) -> bytearray:
        """Return everything this rank needs to resume, including its parameters."""
        with tempfile.TemporaryDirectory() as folder:
            path = pathlib.Path(folder, "state")
            self._ask(LIBRARY.tacit_save, bytes(path))
            state = bytearray(path.stat().st_size)
            with path.open("rb") as file:
                file.readinto(state)
            return state

    def load_state(self, state: Any) -> None:
        """Resume from a bytes-like result of `state`. All ranks must call this after the same step.

        Raises:
            tacit.Error: The state of some rank is damaged or belongs to another recipe. Nothing has been changed.
        """
        with tempfile.TemporaryDirectory() as folder:
            path = pathlib.Path(folder, "state")
            path.write_bytes(state)
            try:
                self._ask(LIBRARY.tacit_load, bytes(path))
            except native.Error as error:
                raise native.Error(str(error).replace(str(path), "the saved state")) from error.__cause__

    def news(self) -> dict[str, Any]:
        """Return the job's statistics at the last log record (on rank 0), and this rank's warnings under "warnings"."""
        return json.loads(checked(LIBRARY.tacit_news(self._run)))

    def end(self) -> None:
        """Finish training on this rank, and serve the other ranks until they have finished too. All ranks then hold the same
        model. A process that exits without this call counts as failed if other ranks still need it."""
        if self.active:
            self._ended = True
            self._ask(LIBRARY.tacit_end)
            atexit.unregister(self._exit)

    def leave(self) -> bool:
        """After a step: this process wants to end before the others, as where its machine is about to be taken away. True once they
        have what it has learnt, and go on where they may (`least`); until then train on, and ask again after each step. Such a
        program ends with `sys.exit(143)`, so that nobody takes the job for done."""
        self._ended = self._ended or bool(self._ask(LIBRARY.tacit_leave))
        if self._ended:
            atexit.unregister(self._exit)
        return self._ended

    def close(self) -> None:
        """Free the session. If it has not ended, the other ranks fail with an error that names this one."""
        if self._open and self._free.detach():
            LIBRARY.tacit_close(self._open)
            atexit.unregister(self._exit)
        self._open = None

    def _exit(self, end: bool = False) -> None:
        """Shut down without knowing whether the program has succeeded: exit handlers cannot see the code of `sys.exit`.

        Only if all ranks stop after the same step is the job complete. It is then ended if `end` is set or files are to be
        written; ending costs a transfer of the model.
        """
        if self.active and not self._failed and not hasattr(sys, "last_value"):
            try:
                self._ask(LIBRARY.tacit_meet_at_exit, _EXIT_TIMEOUT_S)
                if end or self._writes_files:
                    self.end()
            except native.Error:  # ranks that still train report it
                if self._writes_files:
                    native.warn("the final model and report were not written to `folder`; call end() on all ranks")
        if not self._ended:
            self.close()

    def _forget(self) -> None:
        """Note that the program has dropped the session. It is ended if the program starts another one."""
        if self.active:
            Session._forgotten.append(self)
