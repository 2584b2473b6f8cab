"""Fine-tunes all weights of a pretrained language model on a text, on hosts with a slow link between them.

    tacit launch -H host1,host2 -- python3 finetune.py train.txt valid.txt

Each rank saves checkpoints on its own host. After an interruption, repeat the command to resume. Rank 0 writes the final model
for `from_pretrained`. Requires transformers.
"""
import argparse
import itertools
import json
import os
import pathlib
import time

import torch
import torch.distributed as dist
from safetensors import safe_open
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM, AutoTokenizer

import tacit.torch

BATCH_SIZE, LENGTH, VALIDATION_BATCHES = 4, 128, 64


def parse_arguments():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0], formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("train", type=pathlib.Path, help="training text")
    parser.add_argument("valid", type=pathlib.Path, help="validation text")
    parser.add_argument("--model", default="distilbert/distilgpt2", help="directory, or name on the Hugging Face Hub")
    parser.add_argument("--out", type=pathlib.Path, default="finetuned", help="directory for checkpoints and the model")
    parser.add_argument("--steps", type=int, default=300, help="number of steps")
    parser.add_argument("--lr", type=float, default=1e-4, help="peak learning rate")
    parser.add_argument("--save-every", type=int, default=50, help="steps between checkpoints")
    parser.add_argument("--ddp", action="store_true", help="train with DistributedDataParallel instead, without checkpoints")
    return parser.parse_args()


def read_sequences(file, tokenizer):
    lines = tokenizer(file.read_text().splitlines(keepends=True), verbose=False)["input_ids"]
    tokens = torch.tensor(list(itertools.chain.from_iterable(lines)))
    return tokens[:len(tokens) // LENGTH * LENGTH].view(-1, LENGTH)


def checkpoint_path(directory, step):
    return directory / f"checkpoint-{dist.get_rank()}-{step}.safetensors"


def saved_steps(directory):
    return [int(path.stem.rpartition("-")[2]) for path in directory.glob(checkpoint_path(directory, "*").name)]


def save_checkpoint(directory, step, optimizer, sampler):
    """The optimizer's tensors include the parameters. Older checkpoints stay until every rank has written this one."""
    path = checkpoint_path(directory, step)
    save_file(optimizer.state_tensors(), path.with_suffix(".tmp"), {"sampler": json.dumps(sampler.state_dict())})
    path.with_suffix(".tmp").replace(path)
    dist.barrier()
    for older in saved_steps(directory):
        if older < step:
            checkpoint_path(directory, older).unlink()


def load_checkpoint(directory, optimizer, sampler):
    """Loads the latest checkpoint that all ranks have, and returns its step."""
    steps = [None] * dist.get_world_size()
    dist.all_gather_object(steps, set(saved_steps(directory)))
    step = max(set.intersection(*steps), default=0)
    if step > 0:
        optimizer.load_state_tensors(load_file(checkpoint_path(directory, step)))
        with safe_open(checkpoint_path(directory, step), "pt") as file:
            sampler.load_state_dict(json.loads(file.metadata()["sampler"]))
    elif any(steps):
        raise SystemExit(f"The ranks have no checkpoint in common, only those of steps {steps}. Delete them to start over.")
    return step


def train(model, dataset, arguments):
    optimizer = torch.optim.AdamW(model.parameters(), arguments.lr, fused=True)
    sampler, first_step = tacit.torch.Sampler(dataset), 0
    if arguments.ddp:
        model = torch.nn.parallel.DistributedDataParallel(model)
    else:
        optimizer = tacit.torch.Optimizer(optimizer, model)
        first_step = load_checkpoint(arguments.out, optimizer, sampler)

    model.train()
    batches = itertools.chain.from_iterable(itertools.repeat(torch.utils.data.DataLoader(dataset, BATCH_SIZE, sampler=sampler)))
    for step, batch in zip(range(first_step + 1, arguments.steps + 1), batches):
        begin = time.monotonic()
        for group in optimizer.param_groups:  # linear warm-up and decay
            group["lr"] = arguments.lr * min(10 * step, (arguments.steps + 1 - step) / 0.9) / arguments.steps
        optimizer.zero_grad()
        batch = batch.to(next(model.parameters()).device)
        loss = model(input_ids=batch, labels=batch).loss
        loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        if dist.get_rank() == 0:
            print(f"step {step}: loss {loss.item():.3f}, {time.monotonic() - begin:.2f} s", flush=True)
        if step % arguments.save_every == 0 and not arguments.ddp:
            save_checkpoint(arguments.out, step, optimizer, sampler)
    if not arguments.ddp:
        optimizer.end()  # all ranks now hold the same model


@torch.no_grad()
def evaluate(model, dataset):
    batches = dataset.to(model.device).split(BATCH_SIZE)[:VALIDATION_BATCHES]
    return float(torch.stack([model(input_ids=batch, labels=batch).loss for batch in batches]).mean())


def main():
    arguments = parse_arguments()
    device = torch.device(f"cuda:{os.environ['LOCAL_RANK']}" if torch.cuda.is_available() else "cpu")
    if device.type == "cuda":
        torch.cuda.set_device(device)
    dist.init_process_group("nccl" if device.type == "cuda" else "gloo")
    rank = dist.get_rank()
    torch.manual_seed(rank)
    arguments.out.mkdir(parents=True, exist_ok=True)
    tokenizer = AutoTokenizer.from_pretrained(arguments.model)
    training, validation = read_sequences(arguments.train, tokenizer), read_sequences(arguments.valid, tokenizer)
    model = AutoModelForCausalLM.from_pretrained(arguments.model).to(device)
    train(model, training, arguments)
    dist.destroy_process_group()
    if rank == 0:
        model.save_pretrained(arguments.out / "model")
        tokenizer.save_pretrained(arguments.out / "model")
        saved = AutoModelForCausalLM.from_pretrained(arguments.out / "model").to(device)
        print(f"validation loss {evaluate(saved, validation):.4f}")


if __name__ == "__main__":
    main()
