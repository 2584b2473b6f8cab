"""PyTorch integration.

```python
optimizer = tacit.torch.Optimizer(optimizer, model)
...  # the training loop, unchanged
optimizer.end()
```
"""

import torch

if torch.__version__ < "2.3":  # compares as a version
    raise ImportError(f"tacit.torch requires PyTorch 2.3 or newer, found {torch.__version__}")

from ._optimizer import Optimizer, averaged, end
from ._sampler import Sampler
from ._sites._site import Site

if torch.distributed.is_available():
    from ._hook import HookState, comm_hook

__all__ = ["HookState", "Optimizer", "Sampler", "Site", "averaged", "comm_hook", "end"]
