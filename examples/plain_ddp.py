"""An ordinary DDP script, which knows nothing of tacit.

Usage:
    tacit trial --mbit 2 plain_ddp.py
    tacit launch --nnodes 2 --share saved.pt plain_ddp.py --checkpoint saved.pt
"""

import argparse
import os

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("--checkpoint", help="file to save to and resume from")
parser.add_argument("--epochs", type=int, default=3)
parser.add_argument("--samples", type=int, default=12_800, help="size of the training set")
parser.add_argument("--seed", type=int, default=0, help="of the data and the initial model")
arguments = parser.parse_args()

device = torch.device(f"cuda:{os.environ['LOCAL_RANK']}" if torch.cuda.is_available() else "cpu")
dist.init_process_group("nccl" if device.type == "cuda" else "gloo")

torch.manual_seed(arguments.seed)
labels = torch.randint(100, (1000 + arguments.samples,))
images = torch.randn(100, 1, 24, 24)[labels] + 3 * torch.randn(len(labels), 1, 24, 24)
dataset = TensorDataset(images[1000:], labels[1000:])
sampler = DistributedSampler(dataset)
loader = DataLoader(dataset, batch_size=128 // dist.get_world_size(), sampler=sampler)

module = nn.Sequential(
    nn.Conv2d(1, 24, 3),
    nn.GELU(),
    nn.Conv2d(24, 24, 3),
    nn.GELU(),
    nn.Conv2d(24, 4, 3, stride=2),
    nn.Flatten(),
    nn.Linear(324, 100),
).to(device)
optimizer = torch.optim.AdamW(module.parameters(), lr=0.001)
first_epoch = 0
if arguments.checkpoint and os.path.exists(arguments.checkpoint):
    saved = torch.load(arguments.checkpoint, device)
    module.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    first_epoch = saved["epoch"] + 1
model = nn.parallel.DistributedDataParallel(module)

for epoch in range(first_epoch, arguments.epochs):
    sampler.set_epoch(epoch)
    for inputs, targets in loader:
        optimizer.zero_grad()
        cross_entropy(model(inputs.to(device)), targets.to(device)).backward()
        optimizer.step()
    if dist.get_rank() > 0:
        continue
    with torch.no_grad():
        loss = cross_entropy(module(images[:1000].to(device)), labels[:1000].to(device))
    if arguments.checkpoint:
        saved = {"model": module.state_dict(), "optimizer": optimizer.state_dict(), "epoch": epoch}
        torch.save(saved, f"{arguments.checkpoint}.tmp")
        os.replace(f"{arguments.checkpoint}.tmp", arguments.checkpoint)
    print(f"epoch {epoch}: test loss {loss:.3f}")
dist.destroy_process_group()
