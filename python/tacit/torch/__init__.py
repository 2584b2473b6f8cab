"""PyTorch integration.

```python
site = tacit.torch.Site(model, optimizer, batch_size=32)
...  # the training loop, unchanged
site.end()
```
"""

import torch

if torch.__version__ < "2.6":  # compares as a version
    raise ImportError(f"tacit.torch requires PyTorch 2.6 or newer, found {torch.__version__}")

from ._sites._options import Options
from ._sites._site import Site

__all__ = ["Options", "Site"]
