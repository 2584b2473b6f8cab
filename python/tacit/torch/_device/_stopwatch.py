"""Times work on a device without waiting for it."""

import collections
import time

import torch


class Stopwatch:
    """Measures a recurring interval.

    A GPU runs behind its host, so there the intervals are marked with events.
    """

    def __init__(self, device: torch.device) -> None:
        self._device, self._latest_s = device, 0.0
        self._pending: collections.deque[tuple[torch.cuda.Event, torch.cuda.Event]] = (
            collections.deque()
        )
        self.start()

    def start(self) -> None:
        self._began_s, self._began = time.monotonic(), self._record()

    def stop(self) -> float:
        """Return the seconds of the last interval that the device has completed.

        If there is none, return those of this interval on the host.
        """
        if self._began is not None and (ended := self._record()) is not None:
            self._pending.append((self._began, ended))
        while self._pending and all(event.query() for event in self._pending[0]):
            began, ended = self._pending.popleft()
            self._latest_s = began.elapsed_time(ended) / 1e3
        return self._latest_s or time.monotonic() - self._began_s

    def _record(self) -> torch.cuda.Event | None:
        if self._device.type != "cuda":
            return None
        event = torch.cuda.Event(enable_timing=True)
        event.record(torch.cuda.current_stream(self._device))
        return event
