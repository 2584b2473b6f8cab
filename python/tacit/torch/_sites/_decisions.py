"""Logs what timing and failures have decided in a site's run, or replays such a log.

Each start of a site has one file for the decisions of this package, and one for each session.
"""

import itertools
import json
import os
import pathlib
import signal
from collections.abc import Callable
from typing import Any, NoReturn

from ..._errors import ConfigError, inform
from ._options import Options


class DecisionLog:
    """Does nothing. Its subclasses write and replay a log."""

    def reproduce(self, topic: str, decide: Callable[[], Any]) -> Any:
        """Return the result of `decide`, which must be a JSON value, or the logged one."""
        return decide()

    def backend(self, arguments: dict[str, Any]) -> str:
        """Return the spec of the next session's backend, given the arguments of `site`."""
        return _spec("site", arguments)


class _Writer(DecisionLog):
    def __init__(self, directory: pathlib.Path, name: str) -> None:
        self._stem = directory / _claim_start(directory, name)
        self._sessions = itertools.count()

    def reproduce(self, topic: str, decide: Callable[[], Any]) -> Any:
        value = decide()
        with open(f"{self._stem}.jsonl", "a") as file:
            file.write(json.dumps([topic, value]) + "\n")
        return value

    def backend(self, arguments: dict[str, Any]) -> str:
        file = f"{self._stem}.{next(self._sessions):06}.session"
        return _spec("site", arguments | {"decision_log": file})


class _Replayer(DecisionLog):
    def __init__(
        self, directory: pathlib.Path, name: str, close_session: Callable[[], None]
    ) -> None:
        self._close_session = close_session
        if not (directory / f"{name}.0.jsonl").exists():
            raise ConfigError(f"{directory} has no decision log of a site named {name}")
        start = _claim_start(directory / "replay", name)
        self._file = directory / f"{start}.jsonl"
        if not self._file.exists():
            raise ConfigError(
                f"all logged starts of site {name} have been replayed; to replay the job again, "
                f"remove {directory / 'replay'}"
            )
        self._lines = iter(self._file.read_text().split("\n")[:-1])  # the last may be incomplete
        self._sessions = iter(sorted(directory.glob(f"{start}.??????.session")))

    def reproduce(self, topic: str, decide: Callable[[], Any]) -> Any:
        line = next(self._lines, None)
        if line is None:
            self._exit()
        logged_topic, value = json.loads(line)
        if logged_topic != topic:
            raise ConfigError(
                f"the replay has reached {topic!r}, but {self._file} continues with "
                f"{logged_topic!r}; use the same script, settings and checkpoints as the logged run"
            )
        return value

    def backend(self, arguments: dict[str, Any]) -> str:
        file = next(self._sessions, None)
        if file is None:
            self._exit()
        return _spec("replay", {"decision_log": str(file)})

    def _exit(self) -> NoReturn:
        """End the process as a kill would, so that the script saves nothing."""
        self._close_session()
        inform("the logged run of this site has stopped here; restart it if it was restarted then")
        os._exit(128 + signal.SIGKILL)


def open_decision_log(options: Options, close_session: Callable[[], None]) -> DecisionLog:
    if options.replay:
        return _Replayer(pathlib.Path(options.replay).absolute(), options.name, close_session)
    if options.decision_log:
        return _Writer(pathlib.Path(options.decision_log).absolute(), options.name)
    return DecisionLog()


def _claim_start(directory: pathlib.Path, name: str) -> str:
    """Create the file of the site's next start, and return its stem."""
    directory.mkdir(parents=True, exist_ok=True)
    stems = (f"{name}.{start}" for start in itertools.count())
    stem = next(stem for stem in stems if not (directory / f"{stem}.jsonl").exists())
    (directory / f"{stem}.jsonl").touch()
    return stem


def _spec(backend: str, arguments: dict[str, Any]) -> str:
    items = (f"{key}={json.dumps(value, ensure_ascii=False)}" for key, value in arguments.items())
    return f"{backend}({', '.join(items)})"
