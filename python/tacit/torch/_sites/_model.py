"""A model as the ranks of one site hold it together, replicated or sharded."""

from typing import Any

import torch
import torch.distributed as dist

from ..._errors import ConfigError, warn
from ..._ffi._native import MethodFlag
from .._replica import _shards
from .._replica._checksums import checksum
from .._replica._flat import PIECE, FlatView, pieces
from .._replica._ranks import Ranks
from .._replica._replica import Replica, Tensors, find_unused
from ._padding import Padding
from ._sharded import ShardedState
from ._state import HostState, Offer, gather, scatter


class Snapshot:
    """The values of tensors in host memory.

    Ranks divide those that they all hold, unless `ranks` is None.
    """

    def __init__(self, tensors: list[torch.Tensor], ranks: Ranks | None) -> None:
        # Each entry has a tensor, an index, the only holder and the value.
        self._saved: list[tuple[torch.Tensor, Any, int | None, torch.Tensor | None]] = []
        loads = [0] * (ranks.size if ranks else 1)
        for tensor in tensors:
            local = _shards.local(tensor).detach()
            if (
                ranks is None
                or ranks.size == 1
                or hasattr(tensor, "device_mesh")
                or local.numel() < PIECE // 16
            ):
                self._saved.append((tensor, ..., None, _to_host(local)))
                continue
            for span in pieces(range(len(local)), max(1, PIECE // local[0].numel())):
                rows = local[index := slice(span.start, span.stop)]
                holder = loads.index(min(loads))
                loads[holder] += rows.nbytes
                self._saved.append(
                    (
                        tensor,
                        index,
                        ranks.members[holder],
                        _to_host(rows) if holder == ranks.rank else None,
                    )
                )
        self.is_collective, self._group = any(loads), ranks.device_group if ranks else None

    def restore(self) -> None:
        for tensor, index, holder, value in self._saved:
            # The script may have moved the model meanwhile.
            target = _shards.local(tensor).detach()[index]
            if value is not None:
                target.copy_(value)
            if holder is not None:
                dist.broadcast(staged := target.contiguous(), holder, self._group)
                target.copy_(staged)


class SiteModel:
    """Moves the trainable parameters between a site's ranks and its state.

    All methods are collective.

    Attributes:
        state: The site's state on this rank.
        shapes: The shapes of the trainable parameters, and of any padding between them.
        statistics: By role, the running statistics that the session synchronizes, in host memory.
    """

    def __init__(
        self,
        replica: Replica,
        ranks: Ranks,
        method: MethodFlag,
        samples: int,
        state_location: str | None,
    ) -> None:
        self._model = replica.module
        self._replica = replica
        self._parameters = replica.parameters
        self._ranks = ranks
        _check_layout(self._model, ranks)
        self._padding = Padding(self._parameters if MethodFlag.LOOKAHEAD in method else {})
        self.shapes = {name: p.shape for name, p in self._padding.insert(self._parameters).items()}
        self.statistics = {
            role: {name: _to_host(tensor).float() for name, tensor in tensors.items()}
            for role, tensors in replica.statistics().items()
        }
        weights = self._view(replica.weights(), ranks)
        self.device = weights.device
        self.state: ShardedState | HostState
        if MethodFlag.LOOKAHEAD in method and state_location in (None, "host", "device"):
            on_device = (
                state_location == "device" if state_location else weights.device.type != "cpu"
            )
            names = list(self.shapes)
            self.state = ShardedState(
                weights,
                ranks,
                samples,
                on_device,
                lambda indices: replica.row_moments(names[index] for index in indices),
            )
        elif state_location in (None, "host"):
            self.state = HostState(weights, ranks, samples, MethodFlag.GRADIENTS in method)
        else:
            raise ConfigError(
                "state_location must be 'host', or 'device' with tacit.Auto, got "
                f"{state_location!r}"
            )

    def check_replicas(self) -> None:
        """Raise ConfigError if the ranks' replicated parameters differ."""
        sums = [checksum(p) for p in self._parameters.values() if not hasattr(p, "device_mesh")]
        if self._ranks.size > 1 and not self._ranks.agree(sums):
            raise ConfigError(
                "the ranks of this site have different weights after a step. tacit only connects "
                "sites; wrap the model in DistributedDataParallel, shard it with fully_shard, or "
                "set TACIT_SITE_PER=process"
            )

    @torch.no_grad()
    def exchange(self, offer: Offer) -> None:
        """Serve an offer."""
        self._replica.refresh()
        _shards.reshard(self._model)
        self._replica.check_parameters()
        self.state.exchange(self._view(self._replica.weights(), self._ranks), offer)
        self._replica.update_parameters()
        if offer.resets:
            self._replica.reset_optimizers()
        if offer.discards:
            self._load_statistics(self._ranks)
        self._replica.repair_statistics()
        for tensor, copy in self._statistics_with_copies() if offer.gives or offer.takes else ():
            copy.copy_(tensor)

    @torch.no_grad()
    def give_gradients(self) -> None:
        gather(FlatView(self._replica.gradients().values(), self._ranks), self._gradient)

    @torch.no_grad()
    def take_gradients(self) -> None:
        scatter(self._gradient, FlatView(self._replica.gradients().values(), self._ranks))
        sizes = [shape.numel() for shape in self.shapes.values()]
        self._replica.drop_unused_gradients(
            self._ranks.on_rank_0(lambda: find_unused(self._gradient.split(sizes)))
        )

    @torch.no_grad()
    def load_shared(self, only_rank_0: bool, with_statistics: bool) -> tuple[Snapshot, int]:
        """Load the shared model, and optionally the job's running statistics.

        Return the previous values, and rank 0's samples.
        """
        _shards.reshard(self._model)
        self._replica.repair_statistics()
        ranks, tensors = None if only_rank_0 else self._ranks, list(self._parameters.values())
        previous = Snapshot(
            tensors + [tensor for tensor, _ in self._statistics_with_copies() if with_statistics],
            ranks,
        )
        if with_statistics:
            self._load_statistics(ranks)
        try:
            return previous, self.state.load_shared(
                self._view(self._parameters, ranks), only_rank_0
            )
        except (RuntimeError, ValueError) as error:
            if (
                not only_rank_0
                or self._ranks.size == 1
                or isinstance(error, torch.OutOfMemoryError)
            ):
                raise
            previous.restore()
            warn(
                "the ranks that hold the rest of the shared model are gone, so this site's own "
                f"weights take its place: {error}"
            )
            return previous, self.state.samples

    @torch.no_grad()
    def restore(self, previous: Snapshot) -> None:
        _shards.reshard(self._model)
        previous.restore()

    def _view(self, tensors: Tensors, ranks: Ranks | None) -> FlatView:
        return FlatView(self._padding.insert(tensors).values(), ranks)

    @property
    def _gradient(self) -> torch.Tensor:
        assert isinstance(self.state, HostState) and self.state.gradient is not None
        return self.state.gradient

    def _statistics_with_copies(self) -> list[tuple[torch.Tensor, torch.Tensor]]:
        return [
            (tensor, self.statistics[role][name])
            for role, tensors in self._replica.statistics().items()
            for name, tensor in tensors.items()
        ]

    def _load_statistics(self, ranks: Ranks | None) -> None:
        if pairs := self._statistics_with_copies():
            tensors, copies = zip(*pairs)
            view = FlatView(tensors, ranks)
            view.write(view.span, 0, torch.cat([copy.flatten() for copy in copies]))


def _to_host(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.detach().to("cpu", copy=True, memory_format=torch.contiguous_format)


def _check_layout(model: torch.nn.Module, ranks: Ranks) -> None:
    parameters: dict[str, Any] = dict(model.named_parameters())
    if not ranks.agree([(name, p.shape, p.requires_grad) for name, p in parameters.items()]):
        raise ConfigError(
            "the ranks of this site hold different parameters; pipeline and expert parallelism "
            "are not supported"
        )
    for name, p in parameters.items():
        if not hasattr(p, "device_mesh"):
            continue
        if p.device_mesh.mesh.flatten().tolist() != ranks.members:
            raise ConfigError(
                f"{name} is sharded over only some ranks of this site, or not in rank order, "
                "which is not supported"
            )
        if any(
            type(placement).__name__ not in ("Shard", "Replicate") for placement in p.placements
        ):
            raise ConfigError(
                f"{name} has the placements {p.placements}; only Shard and Replicate are supported"
            )
