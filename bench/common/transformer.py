"""The model that several benchmarks share."""

import torch
from torch import nn
from torch.nn import functional

CONTEXT = 32


def normalize(x):
    return functional.layer_norm(x, x.shape[-1:])


class Block(nn.Module):
    def __init__(self, width, heads=4):
        super().__init__()
        self.heads = heads
        self.attention, self.projection = nn.Linear(width, 3 * width, bias=False), nn.Linear(width, width, bias=False)
        self.mlp = nn.Sequential(nn.Linear(width, 4 * width, bias=False), nn.ReLU(), nn.Linear(4 * width, width, bias=False))

    def forward(self, x):
        parts = self.attention(normalize(x)).unflatten(-1, (3, self.heads, -1)).permute(2, 0, 3, 1, 4)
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
        self.blocks, self.output = nn.Sequential(Block(width), Block(width)), nn.Linear(width, len(ids), bias=False)
        for parameter in self.parameters():
            nn.init.normal_(parameter, std=0.02)

    def forward(self, sequences):
        logits = self.output(normalize(self.blocks(self.token(sequences[:, :-1]) + self.position.weight)))
        return functional.cross_entropy(logits.flatten(0, 1), sequences[:, 1:].flatten())
