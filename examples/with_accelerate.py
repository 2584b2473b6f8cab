"""Uses tacit with Accelerate.

    tacit launch -n 2 -- python3 with_accelerate.py

A second run resumes from the checkpoint of the first.
"""
import pathlib

import torch
from accelerate import Accelerator, InitProcessGroupKwargs
from torch.utils.data import DataLoader, TensorDataset

import tacit.torch

generator = torch.Generator().manual_seed(0)
patterns, labels = torch.randn(10, 64, generator=generator), torch.randint(10, (6000,), generator=generator)
images = patterns[labels] + 1.5 * torch.randn(6000, 64, generator=generator)
train, test = DataLoader(TensorDataset(images[:5000], labels[:5000]), 32, shuffle=True), (images[5000:], labels[5000:])

on_cpu = not torch.cuda.is_available()
backend = InitProcessGroupKwargs("gloo" if on_cpu else "nccl")  # not MPI, which needs mpirun
accelerator = Accelerator(cpu=on_cpu, kwargs_handlers=[backend])
model = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.ReLU(), torch.nn.Linear(64, 10)).to(accelerator.device)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.003)
optimizer = tacit.torch.Optimizer(optimizer, model, tacit.GossipPGA(period=6))
model, optimizer, train = accelerator.prepare(model, optimizer, train)

if pathlib.Path("state").exists():
    accelerator.load_state("state")
for images, labels in train:
    loss = torch.nn.functional.cross_entropy(model(images), labels)
    accelerator.backward(loss)
    optimizer.step()
    optimizer.zero_grad()
accelerator.save_state("state")

tacit.torch.end(model)  # all ranks now hold the same model
with torch.no_grad():
    accuracy = (model(test[0].to(accelerator.device)).argmax(1).cpu() == test[1]).float().mean()
accelerator.print(f"{accelerator.num_processes} ranks, accuracy {accuracy:.1%}")
accelerator.end_training()
