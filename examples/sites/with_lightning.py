"""A site with Lightning. Run it again to resume.

Usage:
    tacit launch --sites 2 -- python3 with_lightning.py --out run-{site}
"""

import os

import lightning
import task
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader

from tacit.integrations.lightning import SiteCallback


class Classifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = task.make_model()

    def training_step(self, batch):
        return torch.nn.functional.cross_entropy(self.layers(batch[0]), batch[1])

    def validation_step(self, batch):
        self.log(
            "accuracy", (self.layers(batch[0]).argmax(1) == batch[1]).float().mean(), sync_dist=True
        )

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), lr=0.003)
        scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, self.trainer.max_steps)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


arguments = task.parse_arguments(__doc__)
train, test = task.make_datasets()
site, last = SiteCallback(min_sites=arguments.min_sites), arguments.out / "last.ckpt"
trainer = lightning.Trainer(
    max_steps=arguments.steps,
    devices=int(os.environ.get("LOCAL_WORLD_SIZE", 1)),
    logger=False,
    callbacks=[site, ModelCheckpoint(arguments.out, save_last=True)],
    enable_progress_bar=False,
)
model = Classifier()
trainer.fit(
    model,
    DataLoader(train, task.BATCH_SIZE, shuffle=True),
    DataLoader(test, 100),
    ckpt_path=last if last.exists() else None,
)
trainer.save_checkpoint(last)  # all sites now hold the same model
trainer.print(f"step {site.site.step}: accuracy {task.accuracy(model.layers, test):.1%}")
