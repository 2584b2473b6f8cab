"""Usage: classifier.py STEPS SEED.

Trains a CNN with batch normalization on 20,000 images of CIFAR-10, with Lightning.
"""

import os
import sys
from pathlib import Path

import lightning
import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from tacit.integrations.lightning import SiteCallback


def images(*names):
    files = [
        np.fromfile(Path(os.environ["TACIT_DATA"], "cifar10", name), np.uint8) for name in names
    ]
    records = torch.from_numpy(np.concatenate(files)).view(-1, 3073)
    return TensorDataset(records[:, 1:].view(-1, 3, 32, 32), records[:, 0].long())


def block(inputs, outputs):
    return nn.Sequential(
        nn.Conv2d(inputs, outputs, 3, padding=1, bias=False),
        nn.MaxPool2d(2),
        nn.BatchNorm2d(outputs),
        nn.ReLU(),
    )


class Classifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(
            block(3, 32),
            block(32, 64),
            block(64, 128),
            nn.AvgPool2d(4),
            nn.Flatten(),
            nn.Linear(128, 10),
        )

    def forward(self, pixels, labels):
        return nn.functional.cross_entropy(
            self.layers(pixels.contiguous(memory_format=torch.channels_last) / 64 - 2), labels
        )

    def training_step(self, batch):
        pixels, labels = batch
        return self(pixels.where(torch.rand(len(pixels), 1, 1, 1) < 0.5, pixels.flip(3)), labels)

    def validation_step(self, batch):
        self.log("loss", self(*batch))

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), momentum=0.9, weight_decay=5e-4)
        return [optimizer], [
            {
                "scheduler": torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, steps),
                "interval": "step",
            }
        ]


steps, seed = map(int, sys.argv[1:])
lightning.seed_everything(seed)
model = Classifier()
trainer = lightning.Trainer(
    max_steps=steps,
    accelerator="cpu",
    logger=False,
    enable_checkpointing=False,
    enable_progress_bar=False,
    callbacks=[SiteCallback()] if "TACIT_SITE" in os.environ else [],
)
trainer.fit(
    model,
    DataLoader(images("data_batch_1.bin", "data_batch_2.bin"), 256, shuffle=True, drop_last=True),
)
(metrics,) = trainer.validate(model, DataLoader(images("test_batch.bin"), 128), verbose=False)
print(
    f"parameters {sum(p.numel() for p in model.parameters())}, validation loss "
    f"{metrics['loss']:.4f}"
)
