"""Rank functions that supply the model and the data for the guide's Python examples.

As a script, this is a site's train.py.
"""

import os
import pathlib
import time
from unittest import mock

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import tacit.torch
from sites import site_options
from tacit.torch import Site
from training import loss_of, make_model, make_optimizer, rank, values_of


def make_site(*arguments, **options):
    """Return an independent site, unless this process is alone or the test has set a backend."""
    if os.environ["WORLD_SIZE"] != "1" and not os.environ.get("TACIT_BACKEND"):
        options |= site_options()
    return Site(*arguments, **options)


def execute(code):
    """Run code with the names that the guide takes for granted.

    Return the model before and after it.
    """

    def train():
        for step in range(3):
            names["optimizer"].zero_grad()
            loss_of(names["model"], step).backward()
            names["optimizer"].step()

    model = make_model()
    names = {
        "torch": torch,
        "dist": dist,
        "tacit": tacit,
        "DistributedDataParallel": DistributedDataParallel,
        "model": model,
        "module": model,
        "optimizer": make_optimizer(model),
        "rank": rank(),
        "train": train,
        "evaluate": values_of,
    }
    initial = values_of(model)
    with mock.patch("tacit.torch.Site", make_site):
        exec(code, names)
    return initial, values_of(model)


def train_with_trainer(code):
    """Run code that creates a Trainer.

    Return the samples that its site counts in three steps of four.
    """
    from transformers import Trainer, TrainingArguments

    from site_frameworks import language_model

    torch.set_num_threads(1)
    arguments = TrainingArguments(
        "out", max_steps=3, per_device_train_batch_size=4, use_cpu=True, report_to="none"
    )
    names = {
        "Trainer": Trainer,
        "model": language_model(),
        "arguments": arguments,
        "dataset": [{"input_ids": [token] * 8, "labels": [token] * 8} for token in range(12)],
    }
    exec(code, names)
    names["trainer"].train()
    return names["trainer"].pop_callback(names["SiteCallback"]).site.samples


def train_until_stopped():
    """Train once the job has SITES sites and until the file `stop` exists.

    Then write the model to NAME.model.
    """
    name, model = os.environ["TACIT_SITE"], make_model(seed=os.getpid())
    optimizer = make_optimizer(model)
    with Site(
        model, optimizer, batch_size=8, min_sites=int(os.environ["SITES"]), timeout_s=60
    ) as site:
        while not os.path.exists("stop"):
            optimizer.zero_grad()
            loss_of(model, site.step, rank_of_data=os.getpid()).backward()
            optimizer.step()
            pathlib.Path(f"{name}.training").touch()
            time.sleep(0.05)
    pathlib.Path(f"{name}.model").write_text(str(values_of(model)))


if __name__ == "__main__":
    train_until_stopped()
