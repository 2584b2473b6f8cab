"""Site functions that use the integrations of tacit.integrations. They take the arguments of sites.train."""

import collections
import os
import pathlib
import signal
import time

import torch
import torch.distributed as dist

import tacit


def language_model():
    from transformers import GPT2Config, GPT2LMHeadModel
    torch.manual_seed(0)
    return GPT2LMHeadModel(GPT2Config(vocab_size=384, n_positions=64, n_embd=32, n_layer=1, n_head=2, bos_token_id=1,
                                      eos_token_id=1))


def train_with_trainer(directory, trl=False, dies_at=None, **options):
    """Train a language model. Return the trained samples, learning rates, number of collectives and evaluation losses."""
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
            if state.global_step == dies_at:
                os.kill(os.getpid(), signal.SIGKILL)

        def on_evaluate(self, args, state, control, metrics, **_):
            losses[callbacks[0].site.state_dict()["samples"]] = metrics["eval_loss"]

    data = [{"input_ids": [k // 64 + 3, k % 64 + 3, *range(100, 110)]} for k in range(2400)]
    model = language_model()
    model.transformer.wte.register_forward_pre_hook(lambda layer, inputs: seen.extend(
        (64 * (inputs[0][:, 0] - 3) + inputs[0][:, 1] - 3).tolist() if layer.training else ()))
    common = {"num_train_epochs": 1, "per_device_train_batch_size": 4, "gradient_accumulation_steps": 2, "learning_rate": 0.01,
              "save_steps": 4, "save_only_model": True, "report_to": "none", "use_cpu": True, "disable_tqdm": True}
    callbacks = [SiteCallback(method=tacit.LocalSGD(period=8) if not trl else "auto", **options), Observer()]
    if trl:
        from datasets import Dataset
        from peft import LoraConfig
        from trl import SFTConfig, SFTTrainer
        trainer = SFTTrainer(model, SFTConfig(directory, bf16=False, gradient_checkpointing=False, **common), callbacks=callbacks,
                             train_dataset=Dataset.from_list(data), processing_class=ByT5Tokenizer(),
                             peft_config=LoraConfig(r=4, target_modules=["c_attn"], task_type="CAUSAL_LM"))
    else:
        labeled = [{**sample, "labels": sample["input_ids"]} for sample in data]
        trainer = Trainer(model, TrainingArguments(directory, eval_strategy="steps", eval_steps=7, **common), train_dataset=labeled,
                          eval_dataset=labeled[:8], callbacks=callbacks)
    trainer.train()
    trainer.save_model()
    return {"seen": seen, "lrs": lrs, "collectives": collectives.total(), "losses": losses}


def resume_trainer(directory, **options):
    """Train half of an epoch without tacit, and resume as a site. Then stop a new run early, and resume one with larger batches."""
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
        arguments = {"num_train_epochs": 1, "per_device_train_batch_size": 4, "save_steps": 50, "report_to": "none",
                     "train_sampling_strategy": "sequential", "use_cpu": True, "disable_tqdm": True} | changes
        trainer = Trainer(Regression(1, 1), TrainingArguments(directory, **arguments), train_dataset=data, eval_dataset=data[:8],
                          callbacks=callbacks)
        trainer.train(checkpoint)

    torch.set_num_threads(1)
    seen, data = [], [{"x": torch.tensor([float(k)]), "labels": 0} for k in range(400)]
    train([Interruption()])
    train([SiteCallback(**options)], f"{directory}/checkpoint-50")
    result = {"seen": seen[:]}
    train([EarlyStoppingCallback(1, 100), SiteCallback(**options)], num_train_epochs=5, eval_strategy="epoch",
          save_strategy="epoch", load_best_model_at_end=True)
    result["epochs until the early stop"] = (len(seen) - len(result["seen"])) // 400
    train([Interruption(), SiteCallback(**options)])
    train([SiteCallback(**options)], f"{directory}/checkpoint-50", gradient_accumulation_steps=2)
    return result


def train_with_lightning(directory, **options):
    """Train on a stream that is the same on all sites, with a minimum number of steps. Return the final weights."""
    import lightning

    from tacit.integrations.lightning import SiteCallback

    class Regression(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(4, 1)

        def training_step(self, batch):
            time.sleep(0.03)
            return (self.layer(batch) - torch.randn(1)).square().mean()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.01)

    torch.manual_seed(os.getpid())
    model, batches = Regression(), iter(torch.randn(300, 2, 4, generator=torch.Generator().manual_seed(0)))
    lightning.Trainer(min_steps=300, max_steps=300, logger=False, enable_checkpointing=False, enable_progress_bar=False,
                      callbacks=[SiteCallback(batch_size=2, **options)]).fit(model, batches)
    return model.layer.weight.tolist()


def save_with_accelerate(directory, **options):
    """Save on the main process alone, with a hook like that of diffusers. Return whether the hook got the shared model."""
    from accelerate import Accelerator, InitProcessGroupKwargs

    from tacit.integrations.accelerate import prepare_site

    torch.set_num_threads(1)
    accelerator = Accelerator(cpu=True, kwargs_handlers=[InitProcessGroupKwargs("gloo")])
    model, loader = torch.nn.Linear(8, 8), torch.utils.data.DataLoader(torch.randn(200, 8), 2)
    model, optimizer, loader = accelerator.prepare(model, torch.optim.AdamW(model.parameters(), 0.01), loader)
    saved = []
    accelerator.register_save_state_pre_hook(lambda models, weights, _: saved.append(weights.pop()["bias"].tolist()))
    site = prepare_site(accelerator, model, optimizer, loader, method=tacit.LocalSGD(period=10**6), **options)
    initial = model.module.bias.tolist()
    for inputs in loader:
        accelerator.backward(model(inputs).square().mean())
        optimizer.step()
        optimizer.zero_grad()
        if accelerator.is_main_process:
            accelerator.save_state(directory)
    own = model.module.bias.tolist()
    site.end()
    return accelerator.is_main_process and saved[-1] == initial != own
