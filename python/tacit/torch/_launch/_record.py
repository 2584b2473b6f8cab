"""Runs a script, and logs the time and the loss of its steps for `tacit trial`."""

import argparse
import json
import os
import pathlib
import time

import torch

from .._intercept._patches import observe_skipped_steps, observe_steps
from .._replica._masters import optimized_parameters
from .._replica._ranks import pause_at_exit
from ._script import Script
from ._torchrun import avoid_libuv


class _Recorder:
    """Follows the first optimizer. Its loss is the sum of those since the last step of any."""

    def __init__(self) -> None:
        self._sizes: dict[int, int] = {}  # by the identity of each optimizer's first parameter
        self._pending: list[torch.Tensor] = []
        self._losses: list[torch.Tensor] = []
        self._times_s: list[float] = []

    def before_backward(self) -> None:
        pass

    def after_backward(self, loss: torch.Tensor | None) -> None:
        if loss is not None:
            self._pending.append(loss.float().sum())

    def before_step(self, optimizer: torch.optim.Optimizer) -> None:
        pass

    def after_step(self, optimizer: torch.optim.Optimizer) -> None:
        parameters = optimized_parameters(optimizer)
        self._sizes[id(parameters[0])] = sum(p.nbytes for p in parameters if p.requires_grad)
        if self._pending and id(parameters[0]) == next(iter(self._sizes)):
            self._losses.append(torch.stack(self._pending).sum())
            self._times_s.append(time.monotonic())
        self._pending = []

    def save(self, path: pathlib.Path) -> None:
        record = {
            "losses": list(map(float, self._losses)),
            "times_s": [time_s - self._times_s[0] for time_s in self._times_s],
            "gradient_bytes": sum(self._sizes.values()),
        }
        partial = path.with_suffix(".partial")
        partial.write_text(json.dumps(record))
        partial.replace(path)


def main() -> None:
    avoid_libuv()
    parser = argparse.ArgumentParser(allow_abbrev=False)
    parser.add_argument("--directory", type=pathlib.Path)
    Script.add_arguments(parser)
    arguments = parser.parse_args()
    pause_at_exit()
    recorder = _Recorder()
    observe_steps(recorder)
    observe_skipped_steps(recorder)
    Script.parse(arguments).run()
    recorder.save(arguments.directory / f"rank{os.environ['RANK']}.json")


if __name__ == "__main__":
    main()
