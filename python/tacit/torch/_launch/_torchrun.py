"""Runs torchrun, even if PyTorch is built without libuv, as Debian 13's is."""

import functools
import importlib
import os
import runpy

from .._job._store import STORE_OPTIONS


def avoid_libuv() -> None:
    """Select the other backend of TCPStore, also where PyTorch ignores USE_LIBUV."""
    if not STORE_OPTIONS:
        return
    os.environ.setdefault("USE_LIBUV", "0")
    for module in ("rendezvous", "elastic.rendezvous.static_tcp_rendezvous"):
        names = vars(importlib.import_module(f"torch.distributed.{module}"))
        names["TCPStore"] = functools.partial(names["TCPStore"], **STORE_OPTIONS)


if __name__ == "__main__":
    avoid_libuv()
    runpy.run_module("torch.distributed.run", run_name="__main__")
