"""Trains a small classifier on synthetic digits with any number of processes, each of which is a
site.

    tacit launch -n 4 -- python3 digits.py gossip-aga

The argument is a name from `tacit list recipes`. The script also runs under torchrun and mpirun.
"""

import sys

import torch

import tacit.torch


def digits(count, seed):
    """Return noisy samples of ten fixed 8 x 8 patterns, and their labels."""
    patterns = torch.randn(10, 64, generator=torch.Generator().manual_seed(0))
    generator = torch.Generator().manual_seed(seed)
    labels = torch.randint(10, (count,), generator=generator)
    return patterns[labels] + 1.5 * torch.randn(count, 64, generator=generator), labels


model = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.ReLU(), torch.nn.Linear(64, 10))
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
site = tacit.torch.Site(
    model, optimizer, sys.argv[1] if len(sys.argv) > 1 else "auto", batch_size=32, steps=200
)

while not site.finished:
    images, labels = digits(32, seed=1 + 1000 * site.rank + site.step)
    loss = torch.nn.functional.cross_entropy(model(images), labels)
    optimizer.zero_grad()
    loss.backward()
    site.report_loss(loss)  # for methods that adapt to it
    optimizer.step()

site.end()  # all sites now hold the same model
if site.rank == 0:
    images, labels = digits(1000, seed=999_999)
    accuracy = (model(images).argmax(1) == labels).float().mean()
    print(f"{len(site.sites)} sites, accuracy {accuracy:.1%}")
