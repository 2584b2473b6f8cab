"""Fine-tunes all weights of a pretrained language model on a text, on hosts with a slow link.

Give the hosts the same TACIT_SECRET and TACIT_JOB_NAME, and run one command on each:

    python3 finetune.py --sites 2 --index 0 train.txt valid.txt
    TACIT_JOIN=host1 python3 finetune.py --sites 2 --index 1 train.txt valid.txt

With several GPUs per host, start the script with `torchrun --standalone`. Each site saves its own
checkpoint, and the final model for `from_pretrained`. After an interruption, repeat the commands to
resume. Requires transformers and PyTorch 2.6.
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
    parser.add_argument("--sites", type=int, default=1, help="number of sites that divide the text")
    parser.add_argument("--index", type=int, default=0, help="this site's part of the text, from 0")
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
        if site.rank == 0:
            temporary = path.with_suffix(".tmp")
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

    The job continues from the latest one of any site.
    """
    if not path.exists():
        return None
    saved = torch.load(path, "cpu")
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    return saved["site"]


def batches_from(step, dataset, rank, ranks):
    """Yields the batches of one of all sites' ranks, from a step on."""
    sampler = DistributedSampler(dataset, ranks, rank)
    for epoch in itertools.count():
        sampler.set_epoch(epoch)
        batches = torch.tensor(list(sampler)).split(BATCH_SIZE)
        yield from (dataset[indices] for indices in batches[step:])
        step = max(0, step - len(batches))


def train(model, dataset, arguments):
    rank = arguments.index * dist.get_world_size() + dist.get_rank()
    torch.manual_seed(rank)
    # All ranks have the weights already.
    parallel = torch.nn.parallel.DistributedDataParallel(model.train(), init_sync=False)
    optimizer = torch.optim.AdamW(model.parameters(), arguments.lr, fused=True)
    path = arguments.out / "checkpoint.pt"
    site = None
    if not arguments.ddp:
        state = load_checkpoint(path, model, optimizer)
        site = tacit.torch.Site(
            parallel,
            optimizer,
            batch_size=BATCH_SIZE,
            steps=arguments.steps,
            state=state,
            batch="grow",
            min_sites=arguments.sites,
        )

    done = site.step if site else 0
    batches = batches_from(done, dataset, rank, arguments.sites * dist.get_world_size())
    while done < arguments.steps:
        step = done + 1
        begin = time.monotonic()
        for group in optimizer.param_groups:  # linear warm-up and decay
            group["lr"] = (
                arguments.lr * min(10 * step, (arguments.steps + 1 - step) / 0.9) / arguments.steps
            )
        optimizer.zero_grad()
        batch = next(batches).to(model.device)
        loss = parallel(input_ids=batch, labels=batch).loss
        loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        done = site.step if site else step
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
        f"cuda:{os.environ.get('LOCAL_RANK', 0)}" if torch.cuda.is_available() else "cpu"
    )
    if device.type == "cuda":
        torch.cuda.set_device(device)
    alone = {} if "RANK" in os.environ else {"store": dist.HashStore(), "rank": 0, "world_size": 1}
    dist.init_process_group("nccl" if device.type == "cuda" else "gloo", **alone)
    rank = dist.get_rank()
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
