"""Records how far a script has come, so that a restarted site knows which steps it has missed."""

import json
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from ._job import Progress
from ._passes import Position

_KEY = "tacit_bookmark"


class Bookmark(NamedTuple):
    """A script's own progress at a checkpoint. The saved model may lack its last few steps."""

    job_name: str
    script_samples: int
    step_samples: int  # of each of those steps, or 0 if unknown
    position: Position
    order: Mapping[str, str]  # within an epoch; see RandomStreams.save
    scheduler_ticks: Sequence[int]

    def to_dict(self) -> dict[str, Any]:
        return self._asdict() | {"position": list(self.position)}

    @staticmethod
    def from_dict(state: Mapping[str, Any]) -> "Bookmark":
        return Bookmark(
            state.get("job_name", ""),
            state.get("script_samples", state.get("samples", 0)),
            state.get("step_samples", 0),
            Position(*state.get("position", ())),
            state.get("order", {}),
            state.get("scheduler_ticks", ()),
        )


def with_batch_size(state: Mapping[str, Any], size: int) -> Mapping[str, Any]:
    """Return a saved state that is at the same step if each step has `size` samples."""
    saved_size = state.get("step_samples")
    if not saved_size:
        return state
    keys = state.keys() & {"samples", "script_samples"}
    return {**state, **{key: state[key] // saved_size * size for key in keys}, "step_samples": size}


def save_with_optimizer(optimizer: Any, bookmark: Callable[[], Bookmark]) -> Any:
    """Add the bookmark to an optimizer's `state_dict`, for scripts that do not save the site's.

    Return the hook's handle.
    """

    def add(_: Any, state: dict[str, Any]) -> None:
        state["param_groups"][0][_KEY] = json.dumps(bookmark().to_dict())

    return optimizer.register_state_dict_post_hook(add)


def find_bookmark(state: Mapping[str, Any] | None, optimizer: Any, job: Progress) -> Bookmark:
    """Return the bookmark of the site's state, or else any that the optimizer has from this job."""
    saved = json.loads(optimizer.param_groups[0].pop(_KEY, "{}"))
    loaded = Bookmark.from_dict(with_batch_size(saved, job.batch_size))
    if not state and loaded.job_name == job.job_name and job.samples > 0:
        return loaded
    return Bookmark.from_dict(state or {})
