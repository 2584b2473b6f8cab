"""Uses tacit with Lightning.

    tacit launch -n 2 -- python3 with_lightning.py

A second run resumes from the checkpoint of the first.
"""
import os
import pathlib

import lightning
import torch
from torch.utils.data import DataLoader, TensorDataset

import tacit.torch


class Digits(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.ReLU(), torch.nn.Linear(64, 10))

    def training_step(self, batch):
        return torch.nn.functional.cross_entropy(self.layers(batch[0]), batch[1])

    def test_step(self, batch):
        self.log("accuracy", (self.layers(batch[0]).argmax(1) == batch[1]).float().mean(), sync_dist=True)

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), lr=0.003)
        return tacit.torch.Optimizer(optimizer, self, tacit.GossipPGA(period=6))


generator = torch.Generator().manual_seed(0)
patterns, labels = torch.randn(10, 64, generator=generator), torch.randint(10, (6000,), generator=generator)
data = TensorDataset(patterns[labels] + 1.5 * torch.randn(6000, 64, generator=generator), labels)
train, test = torch.utils.data.random_split(data, [5000, 1000], generator)
model, last = Digits(), "last.ckpt" if pathlib.Path("last.ckpt").exists() else None
trainer = lightning.Trainer(strategy="ddp", devices=int(os.environ["LOCAL_WORLD_SIZE"]), max_epochs=2 if last else 1)
trainer.fit(model, DataLoader(train, 32, shuffle=True), ckpt_path=last)
trainer.save_checkpoint("last.ckpt")
tacit.torch.end(model)  # all ranks now hold the same model
trainer.test(model, DataLoader(test, 100))
