"""Selects the device on which a rank runs the tests' scripts."""

import os

import torch
import torch.distributed as dist

current = torch.device("cpu")


def select(device_type):
    """Make the local rank's device the current one, and return it."""
    global current
    if device_type.endswith("stand-in"):  # the fork server has loaded it
        device_type = "cuda"
    if device_type == current.type:
        return current
    index = int(os.environ.get("LOCAL_RANK", 0))
    if device_type == "strict":
        import strict_device

        index += 1  # so that a thread's default device is wrong on every rank
        strict_device.install(index)
    current = torch.device(device_type, index)
    getattr(torch, device_type).set_device(current)
    return current


def backend(device):
    return dist.Backend.default_device_backend_map[device.type]
