"""Trains a small convolutional network on synthetic images, alone or on several sites."""

import sys

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import tacit.torch

torch.manual_seed(0)
labels = torch.randint(100, (40_000,))
images = torch.randn(100, 1, 24, 24)[labels] + 3 * torch.randn(40_000, 1, 24, 24)
loader = DataLoader(TensorDataset(images[1600:], labels[1600:]), batch_size=128, shuffle=True)
model = nn.Sequential(
    nn.Conv2d(1, 24, 3),
    nn.GELU(),
    nn.Conv2d(24, 24, 3),
    nn.GELU(),
    nn.Conv2d(24, 4, 3, stride=2),
    nn.Flatten(),
    nn.Linear(324, 100),
)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.001)

site = tacit.torch.Site(model, optimizer, batch_size=128, steps=len(loader))
for inputs, targets in site.shard(loader):
    optimizer.zero_grad()
    nn.functional.cross_entropy(model(inputs), targets).backward()
    optimizer.step()
site.end()  # all sites now hold the same model

print(f"test loss {nn.functional.cross_entropy(model(images[:1600]), labels[:1600]):.2f}")
torch.save(model.state_dict(), sys.argv[1] if len(sys.argv) > 1 else "model.pt")
