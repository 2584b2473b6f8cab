"""What a site keeps of the job's model, and its form for methods that send dense vectors."""

import abc
import dataclasses
import threading
from collections.abc import Mapping

import torch

from ..._ffi._native import Role, library
from ..._session import Session
from .._replica._flat import FlatView, part, pieces
from .._replica._ranks import Ranks
from .._replica._replica import Tensors


@dataclasses.dataclass(frozen=True)
class Offer:
    """What the training thread should do with the site's state."""

    gives: bool = False  # contribute its change
    takes: bool = False  # continue from the job's model, plus any change that it has not given
    discards: bool = False  # continue from the job's model alone
    resets: bool = False  # clear the optimizer's state, because an update was rejected
    is_final: bool = False  # the job has ended


class State(abc.ABC):
    """The state on one rank.

    The training threads of all ranks call `exchange` and `load_shared`; rank 0's session, the rest.

    It outlives the session, so that the shared model can be saved after a failure.

    Attributes:
        samples: On rank 0, the samples that the shared model has been trained on.
        must_discard: Whether the model's change can no longer be found.
    """

    must_discard = False

    def __init__(self, ranks: Ranks, samples: int) -> None:
        self._ranks, self.samples = ranks, samples
        self._lock = threading.Lock()  # on rank 0, for the shared model and `samples`

    @abc.abstractmethod
    def exchange(self, model: FlatView, offer: Offer) -> None:
        """Serve an offer.

        Changes are relative to the stored values, so rounding to 16 bits is never sent as an
        update.
        """

    @abc.abstractmethod
    def load_shared(self, model: FlatView, only_rank_0: bool) -> int:
        """Write the shared model, and return `samples`."""

    @abc.abstractmethod
    def publish(self, session: Session, samples: int) -> None:
        """Take the session's shared model, or its final one."""

    @abc.abstractmethod
    def revert(self) -> None:
        """Make the shared model the job's, after a session has failed."""


class HostState(State):
    """Gives the session a copy of the model in the host memory of rank 0.

    Attributes:
        gradient: On rank 0, the gradient that the session averages, if it does.
    """

    def __init__(self, model: FlatView, ranks: Ranks, samples: int, has_gradient: bool) -> None:
        super().__init__(ranks, samples)
        self._copy = torch.empty(
            len(model.span) if ranks.rank == 0 else 0, dtype=torch.float32, device="cpu"
        )
        gather(model, self._copy)
        self._base = self._copy.clone()  # the model after the last exchange
        self._shared = self._copy.clone()
        self.gradient = torch.zeros_like(self._copy) if has_gradient else None

    def bind(
        self, session: Session, shapes: Mapping[str, torch.Size], statistics: Mapping[Role, Tensors]
    ) -> None:
        for role, vector in ((Role.PARAMETERS, self._copy), (Role.GRADIENTS, self.gradient)):
            if vector is not None:
                tensors = vector.split([shape.numel() for shape in shapes.values()])
                session.bind(
                    role, {name: tensor.view(shapes[name]) for name, tensor in zip(shapes, tensors)}
                )
        for role, by_layer in statistics.items():
            session.bind(role, by_layer)

    def exchange(self, model: FlatView, offer: Offer) -> None:
        for span in pieces(model.span):
            own = None if offer.discards else model.read(span, 0)
            if self._ranks.rank == 0:
                own = self._merge(model, span, own if own is None else own.cpu(), offer)
            if offer.takes or offer.discards:
                model.write(span, 0, own)

    def load_shared(self, model: FlatView, only_rank_0: bool) -> int:
        with self._lock:
            scatter(self._shared, model)
            return self.samples

    def publish(self, session: Session, samples: int) -> None:
        with self._lock:
            if session.active:
                session._call(
                    library.tacit_copy_shared_model, self._shared.data_ptr(), len(self._shared)
                )
            else:
                self._shared = self._copy
            self.samples = samples

    def revert(self) -> None:
        self._copy.copy_(self._shared)

    def _merge(
        self, model: FlatView, span: range, own: torch.Tensor | None, offer: Offer
    ) -> torch.Tensor:
        """Update a piece of the copy and of the base, and return its new value in the model."""
        copy, base = part(self._copy, model.span, span), part(self._base, model.span, span)
        if own is None:
            return model.round(span, base.copy_(copy))
        change = own - base
        if not offer.gives:  # the change remains for a later round
            return change.add_(model.round(span, base.copy_(copy)))
        copy.add_(change)
        return model.round(span, base.copy_(copy if offer.takes else own))


def gather(view: FlatView, vector: torch.Tensor) -> None:
    """Copy tensors to a vector that is empty on all ranks but 0."""
    for span in pieces(view.span):
        if (values := view.read(span, 0)) is not None:
            part(vector, view.span, span).copy_(values)


def scatter(vector: torch.Tensor, view: FlatView) -> None:
    """Invert `gather`."""
    for span in pieces(view.span):
        view.write(span, 0, part(vector, view.span, span) if len(vector) else None)
