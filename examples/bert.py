"""Pretrains BERT-Large with LAMB, for Table 11 of the Gossip-PGA paper (Chen et al. 2021).

The paper used 64 GPUs:

    torchrun --nnodes 8 --nproc_per_node 8 --rdzv_backend c10d --rdzv_endpoint host1 \\
        bert.py wikipedia.txt books.txt

The ranks of a host average their gradients, and the method connects the hosts. The number
of steps follows from the paper's training times. The batch size and learning rate are assumptions,
based on You et al. 2020. Training is in float32, and has no second phase with longer sequences.
This script has been tested only for a few steps on small data. Requires transformers, datasets and
pytorch-optimizer.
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
        "--method",
        default="gossip-pga",
        help="recipe, such as parallel, local, gossip or gossip-aga",
    )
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
    parser.add_argument(
        "--resume",
        type=int,
        default=0,
        metavar="STEP",
        help="continue from one of the last two checkpoints",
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


def checkpoint_path(arguments, step):
    return arguments.out / f"checkpoint-{dist.get_rank()}-{step}.pt"


def batches_from(step, dataset, batch_size):
    """Yields the indices of this rank's batches, from a step on."""
    sampler = DistributedSampler(dataset)
    batches = BatchSampler(sampler, batch_size, drop_last=True)
    first_epoch, done = divmod(step, len(batches))
    for epoch in itertools.count(first_epoch):
        sampler.set_epoch(epoch)
        yield from itertools.islice(batches, done if epoch == first_epoch else 0, None)


def train(model, sequences, collator, arguments):
    parallel = torch.nn.parallel.DistributedDataParallel(model)
    optimizer = make_optimizer(model, arguments)
    saved = (
        torch.load(checkpoint_path(arguments, arguments.resume), "cpu") if arguments.resume else {}
    )
    if saved:
        model.load_state_dict(saved.pop("model"))
        optimizer.load_state_dict(saved.pop("optimizer"))
    site = tacit.torch.Site(
        parallel,
        optimizer,
        tacit.Recipe(arguments.method, group_size=int(os.environ["LOCAL_WORLD_SIZE"])),
        backend="torch",
        batch_size=arguments.batch_size,
        steps=arguments.steps,
        state=saved.get("site"),
    )

    indices = batches_from(site.step, sequences, arguments.batch_size)
    batches = DataLoader(sequences, batch_sampler=indices, collate_fn=collator)
    losses = []
    for step, batch in zip(range(site.step + 1, arguments.steps + 1), batches):
        for group in optimizer.param_groups:  # linear warm-up and decay
            group["lr"] = (
                arguments.lr
                * min(40 * step, (arguments.steps + 1 - step) / 0.975)
                / arguments.steps
            )
        optimizer.zero_grad()
        loss = parallel(**{name: tensor.to(model.device) for name, tensor in batch.items()}).loss
        loss.backward()
        site.report_loss(loss)
        optimizer.step()
        losses.append(loss.detach())
        # The steps since the last average are repeated.
        if step % arguments.save_every == 0 and step > arguments.resume:
            with site.shared_model():
                torch.save(
                    {
                        "model": model.state_dict(),
                        "optimizer": optimizer.state_dict(),
                        "site": site.state_dict(),
                    },
                    checkpoint_path(arguments, step),
                )
            total_loss, losses = torch.stack(losses[-arguments.save_every :]).mean(), []
            dist.all_reduce(total_loss)
            # This call returns once all ranks have saved.
            mean_loss = total_loss.item() / dist.get_world_size()
            checkpoint_path(arguments, step - 2 * arguments.save_every).unlink(missing_ok=True)
            if dist.get_rank() == 0:
                print(f"step {step}: training loss {mean_loss:.3f}", flush=True)
    site.end()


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
    torch.manual_seed(arguments.resume * dist.get_world_size() + dist.get_rank())
    arguments.out.mkdir(parents=True, exist_ok=True)

    tokenizer = AutoTokenizer.from_pretrained(arguments.model)
    if os.environ["LOCAL_RANK"] == "0":  # fills the cache for the other ranks of this host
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
    train(model, sequences, DataCollatorForLanguageModeling(tokenizer), arguments)
    if dist.get_rank() == 0:
        model.save_pretrained(arguments.out / "model")
        tokenizer.save_pretrained(arguments.out / "model")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
