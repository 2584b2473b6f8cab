"""Presents DeepSpeed's ZeRO optimizer as one of PyTorch."""

from __future__ import annotations

from typing import Any

import torch

from ..._errors import ConfigError
from ._flat import PIECE


class ZeroOptimizer(torch.optim.Optimizer):
    """Runs the steps of a ZeRO-1 or ZeRO-2 optimizer.

    The steps then have hooks, and continue from the model's parameters.

    DeepSpeed overwrites these in every step with its master weights, which are flattened and
    divided among the ranks.
    """

    def __init__(self, zero: Any) -> None:
        super().__init__([{"params": group} for group in zero.bit16_groups], {})
        self._zero, self._step, self._state_dict = zero, zero.step, zero.state_dict
        zero.step, zero.state_dict = self.step, self.state_dict
        self._follow_optimizer()

    @staticmethod
    def of(optimizer: Any) -> ZeroOptimizer:
        """Return the adapter of one of DeepSpeed's optimizers.

        It outlasts the job, because the script then saves its model.
        """
        if type(optimizer).__name__ != "DeepSpeedZeroOptimizer":
            raise ConfigError(
                f"DeepSpeed's {type(optimizer).__name__} is not supported; use ZeRO stage 2, or "
                "torch.distributed.fsdp.fully_shard to shard the parameters too"
            )
        owner = getattr(optimizer.step, "__self__", None)
        return owner if isinstance(owner, ZeroOptimizer) else ZeroOptimizer(optimizer)

    @property
    def wrapped(self) -> Any:
        """The optimizer that DeepSpeed steps."""
        return self._zero.optimizer

    @property
    def accumulation_steps(self) -> int:
        """The micro-batches that the engine accumulates in each step."""
        return int(self._zero.gradient_accumulation_steps)

    def step(self, closure: Any = None) -> Any:
        self._update_masters()
        self._step(closure)
        self._follow_optimizer()

    def state_dict(self) -> Any:
        self._update_masters()
        return self._state_dict()

    def _follow_optimizer(self) -> None:
        self.state = self._zero.optimizer.state
        for own, group in zip(self.param_groups, self._zero.optimizer.param_groups):
            own.update(group, params=own["params"])

    @torch.no_grad()
    def _update_masters(self) -> None:
        """Copy the parameters, but keep the master weights' extra precision.

        Small updates accumulate in that precision.
        """
        zero = self._zero
        for masters, partitions, group in zip(
            zero.single_partition_of_fp32_groups,
            zero.parallel_partitioned_bit16_groups,
            zero.real_dp_process_group,
        ):
            for master, values in zip(
                masters.split(PIECE), partitions[torch.distributed.get_rank(group)].split(PIECE)
            ):
                remainder = (master - master.to(values.dtype)).nan_to_num_(0, 0, 0)
                limit = (
                    master.copy_(values)
                    .abs()
                    .mul_(torch.finfo(values.dtype).eps)
                    .add_(torch.finfo(values.dtype).tiny)
                )
                # The remainder of a rejected update may be huge.
                master.add_(remainder.clamp_(-limit, limit))
