"""A communication hook that compresses the gradients of DistributedDataParallel."""

import math
from collections.abc import Mapping

import torch
from torch._C._distributed_c10d import GradBucket

from .._errors import ConfigError
from .._ffi._native import GradientMode, Role, StepFlag
from .._methods import MethodLike
from .._session import Session
from ..torch._device import _binder, _group, _streams


class HookState:
    """The state of `comm_hook`.

    By default, float32 and bfloat16 gradients are sent during the backward pass.

    ```python
    state = HookState(model, "powersgd")
    model.register_comm_hook(state, comm_hook)
    ```

    Args:
        model: The model, with or without its DDP wrapper.
        method: A method that exchanges only gradients, such as `Synchronous(compression="int8")`.
            It runs over torch.distributed. To choose another backend, pass a `Session` that has not
            been started.

    Attributes:
        session: The underlying session. Call its `end` after the last step.
        lr: The current learning rate. If the script updates it, error-feedback residuals are
            rescaled when it changes.

    Raises:
        ConfigError: The method is invalid, or lets the ranks' models differ.
    """

    def __init__(self, model: torch.nn.Module, method: MethodLike | Session = "bf16") -> None:
        model = getattr(model, "module", model)
        self.session = method if isinstance(method, Session) else Session(method)
        self.lr = 1.0
        self._parameters = {name: p for name, p in model.named_parameters() if p.requires_grad}
        self._positions: dict[torch.Tensor, int] = {
            p: k for k, p in enumerate(self._parameters.values())
        }
        self._buckets: list[tuple[torch.Tensor, torch.futures.Future[torch.Tensor]]] = []
        self._gradients: dict[torch.Tensor, torch.Tensor] = {}
        if not isinstance(method, Session):
            _group.connect(self.session)
        self._binder = _binder.Binder(self.session, self._parameters.values())
        self._binder.bind(Role.PARAMETERS, {name: p.data for name, p in self._parameters.items()})
        self.session.start()
        if self.session.gradient_mode != GradientMode.ONLY:
            self.session.end()
            raise ConfigError(
                "a DDP hook requires a method that exchanges only gradients; for other methods, "
                "use tacit.torch.Site"
            )

    def state_dict(self) -> dict[str, torch.Tensor]:
        """Return this rank's state, including its error-feedback residuals."""
        return {"session": _binder.save_state(self.session)}

    def load_state_dict(self, state_dict: Mapping[str, torch.Tensor]) -> None:
        """Resume from a saved state. All ranks must call this after the same step.

        Args:
            state_dict: The result of `state_dict` in a job with the same method and number of
                ranks.

        Raises:
            Error: The state is corrupt or belongs to another method.
        """
        _binder.load_state(self.session, state_dict["session"])

    def _add(self, bucket: GradBucket) -> torch.futures.Future[torch.Tensor]:
        buffer = bucket.buffer()
        future: torch.futures.Future[torch.Tensor] = torch.futures.Future(
            devices=[buffer.device] if _streams.has_streams(buffer.device) else None
        )
        self._buckets.append((buffer, future))
        self._gradients.update(zip(bucket.parameters(), bucket.gradients()))
        # The library reads only the gradients that are ready.
        self._binder.bind(
            Role.GRADIENTS,
            {name: self._gradients.get(p, p) for name, p in self._parameters.items()},
        )
        if bucket.is_last():
            self._average()
            return future
        for parameter, gradient in zip(bucket.parameters(), bucket.gradients()):
            self.session.gradient_ready(self._positions[parameter], gradient.data_ptr())
        return future

    def _average(self) -> None:
        """Average the gradients in place.

        If any rank's are not finite, all become NaN, so that GradScaler skips the step.
        """
        valid = self.session.begin_step(self.lr)
        if valid:
            valid = StepFlag.GRADIENT_EXCLUDED not in self.session.step_flags
            self.session.end_step()
        for buffer, future in self._buckets:
            future.set_result(buffer if valid else buffer.fill_(math.nan))
        self._buckets.clear()


# DDP compares these annotations with the types, so this module must not postpone their evaluation.
def comm_hook(state: HookState, bucket: GradBucket) -> torch.futures.Future[torch.Tensor]:
    """Average a bucket of gradients.

    Pass this function to `DistributedDataParallel.register_comm_hook`.

    Args:
        state: The state that was registered with the hook.
        bucket: The bucket, supplied by DDP.

    Returns:
        A future that holds the averaged bucket once the last bucket has arrived.
    """
    return state._add(bucket)
