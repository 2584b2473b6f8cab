"""The kernels for NVIDIA and AMD GPUs. They follow send_pass.cpp and sparse_blocks.cpp.

A program works on a tile of blocks by groups. Consecutive groups are adjacent in memory, so reading
a row is coalesced.
"""
# Triton would interpret annotations as the types of a kernel's arguments.
# mypy: allow-untyped-defs, allow-untyped-decorators, allow-untyped-calls

import inspect
from typing import NamedTuple

import torch
import triton
import triton.language as tl

from . import _staging, _terms
from ._kernels import TensorKernels
from ._terms import Term, ceil_div
from ._update import Piece, Update, WeightDecays

_GROUPS, _SCALE_BYTES = tl.constexpr(_terms.GROUPS), tl.constexpr(_terms.SCALE_BYTES)
_LANES = tl.constexpr(triton.next_power_of_2(_terms.GROUPS))
_BLOCKS, _ELEMENTS = tl.constexpr(4), tl.constexpr(2048)  # per program


class _DecayTable(NamedTuple):
    """Weight decays on a device. The length is a power of two, for a binary search."""

    firsts: torch.Tensor
    fractions: torch.Tensor
    factors: torch.Tensor

    def search(self, piece: Piece) -> tuple[torch.Tensor, int]:
        """Return the arguments of `_find_entry`."""
        return self.firsts - piece.span.start, len(self.firsts).bit_length() - 1


class TritonKernels(TensorKernels):
    name = "Triton"
    piece = 1 << 24

    def prepare_decays(self, decays: WeightDecays, device: torch.device) -> _DecayTable:
        def upload(values: tuple[float, ...], dtype: torch.dtype) -> torch.Tensor:
            padding = (triton.next_power_of_2(len(values)) - len(values)) * values[-1:]
            source = torch.tensor(values + padding, dtype=dtype, device="cpu")
            target = torch.empty_like(source, device=device)
            _staging.copy(target, source)
            return target

        return _DecayTable(
            upload(decays.firsts, torch.int64),
            upload(decays.fractions, torch.float32),
            upload(decays.factors, torch.float32),
        )

    def take_change(
        self, piece: Piece, multiple: float, decay: float, decays: _DecayTable
    ) -> torch.Tensor:
        squares = piece.model.new_empty(ceil_div(len(piece.span), _ELEMENTS.value))
        weights = float(multiple), float(decay)
        table = decays.fractions, *decays.search(piece)
        _launch_on_piece(take_change, piece, squares, *weights, *table)
        return squares.sum()

    def shrink_shared(self, piece: Piece, decays: _DecayTable) -> None:
        _launch_on_piece(shrink_shared, piece, decays.factors, *decays.search(piece))

    def restore_model(self, piece: Piece, update: Update) -> None:
        weights = update.factor, update.lead, update.share, update.keep
        _launch_on_piece(restore_model, piece, *map(float, weights))

    def pull_model(self, piece: Piece, keep: float) -> None:
        _launch_on_piece(pull_model, piece, float(keep))

    def encode(self, term: Term, values: torch.Tensor) -> None:
        _launch_on_blocks(encode, term, values)

    def add(self, term: Term, span: range, total: torch.Tensor) -> None:
        term = term.covering(span).uploaded(total.device)
        _launch_on_blocks(
            add, term, total, term.span.start - span.start, len(span), float(term.weight)
        )


def _launch(kernel, programs, *arguments):
    with torch.cuda.device_of(arguments[0]):
        # Fused multiply-add would round differently from other sites.
        kernel[(programs,)](*arguments, enable_fp_fusion=False)


def _launch_on_piece(kernel, piece, *arguments):
    size = len(piece.span)
    # Older GPUs have no instructions for bfloat16.
    vectors = piece.model, piece.shared, piece.residual, piece.drift.view(torch.int16)
    _launch(kernel, ceil_div(size, _ELEMENTS.value), *vectors, size, *arguments)


def _launch_on_blocks(kernel, term, *arguments):
    layout, size = term.layout, len(term.span)
    programs = ceil_div(size, _BLOCKS.value * layout.block_size)
    _launch(kernel, programs, term.data, size, layout.group_size, layout.code_bits, *arguments)


def _kernel(function):
    """Compile a kernel once for all arguments, so that a change of plan does not pause training."""
    return triton.jit(function, do_not_specialize=list(inspect.signature(function).parameters))


@_kernel
def take_change(
    model, shared, residual, drift, size, squares, multiple, decay, fractions, firsts, depth
):
    i = tl.program_id(0) * _ELEMENTS + tl.arange(0, _ELEMENTS)
    start = _load_start(shared + i, drift + i, i < size)
    decayed = tl.load(fractions + _find_entry(firsts, depth, i)) * start
    change = tl.load(model + i, i < size, 0.0) - start + decayed
    held = tl.load(residual + i, i < size, 0.0)
    tl.store(residual + i, decay * held + multiple * change, i < size)
    tl.store(model + i, change, i < size)
    tl.store(squares + tl.program_id(0), tl.sum(change * change))


@_kernel
def shrink_shared(model, shared, residual, drift, size, factors, firsts, depth):
    i = tl.program_id(0) * _ELEMENTS + tl.arange(0, _ELEMENTS)
    factor = tl.load(factors + _find_entry(firsts, depth, i))
    tl.store(shared + i, factor * tl.load(shared + i, i < size, 0.0), i < size)


@_kernel
def restore_model(model, shared, residual, drift, size, factor, lead, share, keep):
    i = tl.program_id(0) * _ELEMENTS + tl.arange(0, _ELEMENTS)
    update = factor * tl.load(model + i, i < size, 0.0)
    held = tl.load(residual + i, i < size, 0.0) - lead * update
    start = _load_start(shared + i, drift + i, i < size)
    tl.store(model + i, keep * (update + start) + share * held, i < size)
    tl.store(residual + i, held, i < size)


@_kernel
def pull_model(model, shared, residual, drift, size, keep):
    i = tl.program_id(0) * _ELEMENTS + tl.arange(0, _ELEMENTS)
    target = tl.load(shared + i, i < size, 0.0)
    bits = (tl.load(model + i, i < size, 0.0) - keep * target).to(tl.int32, bitcast=True)
    rounded = (bits + (bits >> 16 & 1) + 0x7FFF) >> 16
    tl.store(drift + i, rounded.to(tl.int16), i < size)
    tl.store(model + i, target + (rounded << 16).to(tl.float32, bitcast=True), i < size)


@_kernel
def encode(data, size, group_size, code_bits, values):
    data, first, length, groups = _locate(data, size, group_size, code_bits)
    group = tl.arange(0, _LANES)[None, :]
    byte = tl.arange(0, _LANES // 8)[None, :]
    plane_bytes = tl.cdiv(groups, 8)
    keys = tl.zeros((_BLOCKS, _LANES), tl.int32)
    for row in range(group_size):
        i = row * groups + group
        bits = tl.load(values + first + i, (group < groups) & (i < length), 0.0).to(
            tl.int32, bitcast=True
        )
        keys = tl.maximum(keys, bits & 0x7FFFF800 | (0x3FF - row) << 1 | bits >> 31 & 1)
    scale, codes = _quantize(keys)
    tl.store(
        data + byte, (scale >> 8 * (byte & 1)).to(tl.uint8), (byte < _SCALE_BYTES) & (length > 0)
    )
    for bit in range(code_bits):
        plane = tl.sum(tl.reshape((codes >> bit & 1) << group % 8, (_BLOCKS, _LANES // 8, 8)), 2)
        tl.store(
            data + _SCALE_BYTES + bit * plane_bytes + byte, plane.to(tl.uint8), byte < plane_bytes
        )
    negated = -(scale << 16).to(tl.float32, bitcast=True)
    _scatter(values, size, first, length, groups, negated, codes)


@_kernel
def add(data, size, group_size, code_bits, total, offset, total_size, weight):
    data, first, length, groups = _locate(data, size, group_size, code_bits)
    group, codes = tl.arange(0, _LANES)[None, :], tl.zeros((_BLOCKS, _LANES), tl.int32)
    for bit in range(code_bits):
        plane = tl.load(
            data + _SCALE_BYTES + bit * tl.cdiv(groups, 8) + group // 8, group < groups, 0
        ).to(tl.int32)
        codes |= (plane >> group % 8 & 1) << bit
    scale = (
        tl.load(data, length > 0, 0).to(tl.int32) << 16
        | tl.load(data + 1, length > 0, 0).to(tl.int32) << 24
    )
    weighted = weight * scale.to(tl.float32, bitcast=True)
    _scatter(total, total_size, offset + first, length, groups, weighted, codes)


@triton.jit
def _load_start(shared, drift, mask):
    bits = tl.load(drift, mask, 0).to(tl.int32) << 16
    return tl.load(shared, mask, 0.0) + bits.to(tl.float32, bitcast=True)


@triton.jit
def _find_entry(firsts, depth, i):
    """Return the index of the last entry that does not start after each element."""
    entry = tl.zeros_like(i)
    for level in range(depth):
        later = entry + (1 << (depth - 1 - level))
        entry = tl.where(tl.load(firsts + later) <= i, later, entry)
    return entry


@triton.jit
def _locate(data, size, group_size, code_bits):
    """Return the bytes, first element, length and group count of each of this program's blocks."""
    block = tl.program_id(0) * _BLOCKS + tl.arange(0, _BLOCKS)[:, None]
    first = block * _GROUPS * group_size
    length = tl.minimum(tl.maximum(size - first, 0), group_size * _GROUPS)
    return (
        data + block * (code_bits * (_LANES // 8) + _SCALE_BYTES),
        first,
        length,
        tl.cdiv(length, group_size),
    )


@triton.jit
def _quantize(keys):
    """Return the 16 bits of each block's scale, and each group's code."""
    exponent = tl.maximum(tl.max(keys, 1, keep_dims=True) >> 23, 32)
    unit = ((exponent - 15) << 23).to(tl.float32, bitcast=True)
    per_unit = ((254 - (exponent - 15)) << 23).to(tl.float32, bitcast=True)
    sizes = (
        tl.where(exponent < 255, keys & 0x7FFFF800, 0).to(tl.float32, bitcast=True) * per_unit
    ).to(tl.int32)
    mean = _quotient_of_sums(sizes, tl.minimum(sizes, 1))
    is_sent = 2 * sizes >= tl.maximum(mean, 1)
    units = _quotient_of_sums(tl.where(is_sent, sizes, 0), is_sent.to(tl.int32))
    scale = (units.to(tl.float32) * unit).to(tl.int32, bitcast=True) >> 16
    codes = (0x3FF - (keys >> 1 & 0x3FF) + 1) << 1 | keys & 1
    return tl.where(exponent < 255, scale, 0x7FC0), tl.where(is_sent, codes, 0)


@triton.jit
def _quotient_of_sums(dividends, divisors):
    return tl.sum(dividends, 1, keep_dims=True) // tl.maximum(
        tl.sum(divisors, 1, keep_dims=True), 1
    )


@triton.jit
def _scatter(total, total_size, first, length, groups, scale, codes):
    """Add the decoded blocks, which start at the elements `first` of a vector.

    No two groups share an element.
    """
    within = ((codes >> 1) - 1) * groups + tl.arange(0, _LANES)[None, :]
    i = first + within
    is_sent = (codes > 1) & (within < length) & (i >= 0) & (i < total_size)
    values = scale * tl.where(codes & 1 == 0, 1.0, -1.0)
    tl.store(total + i, tl.load(total + i, is_sent, 0.0) + values, is_sent)
