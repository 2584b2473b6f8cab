"""A site that fine-tunes a pretrained language model with LoRA and the Hugging Face Trainer.

Run it again to resume.

    torchrun --standalone --nproc_per_node 2 with_trainer.py train.txt valid.txt
    TACIT_JOIN=first.example.org python3 with_trainer.py train.txt valid.txt

Requires transformers, accelerate and peft.
"""

import argparse
import itertools
import os
import pathlib

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments, set_seed
from transformers.trainer_utils import get_last_checkpoint

from tacit.integrations.transformers import SiteCallback

LENGTH, VALIDATION_SEQUENCES = 64, 128

parser = argparse.ArgumentParser(
    description=__doc__.splitlines()[0], formatter_class=argparse.ArgumentDefaultsHelpFormatter
)
parser.add_argument("train", type=pathlib.Path, help="training text")
parser.add_argument("valid", type=pathlib.Path, help="validation text")
parser.add_argument(
    "--model", default="distilbert/distilgpt2", help="directory, or name on the Hugging Face Hub"
)
parser.add_argument(
    "--out",
    type=pathlib.Path,
    default="finetuned",
    help="directory for checkpoints and the adapters",
)
parser.add_argument(
    "--sequences", type=int, default=2000, help="sequences that all sites together train on"
)
parser.add_argument("--batch-size", type=int, default=4, help="sequences per micro-batch")
parser.add_argument(
    "--micro-batches",
    type=int,
    default=2,
    help="micro-batches per step, of all ranks and sites together",
)
parser.add_argument("--lr", type=float, default=1e-3, help="peak learning rate")
parser.add_argument("--save-every", type=int, default=20, help="steps between checkpoints")
parser.add_argument("--min-sites", type=int, help="pause while the job has fewer sites")
options = parser.parse_args()
tokenizer = AutoTokenizer.from_pretrained(options.model)


def read_sequences(file):
    lines = tokenizer(file.read_text().splitlines(keepends=True), verbose=False)["input_ids"]
    tokens = torch.tensor(list(itertools.chain.from_iterable(lines)))
    return [{"input_ids": sequence, "labels": sequence} for sequence in tokens.split(LENGTH)[:-1]]


on_cpu, ranks = not torch.cuda.is_available(), int(os.environ.get("WORLD_SIZE", 1))
accumulation = max(1, options.micro_batches // ranks)
steps = options.sequences // (options.batch_size * accumulation * ranks)
arguments = TrainingArguments(
    options.out,
    max_steps=steps,
    gradient_accumulation_steps=accumulation,
    learning_rate=options.lr,
    warmup_steps=0.05,
    per_device_train_batch_size=options.batch_size,
    logging_steps=10,
    save_steps=options.save_every,
    save_total_limit=2,
    report_to="none",
    disable_tqdm=True,
    use_cpu=on_cpu,
    ddp_backend="gloo" if on_cpu and ranks > 1 else None,
)
set_seed(0)  # sites that start with the same adapters need not transfer them
adapters = LoraConfig(task_type="CAUSAL_LM", r=8, lora_alpha=16, target_modules="all-linear")
model = get_peft_model(AutoModelForCausalLM.from_pretrained(options.model), adapters)
site = SiteCallback(min_sites=options.min_sites)
trainer = Trainer(
    model,
    arguments,
    train_dataset=read_sequences(options.train),
    callbacks=[site],
    eval_dataset=read_sequences(options.valid)[:VALIDATION_SEQUENCES],
)
trainer.train(
    resume_from_checkpoint=get_last_checkpoint(options.out) if options.out.exists() else None
)
trainer.save_model()  # all sites now hold the same adapters
loss = trainer.evaluate()["eval_loss"]
trainer.accelerator.print(f"{site.site.samples} sequences, validation loss {loss:.4f}")
trainer.accelerator.end_training()
