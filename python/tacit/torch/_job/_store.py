"""The TCPStore through which a script's process groups meet."""

from typing import Any, cast

import torch.distributed as dist

LOOPBACK = "127.0.0.1"


def serve_store(port: int, listener: int) -> Any:
    """Return a new TCPStore that takes over the socket from `tacit_job_store`."""
    return cast(Any, dist).TCPStore(
        LOOPBACK,
        port,
        is_master=True,
        wait_for_workers=False,
        multi_tenant=True,  # PyTorch then reuses it for the same port
        master_listen_fd=listener,
    )
