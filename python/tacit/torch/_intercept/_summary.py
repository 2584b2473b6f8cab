"""Reports the speed and the result of a script's training when it ends."""

import time

from ..._errors import inform, warn
from .._job._collectives import Collectives, Usage
from .._sync._part import Part


class Summary:
    """Leaves out the first step, which includes the start of the job."""

    def __init__(self, collectives: Collectives, usage: Usage) -> None:
        self._collectives = collectives
        self._usage = usage
        self._first_step = 0.0, 0.0  # the time and the waits, at its end
        self._last_step = self._first_step

    def after_step(self) -> None:
        self._last_step = time.monotonic(), self._collectives.waited_s
        if self._usage.step == 1:
            self._first_step = self._last_step

    def report(self, parts: list[Part], distance: float) -> None:
        """Print the summary. `distance` is that between the sites' final weights."""
        steps = self._usage.step - 1
        if steps < 0:
            report = warn if parts else inform
            report("no optimizer has taken a step, so the sites have not been synchronized")
        if steps <= 0:
            return
        elapsed_s, waited_s = (end - begin for begin, end in zip(self._first_step, self._last_step))
        plans = "; ".join(filter(None, (part.describe_plan() for part in parts)))
        difference = (
            f". The sites' final weights differ by {distance:.1%} of the distance that training "
            "has covered"
            if distance
            else ""
        )
        inform(
            f"{self._usage.step:,} steps of {elapsed_s / steps:.3g} s, of which site "
            f"{self._collectives.network.site} waited {waited_s / elapsed_s:.0%}. "
            f"The script made {self._usage.calls / steps:.1f} "
            f"collective calls per step{difference}"
            + (f". The last plan: {plans}" if plans else "")
        )
