"""The steps of a pass of `auto`: in tensor operations, C++ for host memory, and Triton for GPUs.

All implementations encode the same bytes and decode the same floats, so sites with different
devices keep one shared model.
"""

import bisect
import ctypes
import functools
import os
import sys
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch.nn.functional import pad

from ..._errors import warn
from ..._ffi import _callbacks
from ..._ffi._native import library
from .._replica._flat import PIECE, overlap, part
from ._terms import GROUPS, SCALE_BYTES, Format, Term, ceil_div
from ._update import Piece, Update, WeightDecays


class TensorKernels:
    """The implementation for any device.

    It follows src/runtime/kernels. All vectors are contiguous.
    """

    name = "tensor operations"
    piece = PIECE  # the best number of elements per call
    large_tensor = sys.maxsize  # from this size on, more calls cost less than copying into a piece

    def sender(self, update: Update, results: torch.Tensor) -> Callable[[Piece], None]:
        """Return a function that runs `TACIT_PASS_SEND` on a piece.

        It adds the squared norm of the change to `results[0]`, and stores the samples after that.
        """
        weighted = [(matrix, matrix.weights()) for matrix in update.matrices]
        multiple = update.factor * (1 + update.lead)
        decays = self.prepare_decays(update.weight_decays, results.device)

        def send(piece: Piece) -> None:
            results[0].add_(self.take_change(piece, multiple, update.decay, decays))
            _take_samples(piece, update.sampled, results[1:])
            for matrix, weights in weighted:
                matrix.weight_rows(weights, piece, multiple)
            own = update.own_at(piece.span)
            for term in own:
                self.encode(term.covering(piece.span), piece.residual)
            self.restore_model(piece, update)
            self.add_all(own, piece.span, piece.model)
            self.shrink_shared(piece, decays)
            self.add_all(update.mean, piece.span, piece.shared)
            self.pull_model(piece, update.keep)

        return send

    def add_all(self, terms: list[Term], span: range, total: torch.Tensor) -> torch.Tensor:
        for term in terms:
            if overlap(span, term.span):
                self.add(term, span, total)
        return total

    def add_drift(self, model: torch.Tensor, shared: torch.Tensor, drift: torch.Tensor) -> bool:
        """Do as `tacit_add_drift` does. A device declines, because the host would wait for it."""
        return False

    def prepare_decays(self, decays: WeightDecays, device: torch.device) -> Any:
        """Return the weight decays in the form that the next two methods take."""
        return decays

    def take_change(self, piece: Piece, multiple: float, decay: float, decays: Any) -> torch.Tensor:
        """Replace the model with its change, apart from weight decay, and return its squared norm.

        The residual receives a multiple of the change.
        """
        change = piece.model.sub_(piece.start())
        for one, fraction, _ in decays.parts(piece):
            if fraction:
                one.model.add_(one.start().mul_(fraction))
        piece.residual.mul_(decay).add_(change, alpha=multiple)
        return change.dot(change)

    def shrink_shared(self, piece: Piece, decays: Any) -> None:
        """Apply the sites' mean weight decay to the shared model."""
        for one, _, factor in decays.parts(piece):
            if factor != 1:
                one.shared.mul_(factor)

    def restore_model(self, piece: Piece, update: Update) -> None:
        """Remove the lead from the residual, and mix the rest with the updated model."""
        scaled = piece.model.mul_(update.factor)
        piece.residual.sub_(scaled, alpha=update.lead)
        scaled.add_(piece.start()).mul_(update.keep).add_(piece.residual, alpha=update.share)

    def pull_model(self, piece: Piece, keep: float) -> None:
        """Complete the mix with the shared model."""
        piece.drift.copy_(piece.model.sub_(keep * piece.shared))
        torch.add(piece.shared, piece.drift, out=piece.model)

    def encode(self, term: Term, values: torch.Tensor) -> None:
        """Encode the elements of a term, and replace them with the compression error."""
        layout = term.layout
        for span, groups, data in _equal_blocks(term):
            bits = part(values, term.span, span).view(torch.int32)
            bits = pad(bits, (0, -len(span) % layout.group_size)).view(len(data), -1, groups)
            inverted_rows = 0x3FF - _indices(layout.group_size, bits)[:, None]
            scales, codes = _quantize((bits & 0x7FFFF800 | inverted_rows << 1 | (bits < 0)).amax(1))
            planes = (
                pad(codes, (0, -groups % 8))[:, None] >> _indices(layout.code_bits, bits)[:, None]
            ).byte() & 1
            data[:, :SCALE_BYTES] = scales.view(torch.uint8)[:, SCALE_BYTES:]
            data[:, SCALE_BYTES:] = (planes.view(len(data), -1, 8) << _indices(8, data)).sum(
                2, dtype=torch.uint8
            )
        self.add(Term(term.span, -1, layout, term.data, True), term.span, values)

    def add(self, term: Term, span: range, total: torch.Tensor) -> None:
        """Add a term to the elements `span` of a vector."""
        layout = term.layout
        for blocks, groups, data in _equal_blocks(term.covering(span).uploaded(total.device)):
            scales = pad(data[:, :SCALE_BYTES], (SCALE_BYTES, 0)).view(torch.float32) * term.weight
            planes = (
                (data[:, SCALE_BYTES:, None] >> _indices(8, data) & 1)
                .view(len(data), layout.code_bits, -1)
                .short()
            )
            codes = (planes << _indices(layout.code_bits, planes)[:, None]).sum(
                1, dtype=torch.int32
            )[:, :groups]
            within = ((codes >> 1) - 1) * groups + _indices(groups, codes)
            indices = (
                within
                + _indices(len(data), codes)[:, None] * layout.block_size
                + (blocks.start - span.start)
            )
            is_sent = (
                (codes > 1)
                & (within < len(blocks) // len(data))
                & (indices >= 0)
                & (indices < len(span))
            )
            values = scales.where(codes & 1 == 0, -scales)
            total.index_add_(
                0, indices.clamp(0, len(span) - 1).flatten(), values.where(is_sent, -0.0).flatten()
            )


class HostKernels(TensorKernels):
    name = "C++"
    piece = 1 << 20  # stays in the cache
    large_tensor = 1 << 16

    def sender(self, update: Update, results: torch.Tensor) -> Callable[[Piece], None]:
        matrices = (_callbacks.Rows * len(update.matrices))(
            *(matrix.native() for matrix in update.matrices)
        )
        native = _callbacks.Pass(
            mean=_native_terms(update.mean),
            mean_count=len(update.mean),
            matrices=matrices,
            matrix_count=len(matrices),
            weight_decays=update.weight_decays.native(),
            weight_decay_count=len(update.weight_decays.firsts),
            factor=update.factor,
            decay=update.decay,
            lead=update.lead,
            share=update.share,
            keep=update.keep,
            sample_stride=update.sampled.step,
            sample_count=len(update.sampled),
            samples=results[1:].data_ptr(),
        )
        native.owner = update  # of the memory that it points to

        def send(piece: Piece) -> None:
            own = update.own_at(piece.span)
            native.own = _native_terms(own)
            native.own_count = len(own)
            addresses = (vector.data_ptr() for vector in piece[1:])
            vectors = _callbacks.Piece(piece.span.start, len(piece.span), *addresses)
            results[0].add_(library.tacit_send_piece(ctypes.byref(native), ctypes.byref(vectors)))

        return send

    def add_drift(self, model: torch.Tensor, shared: torch.Tensor, drift: torch.Tensor) -> bool:
        addresses = model.data_ptr(), shared.data_ptr(), None, drift.data_ptr()
        piece = _callbacks.Piece(0, len(model), *addresses)
        return bool(library.tacit_add_drift(ctypes.byref(piece)))

    def encode(self, term: Term, values: torch.Tensor) -> None:
        library.tacit_encode_sparse(ctypes.byref(term.native()), values.data_ptr())

    def add(self, term: Term, span: range, total: torch.Tensor) -> None:
        library.tacit_decode_sparse(
            ctypes.byref(term.native()), span.start, len(span), total.data_ptr()
        )


@functools.cache
def kernels_for(device: torch.device) -> TensorKernels:
    """Return the fastest kernels that work on a device.

    Checking them also compiles them before the first round.
    """
    if device.type != "cuda" and os.environ.get("TRITON_INTERPRET") != "1":
        return TensorKernels()
    try:
        from ._triton import TritonKernels

        if torch.equal(_trial(TritonKernels(), device), _trial(HostKernels(), torch.device("cpu"))):
            return TritonKernels()
        problem = "their results differ from those on the host"
    except Exception as error:  # Triton needs a recent GPU and a C compiler
        problem = repr(error)
    warn(f"rounds will be slower, because the Triton kernels do not work on {device}: {problem}")
    return TensorKernels()


def _trial(kernels: TensorKernels, device: torch.device) -> torch.Tensor:
    vectors = (
        torch.arange(3 * 1001, dtype=torch.float32, device="cpu")
        .square()
        .sin()
        .view(3, -1)
        .to(device)
    )
    span, earlier = range(vectors.shape[1]), list[Term]()
    model, shared, residual = vectors
    piece = Piece(span, model, shared, residual, torch.zeros_like(model, dtype=torch.bfloat16))
    for layout in (Format(5), Format(1)):
        own = [
            Term(
                span,
                0.3,
                layout,
                vectors.new_empty(layout.bytes(len(span)), dtype=torch.uint8),
                True,
            )
        ]
        update = Update(
            own,
            earlier,
            factor=1.25,
            decay=0.9,
            lead=0.625,
            share=0.15,
            keep=0.5,
            matrices=[],
            sampled=range(0),
            weight_decays=WeightDecays((0, 300, 301), (0.125, 0.0, 0.03125), (0.9, 1.0, 0.999)),
        )
        kernels.sender(update, vectors.new_zeros(1))(piece)
        earlier = own
    return vectors.cpu()


def _native_terms(terms: list[Term]) -> ctypes.Array[_callbacks.SparseTerm]:
    return (_callbacks.SparseTerm * len(terms))(*map(Term.native, terms))


def _take_samples(piece: Piece, indices: range, samples: torch.Tensor) -> None:
    low = bisect.bisect_left(indices, piece.span.start)
    high = bisect.bisect_left(indices, piece.span.stop)
    if low < high:
        values = piece.model[indices[low] - piece.span.start :: indices.step]
        samples[low:high] = values[: high - low]


def _equal_blocks(term: Term) -> Iterator[tuple[range, int, torch.Tensor]]:
    """Yield the elements, the groups per block and the bytes by block.

    The whole blocks come first, and then a partial one.
    """
    count, rest = divmod(len(term.span), term.layout.block_size)
    if whole := term.span[: len(term.span) - rest]:
        yield whole, GROUPS, term.covering(whole).data.view(count, -1)
    if partial := term.span[len(whole) :]:
        yield partial, ceil_div(rest, term.layout.group_size), term.covering(partial).data[None]


def _quantize(keys: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Return each block's scale, before its truncation to bfloat16, and each group's code."""

    def total(values: torch.Tensor) -> torch.Tensor:
        return values.sum(1, keepdim=True, dtype=torch.int32)

    exponent = (keys.amax(1, keepdim=True) >> 23).clamp(min=32)
    unit, per_unit = (
        (field << 23).view(torch.float32) for field in (exponent - 15, 254 - (exponent - 15))
    )
    sizes = ((keys & 0x7FFFF800).view(torch.float32) * per_unit).where(exponent < 255, 0).int()
    is_sent = 2 * sizes >= (total(sizes) // total(sizes > 0).clamp(min=1)).clamp(min=1)
    units = total(is_sent * sizes) // total(is_sent).clamp(min=1)
    codes = ((~keys >> 1 & 0x3FF) + 1) << 1 | keys & 1
    return (units * unit).where(exponent < 255, torch.nan), codes * is_sent


def _indices(count: int, like: torch.Tensor) -> torch.Tensor:
    return torch.arange(count, dtype=like.dtype, device=like.device)
