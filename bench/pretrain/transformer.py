"""The model and the data of the pretraining."""

import numpy
import torch
from torch import nn
from torch.nn import functional

import corpora

CONTEXT = 32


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
