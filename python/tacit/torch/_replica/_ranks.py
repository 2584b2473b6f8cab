"""Coordinates the ranks of one replica."""

import contextlib
import datetime
import threading
import time
import weakref
from collections.abc import Callable
from typing import Any, TypeVar, cast

import torch
import torch.distributed as dist

from ..._errors import Error
from .._device._group import IDLE_TIMEOUT, close_gloo_connections, destroy

_Result = TypeVar("_Result")
# How long a rank that exits after an error still serves rank 0, which may be saving the model.
_LINGER_S = 3


class Ranks:
    """Ranks of the default process group, or a single process.

    Methods are collective, and never wait for a GPU.

    Args:
        partition: Divides the default group, whose ranks must all call the constructor. Default:
            one part.
        timeout: The timeout of the methods.

    Attributes:
        members: The global ranks of this rank's part.
        device_group: Their process group with the script's backend, unless there is a timeout. None
            means the default group.
    """

    def __init__(
        self, partition: list[list[int]] | None = None, timeout: datetime.timedelta | None = None
    ) -> None:
        is_distributed = dist.is_available() and dist.is_initialized()
        rank, size = (dist.get_rank(), dist.get_world_size()) if is_distributed else (0, 1)
        self.partition = partition or [list(range(size))]
        self.members = next(members for members in self.partition if rank in members)
        self.rank, self.size = self.members.index(rank), len(self.members)
        has_peers = size > len(self.partition)
        self.group: Any = (
            dist.new_subgroups_by_enumeration(self.partition, timeout, "gloo")[0]
            if has_peers
            else None
        )
        self.device_group: Any = (
            dist.new_subgroups_by_enumeration(partition)[0]
            if self.size < size and not timeout
            else None
        )

    def remove(self) -> None:
        destroy(self.group)
        destroy(self.device_group)

    def broadcast(self, value: Any) -> Any:
        """Return rank 0's value."""
        values = [value]
        if self.size > 1:
            dist.broadcast_object_list(
                values, self.members[0], self.group, device=torch.device("cpu")
            )
        return value if self.rank == 0 else values[0]

    def on_rank_0(self, function: Callable[[], _Result]) -> _Result:
        """Return the result of rank 0's call on all ranks, or raise its error."""
        result = error = None
        try:
            result = function() if self.rank == 0 else None
        except Error as caught:
            error = caught
        result, error = self.broadcast((result, error))
        if error is not None:
            raise error
        return cast(_Result, result)

    def gather(self, value: Any) -> list[Any]:
        """Return the values of all ranks."""
        values = [value] * self.size
        if self.size > 1:
            dist.all_gather_object(values, value, self.group)
        return values

    def agree(self, value: object) -> bool:
        """Return whether all ranks have passed the same value."""
        return self.gather(value).count(value) == self.size

    def sum(self, values: torch.Tensor) -> torch.Tensor:
        """Replace a tensor in host memory with its sum over the ranks, and return it."""
        if self.size > 1:
            dist.all_reduce(values, group=self.group)
        return values

    def barrier(self, timeout_s: float = 0) -> None:
        """Wait for the other ranks. A timeout of 0 selects that of the group."""
        if self.size > 1:
            self.group.barrier().wait(datetime.timedelta(seconds=timeout_s))

    def move(self, tensor: torch.Tensor, source: int, target: int) -> None:
        """Copy a tensor in host memory from one rank to another. Only these two take part."""
        if source != target and tensor.numel() > 0:
            if self.rank == source:
                dist.send(tensor, self.members[target], self.group)
            elif self.rank == target:
                dist.recv(tensor, self.members[source], self.group)


class Followers:
    """Lets rank 0 call the methods of an object on all ranks, whatever their scripts are doing.

    Each of the other ranks runs the calls on a thread. They receive a `Ranks` of their own as their
    first argument.
    """

    def __init__(self, target: object, ranks: Ranks) -> None:
        self._ranks, self._target = Ranks(ranks.partition, IDLE_TIMEOUT), weakref.proxy(target)
        self._called_s = 0.0
        self._thread = threading.Thread(target=self._serve, name="tacit follower", daemon=True)
        self.stop = weakref.finalize(target, self._stop)  # also runs at exit
        if self._ranks.rank > 0:
            self._thread.start()

    def call(self, name: str, *arguments: object, **local: object) -> None:
        """Call a method on all ranks.

        Only rank 0 receives the `local` arguments. Not thread-safe.
        """
        if self._ranks.size > 1 and not self.stop.alive:
            raise RuntimeError("the other ranks have stopped serving this one")
        self._ranks.broadcast((name, arguments))
        getattr(self._target, name)(self._ranks, *arguments, **local)
        self._ranks.barrier()

    def _serve(self) -> None:
        try:
            while call := self._next_call():
                self._called_s = time.monotonic()
                getattr(self._target, call[0])(self._ranks, *call[1])
                self._ranks.barrier()
        except BaseException:
            close_gloo_connections(self._ranks.group)  # rank 0 would wait for this one
            raise

    def _next_call(self) -> Any:
        # Rank 0 has stopped, or the group has been destroyed.
        with contextlib.suppress(RuntimeError, ValueError):
            return self._ranks.broadcast(None)

    def _stop(self) -> None:
        """End the threads.

        PyTorch aborts the process if one of them returns from a wait during interpreter shutdown.
        """
        self._called_s = time.monotonic()
        while self._thread.is_alive() and time.monotonic() < self._called_s + _LINGER_S:
            time.sleep(0.01)
        if self._ranks.size > 1:
            close_gloo_connections(self._ranks.group)
        if self._thread.is_alive() and self._thread is not threading.current_thread():
            self._thread.join(_LINGER_S)
        self._ranks.remove()
