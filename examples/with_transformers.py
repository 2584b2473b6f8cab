"""The Trainer of transformers, with tacit: tacit launch -n 2 -- python3 with_transformers.py

When started again it resumes from its checkpoint. The last lines evaluate the final, shared model.
"""
import pathlib

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

import tacit.torch

text = torch.tensor(list(pathlib.Path(torch.__file__).read_bytes()[:60000]))  # letters of some program
pieces = [{"input_ids": piece, "labels": piece} for piece in text.split(64)[:-1]]
train, test = pieces[:800], pieces[800:]

resumes, on_cpu = pathlib.Path("trained").exists(), not torch.cuda.is_available()
arguments = TrainingArguments("trained", num_train_epochs=2 if resumes else 1, per_device_train_batch_size=16, save_strategy="epoch", logging_steps=10,
                              report_to="none", use_cpu=on_cpu, ddp_backend="gloo" if on_cpu else None,  # not MPI, which needs mpirun
                              average_tokens_across_devices=False)  # no collective in each step
shape = GPT2Config(vocab_size=256, n_positions=64, n_embd=64, n_layer=2, n_head=2, bos_token_id=0, eos_token_id=0)
model = GPT2LMHeadModel(shape).to(arguments.device)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.002)
optimizer = tacit.torch.Optimizer(optimizer, model, "gossip-pga")
trainer = Trainer(model, arguments, train_dataset=train, eval_dataset=test, optimizers=(optimizer, None))
trainer.train(resume_from_checkpoint=resumes)
optimizer.end()
print(trainer.evaluate())
