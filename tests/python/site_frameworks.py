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
    """Train LoRA adapters. Return the indices of the trained samples, the learning rates, and the number of collectives."""
    from transformers import ByT5Tokenizer, Trainer, TrainerCallback, TrainingArguments

    from tacit.integrations.transformers import SiteCallback

    torch.set_num_threads(1)
    pathlib.Path(directory, "0.pid").write_text(str(os.getpid()))
    seen, lrs, collectives = [], [], collections.Counter()
    for name in ("all_gather", "all_reduce", "broadcast"):
        setattr(dist, name, lambda *args, name=name, **kwargs: collectives.update([name]))

    class Observer(TrainerCallback):
        def on_step_end(self, args, state, control, optimizer, **_):
            lrs.append(optimizer.param_groups[0]["lr"])
            time.sleep(0.02)
            if state.global_step == dies_at:
                os.kill(os.getpid(), signal.SIGKILL)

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
        trainer = Trainer(model, TrainingArguments(directory, **common), train_dataset=labeled, callbacks=callbacks)
    trainer.train()
    trainer.save_model()
    return {"seen": seen, "lrs": lrs, "collectives": collectives.total()}
