"""Explains failures that are due to the machines' separate file systems."""

import collections
import contextlib
import os
import re
import sys
import tempfile
import time
from collections.abc import Callable
from typing import Any

from .._job._channel import wait_for_bytes
from .._job._collectives import MismatchError, is_main_thread
from .._job._network import JobNetwork

_ANSWER_S = 3  # the time for the other machines to notice the failure
_MAX_PATHS = 32  # in an error message
_MAX_LISTINGS = 256
_REMEDIES = (
    "The machines do not share a file system, and --share copies files only before a start. Let "
    "each machine write its own copy, send the contents through torch.distributed, or turn that "
    "feature of the script off. The guide 'Machines in different places' has the common cases"
)


class _ObservedListing:
    """Replaces `os.listdir` or `os.scandir`.

    Like those built-in functions, and unlike a Python function, an instance does not become a
    method when a class stores it. An audit hook would slow down every call of `id`.
    """

    __module__ = "os"  # where pickle finds it

    def __init__(self, function: Callable[..., Any], on_listing: Callable[[str], None]) -> None:
        self.__name__ = function.__name__
        self._function = function
        self._on_listing = on_listing
        os.supports_fd.add(self)

    def __call__(self, path: Any = ".") -> Any:
        result = self._function(path)
        if isinstance(path, str | os.PathLike) and is_main_thread():
            with contextlib.suppress(OSError):
                self._on_listing(os.path.normpath(os.fsdecode(path)))
        return result

    def __reduce__(self) -> str:
        return self.__name__


class DiskComparison:
    """Compares files with the other machines after a failure.

    Only the first rank of a machine has an instance. It connects in advance, because a job that has
    failed opens no connections.
    """

    def __init__(self, network: JobNetwork) -> None:
        self._network = network
        self._channels = {
            machine: network.connect(ranks[0], "disks")
            for machine, ranks in enumerate(network.machines)
            if machine != network.machine
        }
        # The directory and the number of its entries, by the directory and the number of the call.
        self._listings: dict[str, tuple[str, int]] = {}
        self._calls = collections.Counter[str]()
        self._ignored = sys.prefix, sys.base_prefix, "/proc", "/sys", "/dev"
        self._list_directory = os.listdir
        for function in (os.listdir, os.scandir):
            setattr(os, function.__name__, _ObservedListing(function, self._note_listing))

    def explain(self, error: BaseException) -> str:
        """Return how the machines' files have caused the job's failure, or an empty string."""
        exists = {path: os.path.exists(path) for path in _paths_in(self._network.failure)}
        weights = self._weights_beside([path for path in exists if not exists[path]])
        for channel in self._channels.values():
            channel.post([exists, self._listings, weights])
        is_mismatch = isinstance(error, MismatchError)
        if not (exists or is_mismatch):
            return ""
        this_machine = self._network.machine_name(self._network.machine)
        for machine, (exists_there, listings, weights_there) in self._receive().items():
            other_machine = self._network.machine_name(machine)
            unequal = [path for path in exists if exists_there.get(path) == (not exists[path])]
            unequal += sorted(set(weights) ^ set(weights_there))
            if unequal:
                path = unequal[0]
                is_here = exists.get(path, path in weights)
                has, lacks = (
                    (this_machine, other_machine) if is_here else (other_machine, this_machine)
                )
                return f"{path} exists on {has}, but not on {lacks}. {_REMEDIES}"
            for key, (directory, count) in reversed(self._listings.items()):
                _, other_count = listings.get(key, (directory, count))
                if is_mismatch and other_count != count:
                    return (
                        f"the script has listed the directory {directory}, and has found {count} "
                        f"entries on {this_machine}, but {other_count} on {other_machine}. "
                        f"{_REMEDIES}"
                    )
        return ""

    def close(self) -> None:
        for channel in self._channels.values():
            channel.socket.close()

    def _weights_beside(self, missing: list[str]) -> list[str]:
        """Return the weight files in the directories of missing weight files.

        A loader that does not find its file may try another name, and then report only that name.
        """
        paths = []
        for directory in {os.path.dirname(path) for path in missing if _has_weights(path)}:
            with contextlib.suppress(OSError):
                names = self._list_directory(directory or ".")
                paths += [os.path.join(directory, name) for name in names if _has_weights(name)]
        return paths

    def _note_listing(self, directory: str) -> None:
        if directory.startswith(self._ignored) or directory == tempfile.tempdir:
            return
        self._calls[directory] += 1
        names = [name for name in self._list_directory(directory) if not name.startswith(".")]
        self._listings[f"{self._calls[directory]} {directory}"] = directory, len(names)
        if len(self._listings) > _MAX_LISTINGS:
            del self._listings[next(iter(self._listings))]

    def _receive(self) -> dict[int, list[Any]]:
        """Return the answers that arrive in time, by machine."""
        deadline_s = time.monotonic() + _ANSWER_S
        channels = self._channels.values()
        while time.monotonic() < deadline_s and not all(
            channel.is_closed or (channel.has_message and not channel.is_sending)
            for channel in channels
        ):
            wait_for_bytes(channels)
        return {
            machine: channel.take()[0]
            for machine, channel in self._channels.items()
            if channel.has_message
        }


def _has_weights(path: str) -> bool:
    return path.endswith((".safetensors", ".bin", ".pt", ".pth", ".ckpt"))


def _paths_in(message: str) -> list[str]:
    """Return the words and quotations that may be paths. The message may include a traceback."""
    lines = message.strip().splitlines() or [""]
    text = f"{lines[0]} {lines[-1]}"
    quotations = re.findall(r"""['"]([^'"]+)['"]""", text)
    words = [word.rstrip(".") for word in re.findall(r"""[^\s'"(),:;`]+""", text)]
    is_path = re.compile(r"/|\.[A-Za-z]\w*$").search
    return list(dict.fromkeys([*quotations, *filter(is_path, words)]))[:_MAX_PATHS]
