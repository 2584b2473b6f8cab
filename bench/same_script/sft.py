"""Usage: sft.py STEPS SEED.

Fine-tunes distilgpt2 on WikiText-2 with TRL and LoRA, at TRL's usual settings.
"""

import os
import sys
from pathlib import Path

from datasets import Dataset
from peft import LoraConfig
from transformers import set_seed
from trl import SFTConfig, SFTTrainer

from tacit.integrations.transformers import SiteCallback


def paragraphs(name, stride):
    lines = Path(os.environ["TACIT_DATA"], "wikitext-2", name).read_text().splitlines()
    return Dataset.from_dict({"text": [line[:200] for line in lines if len(line) > 200][::stride]})


steps, seed = map(int, sys.argv[1:])
set_seed(seed)
arguments = SFTConfig(
    max_steps=steps,
    seed=seed,
    learning_rate=2e-4,
    per_device_train_batch_size=8,
    gradient_accumulation_steps=2,
    max_length=32,
    save_strategy="no",
    use_cpu=True,
    bf16=False,
    gradient_checkpointing=False,
    disable_tqdm=True,
)
trainer = SFTTrainer(
    "distilbert/distilgpt2",
    arguments,
    train_dataset=paragraphs("train.txt", 8),
    eval_dataset=paragraphs("valid.txt", 24),
    callbacks=[SiteCallback()] if "TACIT_SITE" in os.environ else [],
    peft_config=LoraConfig(r=32, lora_alpha=16, target_modules="all-linear", task_type="CAUSAL_LM"),
)
trainer.train()
print(
    f"parameters {trainer.get_num_trainable_parameters()}, validation loss "
    f"{trainer.evaluate()['eval_loss']:.4f}"
)
