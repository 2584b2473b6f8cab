"""Tests that the frameworks' own DDP modes run unchanged on several sites."""

import os

import pytest
import torch
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

import launch
from training import batch, values_of
from training_test import PARALLEL, adam, check_one_model, summary, wide_model

ACCUMULATION = 2


def loss_of(model, inputs, labels):
    return cross_entropy(model(inputs), labels)


def with_accelerate(module, optimizer, loader):
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=ACCUMULATION)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
    model, optimizer, loader, scheduler = accelerator.prepare(module, optimizer, loader, scheduler)
    for inputs, labels in loader:
        with accelerator.accumulate(model):
            loss = loss_of(model, inputs, labels)
            accelerator.backward(loss)
            if accelerator.sync_gradients:
                accelerator.clip_grad_norm_(model.parameters(), 1)
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
        assert len(accelerator.gather(loss)) == 2
    accelerator.save_state("out")


def with_trainer(module, optimizer, loader):
    from transformers import Trainer, TrainingArguments

    class Classifier(torch.nn.Sequential):
        def forward(self, inputs, labels):
            return {"loss": loss_of(self[0], inputs, labels)}

    arguments = TrainingArguments(
        "out",
        use_cpu=True,
        ddp_backend="gloo",
        num_train_epochs=1,
        gradient_accumulation_steps=ACCUMULATION,
        eval_strategy="steps",
        eval_steps=25,
        report_to="none",
    )
    samples = [{"inputs": inputs, "labels": label} for inputs, label in loader.dataset]
    Trainer(
        Classifier(module),
        arguments,
        train_dataset=samples,
        eval_dataset=samples[:30],
        optimizers=(optimizer, None),
    ).train()


def with_lightning(module, optimizer, loader):
    import lightning

    class Classifier(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layers = module

        def training_step(self, samples):
            loss = loss_of(self.layers, *samples)
            self.log("loss", loss, sync_dist=True)
            return loss

        def configure_optimizers(self):
            return optimizer

    lightning.Trainer(
        accelerator="cpu",
        strategy="ddp",
        num_nodes=2,
        max_epochs=1,
        accumulate_grad_batches=ACCUMULATION,
        gradient_clip_val=1,
        logger=False,
    ).fit(Classifier(), loader)


def with_fabric(module, optimizer, loader):
    from lightning.fabric import Fabric

    fabric = Fabric(accelerator="cpu", strategy="ddp", num_nodes=2)
    fabric.launch()
    model, optimizer = fabric.setup(module, optimizer)
    for index, samples in enumerate(fabric.setup_dataloaders(loader), 1):
        with fabric.no_backward_sync(model, enabled=index % ACCUMULATION > 0):
            fabric.backward(loss_of(model, *samples))
        if index % ACCUMULATION == 0:
            fabric.clip_gradients(model, optimizer, max_norm=1)
            optimizer.step()
            optimizer.zero_grad()
    fabric.save("out.pt", {"model": model, "optimizer": optimizer})


def train(framework, is_compared):
    os.environ.update(LOCAL_RANK="0", GROUP_RANK=os.environ["RANK"])  # also for the reference
    module = wide_model()
    optimizer = (torch.optim.SGD if is_compared else adam)(module.parameters())
    samples = 2 * 8 * ACCUMULATION * (5 if is_compared else 70)
    globals()[framework](module, optimizer, DataLoader(TensorDataset(*batch(0, 0, samples)), 8))
    return values_of(module) if is_compared else summary(module)


FRAMEWORKS = [
    "with_accelerate",
    pytest.param("with_trainer", marks=pytest.mark.full),
    pytest.param("with_lightning", marks=pytest.mark.full),
    pytest.param("with_fabric", marks=pytest.mark.full),
]


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_auto_trains_one_model(framework):
    check_one_model(
        launch.run(train, (1, 1), launch.sparse(), framework=framework, is_compared=False)
    )


@pytest.mark.full
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_parallel_matches_ddp(framework):
    expected, _ = launch.run_with_gloo(train, 2, framework=framework, is_compared=True)
    for values in launch.run(train, (1, 1), PARALLEL, framework=framework, is_compared=True):
        assert values == pytest.approx(expected, abs=1e-7)
