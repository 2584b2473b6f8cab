"""Uses tacit with the Hugging Face Trainer.

    tacit launch -n 2 -- python3 with_transformers.py

A second run resumes from the checkpoint of the first.
"""
import pathlib

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

import tacit.torch

text = torch.tensor(list(pathlib.Path(torch.__file__).read_bytes()[:60000]))  # source code, one token per byte
samples = [{"input_ids": tokens, "labels": tokens} for tokens in text.split(64)[:-1]]
train, test = samples[:800], samples[800:]

resumes, on_cpu = pathlib.Path("trained").exists(), not torch.cuda.is_available()
arguments = TrainingArguments("trained", num_train_epochs=2 if resumes else 1, per_device_train_batch_size=16,
                              save_strategy="epoch", logging_steps=10, report_to="none", use_cpu=on_cpu,
                              ddp_backend="gloo" if on_cpu else None,  # not MPI, which needs mpirun
                              average_tokens_across_devices=False)  # avoids a collective in each step
config = GPT2Config(vocab_size=256, n_positions=64, n_embd=64, n_layer=2, n_head=2, bos_token_id=0, eos_token_id=0)
model = GPT2LMHeadModel(config).to(arguments.device)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.002)
optimizer = tacit.torch.Optimizer(optimizer, model, tacit.GossipPGA(period=6))
trainer = Trainer(model, arguments, train_dataset=train, eval_dataset=test, optimizers=(optimizer, None))
trainer.train(resume_from_checkpoint=resumes)
optimizer.end()  # all ranks now hold the same model
print(trainer.evaluate())
trainer.accelerator.end_training()  # destroys the process group, whose threads may otherwise abort the exit
