"""A transformer with the size of GPT-2."""

import torch

WIDTH, LAYERS, TOKENS = 768, 12, 50257


def make_model():
    torch.manual_seed(0)
    blocks = (torch.nn.TransformerEncoderLayer(WIDTH, 12, 4 * WIDTH) for _ in range(LAYERS))
    return torch.nn.Sequential(torch.nn.Embedding(TOKENS, WIDTH), *blocks)
