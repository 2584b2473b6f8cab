"""Communication-efficient data-parallel training.

A PyTorch script needs none of this package: `tacit launch` runs it unchanged. `Session` serves
training loops over the arrays of any other library. It takes a method, such as `Auto()` or
`DiLoCo(period=100)`. Warnings go to `logging.getLogger("tacit")`.
"""

from ._errors import ConfigError, Error, PeerLostError, TimeoutError
from ._ffi import _native
from ._ffi._native import GradientMode, Role, StepFlag
from ._methods import (
    A2SGD,
    ADPSGD,
    LUPA,
    Auto,
    DiLoCo,
    GossipAGA,
    GossipPGA,
    LocalSGD,
    Method,
    MethodLike,
    Recipe,
    SparseLoCo,
    StreamingDiLoCo,
    Synchronous,
)
from ._session import Session

__all__ = [
    "A2SGD",
    "ADPSGD",
    "LUPA",
    "Auto",
    "ConfigError",
    "DiLoCo",
    "Error",
    "GossipAGA",
    "GossipPGA",
    "GradientMode",
    "LocalSGD",
    "Method",
    "MethodLike",
    "PeerLostError",
    "Recipe",
    "Role",
    "Session",
    "SparseLoCo",
    "StepFlag",
    "StreamingDiLoCo",
    "Synchronous",
    "TimeoutError",
]
__version__: str = _native.library.tacit_version().decode()
