"""Presents a replica's tensors as one float32 vector, however they are sharded among its ranks."""

import bisect
import copy
import functools
import itertools
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from . import _shards
from ._ranks import Ranks

PIECE = 1 << 20  # elements per temporary
_MAX_CACHED_SPANS = 4096  # the pieces of a pass change with the format of its message


def overlap(a: range, b: range) -> range:
    start = max(a.start, b.start)
    return range(start, max(start, min(a.stop, b.stop)))


def part(values: torch.Tensor, held: range, wanted: range) -> torch.Tensor:
    """Return a view of the `wanted` elements of a tensor that contains the `held` ones."""
    return values[wanted.start - held.start : wanted.stop - held.start]


def pieces(span: range, size: int = PIECE) -> list[range]:
    return [span[first : first + size] for first in range(0, len(span), size)]


def concatenate(vectors: list[torch.Tensor]) -> torch.Tensor:
    """Like `torch.cat`, but does not copy a single vector."""
    return vectors[0] if len(vectors) == 1 else torch.cat(vectors)


class Segment(NamedTuple):
    """Elements of the vector that belong to one rank."""

    span: range
    owner: int


class _Shard:
    """This rank's block of a tensor whose elements are `span` of the vector."""

    def __init__(self, tensor: Any, span: range) -> None:
        self.local, self.span, self.shape = _shards.local(tensor).detach(), span, tensor.shape
        self.is_distributed = hasattr(tensor, "device_mesh")
        self.is_first_copy = True  # among the ranks that hold the same block
        self.block = [range(size) for size in tensor.shape]
        for k, placement in enumerate(tensor.placements if self.is_distributed else ()):
            index = tensor.device_mesh.get_coordinate()[k]
            if placement.is_shard():
                size = -(-len(self.block[placement.dim]) // tensor.device_mesh.size(k))
                self.block[placement.dim] = self.block[placement.dim][
                    index * size : (index + 1) * size
                ]
            elif index > 0:
                self.is_first_copy = False

    def is_plain(self, device: torch.device, dtype: torch.dtype) -> bool:
        """Return whether this is a whole, contiguous tensor of that device and type."""
        is_flat = not self.is_distributed and self.local.is_contiguous()
        return is_flat and self.local.dtype == dtype and self.local.device == device

    def copy(self, span: range, values: torch.Tensor, *, stores: bool) -> None:
        """Copy the elements of `span` that this rank holds to `values`, or from them."""
        if (
            not self.is_distributed
            and span.start <= self.span.start
            and self.span.stop <= span.stop
        ):
            # An alias needs the same strides.
            own = self.local.view(-1) if self.local.is_contiguous() else self.local
            given = part(values, span, self.span).view(own.shape)
            own.copy_(given) if stores else given.copy_(own)
            return
        row_size, first_row = self.shape[1:].numel(), self.block[0].start if self.block else 0
        held = self.span[first_row * row_size :][: self.local.shape[:1].numel() * row_size]
        if not (common := overlap(span, held)):
            return
        if self.local.is_contiguous() and self.local.numel() == len(held):
            own, given = part(self.local.view(-1), held, common), part(values, span, common)
            own.copy_(given) if stores else given.copy_(own)
            return
        low = (common.start - held.start) // row_size
        high = -((held.start - common.stop) // row_size)
        rows = self.local.new_full((high - low, *self.shape[1:]), -0.0)
        block = rows[
            (slice(None), *(slice(indices.start, indices.stop) for indices in self.block[1:]))
        ]
        block.copy_(self.local[low:high])
        own, given = part(rows.view(-1), held[low * row_size :], common), part(values, span, common)
        own.copy_(given) if stores else given.copy_(own)
        if stores:
            self.local[low:high] = block


def row_sums(tensor: torch.Tensor, columns: int) -> torch.Tensor:
    """Return each row's sum over this rank's first few columns, on the tensor's device."""
    if not hasattr(tensor, "device_mesh"):
        return tensor.flatten(1)[:, :columns].sum(1, dtype=torch.float32)
    shard = _Shard(tensor, range(tensor.numel()))
    sums = _shards.local(tensor).new_zeros(len(tensor), dtype=torch.float32)
    sums[shard.block[0].start : shard.block[0].stop] = shard.local.flatten(1)[:, :columns].sum(
        1, dtype=torch.float32
    )
    return sums


def _exclusive_segments(tensor: Any, span: range, ranks: int) -> list[Segment]:
    """Return the ranks' rows of a tensor if each has different ones, as with `fully_shard`."""
    for k, placement in enumerate(getattr(tensor, "placements", ())):
        if span and placement.is_shard(0) and tensor.device_mesh.size(k) == ranks:
            size = -(-len(tensor) // ranks) * tensor.shape[1:].numel()
            return [Segment(rows, rank) for rank, rows in enumerate(pieces(span, size))]
    return []


class _Slices(NamedTuple):
    tensors: list[torch.Tensor]
    sizes: list[int]


def _addresses(tensors: Iterable[Any]) -> list[object]:
    return [(one.data_ptr(), one.dtype, one.stride()) for one in map(_shards.local, tensors)]


class FlatView:
    """The concatenation of tensors that all ranks hold, or hold a shard of.

    Args:
        tensors: The tensors, which must not move while the view is in use.
        ranks: Their ranks, or None to access only this rank's copy.

    Attributes:
        exclusive: The ranges that one rank holds alone, in order.
        is_sharded: Whether the ranks hold different elements.
        dtype: The type in which the view presents the elements.
    """

    def __init__(self, tensors: Iterable[Any], ranks: Ranks | None) -> None:
        tensors = list(tensors)
        self._addresses = _addresses(tensors)
        self._slices: dict[range, _Slices | None] = {}
        self._offsets = [0, *itertools.accumulate(tensor.numel() for tensor in tensors)]
        self._shards = [
            _Shard(tensor, range(*ends))
            for tensor, ends in zip(tensors, itertools.pairwise(self._offsets))
        ]
        self._rank, self._members = (ranks.rank, ranks.members) if ranks else (0, [0])
        self._group = ranks.device_group if ranks else None
        self._host_group = ranks.group if ranks else None
        self._mirror: FlatView | None = None
        self.dtype = torch.float32
        self.is_sharded = len(self._members) > 1 and any(
            shard.is_distributed for shard in self._shards
        )
        self.span, self.device = range(self._offsets[-1]), self._shards[0].local.device
        self.exclusive = [Segment(self.span, 0)]
        if len(self._members) > 1:
            self.exclusive = [
                segment
                for tensor, shard in zip(tensors, self._shards)
                for segment in _exclusive_segments(tensor, shard.span, len(self._members))
            ]
        # Shards that are offloaded to the host communicate through the device of their mesh.
        self._staging = (
            tensors[0].device_mesh.device_type if self._shards[0].is_distributed else self.device
        )
        if ranks and str(self._staging) == "cpu":  # NCCL would reject offloaded master weights
            self._group = ranks.group

    @functools.cached_property
    def local(self) -> FlatView:
        """A view of only this rank's elements. Autograd does not notice its writes."""
        return FlatView((shard.local.data for shard in self._shards), None)

    @property
    def spans(self) -> list[range]:
        """The range of each tensor."""
        return [range(*ends) for ends in itertools.pairwise(self._offsets)]

    def pieces(self, span: range, size: int, large_tensor: int, block: int = 1) -> list[range]:
        """Cut a range into pieces of whole blocks. Most of those in large tensors have an alias."""
        cuts = {0, len(span)}
        for shard in self._overlapping(span):
            if len(shard.span) >= large_tensor:
                common = overlap(span, shard.span)
                for end in common.start - span.start, common.stop - span.start:
                    cuts |= {end - end % block, end + -end % block}
        parts = (span[low:high] for low, high in itertools.pairwise(sorted(cuts)))
        return [piece for one in parts for piece in pieces(one, size - size % block)]

    def over(self, vector: torch.Tensor, mirror: FlatView | None = None) -> FlatView:
        """Return a view with this one's layout, whose local elements are those of a vector.

        It also writes to `mirror`, which must have that layout too.
        """
        view = copy.copy(self)
        view._slices = {}
        view._mirror = mirror
        view.device = vector.device
        view.dtype = vector.dtype
        if vector.is_cpu:
            view._staging = vector.device
            view._group = self._host_group
        if not self.is_sharded:
            view._shards = [_Shard(vector, self.span)]
            view._offsets = [0, len(vector)]
            return view
        view._shards = list(map(copy.copy, self._shards))
        for shard, span in zip(view._shards, self.local.spans):
            shard.local = vector[span.start : span.stop].view(shard.local.shape)
        return view

    def is_of(self, tensors: Iterable[Any]) -> bool:
        """Return whether the view still refers to the memory of its tensors."""
        return _addresses(tensors) == self._addresses

    def exclusive_part(self, span: range, rank: int) -> range:
        """Return a range's overlap with the shard at its middle, if that is a rank's own shard."""
        middle = span[len(span) // 2]  # both ends may be in other ranks' shards
        index = bisect.bisect_right(self.exclusive, middle, key=lambda one: one.span.start) - 1
        if index < 0 or self.exclusive[index].owner != rank:
            return span[:0]
        return overlap(span, self.exclusive[index].span)

    def alias(self, span: range) -> torch.Tensor | None:
        """Return the memory of elements that lie in one tensor of the view's type, or else None."""
        shards = list(self._overlapping(span))
        if len(shards) == 1 and shards[0].is_plain(self.device, self.dtype):
            return part(shards[0].local.view(-1), shards[0].span, span)
        return None

    def read(self, span: range) -> torch.Tensor:
        """Return elements that this rank holds: as an alias if possible, or else as a copy."""
        if (values := self.alias(span)) is not None:
            return values
        if slices := self._slices_of(span):
            values = torch.cat(slices.tensors, out=slices.tensors[0].new_empty(len(span)))
            return values.to(self.dtype)
        values = torch.empty(len(span), dtype=self.dtype, device=self.device)
        for shard in self._overlapping(span):
            shard.copy(span, values, stores=False)
        return values

    def write(self, span: range, values: torch.Tensor) -> None:
        """Store those of the elements that this rank holds. Writing back an alias costs nothing."""
        if self._mirror:
            self._mirror.write(span, values)
        if values.device == self.device and (slices := self._slices_of(span)):
            values = values.to(slices.tensors[0].dtype)
            torch._foreach_copy_(slices.tensors, values.split_with_sizes(slices.sizes))
            return
        for shard in self._overlapping(span):
            shard.copy(span, values, stores=True)

    def rounds(self, span: range) -> bool:
        return any(shard.local.element_size() < 4 for shard in self._overlapping(span))

    def round(self, span: range, values: torch.Tensor) -> torch.Tensor:
        """Round values in place, as storing them would."""
        for dtype, run in itertools.groupby(
            self._overlapping(span), lambda shard: shard.local.dtype
        ):
            if dtype.itemsize < 4:
                shards = list(run)
                narrow = part(
                    values, span, overlap(span, range(shards[0].span.start, shards[-1].span.stop))
                )
                narrow.copy_(narrow.to(dtype))
        return values

    def _slices_of(self, span: range) -> _Slices | None:
        """Return the elements of several tensors, if one operation can copy them all."""
        if span in self._slices:
            return self._slices[span]
        if len(self._slices) == _MAX_CACHED_SPANS:
            self._slices.clear()
        shards = list(self._overlapping(span))
        slices = None
        if len(shards) > 1 and all(
            one.is_plain(self.device, shards[0].local.dtype) for one in shards
        ):
            tensors = [
                part(one.local.view(-1), one.span, overlap(span, one.span)) for one in shards
            ]
            slices = _Slices(tensors, list(map(len, tensors)))
        self._slices[span] = slices
        return slices

    def _overlapping(self, span: range) -> Iterator[_Shard]:
        yield from self._shards[
            bisect.bisect_right(self._offsets, span.start) - 1 : bisect.bisect_left(
                self._offsets, span.stop
            )
        ]


def gather(views: Sequence[FlatView], spans: list[range], owner: int) -> list[torch.Tensor] | None:
    """Return each view's concatenated ranges on the rank `owner`, and None on the others.

    The views must have one layout. They share one collective, on the first view's device. A result
    may be an alias, as with `read`.
    """
    first = views[0]
    is_owner = first._rank == owner
    if not first.is_sharded:
        return [concatenate(list(map(view.read, spans))) for view in views] if is_owner else None
    sizes = list(map(len, spans))
    # The sum then keeps the sign of a zero. Gloo cannot reduce bfloat16.
    rows = torch.full((len(views), sum(sizes)), -0.0, dtype=torch.float32, device=first._staging)
    for view, row in zip(views, rows):
        for span, target in zip(spans, row.split_with_sizes(sizes)):
            for shard in view._overlapping(span):
                if shard.is_first_copy if shard.is_distributed else is_owner:
                    shard.copy(span, target, stores=False)
    dist.reduce(rows, first._members[owner], group=first._group)
    return [row.to(view.dtype) for view, row in zip(views, rows)] if is_owner else None


def scatter(
    views: Sequence[FlatView], spans: list[range], owner: int, rows: Sequence[torch.Tensor] | None
) -> None:
    """Invert `gather`. For alignment, views with larger elements must come first."""
    first = views[0]
    sizes = list(map(len, spans))
    if len(first._members) > 1:
        byte_counts = [view.dtype.itemsize * sum(sizes) for view in views]
        if rows is None:
            packed = torch.empty(sum(byte_counts), dtype=torch.uint8, device=first._staging)
        else:
            packed = concatenate([row.to(first._staging).view(torch.uint8) for row in rows])
        dist.broadcast(packed, first._members[owner], first._group)
        parts = packed.split_with_sizes(byte_counts)
        rows = [one.view(view.dtype) for view, one in zip(views, parts)]
    assert rows is not None
    for view, row in zip(views, rows):
        for span, source in zip(spans, row.split_with_sizes(sizes)):
            view.write(span, source)
