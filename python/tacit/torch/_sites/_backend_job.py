"""A job whose sites are the processes of one launch, connected by one of the library's backends."""

import contextlib
import json
import os
from collections.abc import Mapping
from typing import Any

import torch

from ..._errors import ConfigError
from ..._ffi._native import GradientMode, Role
from ..._session import Session
from .._device import _binder, _group
from ._batches import Turn
from ._job import MAX_AGREED_BYTES, Job, Progress, Script
from ._model import BoundModel
from ._options import has_own_timeout
from ._random import Order
from ._snapshot import Snapshot


class BackendJob(Job):
    """Has one session for the whole run, whose state it can save and load."""

    def __init__(self, script: Script, model: BoundModel, world_size: int) -> None:
        self._world_size = world_size  # of torch.distributed
        options = script.options
        saved = script.state
        self._script = script
        self._session = script.make_session(
            backend=None if options.backend in ("", "torch") else options.backend,
            timeout_s=None if has_own_timeout(options.backend) else options.timeout_s,
            output_dir=options.output_dir,
            log_every=options.log_every,
            resumed_step=saved.get("session_steps"),
            state_count=len(model.state_names),
        )
        self._first_samples = saved.get("first_samples", saved["samples"])  # before the session
        self._buffers = saved.get(
            "buffers", "unknown" if saved["samples"] else script.replica.buffer_checksum()
        )
        self.session._require(
            {
                "the checksum of the frozen parameters": script.replica.frozen_checksum(),
                "the checksum of the buffers": self._buffers,
                "the progress of the checkpoint": self._first_samples,
            }
        )
        if options.backend == "torch" and world_size > 1:
            _group.connect(self.session)
        model.attach(self.session)
        self._steps = 0
        self._batch_size = script.batch_size
        self._is_finished = False

    @property
    def session(self) -> Session:
        return self._session

    def join(self) -> None:
        session = self.session
        saved = self._script.state
        launched = max(session.size, self._world_size)
        session.start()
        if session.generation == 1 and self._world_size not in (1, session.size):
            raise ConfigError(
                f"the backend has {session.size} ranks, but torch.distributed has "
                f"{self._world_size}; use backend='torch', or set RANK and WORLD_SIZE"
            )
        self._steps = session.stats()["steps"]
        self._batch_size = self._script.batch_size * max(launched, session.size)
        # A joining rank has the others' state.
        if "session" in saved and session.generation == 1:
            shared = Snapshot(self._script.replica.synchronized_tensors(), None)
            self._steps = saved["session_steps"]
            if (
                _binder.load_state(session, saved["session"])
                and session.gradient_mode != GradientMode.ONLY
            ):
                shared.restore()  # one rank's own model lacks the others' latest steps

    def progress(self) -> Progress:
        names = tuple(f"rank{rank}" for rank in range(self.session.size))
        return Progress(
            samples=self._first_samples + self._steps * self._batch_size,
            batch_size=self._batch_size,
            sites=names,
            turn=Turn(self.session.rank, len(names)),
            is_finished=self._is_finished,
        )

    def end_step(self) -> None:
        self._steps += 1

    def fetch_order(self, own: Order) -> Order | None:
        states = self._broadcast(own.states)
        return own._replace(states=states) if self.session.rank > 0 else None

    def agree(self, name: str, value: Any) -> Any:
        if self._is_finished or self.session.size == 1:
            return value
        own = json.dumps(value).encode().ljust(MAX_AGREED_BYTES)
        return json.loads(self._broadcast({"value": own})["value"])

    def state_dict(self) -> dict[str, Any]:
        if not self.session.active:
            return {}
        return {
            "session": _binder.save_state(self.session),
            "session_steps": self._steps,
            "first_samples": self._first_samples,
            "buffers": self._buffers,
        }

    def finish(self, ends_job: bool) -> None:
        self.session.end()
        self._is_finished = True

    def close(self) -> None:
        if self.session.active:
            self.session.close()
        self.session._callbacks.clear()  # they hold tensors and a process group

    def _broadcast(self, values: Mapping[str, bytes]) -> Mapping[str, bytes]:
        """Send rank 0's values as the model of another session. Ranks that may fail keep theirs.

        The lengths must be equal on all ranks.
        """
        options = self._script.options
        is_elastic = "min_ranks" in options.backend or int(os.environ.get("TACIT_MIN_RANKS") or 0)
        if self.session.size == 1 or is_elastic:
            return values
        arrays = {
            name: torch.tensor(list(value), dtype=torch.float32, device="cpu")
            for name, value in values.items()
        }
        timeout_s = None if has_own_timeout(options.backend) else options.timeout_s
        backend = options.backend or None
        if backend is None and {"RANK", "WORLD_SIZE"} <= os.environ.keys():
            backend = "tcp"  # under other launchers, the default may be MPI
        if backend == "tcp":  # one rank may arrive late, as after an evaluation
            backend = f"tcp(start_timeout_s={options.timeout_s})"
        session = Session("local", backend=backend, timeout_s=timeout_s)
        with contextlib.closing(session):
            session.bind(Role.PARAMETERS, arrays)
            session.start()
            values = {name: bytes(array.int().tolist()) for name, array in arrays.items()}
            session.end()
        return values
