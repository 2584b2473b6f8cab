"""Pretrains BERT-Large with LAMB, for Table 11 of the Gossip-PGA paper (Chen et al. 2021).

The paper used 8 machines of 8 GPUs, with each machine as one node of the method. Set the same
TACIT_SECRET on each machine, and run:

    tacit launch --nnodes 8 --nproc-per-node 8 --rdzv-endpoint host1 --method gossip-pga \\
        --share bert/checkpoint.pt bert.py wikipedia.txt books.txt

With `--ranks-per-site 1`, each GPU is a node instead. The script saves the averaged model. Repeat
the command to resume from that; the method's schedule then starts again.

The number of steps follows from the paper's training times. The batch size and learning rate are
assumptions, based on You et al. 2020. Training is in float32, and has no second phase with longer
sequences. This script has been tested only for a few steps on small data. Requires transformers,
datasets and pytorch-optimizer.
"""

import argparse
import datetime
import itertools
import os
import pathlib

import datasets
import pytorch_optimizer
import torch
import torch.distributed as dist
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler
from transformers import (
    AutoConfig,
    AutoModelForMaskedLM,
    AutoTokenizer,
    DataCollatorForLanguageModeling,
)

import tacit.torch


def parse_arguments():
    parser = argparse.ArgumentParser(
        description=__doc__.splitlines()[0], formatter_class=argparse.ArgumentDefaultsHelpFormatter
    )
    parser.add_argument("texts", nargs="+", help="training text files")
    parser.add_argument(
        "--model",
        default="google-bert/bert-large-uncased",
        help="source of the configuration and the tokenizer",
    )
    parser.add_argument("--steps", type=int, default=111_000, help="number of steps")
    parser.add_argument("--batch-size", type=int, default=64, help="sequences per rank")
    parser.add_argument("--length", type=int, default=128, help="tokens per sequence")
    parser.add_argument("--lr", type=float, default=1.77e-3, help="peak learning rate")
    parser.add_argument(
        "--out", type=pathlib.Path, default="bert", help="directory for checkpoints and the model"
    )
    parser.add_argument(
        "--save-every",
        type=int,
        default=1000,
        help="steps between checkpoints and reports of the loss",
    )
    return parser.parse_args()


def read_sequences(files, tokenizer, length):
    """Returns the texts as sequences of equal length. The result is cached on disk."""

    def tokenize(lines):
        tokens = list(
            itertools.chain.from_iterable(
                tokenizer(lines["text"], add_special_tokens=False, verbose=False)["input_ids"]
            )
        )
        return {
            "input_ids": [
                [
                    tokenizer.cls_token_id,
                    *tokens[first : first + length - 2],
                    tokenizer.sep_token_id,
                ]
                for first in range(0, len(tokens) - length + 3, length - 2)
            ]
        }

    return datasets.Dataset.from_text(files).map(tokenize, batched=True, remove_columns="text")


def make_optimizer(model, arguments):
    weights, others = (
        [p for p in model.parameters() if (p.dim() > 1) == is_weight] for is_weight in (True, False)
    )
    return pytorch_optimizer.Lamb(
        [{"params": weights, "weight_decay": 0.01}, {"params": others, "weight_decay": 0}],
        arguments.lr,
    )


def save_checkpoint(path, model, optimizer, step):
    temporary = path.with_suffix(".tmp")
    saved = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}
    torch.save(saved, temporary)
    temporary.replace(path)


def load_checkpoint(path, model, optimizer):
    """Returns the number of completed steps."""
    if not path.exists():
        return 0
    saved = torch.load(path, "cpu")
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    return saved["step"]


def batches_from(step, dataset, batch_size):
    """Yields the indices of this rank's batches, from a step on."""
    sampler = DistributedSampler(dataset)
    batches = BatchSampler(sampler, batch_size, drop_last=True)
    first_epoch, done = divmod(step, len(batches))
    for epoch in itertools.count(first_epoch):
        sampler.set_epoch(epoch)
        yield from itertools.islice(batches, done if epoch == first_epoch else 0, None)


def train(model, tokenizer, sequences, arguments):
    optimizer = make_optimizer(model, arguments)
    checkpoint = arguments.out / "checkpoint.pt"
    done = load_checkpoint(checkpoint, model, optimizer)
    parallel = torch.nn.parallel.DistributedDataParallel(model)
    torch.manual_seed(done * dist.get_world_size() + dist.get_rank())

    indices = batches_from(done, sequences, arguments.batch_size)
    collator = DataCollatorForLanguageModeling(tokenizer)
    batches = DataLoader(sequences, batch_sampler=indices, collate_fn=collator)
    losses = []
    for step, batch in zip(range(done + 1, arguments.steps + 1), batches):
        for group in optimizer.param_groups:  # linear warm-up and decay
            group["lr"] = (
                arguments.lr
                * min(40 * step, (arguments.steps + 1 - step) / 0.975)
                / arguments.steps
            )
        optimizer.zero_grad()
        loss = parallel(**{name: tensor.to(model.device) for name, tensor in batch.items()}).loss
        loss.backward()
        optimizer.step()
        losses.append(loss.detach())
        if step % arguments.save_every:
            continue
        mean_loss = torch.stack(losses).mean() / dist.get_world_size()
        dist.all_reduce(mean_loss)
        losses = []
        with tacit.torch.averaged_model():
            if dist.get_rank() == 0:
                save_checkpoint(checkpoint, model, optimizer, step)
                print(f"step {step}: training loss {mean_loss:.3f}", flush=True)

    with tacit.torch.averaged_model():
        if dist.get_rank() == 0:
            model.save_pretrained(arguments.out / "model")
            tokenizer.save_pretrained(arguments.out / "model")


def main():
    arguments = parse_arguments()
    device = torch.device(
        f"cuda:{os.environ['LOCAL_RANK']}" if torch.cuda.is_available() else "cpu"
    )
    if device.type == "cuda":
        torch.cuda.set_device(device)
    # The long timeout leaves time to tokenize.
    dist.init_process_group(
        "nccl" if device.type == "cuda" else "gloo", timeout=datetime.timedelta(hours=6)
    )
    torch.manual_seed(0)
    arguments.out.mkdir(parents=True, exist_ok=True)

    tokenizer = AutoTokenizer.from_pretrained(arguments.model)
    if os.environ["LOCAL_RANK"] == "0":  # fills the cache for the other ranks of this machine
        read_sequences(arguments.texts, tokenizer, arguments.length)
    dist.barrier()
    sequences = read_sequences(arguments.texts, tokenizer, arguments.length)
    if len(sequences) < arguments.batch_size * dist.get_world_size():
        raise SystemExit(
            f"The texts have only {len(sequences)} sequences, which is less than one batch per "
            "rank."
        )

    model = (
        AutoModelForMaskedLM.from_config(AutoConfig.from_pretrained(arguments.model))
        .to(device)
        .train()
    )
    train(model, tokenizer, sequences, arguments)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
