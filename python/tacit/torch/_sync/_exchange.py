"""Decides when a script's parameters are the shared model, and when they are its site's own."""

import threading

import torch

from ..._errors import warn
from .._job._collectives import Collectives
from .._job._copies import copy_weights
from .._replica import _shards
from .._replica._replica import Replica
from ._local import Holding
from ._model import SiteModel
from ._sampler import Sampler

_MANY = 1 / 8  # of the sampled weights
_NEARLY_ALL = 7 / 8


class Exchange:
    """Follows the passes of a script. The constructor and `before_step` are collective.

    The weights stay the site's own from the backward pass until the step, unless there is a sign
    that the script may do something else first. After a backward pass in the closure of
    `optimizer.step`, they always do, because no hook runs between the closure and the update.

    Attributes:
        is_eager: Whether each step ends with the shared model.
    """

    def __init__(
        self, replica: Replica, model: SiteModel, collectives: Collectives, sampler: Sampler
    ) -> None:
        network = collectives.network
        assert model.state is not None
        self.is_eager = not any(collectives.gather("the first round", model.is_offloaded))
        self._replica = replica
        self._model = model
        self._state = model.state
        self._collectives = collectives
        self._thread = threading.current_thread()
        self._watch = _Watch(replica, sampler, network.is_first_of_site)
        self._versions = model.versions()  # after the last step; empty once the script evaluates
        self._is_in_step = True  # a forward pass in training has followed the last step
        self._reductions = 0  # backward passes since then whose gradients the site has averaged
        self._last_reductions = 0  # those of the previous step
        self._is_optimizer_running = False  # so a backward pass is that of a closure
        self._trains_in_eval_mode = not any(module.training for module in replica.module)

    @property
    def has_missed_edit(self) -> bool:
        """On a site's first rank, whether an edit has counted as an update."""
        return self._watch.has_seen_edit

    def before_forward(self, module: torch.nn.Module) -> None:
        is_training = module.training or self._trains_in_eval_mode
        parameters = self._replica.parameters.values()
        if is_training and torch.is_grad_enabled() and any(p.requires_grad for p in parameters):
            if self._versions and not self._is_in_step:
                pairs = enumerate(zip(self._versions, self._model.versions()))
                self._state.local.limits.accessed = {k for k, (old, new) in pairs if old != new}
            self._is_in_step = True
            if self.is_eager:
                self._model.find_overwrites()
            self._show_own()
        elif not (is_training and self._is_in_step):  # otherwise it computes a target
            self.show_shared()

    def before_backward(self) -> None:
        """Return to the own weights if the script has saved since the forward pass."""
        if self._is_in_step:
            self._show_own()

    def after_backward(self, is_reduced: bool) -> None:
        """Note a pass that has computed gradients of the parameters."""
        if is_reduced:
            self._reductions += 1
            self._trains_in_eval_mode |= not self._is_in_step
        # All ranks know these signs. An edit may be a perturbation, which the script now undoes.
        may_step = is_reduced and self._last_reductions < 2 and not self._state.local.edit_norm
        if self.is_eager and not may_step and not self._is_optimizer_running:
            self._model.show(Holding.SHARED)

    def before_step(self) -> None:
        if self._was_overwritten():
            masters = self._replica.masters
            masters.follow_parameters()
            copy_weights(self._collectives, list(self._replica.weights().values()))
            masters.copy_to_parameters()
            self._state.take_as_shared()
            self.is_eager = True
        self._show_own()
        self._is_optimizer_running = True

    def cancel_step(self) -> None:
        self._is_optimizer_running = False

    def after_step(self) -> None:
        self._is_optimizer_running = False
        self._is_in_step = False
        if self._reductions:
            self._last_reductions = self._reductions
        self._reductions = 0
        if self.is_eager:
            self._model.show(Holding.SHARED)
        else:
            self._watch.after_step()
        self._versions = self._model.versions()

    def show_shared(self) -> None:
        """Does nothing on another thread, which may be saving a copy while training continues."""
        if self._is_optimizer_running and self._reductions:  # the update may follow at any time
            return
        if threading.current_thread() is not self._thread or self._was_overwritten():
            return
        self._versions = []  # swapping in other weights and back is no sign of a constraint
        if self.is_eager:
            self._model.find_overwrites()
        self._model.show(Holding.SHARED)

    def _show_own(self) -> None:
        if self._state.local.holding != Holding.OWN:
            self._model.show(Holding.OWN)
            if not self.is_eager:
                self._watch.reset()

    def _was_overwritten(self) -> bool:
        is_watched = not self.is_eager and self._state.local.holding == Holding.OWN
        return is_watched and self._watch.sees_overwrite()


class _Watch:
    """Notices edits of the own weights without the state, which is in host memory.

    Attributes:
        has_seen_edit: Whether there has been one that is not an overwrite.
    """

    def __init__(self, replica: Replica, sampler: Sampler, reads_all: bool) -> None:
        self.has_seen_edit = False
        self._parameters = list(replica.parameters.values())
        self._sampler = sampler
        self._reads_all = reads_all
        self._samples: torch.Tensor | None = None
        self._sums: list[float] = []
        self._step_length = 0.0  # among the samples

    def reset(self) -> None:
        self._samples = self._sampler.weights().cpu()
        self._sums = self._measure()

    def after_step(self) -> None:
        _, self._step_length = self._change()
        self.reset()

    def sees_overwrite(self) -> bool:
        """Return whether many weights have changed. Warn if only some have.

        All sites must decide alike. A clamp changes a different number of weights on each, but by
        less than the step has.
        """
        fraction, length = self._change()
        if fraction > (_MANY if length > self._step_length else _NEARLY_ALL):
            return True
        if self._sums and self._measure() != self._sums:
            self.has_seen_edit = True
            self._sums = []
            warn(
                "the script has changed some weights between steps. With the state of `auto` in "
                "host memory, that has counted as an update, so it holds only approximately. "
                "Within 26 steps, changes will become exact, and steps slower. To have them exact "
                "from the start, call model.eval() first, or pass --state-location device"
            )
        return False

    def _change(self) -> tuple[float, float]:
        """Return the fraction of the samples that differ since the reset, and their distance."""
        now = self._sampler.weights()
        before = self._samples
        if before is None or now.is_meta or (now.shape, now.dtype) != (before.shape, before.dtype):
            self._sums = []  # the script has freed or converted the model
            return 0, 0
        change = now.cpu().float() - before
        return int(change.count_nonzero()) / max(1, len(change)), float(change.norm())

    def _measure(self) -> list[float]:
        if self.has_seen_edit or not self._reads_all:
            return []
        tensors = (_shards.local(one).detach() for one in self._parameters)
        sums = [one.sum(dtype=torch.float32) for one in tensors]
        return list(torch.stack([one.to(sums[0].device) for one in sums]).tolist())
