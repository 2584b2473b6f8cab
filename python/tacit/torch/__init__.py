"""Optional calls for a PyTorch script that `tacit launch` runs."""

import torch

if torch.__version__ < "2.13":  # compares as a version
    raise ImportError(f"tacit.torch requires PyTorch 2.13 or newer, found {torch.__version__}")

from ._intercept._averaging import averaged_model

__all__ = ["averaged_model"]
