"""Decides when a script's parameters are the shared model, and when they are its site's own."""

import threading

import torch

from ..._errors import warn
from .._job._collectives import Collectives
from .._job._copies import copy_weights
from .._replica._replica import Replica
from ._local import Holding
from ._model import SiteModel
from ._sampler import Sampler

_DENSE = 1 / 8  # of the sampled weights


class Exchange:
    """Follows the passes of a script. The constructor and `before_step` are collective.

    An edit of the shared model is exact. One of the own weights, as after a skipped step, counts
    as an update, unless it overwrites them. The sites then continue from rank 0's, and from then on
    end each step with the shared model, whatever that costs.

    Attributes:
        is_eager: Whether each step ends with the shared model.
    """

    def __init__(
        self, replica: Replica, model: SiteModel, collectives: Collectives, sampler: Sampler
    ) -> None:
        assert model.state is not None
        self.is_eager = not any(collectives.gather("the first round", model.is_offloaded))
        self._replica = replica
        self._model = model
        self._state = model.state
        self._collectives = collectives
        self._sampler = sampler
        self._thread = threading.current_thread()
        self._own = sampler.weights()  # as tacit or the optimizer has last left them
        self._update = torch.zeros_like(self._own)  # of those, by the last step
        self._passes = 1  # in training, since the last step
        self._trains_in_eval_mode = not any(module.training for module in replica.module)
        self._warns = collectives.network.rank == 0

    def before_forward(self, module: torch.nn.Module) -> None:
        is_training = module.training or self._trains_in_eval_mode
        parameters = self._replica.parameters.values()
        if is_training and torch.is_grad_enabled() and any(p.requires_grad for p in parameters):
            self._passes += 1
            self._show_own()
        elif not (is_training and self._passes):  # otherwise it belongs to the step, as a target
            self.show_shared()

    def before_backward(self) -> None:
        """Return to the own weights if the script has saved since the forward pass."""
        if self._passes:
            self._show_own()

    def after_backward(self) -> None:
        """Note a pass whose gradients the site has averaged."""
        if not self._passes:
            self._trains_in_eval_mode = True

    def before_step(self) -> None:
        if (self._passes > 1 or not self.is_eager) and self._was_overwritten():
            masters = self._replica.masters
            masters.follow_parameters()
            copy_weights(self._collectives, list(self._replica.weights().values()))
            masters.copy_to_parameters()
            self._state.take_as_shared()
            self.is_eager = True
        self._show_own()

    def before_round(self) -> None:
        self._update = self._sampler.weights() - self._own

    def after_step(self) -> None:
        self._passes = 0
        if self.is_eager:
            self._model.show(Holding.SHARED)
        else:
            self._own = self._sampler.weights()

    def show_shared(self) -> None:
        """Does nothing on another thread, which may be saving a copy while training continues."""
        if threading.current_thread() is self._thread and not self._was_overwritten():
            self._model.show(Holding.SHARED)

    def _show_own(self) -> None:
        if self._state.local.holding != Holding.OWN:
            self._model.show(Holding.OWN)
            self._own = self._sampler.weights()

    def _was_overwritten(self) -> bool:
        """Return whether the script has replaced the own weights, rather than adjusted them."""
        if self._state.local.holding != Holding.OWN:
            return False
        now = self._sampler.weights()
        if now.is_meta or (now.shape, now.dtype) != (self._own.shape, self._own.dtype):
            return False
        change = (now.to(self._own.device) - self._own).cpu().float()
        if change.count_nonzero() > _DENSE * len(change):
            # Within a step, the script may also apply a part of the update, such as weight decay.
            return not self.is_eager or float(change.norm()) > 2 * float(
                self._update.float().norm()
            )
        if self._warns and not self.is_eager and change.any():
            self._warns = False
            warn(
                "the script changes some weights between steps. With the state of `auto` in host "
                "memory, that counts as an update, so a mask or a clamp holds only approximately. "
                "For exact changes, call model.eval() first, or pass --state-location device"
            )
        return False
