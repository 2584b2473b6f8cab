"""Compresses the gradients of DistributedDataParallel with a communication hook.

    tacit launch -n 4 -- python3 ddp.py powersgd

Only the lines that use `state` differ from an ordinary DDP script. It also runs under torchrun.
With Debian 13's PyTorch, set USE_LIBUV=0.
"""

import sys

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from tacit.integrations.ddp import HookState, comm_hook

dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
model = DistributedDataParallel(
    torch.nn.Sequential(torch.nn.Linear(64, 256), torch.nn.ReLU(), torch.nn.Linear(256, 1))
)
method = sys.argv[1] if len(sys.argv) > 1 else "powersgd"
state = HookState(model, method)
model.register_comm_hook(state, comm_hook)
optimizer = torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.9)

torch.manual_seed(1 + rank)  # different data on each rank
for _ in range(200):
    points = torch.randn(64, 64)
    loss = (model(points).squeeze(1) - points[:, :4].norm(dim=1)).square().mean()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()

if rank == 0:
    print(f"{dist.get_world_size()} ranks, loss {loss.item():.3f}")
state.session.end()
dist.destroy_process_group()
