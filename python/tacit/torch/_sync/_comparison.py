"""Compares the sites' learning rates and weights, without waiting for the link."""

import collections
import math
import time
from collections.abc import Sequence
from typing import TypeAlias

import torch

from ..._errors import ConfigError, Error, TimeoutError, warn
from .._job._channel import Channel, wait
from .._job._collectives import Collectives
from .._job._payloads import pack, unpack
from .._replica import _shards
from .._replica._replica import Replica

_Ranges: TypeAlias = list[list[float]]  # each parameter group's lowest and highest recent rate
_INTERVAL = 13  # steps; a prime, so that reports fall on all phases of a period
_MAX_LAG = 7  # steps of a schedule; some scripts skip the scheduler after an overflow
_LR_TOLERANCE = 1.01  # for a longer lag in a long run
_SAMPLES = 128
_SETTLING_STEPS = 100  # until the model has moved further than a few steps' noise
_FAR = 0.5  # of the distance that training has covered
_UNEXPLAINED = 0.1  # of that too


class Comparison:
    """Exchanges reports with the other sites. Only the first rank of each site has one."""

    def __init__(self, collectives: Collectives, replica: Replica) -> None:
        network = collectives.network
        self._collectives = collectives
        self._replica = replica
        self._channels = {
            ranks[0]: Channel(network.connect(ranks[0], "reports"))
            for ranks in network.sites
            if ranks[0] != network.rank
        }
        self._initial = self._sample()
        self._buffers = replica.buffer_checksum()
        self._lrs: collections.deque[list[float]] = collections.deque(maxlen=1 + _MAX_LAG)
        self._sent: tuple[_Ranges, torch.Tensor] | None = None
        self._distance = 0.0
        self._limit = _FAR

    def after_step(self, step: int) -> None:
        """Now and then, read the previous reports and send the next."""
        self._lrs.append(learning_rates(self._replica.optimizer))
        if step % _INTERVAL:
            return
        if step == _INTERVAL and self._replica.buffer_checksum() != self._buffers:
            warn(
                "the model's buffers change in training, and each site keeps its own. If they hold "
                "learned values, such as a codebook, broadcast them every few hundred steps"
            )
        self._compare(step - _INTERVAL)
        lrs = [[min(group), max(group)] for group in zip(*self._lrs)]
        samples = self._sample()
        self._sent = lrs, samples
        for channel in self._channels.values():
            channel.post(lrs, pack([samples]))

    def finish(self, distance: float, steps: int, has_rounds_at_once: bool) -> None:
        """Warn if the final weights are far apart. A short run may have had no round at all."""
        if steps >= _SETTLING_STEPS or not has_rounds_at_once:
            self._distance = distance
            self.warn_if_far("the job ends with weights that are")

    def warn_if_far(
        self, subject: str = "the script reads this site's weights, which were recently"
    ) -> None:
        if self._distance > self._limit:
            self._limit = 2 * self._distance
            warn(
                f"{subject} far from the mean of all sites: by {self._distance:.0%} of the "
                "distance that training has covered. For a better checkpoint, decay the learning "
                "rate, shuffle the data across the sites, or use a method with more frequent rounds"
            )

    def close(self) -> None:
        for channel in self._channels.values():
            channel.socket.close()

    def _compare(self, step: int) -> None:
        """Read the reports of a step. Raise Error if the learning rates differ."""
        if self._sent is None:
            return
        lrs, own = self._sent
        samples = [own]
        for peer in self._channels:
            other_lrs, payload = self._receive(peer)
            if not _overlap(lrs, other_lrs):
                raise Error(
                    f"up to step {step}, this site had learning rates in the ranges {lrs}, but "
                    f"{self._collectives.network.name(peer)} had {other_lrs}. Pass the same "
                    "arguments on all machines. Weights differ slightly between sites, so "
                    "all-reduce or broadcast any value that the schedule depends on"
                )
            samples.append(torch.empty_like(own))
            unpack(payload, samples[-1:])
        if step >= _SETTLING_STEPS:
            mean = torch.stack(samples).mean(0)
            self._distance = float((own - mean).norm() / (mean - self._initial).norm())

    def _receive(self, peer: int) -> tuple[_Ranges, bytearray]:
        channel = self._channels[peer]
        network = self._collectives.network
        deadline_s = time.monotonic() + self._collectives.timeout_s
        while not channel.has_message:
            if channel.is_closed:
                network.raise_lost(peer)
            if time.monotonic() > deadline_s:
                raise TimeoutError(
                    f"{network.name(peer)} has not continued to train within "
                    f"{self._collectives.timeout_s:g} s, the timeout of DDP's process group"
                )
            self._collectives.check()
            wait(self._channels.values())
        return channel.take()

    def _sample(self) -> torch.Tensor:
        """Return evenly spaced weights, in host memory."""
        tensors = [_shards.local(one).detach() for one in self._replica.parameters.values()]
        stride = sum(one.numel() for one in tensors) // _SAMPLES | 1
        samples = []
        first = 0
        for tensor in tensors:
            if first < tensor.numel():
                samples.append(tensor.reshape(-1)[first::stride].to(tensors[0].device, copy=True))
            first = (first - tensor.numel()) % stride
        return torch.cat([one.float() for one in samples]).cpu()


def compare_final_weights(collectives: Collectives, samples: Sequence[torch.Tensor]) -> float:
    """Compare samples of the weights: before the first step, after the last, and now. Collective.

    Return the largest distance of a site from the mean, relative to the distance covered.
    Raise ConfigError if all sites have continued to train apart, in steps that tacit has not seen.
    """
    network = collectives.network
    own = [one.float() for one in samples] if network.rank == network.sites[network.site][0] else []
    payload = bytearray(collectives.run("the comparison of the final weights", pack(own)))
    by_site = torch.frombuffer(payload, dtype=torch.float32).view(len(network.sites), 3, -1)
    initial, trained, final = by_site.double().unbind(1)
    is_rounded = (final - trained).abs() <= torch.finfo(torch.bfloat16).eps * trained.abs()
    final = torch.where(is_rounded, trained, final)  # the script may have converted the model
    before, now = (float((one - one.mean(0)).norm(dim=1).max()) for one in (trained, final))
    covered = float((final - initial).mean(0).norm())
    if (final != trained).any(1).all() and now > max(2 * before, _UNEXPLAINED * covered):
        raise ConfigError(
            "the sites' weights have moved apart since the last optimizer step that tacit has "
            "seen, so each site has trained alone. Take all steps with backward() and "
            "Optimizer.step(), outside of CUDA graphs"
        )
    return now / covered if covered else 0


def learning_rates(optimizer: torch.optim.Optimizer) -> list[float]:
    return [float(group.get("lr") or 0) for group in optimizer.param_groups]


def are_close(lrs: list[float], others: list[float]) -> bool:
    return len(lrs) == len(others) and all(
        math.isclose(lr, other, rel_tol=1e-5, abs_tol=1e-12) for lr, other in zip(lrs, others)
    )


def _overlap(ranges: _Ranges, others: _Ranges) -> bool:
    def meet(one: list[float], other: list[float]) -> bool:
        (_, high), (low, _) = sorted([one, other])
        return low <= _LR_TOLERANCE * high

    return len(ranges) == len(others) and all(map(meet, ranges, others))
