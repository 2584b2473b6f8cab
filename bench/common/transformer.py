"""The models that several benchmarks share."""

import numpy
import torch
from torch import nn
from torch.nn import functional

import corpora

CONTEXT = 32


def normalize(x):
    return functional.layer_norm(x, x.shape[-1:])


class Block(nn.Module):
    def __init__(self, width, heads=4):
        super().__init__()
        self.heads = heads
        self.attention, self.projection = (
            nn.Linear(width, 3 * width, bias=False),
            nn.Linear(width, width, bias=False),
        )
        self.mlp = nn.Sequential(
            nn.Linear(width, 4 * width, bias=False),
            nn.ReLU(),
            nn.Linear(4 * width, width, bias=False),
        )

    def forward(self, x):
        parts = (
            self.attention(normalize(x)).unflatten(-1, (3, self.heads, -1)).permute(2, 0, 3, 1, 4)
        )
        attended = functional.scaled_dot_product_attention(*parts, is_causal=True)
        x = x + self.projection(attended.transpose(1, 2).flatten(2))
        return x + self.mlp(normalize(x))


class Transformer(nn.Module):
    """A character-level transformer, trained from scratch."""

    BATCH = 8

    def __init__(self, text, width=64):
        super().__init__()
        ids = {character: k for k, character in enumerate(sorted(set(text)))}
        self.tokens = torch.tensor([ids[character] for character in text])
        self.token, self.position = nn.Embedding(len(ids), width), nn.Embedding(CONTEXT, width)
        self.blocks, self.output = (
            nn.Sequential(Block(width), Block(width)),
            nn.Linear(width, len(ids), bias=False),
        )
        for parameter in self.parameters():
            nn.init.normal_(parameter, std=0.02)

    def forward(self, sequences):
        logits = self.output(
            normalize(self.blocks(self.token(sequences[:, :-1]) + self.position.weight))
        )
        return functional.cross_entropy(logits.flatten(0, 1), sequences[:, 1:].flatten())


class Gpt(nn.Module):
    """The model of the built-in task `transformer`, on the four corpora."""

    BATCH = 8

    def __init__(self, width, layers, heads):
        super().__init__()
        train, test = (
            torch.from_numpy(numpy.load(corpora.DIRECTORY / f"mixed/{name}.npy")).long()
            for name in ("train", "test")
        )
        self.tokens, self.split = torch.cat([train, test]), len(train)
        self.token, self.position = (
            nn.Embedding(corpora.VOCABULARY, width),
            nn.Embedding(CONTEXT, width),
        )
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(
                width, heads, 4 * width, 0, "gelu", batch_first=True, norm_first=True
            )
            for _ in range(layers)
        )
        self.output = nn.Sequential(
            nn.LayerNorm(width), nn.Linear(width, corpora.VOCABULARY, bias=False)
        )
        self.mask = nn.Transformer.generate_square_subsequent_mask(CONTEXT)
        for name, parameter in self.named_parameters():
            if name.startswith(("token", "position")):
                nn.init.normal_(parameter, std=0.02)
            elif parameter.dim() > 1:
                nn.init.uniform_(parameter, -(parameter.size(1) ** -0.5), parameter.size(1) ** -0.5)
            elif name.endswith("bias"):
                nn.init.zeros_(parameter)

    def forward(self, sequences):
        x = self.token(sequences[:, :-1]) + self.position.weight
        for block in self.blocks:
            x = block(x, self.mask, is_causal=True)
        return functional.cross_entropy(self.output(x).flatten(0, 1), sequences[:, 1:].flatten())
