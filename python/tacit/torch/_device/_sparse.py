"""The `sparse` codec in tensor operations, so that only compressed bytes leave a device.

Each row of a tensor is one chunk. docs/reference/wire-format.md specifies the bytes, which equal those of the C++ codec.
"""

from __future__ import annotations

import dataclasses

import torch
from torch.nn.functional import pad

_LARGEST_BFLOAT16 = float.fromhex("0x1.fep127")


@dataclasses.dataclass(frozen=True)
class Format:
    """The layout of a chunk; see `tacit_sparse_chunks`."""

    size: int
    entries: int
    fallback_entries: int
    levels: int
    bits: int
    chunk_bytes: int

    @property
    def is_dense(self) -> bool:
        return self.entries == self.size

    @property
    def payload_offset(self) -> int:
        return 2 * self.levels + self.is_dense

    def index_bits(self, entries: int) -> tuple[int, int]:
        """Return the low bits of an index that each field holds, and the length of the bitmap for the rest."""
        low_bits = (self.size // entries).bit_length() - 1
        return low_bits, entries + ((self.size - 1) >> low_bits)


def encode(values: torch.Tensor, layout: Format) -> torch.Tensor:
    """Return the bytes of each row, and replace `values` with the compression error."""
    if not layout.is_dense:
        return _encode_indexed(values, layout, layout.entries)
    has_zeros = (values == 0).any(1)  # which a dense payload cannot represent
    message = values.new_empty(len(values), layout.chunk_bytes, dtype=torch.uint8)
    for rows, is_dense in ((~has_zeros, True), (has_zeros, False)):
        if len(part := values[rows]):
            message[rows] = _encode_dense(part, layout) if is_dense else _encode_indexed(part, layout, layout.fallback_entries)
            values[rows] = part
    return message


def decode(message: torch.Tensor, layout: Format, weight: float, total: torch.Tensor) -> None:
    """Add `weight` times the decoded rows to `total`."""
    if not layout.is_dense:
        return _add_indexed(message, layout, layout.entries, weight, total)
    has_zeros = message[:, layout.payload_offset - 1] == 1
    for rows, is_dense in ((~has_zeros, True), (has_zeros, False)):
        if len(part := total[rows]):
            if is_dense:
                codes = _fields(_bits(message[rows, layout.payload_offset:], 8), layout.size, layout.bits)
                part += _values(message[rows], layout, weight).gather(1, codes)
            else:
                _add_indexed(message[rows], layout, layout.fallback_entries, weight, part)
            total[rows] = part


def _encode_dense(values: torch.Tensor, layout: Format) -> torch.Tensor:
    levels, codes, errors = _quantize(values, layout.levels)
    values.copy_(errors)
    return _assemble(levels, _bits(codes, layout.bits), layout, is_fallback=False)


def _encode_indexed(values: torch.Tensor, layout: Format, entries: int) -> torch.Tensor:
    # Magnitudes order like their bits. The low 16 bits of a key let the lower index win a tie.
    keys = values.abs().view(torch.int32).long() << 16 | torch.arange(0xffff, 0xffff - layout.size, -1, device=values.device)
    keys, indices = keys.topk(entries, sorted=False)
    indices = (indices + ((keys >> 16 == 0).long() << 16)).sort().values & 0xffff  # zeros come last and are not sent
    kept = values.gather(1, indices)
    levels, codes, errors = _quantize(kept, layout.levels)
    values.scatter_(1, indices, errors)
    if entries == 0:
        return _assemble(levels, codes.to(torch.uint8), layout, is_fallback=True)

    low_bits, bitmap_bits = layout.index_bits(entries)
    is_sent = kept != 0
    fields = ((indices & (1 << low_bits) - 1).int() << layout.bits | codes) * is_sent
    positions = torch.arange(entries, device=values.device) + (indices >> low_bits)
    bitmap = values.new_zeros(len(values), bitmap_bits + 1, dtype=torch.uint8)
    bitmap.scatter_(1, positions.where(is_sent, bitmap_bits), 1)
    payload = torch.cat([_bits(fields, layout.bits + low_bits), bitmap[:, :-1]], 1)
    return _assemble(levels, payload, layout, is_fallback=layout.is_dense)


def _quantize(values: torch.Tensor, count: int) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
    """Return each row's `count` levels, and each value's code and quantization error. Zeros belong to no bin."""
    sizes, is_sent = values.abs().double(), values != 0
    bins = torch.zeros_like(values, dtype=torch.int32)
    if count > 1 and values.shape[1] > 0:
        smallest = sizes.where(is_sent, torch.inf).amin(1, keepdim=True)
        spread = sizes.sum(1, keepdim=True) / is_sent.sum(1, keepdim=True) - smallest
        inverse_width = (spread.new_tensor(count + 2) / (5 * spread)).where(spread > 0, 0)
        bins = (sizes - smallest).mul_(inverse_width).nan_to_num_(0).clamp_(0, count - 1).int()
    members = (is_sent & (bins == k) for k in range(count))
    means = torch.stack([sizes.where(member, 0).sum(1) / member.sum(1).clamp(min=1) for member in members], 1)
    del sizes
    levels = means.float().clamp(max=_LARGEST_BFLOAT16).where(means.isfinite(), torch.nan).bfloat16()
    errors = (values - levels.float().gather(1, bins.long()).copysign(values)).where(is_sent, values)
    return levels, bins << 1 | (values > 0), errors


def _assemble(levels: torch.Tensor, payload: torch.Tensor, layout: Format, *, is_fallback: bool) -> torch.Tensor:
    """Return the bytes of chunks whose payloads are given as bits."""
    bits = pad(payload, (0, 8 * (layout.chunk_bytes - layout.payload_offset) - payload.shape[1])).unflatten(1, (-1, 8))
    packed = (bits << torch.arange(8, dtype=torch.uint8, device=bits.device)).sum(2, dtype=torch.uint8)
    flag = packed.new_full((len(packed), int(layout.is_dense)), is_fallback)
    return torch.cat([levels.view(torch.uint8), flag, packed], 1)


def _add_indexed(message: torch.Tensor, layout: Format, entries: int, weight: float, total: torch.Tensor) -> None:
    if entries == 0:
        return
    low_bits, bitmap_bits = layout.index_bits(entries)
    bits, width = _bits(message[:, layout.payload_offset:], 8), layout.bits + low_bits
    fields, bitmap = _fields(bits, entries, width), bits[:, entries * width:entries * width + bitmap_bits].bool()
    # Entry i has set the i-th bit of the bitmap. Clear bits go to an extra column.
    owners = (bitmap.cumsum(1) - 1).where(bitmap, entries)
    positions = owners.new_full((len(message), entries + 1), -1)
    positions.scatter_(1, owners, torch.arange(bitmap_bits, device=total.device).expand_as(owners))
    is_sent = positions[:, :-1] >= 0
    indices = (positions[:, :-1] - torch.arange(entries, device=total.device)) << low_bits | fields >> layout.bits
    values = _values(message, layout, weight).gather(1, fields & (1 << layout.bits) - 1)
    total.scatter_add_(1, indices.where(is_sent, 0), values.where(is_sent, -0.0))


def _values(message: torch.Tensor, layout: Format, weight: float) -> torch.Tensor:
    """Return each row's weighted values, by code."""
    levels = message[:, :2 * layout.levels].clone(memory_format=torch.contiguous_format).view(torch.bfloat16).float()
    levels = pad(levels, (0, (1 << layout.bits - 1) - layout.levels)) * weight
    return torch.stack([-levels, levels], 2).flatten(1)


def _bits(fields: torch.Tensor, width: int) -> torch.Tensor:
    """Return the concatenated bits of each row's fields, least significant first."""
    return torch.stack([(fields >> bit & 1).to(torch.uint8) for bit in range(width)], 2).flatten(1)


def _fields(bits: torch.Tensor, count: int, width: int) -> torch.Tensor:
    """Return the first `count` fields of each row of bits."""
    columns: torch.Tensor = bits[:, :count * width].unflatten(1, (count, width))
    fields = columns[..., 0].long()
    for bit in range(1, width):
        fields |= columns[..., bit].long() << bit
    return fields
