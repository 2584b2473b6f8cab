"""Site functions that use the integrations of tacit.integrations.

They take the arguments of sites.train.
"""

import collections
import itertools
import os
import pathlib
import signal
import time

import pytest
import torch
import torch.distributed as dist

import tacit
from sites import wait_until


def language_model():
    from transformers import GPT2Config, GPT2LMHeadModel

    torch.manual_seed(0)
    return GPT2LMHeadModel(
        GPT2Config(
            vocab_size=384,
            n_positions=64,
            n_embd=32,
            n_layer=1,
            n_head=2,
            bos_token_id=1,
            eos_token_id=1,
        )
    )


def train_with_trainer(directory, trl=False, dies_at=None, **options):
    """Train a language model.

    Return the trained samples, learning rates, number of collectives and evaluation losses.
    """
    from transformers import ByT5Tokenizer, Trainer, TrainerCallback, TrainingArguments

    from tacit.integrations.transformers import SiteCallback

    torch.set_num_threads(1)
    pathlib.Path(directory, "0.pid").write_text(str(os.getpid()))
    seen, lrs, losses, collectives = [], [], {}, collections.Counter()
    for name in ("all_gather", "all_reduce", "broadcast"):
        setattr(dist, name, lambda *args, name=name, **kwargs: collectives.update([name]))

    class Observer(TrainerCallback):
        def on_step_end(self, args, state, control, optimizer, **_):
            lrs.append(optimizer.param_groups[0]["lr"])
            time.sleep(0.02)
            if len(lrs) == dies_at:  # a late site skips values of global_step
                os.kill(os.getpid(), signal.SIGKILL)

        def on_evaluate(self, args, state, control, metrics, **_):
            losses[callbacks[0].site.state_dict()["samples"]] = metrics["eval_loss"]

    data = [{"input_ids": [k // 64 + 3, k % 64 + 3, *range(100, 110)]} for k in range(2400)]
    model = language_model()
    model.transformer.wte.register_forward_pre_hook(
        lambda layer, inputs: seen.extend(
            (64 * (inputs[0][:, 0] - 3) + inputs[0][:, 1] - 3).tolist() if layer.training else ()
        )
    )
    common = {
        "num_train_epochs": 1,
        "per_device_train_batch_size": 4,
        "gradient_accumulation_steps": 2,
        "learning_rate": 0.01,
        "save_steps": 4,
        "save_only_model": True,
        "report_to": "none",
        "use_cpu": True,
        "disable_tqdm": True,
    }
    callbacks = [
        SiteCallback(method=tacit.LocalSGD(period=8) if not trl else "auto", **options),
        Observer(),
    ]
    if trl:
        from datasets import Dataset
        from peft import LoraConfig
        from trl import SFTConfig, SFTTrainer

        trainer = SFTTrainer(
            model,
            SFTConfig(directory, bf16=False, gradient_checkpointing=False, **common),
            callbacks=callbacks,
            train_dataset=Dataset.from_list(data),
            processing_class=ByT5Tokenizer(),
            peft_config=LoraConfig(r=4, target_modules=["c_attn"], task_type="CAUSAL_LM"),
        )
    else:
        labeled = [{**sample, "labels": sample["input_ids"]} for sample in data]
        trainer = Trainer(
            model,
            TrainingArguments(directory, eval_strategy="steps", eval_steps=7, **common),
            train_dataset=labeled,
            eval_dataset=labeled[:8],
            callbacks=callbacks,
        )
    trainer.train()
    trainer.save_model()
    return {"seen": seen, "lrs": lrs, "collectives": collectives.total(), "losses": losses}


def resume_trainer(directory, **options):
    """Train half of an epoch without tacit, and resume as a site.

    Then stop a new run early, and resume one with larger batches.
    """
    from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, TrainingArguments

    from tacit.integrations.transformers import SiteCallback

    class Regression(torch.nn.Linear):
        def forward(self, x, labels):
            seen.extend(x[:, 0].long().tolist() if self.training else ())
            return {"loss": super().forward(x / 400).square().mean()}

    class Interruption(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            control.should_training_stop = state.global_step == 50

    def train(callbacks, checkpoint=None, **changes):
        arguments = {
            "num_train_epochs": 1,
            "per_device_train_batch_size": 4,
            "save_steps": 50,
            "report_to": "none",
            "train_sampling_strategy": "sequential",
            "use_cpu": True,
            "disable_tqdm": True,
        } | changes
        trainer = Trainer(
            Regression(1, 1),
            TrainingArguments(directory, **arguments),
            train_dataset=data,
            eval_dataset=data[:8],
            callbacks=callbacks,
        )
        trainer.train(checkpoint)

    torch.set_num_threads(1)
    seen, data = [], [{"x": torch.tensor([float(k)]), "labels": 0} for k in range(400)]
    train([Interruption()])
    train([SiteCallback(**options)], f"{directory}/checkpoint-50")
    result = {"seen": seen[:]}
    train(
        [EarlyStoppingCallback(1, 100), SiteCallback(**options)],
        num_train_epochs=5,
        eval_strategy="epoch",
        save_strategy="epoch",
        load_best_model_at_end=True,
    )
    result["epochs until the early stop"] = (len(seen) - len(result["seen"])) // 400
    train([Interruption(), SiteCallback(**options)])
    for callbacks in ([], [SiteCallback(batch="grow", **options)]):
        seen.clear()
        train(callbacks, f"{directory}/checkpoint-50", gradient_accumulation_steps=2, max_steps=60)
        assert seen == list(range(80)), "a larger batch must keep the checkpoint's step"
    with pytest.raises(tacit.ConfigError, match="resumes at step 50, but the job is at step 25"):
        train([SiteCallback(state={"samples": 100}, **options)], f"{directory}/checkpoint-50")
    train([SiteCallback(**options)], max_steps=2)  # the failed site has released its port
    return result


def prepare_after_error(directory, **options):
    from accelerate import Accelerator

    from tacit.integrations.accelerate import prepare_site

    accelerator = Accelerator(cpu=True)
    model = torch.nn.Linear(1, 1)
    loader = torch.utils.data.DataLoader(range(16), 4)
    prepared = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.1), loader)
    with pytest.raises(tacit.ConfigError, match="must divide the micro-batch"):
        prepare_site(accelerator, *prepared, part_multiple=3, **options)
    with prepare_site(accelerator, *prepared, **options) as site:
        return site.sites


def train_with_lightning(directory, terminated_at=None, **options):
    """Train on a stream that is the same on all sites, with a minimum number of steps.

    Return the final weights.
    """
    import lightning

    from tacit.integrations.lightning import SiteCallback

    class Regression(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(4, 1)

        def training_step(self, batch):
            time.sleep(0.03)
            if self.global_step == terminated_at:
                signal.raise_signal(signal.SIGTERM)
            return (self.layer(batch) - torch.randn(1)).square().mean()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.01)

    torch.manual_seed(os.getpid())
    model, batches = (
        Regression(),
        iter(torch.randn(300, 2, 4, generator=torch.Generator().manual_seed(0))),
    )
    lightning.Trainer(
        min_steps=300,
        max_steps=300,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        callbacks=[SiteCallback(batch_size=2, **options)],
    ).fit(model, batches)
    return model.layer.weight.tolist()


def terminate_lightning(directory, **options):
    """Return the exit code after SIGTERM."""
    try:
        return train_with_lightning(directory, terminated_at=5, **options)
    except SystemExit as error:
        return error.code


def save_with_accelerate(directory, **options):
    """Save on the main process alone, with a hook like that of diffusers.

    Return whether the hook got the site's own weights, and the shared ones within `shared_model`.
    """
    from accelerate import Accelerator, InitProcessGroupKwargs

    from tacit.integrations.accelerate import prepare_site

    torch.set_num_threads(1)
    accelerator = Accelerator(cpu=True, kwargs_handlers=[InitProcessGroupKwargs("gloo")])
    model, loader = torch.nn.Linear(8, 8), torch.utils.data.DataLoader(torch.randn(200, 8), 2)
    model, optimizer, loader = accelerator.prepare(
        model, torch.optim.AdamW(model.parameters(), 0.01), loader
    )
    saved = []
    accelerator.register_save_state_pre_hook(
        lambda models, weights, _: saved.append(weights.pop()["bias"].tolist())
    )
    site = prepare_site(
        accelerator, model, optimizer, loader, method=tacit.LocalSGD(period=10**6), **options
    )
    initial = model.module.bias.tolist()
    for inputs in loader:
        accelerator.backward(model(inputs).square().mean())
        optimizer.step()
        optimizer.zero_grad()
        if accelerator.is_main_process:
            accelerator.save_state(directory)
    own = model.module.bias.tolist()
    with site.shared_model():
        if accelerator.is_main_process:
            accelerator.save_state(directory)
    site.end()
    return saved[-2:] == [own, initial] and initial != own


def train_with_trl(directory, kind, **options):
    """Train on a stream with SFT, or on groups of four completions with GRPO.

    Return the samples, and the groups' sizes.
    """
    from datasets import Dataset
    from torch.optim.optimizer import register_optimizer_step_pre_hook
    from transformers import ByT5Tokenizer
    from trl import GRPOConfig, GRPOTrainer, SFTConfig, SFTTrainer

    from tacit.integrations.transformers import SiteCallback

    def reward(prompts, completions, **_):
        seen.extend(map(int, set(prompts)))
        sizes.update(collections.Counter(prompts).values())
        return [float(len(text)) for text in completions]

    torch.set_num_threads(1)
    # The log includes the other site only if the run outlasts the interval between its reports.
    register_optimizer_step_pre_hook(lambda *_: time.sleep(0.08))
    seen, sizes, model = [], set(), language_model()
    common = {
        "max_steps": 60,
        "per_device_train_batch_size": 4,
        "use_cpu": True,
        "bf16": False,
        "gradient_checkpointing": False,
        "disable_tqdm": True,
        "report_to": "tensorboard",
    }
    objects = {"processing_class": ByT5Tokenizer(), "callbacks": [SiteCallback(**options)]}
    if kind == "grpo":
        arguments = GRPOConfig(
            directory,
            gradient_accumulation_steps=4,
            num_generations=4,
            max_completion_length=4,
            **common,
        )
        GRPOTrainer(
            model,
            reward,
            arguments,
            Dataset.from_list([{"prompt": str(k)} for k in range(240)]),
            **objects,
        ).train()
    else:
        model.transformer.wte.register_forward_pre_hook(
            lambda _, inputs: seen.extend((inputs[0][:, 0] - 3).tolist())
        )
        data = Dataset.from_list(
            [{"input_ids": [k + 3, 5, 6]} for k in range(380)]
        ).to_iterable_dataset()
        SFTTrainer(model, SFTConfig(directory, **common), train_dataset=data, **objects).train()
    return {"seen": seen, "sizes": list(sizes)}


def await_turn(directory):
    """Let site b join once site a is in its third epoch."""
    if directory.endswith("b"):
        wait_until(pathlib.Path(directory, "../third-epoch").exists, 200)


def select_with_trainer(directory, **options):
    """Stop early on a metric that differs between the sites.

    Return the evaluated steps, and the selected step and weights.
    """
    from transformers import EarlyStoppingCallback, Trainer, TrainingArguments

    from tacit.integrations.transformers import SiteCallback

    class Regression(torch.nn.Linear):
        def forward(self, x, labels):
            time.sleep(0.01 * len(x))
            if trainer.state.global_step == 45:
                pathlib.Path(directory, "../third-epoch").touch()
            metric = torch.tensor(
                abs(trainer.state.epoch - (9.0 if directory.endswith("a") else 7.0))
            )
            return {"loss": super().forward(x).square().mean() if self.training else metric}

    torch.set_num_threads(1)
    data = [{"x": torch.randn(4), "labels": 0} for _ in range(158)]
    arguments = TrainingArguments(
        directory,
        num_train_epochs=20,
        per_device_train_batch_size=4,
        gradient_accumulation_steps=2,
        eval_strategy="epoch",
        save_strategy="epoch",
        load_best_model_at_end=True,
        use_cpu=True,
    )
    trainer = Trainer(
        Regression(4, 1),
        arguments,
        train_dataset=data,
        eval_dataset=data[:2],
        callbacks=[EarlyStoppingCallback(2), SiteCallback(**options)],
    )
    await_turn(directory)
    trainer.train()
    return {
        "evaluated": [
            record["step"] for record in trainer.state.log_history if "eval_loss" in record
        ],
        "best": [trainer.state.best_global_step, trainer.model.weight.tolist()],
        "lr": trainer.optimizer.param_groups[0]["lr"],
    }


def select_with_lightning(directory, **options):
    """See `select_with_trainer`."""
    import lightning
    from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint

    from tacit.integrations.lightning import SiteCallback

    class Regression(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(4, 1)

        def training_step(self, batch):
            time.sleep(0.01 * len(batch))
            if self.global_step == 45:
                pathlib.Path(directory, "../third-epoch").touch()
            return self.layer(batch).square().mean()

        def validation_step(self, batch):
            evaluated.append(self.global_step)
            self.log("metric", abs(self.current_epoch - (8.0 if directory.endswith("a") else 6.0)))

        def configure_optimizers(self):
            optimizer = torch.optim.Adam(self.parameters())
            return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)]

    torch.set_num_threads(1)
    evaluated, data, checkpoint = (
        [],
        torch.randn(158, 4),
        ModelCheckpoint(directory, monitor="metric"),
    )
    trainer = lightning.Trainer(
        max_epochs=20,
        accumulate_grad_batches=2,
        num_sanity_val_steps=0,
        enable_progress_bar=False,
        callbacks=[EarlyStopping("metric", patience=2), checkpoint, SiteCallback(**options)],
    )
    await_turn(directory)
    trainer.fit(
        Regression(),
        torch.utils.data.DataLoader(data, 4, num_workers=1, persistent_workers=True),
        torch.utils.data.DataLoader(data[:2], 2),
    )
    best = torch.load(checkpoint.best_model_path, weights_only=False)
    return {
        "evaluated": evaluated,
        "best": [best["global_step"], best["state_dict"]["layer.weight"].tolist()],
        "lr": trainer.optimizers[0].param_groups[0]["lr"],
    }


class Recorder(torch.nn.Linear):
    """A model that records its micro-batches, and the gradient of each step.

    That of a mean loss is 1.
    """

    def __init__(self):
        super().__init__(1, 1, bias=False)
        self.optimizer, self.record = (
            torch.optim.SGD(self.parameters(), 0.01),
            {"batches": [], "gradients": []},
        )
        self.optimizer.register_step_post_hook(
            lambda *_: self.record["gradients"].append(self.weight.grad.item())
        )
        self.loader = torch.utils.data.DataLoader(
            range(88 * int(os.environ.get("WORLD_SIZE", 1))), 4
        )

    def forward(self, indices):
        time.sleep(0.05)
        self.record["batches"].append(indices.tolist())
        return self.weight.sum()


def accumulate_with_lightning(directory, **options):
    """Train for two epochs of five and a half steps. Return the record."""
    import pytorch_lightning as lightning

    from tacit.integrations.lightning import SiteCallback

    class Module(lightning.LightningModule):
        def training_step(self, batch):
            return self.model(batch)

        def configure_optimizers(self):
            return self.model.optimizer

    module = Module()
    module.model = Recorder()
    lightning.Trainer(
        max_epochs=2,
        accumulate_grad_batches=4,
        devices=int(os.environ.get("WORLD_SIZE", 1)),
        accelerator="cpu",
        logger=False,
        callbacks=[SiteCallback(**options)],
    ).fit(module, module.model.loader)
    record, module.model = module.model.record, Recorder()
    if "RANK" not in os.environ:  # resume at the end of an epoch
        trainer = lightning.Trainer(
            max_steps=14,
            accumulate_grad_batches=4,
            logger=False,
            callbacks=[SiteCallback(**options)],
        )
        trainer.fit(
            module, module.model.loader, ckpt_path=next(pathlib.Path("checkpoints").iterdir())
        )
        assert module.model.record["gradients"] == [1, 1]
    return record


def shuffle_with_lightning(directory, **options):
    """Return the batches of two shuffled epochs, without and with tacit."""
    import lightning

    from tacit.integrations.lightning import SiteCallback

    class Module(lightning.LightningModule):
        def training_step(self, batch):
            return self.model(batch)

        def configure_optimizers(self):
            return self.model.optimizer

    def train(*callbacks):
        module = Module()
        module.model = Recorder()
        loader = torch.utils.data.DataLoader(
            range(12), 4, shuffle=True, generator=torch.Generator().manual_seed(1)
        )
        lightning.Trainer(max_epochs=2, logger=False, callbacks=list(callbacks)).fit(module, loader)
        return module.model.record["batches"]

    return train(), train(SiteCallback(**options))


def accumulate_with_accelerate(directory, **options):
    """See `accumulate_with_lightning`."""
    from accelerate import Accelerator, InitProcessGroupKwargs

    from tacit.integrations.accelerate import prepare_site

    handlers = [InitProcessGroupKwargs("gloo")] if "RANK" in os.environ else None
    accelerator, recorder = (
        Accelerator(cpu=True, gradient_accumulation_steps=4, kwargs_handlers=handlers),
        Recorder(),
    )
    model, optimizer, loader = accelerator.prepare(recorder, recorder.optimizer, recorder.loader)
    with prepare_site(accelerator, model, optimizer, loader, steps=12, **options):
        for batch in (
            batch
            for epoch in (accelerator.skip_first_batches(loader, 0), loader)
            for batch in epoch
        ):
            with accelerator.accumulate(model):
                accelerator.backward(model(batch))
                optimizer.step()
                optimizer.zero_grad()
    assert accelerator.gradient_accumulation_steps == 4
    return recorder.record


def resume_accelerate(directory, accumulation, **options):
    """Interrupt an epoch, and resume it. Return all samples."""
    from accelerate import Accelerator, skip_first_batches

    from tacit.integrations.accelerate import prepare_site

    seen = []
    for done, count in ((0, 8), (8, None)):
        accelerator, recorder = (
            Accelerator(cpu=True, gradient_accumulation_steps=accumulation),
            Recorder(),
        )
        model, optimizer, loader = accelerator.prepare(
            recorder, recorder.optimizer, recorder.loader
        )
        if done:
            accelerator.load_state("saved")
        site = prepare_site(accelerator, model, optimizer, loader, **options)
        skip = accelerator.skip_first_batches if accumulation > 1 else skip_first_batches
        for batch in itertools.islice(skip(loader, done), count):
            with accelerator.accumulate(model):
                accelerator.backward(model(batch))
                optimizer.step()
            seen += batch.tolist()
        accelerator.save_state("saved")
        site.close()
    return seen
