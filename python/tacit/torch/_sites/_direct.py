"""Runs a session on the training thread, in lockstep with the other processes of a launch."""

import contextlib
import ctypes
import math
import os
from collections.abc import Iterator
from typing import Any

import torch

from ..._errors import ConfigError, Error, warn
from ..._ffi._native import GradientMode, MethodFlag, Role, StepFlag
from ..._session import Session, method_flags
from .._device import _binder, _group
from .._replica._replica import find_unused
from ._batches import Share
from ._driver import Driver, Progress, Script
from ._model import Snapshot
from ._options import has_own_timeout
from ._random import Order
from ._reports import Reports

_SPIKE_RATIO, _SPIKE_WARM_UP = 1000, 5  # over the largest earlier gradient norm; steps
_MAX_SKIPPED_IN_A_ROW = 100


class DirectDriver(Driver):
    """Binds the script's own tensors, so that its results are those of the simulator."""

    in_lockstep = True

    def __init__(self, script: Script) -> None:
        self._script, self._replica, options = script, script.replica, script.options
        if self._replica.is_sharded:
            raise ConfigError(
                "with a backend, each process needs the whole model; to use a sharded model, set "
                "none"
            )
        method, saved = method_flags(script.method), script.state
        self.reads_gradients = MethodFlag.GRADIENTS in method
        self._state_names = (
            self._replica.state_names() if MethodFlag.OPTIMIZER_STATE in method else []
        )
        self.session = script.make_session(
            backend=None if options.backend in ("", "torch") else options.backend,
            steps=script.steps,
            timeout_s=None if has_own_timeout(options.backend) else options.timeout_s,
            output_dir=options.output_dir,
            log_every=options.log_every,
            resumed_step=saved.get("session_steps"),
            state_count=len(self._state_names),
        )
        self._first_samples = saved.get("first_samples", saved["samples"])  # before the session
        self._buffers = saved.get(
            "buffers", "unknown" if saved["samples"] else self._replica.buffer_checksum()
        )
        self.session._require(
            {
                "the checksum of the frozen parameters": self._replica.frozen_checksum(),
                "the checksum of the buffers": self._buffers,
                "the progress of the checkpoint": self._first_samples,
            }
        )
        if options.backend == "torch" and script.launch.count > 1:
            _group.connect(self.session)
        self._binder = _binder.Binder(self.session, self._replica.parameters.values())
        if MethodFlag.LOOKAHEAD in method and self._replica.is_adaptive:
            self.session._set_moment_callback(self._read_moments)
        self.reports = Reports()
        self._is_updating = False
        self._steps = 0
        self._norms = 0
        self._largest_norm = 0.0
        self._skipped = 0
        self._skipped_in_a_row = 0

    def start(self) -> None:
        session = self.session
        saved = self._script.state
        launched = max(self.session.size, self._script.launch.count)
        with self._model_bound():
            session.start()
            if session.generation == 1 and self._script.launch.count not in (1, session.size):
                raise ConfigError(
                    f"the backend has {session.size} ranks, but torch.distributed has "
                    f"{self._script.launch.count}; use backend='torch', or set RANK and WORLD_SIZE"
                )
            self._steps = session.stats()["steps"]
            self.batch_size = self._script.batch_size * max(launched, session.size)
            # A joining rank has the others' state.
            if "session" in saved and session.generation == 1:
                shared = Snapshot(self._replica.synchronized_tensors(), None)
                self._steps = saved["session_steps"]
                if (
                    _binder.load_state(session, saved["session"])
                    and session.gradient_mode != GradientMode.ONLY
                ):
                    shared.restore()  # one rank's own model lacks the others' latest steps
        self._update_progress()

    def begin_step(self, loss: float) -> None:
        is_valid = self._check_gradients() and not math.isinf(loss)
        missing = [p for p in self._replica.parameters.values() if p.grad is None or not is_valid]
        # These checks are slow enough to show in short steps.
        if not is_valid or self._steps % 16 == 0:
            self._replica.check_parameters()
            self._replica.repair_statistics()
        if self.reads_gradients:
            self._binder.bind(Role.GRADIENTS, self._replica.gradients(self._binder.in_place))
        with self._model_bound():
            self._is_updating = self.session.begin_step(self._replica.lr, loss, valid=is_valid)
        self._binder.release_gradients()
        if not self._is_updating:
            self._replica.drop_gradients()
        elif StepFlag.NEW_GRADIENTS not in self.session.step_flags:
            self._replica.drop_gradients(missing)
        else:
            self._replica.drop_unused_gradients(
                find_unused(list(self._replica.gradients().values()))
            )

    def end_step(self) -> None:
        self._replica.refresh()
        if self._is_updating:
            for index, name in enumerate(self._state_names):
                self._binder.bind(Role.OPTIMIZER_STATE, self._replica.optimizer_state(name), index)
            with self._model_bound():
                self.session.end_step()
        if self.session.step_flags & (StepFlag.RESTORED | StepFlag.OPTIMIZER_RESET):
            self._replica.reset_optimizers()
        self._steps += 1
        self._update_progress()

    def load_shared_model(self, only_rank_0: bool) -> int:
        if self.session.active:
            with self._model_bound():
                self.session.average_model()
        elif not self.is_finished:
            warn(
                "the other sites are gone, so this site's own weights take the place of the "
                "shared model"
            )
        return self.progress.samples

    def load_own_model(self, timeout_s: float) -> None:
        if self.session.active:
            with self._model_bound():
                self.session.restore_model()
        elif self.is_finished:
            self.load_final_model()

    def fetch_order(self, own: Order) -> Order | None:
        """Send rank 0's order as the model of another session. Ranks that may fail keep theirs."""
        options = self._script.options
        is_elastic = "min_ranks" in options.backend or int(os.environ.get("TACIT_MIN_RANKS") or 0)
        if self.session.size > 1 and not is_elastic:
            arrays = {
                name: torch.tensor(list(state), dtype=torch.float32, device="cpu")
                for name, state in own.states.items()
            }
            session = Session("local", backend=options.backend or None)
            with contextlib.closing(session):
                session.bind(Role.PARAMETERS, arrays)
                session.start()
                states = {name: bytes(array.int().tolist()) for name, array in arrays.items()}
                session.end()
            own = own._replace(states=states)
        return own if self.session.rank > 0 else None

    def state_dict(self) -> dict[str, Any]:
        if not self.session.active:
            return {}
        return {
            "session": _binder.save_state(self.session),
            "session_steps": self._steps,
            "first_samples": self._first_samples,
            "buffers": self._buffers,
        }

    def finish(self) -> None:
        self._replica.repair_statistics()
        with self._model_bound():
            self.session.end()
        self.is_finished, self._final = True, Snapshot(self._replica.synchronized_tensors(), None)

    def load_final_model(self) -> None:
        self._final.restore()
        self._replica.update_parameters()

    def close(self, has_ended: bool) -> None:
        self._final = Snapshot([], None)
        if self.session.active:
            self.session.close()
        self.session._callbacks.clear()  # they hold tensors and a process group

    def _check_gradients(self) -> bool:
        """Return whether the gradients are usable.

        An outlier is discarded only if it would be sent.
        """
        norm = self._replica.gradient_norm()
        if norm is None:  # after an overflow
            return False
        is_spike = (
            self.reads_gradients
            and self._norms >= _SPIKE_WARM_UP
            and norm > _SPIKE_RATIO * self._largest_norm
        )
        if math.isfinite(norm) and not (is_spike and self._script.options.guard):
            self._largest_norm = max(self._largest_norm, norm)
            self._norms = self._norms + (norm > 0)
            self.session.fingerprint_batch(norm or math.nan)
            self._skipped_in_a_row = 0
            return True
        # Raise the limit, so that a lasting change is soon accepted.
        self._largest_norm *= 10 if math.isfinite(norm) else 1
        self._skipped, self._skipped_in_a_row = self._skipped + 1, self._skipped_in_a_row + 1
        if self._skipped_in_a_row == _MAX_SKIPPED_IN_A_ROW:
            raise Error(
                f"the last {_MAX_SKIPPED_IN_A_ROW} gradients were not finite; check the data and "
                "the learning rate"
            )
        if math.log10(self._skipped).is_integer():
            warn(
                f"rank {self.session.rank} had a non-finite or outlier gradient, which was "
                f"discarded ({self._skipped} so far). If this recurs, check its data and the "
                "learning rate"
            )
        return False

    def _read_moments(self, index: int, address: int) -> None:
        moments = self._replica.row_moments([list(self._replica.parameters)[index]])
        ctypes.memmove(address, moments.data_ptr(), moments.nbytes)

    def _update_progress(self) -> None:
        names = tuple(f"rank{rank}" for rank in range(self.session.size))
        self.progress = Progress(
            self._first_samples + self._steps * self.batch_size,
            "",
            names,
            Share(rank=self.session.rank, ranks=len(names)),
        )

    @contextlib.contextmanager
    def _model_bound(self) -> Iterator[None]:
        """Surround a call of the session.

        Bind tensors that the script has moved, and afterwards apply the master weights.
        """
        for role, tensors in {
            Role.PARAMETERS: self._replica.weights(),
            **self._replica.statistics(),
        }.items():
            self._binder.bind(role, tensors)
        with torch.no_grad():
            yield
        self._replica.update_parameters()
