"""Fine-tunes all weights of a pretrained language model on a text, on hosts with a slow link.

    tacit launch -H host1,host2 -- python3 finetune.py train.txt valid.txt

Each host saves its own checkpoint. After an interruption, repeat the command to resume. Rank 0
writes the final model for `from_pretrained`. Requires transformers and PyTorch 2.6.
"""

import argparse
import itertools
import os
import pathlib
import time

import torch
import torch.distributed as dist
from torch.utils.data import DistributedSampler
from transformers import AutoModelForCausalLM, AutoTokenizer

import tacit.torch

BATCH_SIZE, LENGTH, VALIDATION_BATCHES = 4, 128, 64


def parse_arguments():
    parser = argparse.ArgumentParser(
        description=__doc__.splitlines()[0], formatter_class=argparse.ArgumentDefaultsHelpFormatter
    )
    parser.add_argument("train", type=pathlib.Path, help="training text")
    parser.add_argument("valid", type=pathlib.Path, help="validation text")
    parser.add_argument(
        "--model",
        default="distilbert/distilgpt2",
        help="directory, or name on the Hugging Face Hub",
    )
    parser.add_argument(
        "--out",
        type=pathlib.Path,
        default="finetuned",
        help="directory for checkpoints and the model",
    )
    parser.add_argument("--steps", type=int, default=300, help="number of steps")
    parser.add_argument("--lr", type=float, default=1e-4, help="peak learning rate")
    parser.add_argument("--save-every", type=int, default=50, help="steps between checkpoints")
    parser.add_argument(
        "--ddp",
        action="store_true",
        help="train with DistributedDataParallel alone, without checkpoints",
    )
    return parser.parse_args()


def read_sequences(file, tokenizer):
    lines = tokenizer(file.read_text().splitlines(keepends=True), verbose=False)["input_ids"]
    tokens = torch.tensor(list(itertools.chain.from_iterable(lines)))
    return tokens[: len(tokens) // LENGTH * LENGTH].view(-1, LENGTH)


def save_checkpoint(path, model, optimizer, site):
    with site.shared_model():
        if os.environ["LOCAL_RANK"] == "0":
            temporary = path.with_suffix(f".{site.rank}.tmp")  # hosts may share the directory
            torch.save(
                {
                    "model": model.state_dict(),
                    "optimizer": optimizer.state_dict(),
                    "site": site.state_dict(),
                },
                temporary,
            )
            temporary.replace(path)


def load_checkpoint(path, model, optimizer):
    """Returns the site's state, if there is a checkpoint.

    The job continues from the latest one of any host.
    """
    if not path.exists():
        return None
    saved = torch.load(path, "cpu")
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    return saved["site"]


def batches_from(step, dataset):
    """Yields this rank's batches, from a step on."""
    sampler = DistributedSampler(dataset)
    for epoch in itertools.count():
        sampler.set_epoch(epoch)
        batches = torch.tensor(list(sampler)).split(BATCH_SIZE)
        yield from (dataset[indices] for indices in batches[step:])
        step = max(0, step - len(batches))


def train(model, dataset, arguments):
    # All hosts have the weights already.
    parallel = torch.nn.parallel.DistributedDataParallel(model.train(), init_sync=False)
    optimizer = torch.optim.AdamW(model.parameters(), arguments.lr, fused=True)
    path = arguments.out / "checkpoint.pt"
    site = None
    if not arguments.ddp:
        state = load_checkpoint(path, model, optimizer)
        site = tacit.torch.Site(
            parallel, optimizer, batch_size=BATCH_SIZE, steps=arguments.steps, state=state
        )

    done = site.step if site else 0
    for step, batch in zip(range(done + 1, arguments.steps + 1), batches_from(done, dataset)):
        begin = time.monotonic()
        for group in optimizer.param_groups:  # linear warm-up and decay
            group["lr"] = (
                arguments.lr * min(10 * step, (arguments.steps + 1 - step) / 0.9) / arguments.steps
            )
        optimizer.zero_grad()
        batch = batch.to(model.device)
        loss = parallel(input_ids=batch, labels=batch).loss
        loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        if dist.get_rank() == 0:
            print(
                f"step {step}: loss {loss.item():.3f}, {time.monotonic() - begin:.2f} s", flush=True
            )
        if site and step % arguments.save_every == 0:
            save_checkpoint(path, model, optimizer, site)
    if site:
        site.end()  # all ranks now hold the same model


@torch.no_grad()
def evaluate(model, dataset):
    batches = dataset.to(model.device).split(BATCH_SIZE)[:VALIDATION_BATCHES]
    return float(
        torch.stack([model(input_ids=batch, labels=batch).loss for batch in batches]).mean()
    )


def main():
    arguments = parse_arguments()
    device = torch.device(
        f"cuda:{os.environ['LOCAL_RANK']}" if torch.cuda.is_available() else "cpu"
    )
    if device.type == "cuda":
        torch.cuda.set_device(device)
    dist.init_process_group("nccl" if device.type == "cuda" else "gloo")
    rank = dist.get_rank()
    torch.manual_seed(rank)
    arguments.out.mkdir(parents=True, exist_ok=True)
    tokenizer = AutoTokenizer.from_pretrained(arguments.model)
    training = read_sequences(arguments.train, tokenizer)
    validation = read_sequences(arguments.valid, tokenizer)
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
