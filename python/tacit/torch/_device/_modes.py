"""Keeps tacit's tensor operations independent of the modes that the script has selected."""

import contextlib
from collections.abc import Iterator

import torch


@contextlib.contextmanager
def computing(device: torch.device) -> Iterator[None]:
    """Turn off autograd, inference mode and autocast for a block."""
    with torch.inference_mode(False), torch.no_grad(), torch.autocast(device.type, enabled=False):
        yield
