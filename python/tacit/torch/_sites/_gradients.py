"""Inspects a step's gradients before and after the method has averaged them."""

import math

import torch

from ..._errors import Error, warn
from ..._session import Session
from .._replica import _shards
from .._replica._replica import find_unused
from ._job import Script

_SPIKE_RATIO = 1000  # over the largest earlier norm
_SPIKE_WARM_UP = 5  # steps
_MAX_SKIPPED_IN_A_ROW = 100
_STEPS_PER_MODEL_CHECK = 16  # it is slow enough to show in short steps


class GradientCheck:
    """All ranks of the site call each method together."""

    def __init__(self, script: Script, are_sent: bool) -> None:
        self._replica = script.replica
        self._ranks = script.ranks
        self._rejects_spikes = are_sent and script.options.guard
        self._steps = 0
        self._norms = 0
        self._largest_norm = 0.0
        self._skipped = 0
        self._skipped_in_a_row = 0

    def are_usable(self, backend_session: Session | None) -> bool:
        """Return False after an overflow. With a backend, also reject bad values."""
        if backend_session is None:  # the gradients may be sharded, so the session checks them
            return any(p.grad is not None for p in self._replica.parameters.values())
        are_usable = self._check_norm(backend_session)
        if not are_usable or self._steps % _STEPS_PER_MODEL_CHECK == 0:
            self._replica.check_parameters()
            self._replica.repair_statistics()
        self._steps += 1
        return are_usable

    def drop_unused(self) -> None:
        """Remove the averaged gradients of the parameters that no site has used."""
        unused = find_unused([_shards.local(one) for one in self._replica.gradients().values()])
        if self._replica.is_sharded:
            votes = self._ranks.sum(torch.tensor(unused, dtype=torch.int32, device="cpu"))
            unused = (votes == self._ranks.size).tolist()
        self._replica.drop_unused_gradients(unused)

    def _check_norm(self, session: Session) -> bool:
        norm = self._replica.gradient_norm()
        if norm is None:
            return False
        is_spike = self._norms >= _SPIKE_WARM_UP and norm > _SPIKE_RATIO * self._largest_norm
        if math.isfinite(norm) and not (is_spike and self._rejects_spikes):
            self._largest_norm = max(self._largest_norm, norm)
            self._norms += norm > 0
            self._skipped_in_a_row = 0
            session.fingerprint_batch(norm or math.nan)
            return True
        if math.isfinite(norm):
            self._largest_norm *= 10  # so that a lasting change is soon accepted
        self._skipped += 1
        self._skipped_in_a_row += 1
        if self._skipped_in_a_row == _MAX_SKIPPED_IN_A_ROW:
            raise Error(
                f"the last {_MAX_SKIPPED_IN_A_ROW} gradients were not finite; check the data and "
                "the learning rate"
            )
        if math.log10(self._skipped).is_integer():
            warn(
                f"rank {session.rank} had a non-finite or outlier gradient, which was "
                f"discarded ({self._skipped} so far). If this recurs, check its data and the "
                "learning rate"
            )
        return False
