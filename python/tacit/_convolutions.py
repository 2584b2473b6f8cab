"""Works around releases of oneDNN, PyTorch's CPU backend for convolutions, that compute wrong gradients on some processors."""

from __future__ import annotations

import functools

import torch

from ._errors import warn


def check(model: torch.nn.Module) -> None:
    """Disable oneDNN, with a warning, if the model may have CPU convolutions and oneDNN fails a test."""
    if any(p.dim() > 2 and p.device.type == "cpu" for p in model.parameters()):
        _check_once()


@functools.cache
def _check_once() -> None:
    onednn = torch.backends.mkldnn
    if not onednn.enabled:
        return
    actual = _gradient()
    onednn.enabled = False  # type: ignore[assignment]
    expected = _gradient()
    if (actual - expected).norm() <= 1e-3 * expected.norm():
        onednn.enabled = True  # type: ignore[assignment]
        return
    warn("oneDNN computes wrong convolution gradients on this processor and has been disabled in this process, which makes "
         "convolutions slower. Try another PyTorch release, or set ONEDNN_MAX_CPU_ISA=AVX")


def _gradient() -> torch.Tensor:
    """Return the input gradient of two convolutions whose channels do not fill a SIMD vector."""
    def waves(*shape: int) -> torch.Tensor:
        return (0.7 * torch.arange(torch.Size(shape).numel(), dtype=torch.float32, device="cpu")).sin().view(shape)

    with torch.enable_grad():
        images, filters = waves(4, 3, 8, 8).requires_grad_(), waves(3, 3, 3, 3)
        hidden = torch.nn.functional.conv2d(images, filters, padding=1)
        output = torch.nn.functional.conv2d(hidden, filters, padding=1)
        return torch.autograd.grad(output.square().sum(), images)[0]
