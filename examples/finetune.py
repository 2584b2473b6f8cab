"""Fine-tunes a pretrained language model on a text. It is an ordinary DDP script.

    first$  tacit launch --nnodes 2 --share finetuned/checkpoint.pt finetune.py train.txt valid.txt
    other$  TACIT_INVITATION=... tacit launch finetune.py train.txt valid.txt

Rank 0 saves checkpoints, and the final model for `from_pretrained`. After an interruption, repeat
the commands to resume. With `--lora-rank`, only the adapters are trained and synchronized.
Requires transformers, and peft for LoRA.
"""

import argparse
import itertools
import os
import pathlib
import statistics
import time

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DistributedSampler
from transformers import AutoModelForCausalLM, AutoTokenizer

LENGTH = 128
VALIDATION_SEQUENCES = 256


def parse_arguments():
    parser = argparse.ArgumentParser(
        description=__doc__.splitlines()[0], formatter_class=argparse.ArgumentDefaultsHelpFormatter
    )
    parser.add_argument("train", type=pathlib.Path, help="training text")
    parser.add_argument("valid", type=pathlib.Path, help="validation text")
    parser.add_argument(
        "--model",
        default="openai-community/gpt2",
        help="directory, or name on the Hugging Face Hub",
    )
    parser.add_argument(
        "--out",
        type=pathlib.Path,
        default="finetuned",
        help="directory for checkpoints and the model",
    )
    parser.add_argument("--steps", type=int, default=300, help="number of steps")
    parser.add_argument("--batch-size", type=int, default=4, help="sequences per rank")
    parser.add_argument("--lr", type=float, default=1e-4, help="peak learning rate")
    parser.add_argument(
        "--lora-rank", type=int, default=0, help="rank of LoRA adapters; 0 trains all weights"
    )
    parser.add_argument("--save-every", type=int, default=50, help="steps between checkpoints")
    return parser.parse_args()


def read_sequences(file, tokenizer):
    lines = tokenizer(file.read_text().splitlines(keepends=True), verbose=False)["input_ids"]
    tokens = torch.tensor(list(itertools.chain.from_iterable(lines)))
    if len(tokens) < LENGTH:
        raise SystemExit(f"{file} has fewer than {LENGTH} tokens.")
    return tokens[: len(tokens) // LENGTH * LENGTH].view(-1, LENGTH)


def add_adapters(model, rank):
    from peft import LoraConfig, get_peft_model

    torch.manual_seed(0)  # so that all ranks start with the same adapters
    return get_peft_model(model, LoraConfig(r=rank, lora_alpha=rank, target_modules="all-linear"))


def save_checkpoint(path, model, optimizer, step):
    temporary = path.with_suffix(".tmp")
    trained = {name: p.detach() for name, p in model.named_parameters() if p.requires_grad}
    torch.save({"model": trained, "optimizer": optimizer.state_dict(), "step": step}, temporary)
    temporary.replace(path)


def load_checkpoint(path, model, optimizer):
    """Returns the number of completed steps."""
    if not path.exists():
        return 0
    saved = torch.load(path, "cpu")
    model.load_state_dict(saved["model"], strict=False)  # without frozen and tied weights
    optimizer.load_state_dict(saved["optimizer"])
    return saved["step"]


def batches_of(sampler, batch_size):
    """Yields the indices of each batch, in all epochs."""
    for epoch in itertools.count():
        sampler.set_epoch(epoch)
        yield from torch.tensor(list(sampler)).split(batch_size)


def train(model, dataset, arguments):
    torch.manual_seed(dist.get_rank())
    trained = [p for p in model.parameters() if p.requires_grad]
    optimizer = torch.optim.AdamW(trained, arguments.lr, fused=True)
    path = arguments.out / "checkpoint.pt"
    done = load_checkpoint(path, model, optimizer)
    parallel = DistributedDataParallel(model.train(), gradient_as_bucket_view=True)
    batches = batches_of(DistributedSampler(dataset), arguments.batch_size)

    for step, indices in itertools.islice(enumerate(batches, 1), done, arguments.steps):
        begin = time.monotonic()
        warm_up = 10 * step / arguments.steps
        decay = (arguments.steps + 1 - step) / (0.9 * arguments.steps)
        optimizer.param_groups[0]["lr"] = arguments.lr * min(warm_up, decay)
        optimizer.zero_grad()
        batch = dataset[indices].to(model.device)
        loss = parallel(input_ids=batch, labels=batch).loss
        loss.backward()
        torch.nn.utils.clip_grad_norm_(trained, 1.0)
        optimizer.step()
        if dist.get_rank() > 0:
            continue
        print(f"step {step}: loss {loss.item():.3f}, {time.monotonic() - begin:.2f} s", flush=True)
        if step % arguments.save_every == 0:
            save_checkpoint(path, model, optimizer, step)


@torch.no_grad()
def evaluate(model, dataset):
    batches = dataset[:VALIDATION_SEQUENCES].to(model.device).split(4)
    return statistics.mean(model(input_ids=batch, labels=batch).loss.item() for batch in batches)


def main():
    arguments = parse_arguments()
    device = torch.device("cpu")
    if torch.cuda.is_available():
        device = torch.device(f"cuda:{os.environ['LOCAL_RANK']}")
        torch.cuda.set_device(device)
    dist.init_process_group("nccl" if device.type == "cuda" else "gloo")
    arguments.out.mkdir(parents=True, exist_ok=True)
    tokenizer = AutoTokenizer.from_pretrained(arguments.model)
    training = read_sequences(arguments.train, tokenizer)
    validation = read_sequences(arguments.valid, tokenizer)
    model = AutoModelForCausalLM.from_pretrained(arguments.model).to(device)
    if arguments.lora_rank:
        model = add_adapters(model, arguments.lora_rank)
    train(model, training, arguments)
    if dist.get_rank() == 0:
        if arguments.lora_rank:
            model = model.merge_and_unload()
        model.save_pretrained(arguments.out / "model")
        tokenizer.save_pretrained(arguments.out / "model")
        saved = AutoModelForCausalLM.from_pretrained(arguments.out / "model").to(device)
        print(f"validation loss {evaluate(saved, validation):.4f}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
