"""A distributed sampler that supports resuming and elastic membership."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sized
from typing import ClassVar

import torch
import torch.distributed as dist

from .._session import Session, changed_membership


def _rank_and_size() -> tuple[int, int]:
    """Return them from the session after a membership change, else from the default process group, else from the launcher."""
    if membership := changed_membership():
        return membership[1:]
    if dist.is_available() and dist.is_initialized():
        return dist.get_rank(), dist.get_world_size()
    session = Session()
    return session.rank, session.size


class Sampler(torch.utils.data.Sampler[int]):
    """Shards a dataset over the ranks, like DistributedSampler, and reshards the rest of the epoch when ranks join or leave.

    ```python
    loader = DataLoader(dataset, batch_size=32, sampler=tacit.torch.Sampler(dataset))
    ```

    All ranks get the same number of samples, so up to `num_replicas - 1` are dropped per epoch. Each pass is a new epoch.

    Args:
        dataset: The dataset. Only its length is used.
        shuffle: Whether to use a different random order in each epoch.
        seed: Random seed, which must be the same on all ranks.
        rank: This process's rank. Default: from the job.
        num_replicas: The number of ranks. Default: from the job. Setting this or `rank` turns off resharding.
    """

    _in_use: ClassVar[bool] = False

    def __init__(self, dataset: Sized, *, shuffle: bool = True, seed: int = 0, rank: int | None = None,
                 num_replicas: int | None = None) -> None:
        default_rank, size = _rank_and_size() if rank is None or num_replicas is None else (rank, num_replicas)
        self.rank = default_rank if rank is None else rank
        self.num_replicas = size if num_replicas is None else num_replicas
        self._elastic = rank is None and num_replicas is None
        Sampler._in_use = True
        self._dataset, self._shuffle, self._seed = dataset, shuffle, seed
        self._epoch, self._started = 0, False
        self._offset = 0  # samples that all ranks together consumed before the epoch was resumed or resharded
        self._yielded_before = self._yielded = 0  # by this rank in this epoch, before and since it was last resharded

    def __len__(self) -> int:
        """Return this rank's number of samples in the next pass."""
        return (len(self._dataset) - (0 if self._started else self._offset)) // self.num_replicas

    def __iter__(self) -> Iterator[int]:
        """Yield this rank's indices for the next epoch."""
        if self._started:
            self._epoch, self._offset = self._epoch + 1, 0
        self._started, self._yielded, self._yielded_before = True, 0, 0
        generator = torch.Generator().manual_seed(1_000_003 * self._seed + self._epoch)
        size = len(self._dataset)
        order = torch.randperm(size, generator=generator, device="cpu") if self._shuffle else torch.arange(size, device="cpu")
        while True:
            membership = changed_membership() if self._elastic else None
            if membership:
                self._offset += self._yielded * self.num_replicas
                self._yielded_before, self._yielded = self._yielded_before + self._yielded, 0
                _, self.rank, self.num_replicas = membership
            count = (len(order) - self._offset) // self.num_replicas
            for index in order[self._offset + self.rank::self.num_replicas][:count].tolist():
                if self._elastic and changed_membership() != membership:
                    break
                self._yielded += 1
                yield index
            else:
                return

    def set_epoch(self, epoch: int) -> None:
        """Select the epoch of the next pass.

        Args:
            epoch: The epoch, counted from 0.
        """
        if epoch != self._epoch:
            self._offset = 0
        self._epoch, self._started = epoch, False

    def state_dict(self, consumed: int | None = None) -> dict[str, int]:
        """Return the position in the data, which is the same on all ranks after the same step.

        Args:
            consumed: The samples that this rank has trained on in this epoch. Pass it if the loader's workers prefetch.
        """
        count = self._yielded if consumed is None else consumed - self._yielded_before
        return {"epoch": self._epoch, "samples": self._offset + count * self.num_replicas if self._started else self._offset}

    def load_state_dict(self, state_dict: Mapping[str, int]) -> None:
        """Make the next pass continue from a saved position.

        Args:
            state_dict: The result of `state_dict`, with any number of ranks.
        """
        self._epoch, self._offset, self._started = state_dict["epoch"], state_dict["samples"], False
        if not len(self):  # that epoch was complete
            self._epoch, self._offset = self._epoch + 1, 0
