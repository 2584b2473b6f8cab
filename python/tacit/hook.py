"""Gradients of DistributedDataParallel in few bytes:

    model.register_comm_hook(tacit.torch.Gradients(model, "powersgd"), tacit.torch.hook)
"""

from typing import Any, Optional

import torch
import torch.distributed as dist

from . import convolutions, native
from .group import Lender
from .session import Session


class Gradients:
    """What a recipe keeps of gradients from step to step, by parameter: however DDP cuts them into buckets, a step is one
    round over all of them. `rate`, if it is kept up to date, lets codecs weigh what they still have to say."""

    rate = 1.0

    def __init__(self, model: torch.nn.Module, recipe: str = "bf16", group: Optional[dist.ProcessGroup] = None,
                 **settings: Any) -> None:
        model = getattr(model, "module", model)
        convolutions.check(model)
        self._parameters = [(name, p) for name, p in model.named_parameters() if p.requires_grad]
        self._places = {p: place for place, (_, p) in enumerate(self._parameters)}
        self._buckets: list[tuple[torch.Tensor, torch.futures.Future]] = []
        self._gradients: dict[torch.Tensor, torch.Tensor] = {}
        self.session = Session(recipe, **settings)
        self._lender = Lender(self.session, [p for _, p in self._parameters], group)
        self._lender.bind(native.PARAMETERS, {name: p.data for name, p in self._parameters})
        self.session.start()
        if self.session.wants(native.GRADIENTS) != 2:
            self.session.end()
            raise native.Error(f"{recipe} lets models differ, which DistributedDataParallel does not know; wrap the optimizer "
                               "instead: tacit.torch.Optimizer(optimizer, model, ...) with the plain model")

    def add(self, bucket: dist.GradBucket) -> torch.futures.Future:
        buffer = bucket.buffer()
        done = torch.futures.Future(devices=[buffer.device] if buffer.is_cuda else None)
        self._buckets.append((buffer, done))
        self._gradients.update(zip(bucket.parameters(), bucket.gradients()))
        if bucket.is_last():  # nothing is left that could hide behind computing
            self._average()
        elif not buffer.is_cuda:
            for parameter, gradient in zip(bucket.parameters(), bucket.gradients()):
                if gradient.is_contiguous():
                    self.session.gradient_done(self._places[parameter], gradient.data_ptr())
        return done

    def _average(self) -> None:
        """In place. Where a step is to be skipped, since something is not finite, all ranks see that."""
        self._lender.bind(native.GRADIENTS, {name: self._gradients[p] for name, p in self._parameters})
        begun = self.session.begin_step(self.rate, usable=True)
        if begun:
            self.session.end_step()
        usable = begun == 1
        for buffer, done in self._buckets:
            done.set_result(buffer if usable else buffer.fill_(float("nan")))
        self._buckets.clear()
        self._gradients.clear()

    def state_dict(self) -> dict[str, bytes]:
        """What this rank still has to say, for `load_state_dict` in a job of the same recipe and size."""
        return {"tacit": bytes(self.session.state())}

    def load_state_dict(self, state: dict[str, bytes]) -> None:
        self.session.load_state(state["tacit"])


def hook(state: Gradients, bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:  # DDP checks these types
    """For `DistributedDataParallel.register_comm_hook`."""
    return state.add(bucket)
