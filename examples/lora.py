"""Fine-tunes a language model with LoRA. Only the adapters are synchronized.

    tacit launch -n 2 -- python3 lora.py [MODEL] [TEXT]

MODEL is a directory or a name on the Hugging Face Hub, such as distilbert/distilgpt2. By default, a
small byte-level model is pretrained first, which takes a minute. TEXT is the file to fine-tune on.
Requires transformers and peft.
"""

import itertools
import pathlib
import sys
from pydoc_data import topics

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer, GPT2Config, GPT2LMHeadModel

import tacit.torch

BATCH_SIZE, LENGTH = 8, 64
SOURCE_CODE = pathlib.Path(torch.__file__).read_text()[:100_000]
MANUAL = " ".join(topics.topics.values())[:200_000]  # the Python language reference


def split(tokens):
    """Return the training sequences and the held-out sequences."""
    sequences = torch.tensor(tokens)[: len(tokens) // LENGTH * LENGTH].view(-1, LENGTH)
    return sequences[:-32], sequences[-32:]


@torch.no_grad()
def loss_of(model, sequences):
    model.eval()
    loss = float(model(input_ids=sequences, labels=sequences).loss)
    model.train()
    return loss


def train(model, lr, method, tokens, steps):
    """Return the held-out loss of the final model, and this process's rank."""
    dataset, held_out = split(tokens)
    parameters = [p for p in model.parameters() if p.requires_grad]
    optimizer = torch.optim.AdamW(parameters, lr=lr)
    loader = torch.utils.data.DataLoader(dataset, BATCH_SIZE, shuffle=True)
    with tacit.torch.Site(model, optimizer, method, batch_size=BATCH_SIZE, steps=steps) as site:
        site.shard(loader)
        for batch in itertools.islice(
            itertools.chain.from_iterable(itertools.repeat(loader)), steps
        ):
            optimizer.zero_grad()
            model(input_ids=batch, labels=batch).loss.backward()
            optimizer.step()
    return loss_of(model, held_out), site.rank


def tokenize(text):
    return list(text.encode())


def small_model():
    config = GPT2Config(
        vocab_size=256,
        n_positions=LENGTH,
        n_embd=128,
        n_layer=4,
        n_head=4,
        bos_token_id=0,
        eos_token_id=0,
    )
    return GPT2LMHeadModel(config)


def add_adapters(model, rank=8, layers=("c_attn",)):
    return get_peft_model(
        model, LoraConfig(r=rank, lora_alpha=rank, target_modules=list(layers), fan_in_fan_out=True)
    )


def main(name="", file=""):
    torch.manual_seed(0)  # frozen weights must be the same on all sites
    text = pathlib.Path(file).read_text()[:200_000] if file else MANUAL
    if name:
        model = AutoModelForCausalLM.from_pretrained(name)
        tokens = AutoTokenizer.from_pretrained(name).encode(text)
    else:
        model, tokens = small_model(), tokenize(text)
        train(model, 0.002, tacit.GossipPGA(), tokenize(SOURCE_CODE), 400)
    model = add_adapters(model)
    before = loss_of(model, split(tokens)[1])
    after, rank = train(model, 0.005, tacit.LocalSGD(period=16, delay=4), tokens, 200)
    size = 4 * sum(p.numel() for p in model.parameters() if p.requires_grad)
    if rank == 0:
        print(f"loss {before:.2f} -> {after:.2f}; the adapters take {size / 1e6:.2f} MB")


if __name__ == "__main__":
    main(*sys.argv[1:])
