#!/usr/bin/env python3
"""Trains small models with PyTorch and writes networks.json, the reference for
tests/tasks/models_test.cpp.

Both programs generate the parameters, images and text from the same formulas, so no data files are
needed.
"""

import json
import math
import pathlib

import numpy as np
import torch
from torch import nn
from torch.nn import functional

STEPS, LR = 10, 0.05


def pseudorandom(first, count):
    """Returns pseudorandom values in [-1, 1)."""
    wave = np.sin((np.arange(first, first + count, dtype=np.float64) + 1) * 12.9898) * 43758.5453
    return 2 * (wave - np.floor(wave)) - 1


class Fnn3(nn.Module):
    def __init__(self, pixels, width, classes):
        super().__init__()
        self.fc1, self.fc2 = nn.Linear(pixels, width), nn.Linear(width, width)
        self.fc3 = nn.Linear(width, classes)

    def forward(self, x):
        return self.fc3(functional.relu(self.fc2(functional.relu(self.fc1(x.flatten(1))))))


class Cnn(nn.Module):
    def __init__(self, channels, size, width, classes):
        super().__init__()
        self.conv1 = nn.Conv2d(channels, width, 3, padding=1)
        self.conv2 = nn.Conv2d(width, 2 * width, 3, padding=1)
        self.fc = nn.Linear(2 * width * (size // 4) ** 2, classes)

    def forward(self, x):
        x = functional.max_pool2d(functional.relu(self.conv1(x)), 2)
        return self.fc(functional.max_pool2d(functional.relu(self.conv2(x)), 2).flatten(1))


class Convnet(nn.Module):
    def __init__(self, channels, width, classes):
        super().__init__()
        sizes = [channels, width, 2 * width, 4 * width, 4 * width]
        self.blocks = nn.ModuleList(nn.Module() for _ in range(4))
        for block, size, next_size in zip(self.blocks, sizes, sizes[1:]):
            block.conv, block.bn = (
                nn.Conv2d(size, next_size, 3, padding=1, bias=False),
                nn.BatchNorm2d(next_size),
            )
        self.fc = nn.Linear(sizes[-1], classes)

    def forward(self, x):
        for k, block in enumerate(self.blocks):
            x = block.conv(x)
            x = functional.relu(block.bn(functional.max_pool2d(x, 2) if k < 3 else x))
        return self.fc(x.mean((2, 3)))


class Block(nn.Module):
    def __init__(self, in_channels, out_channels, stride):
        super().__init__()
        self.conv1 = nn.Conv2d(in_channels, out_channels, 3, stride, 1, bias=False)
        self.bn1 = nn.BatchNorm2d(out_channels)
        self.conv2 = nn.Conv2d(out_channels, out_channels, 3, 1, 1, bias=False)
        self.bn2 = nn.BatchNorm2d(out_channels)
        self.stride, self.extra_channels = stride, out_channels - in_channels

    def forward(self, x):
        shortcut = x
        if self.stride > 1:
            half = self.extra_channels // 2
            shortcut = functional.pad(
                x[:, :, ::2, ::2], (0, 0, 0, 0, half, self.extra_channels - half)
            )
        return functional.relu(
            self.bn2(self.conv2(functional.relu(self.bn1(self.conv1(x))))) + shortcut
        )


class Resnet20(nn.Module):
    def __init__(self, channels, width, classes):
        super().__init__()
        self.conv1, self.bn1 = (
            nn.Conv2d(channels, width, 3, padding=1, bias=False),
            nn.BatchNorm2d(width),
        )
        in_channels = width
        for stage in range(3):
            blocks = []
            for _ in range(3):
                out_channels = width << stage
                blocks.append(
                    Block(in_channels, out_channels, 2 if out_channels > in_channels else 1)
                )
                in_channels = out_channels
            setattr(self, f"layer{stage + 1}", nn.Sequential(*blocks))
        self.fc = nn.Linear(in_channels, classes)

    def forward(self, x):
        x = functional.relu(self.bn1(self.conv1(x)))
        return self.fc(self.layer3(self.layer2(self.layer1(x))).mean((2, 3)))


class Vgg16(nn.Module):
    def __init__(self, channels, width, classes):
        super().__init__()
        layers, in_channels = [], channels
        for factor in (1, 1, 0, 2, 2, 0, 4, 4, 4, 0, 8, 8, 8, 0, 8, 8, 8, 0):
            if factor == 0:
                layers.append(nn.MaxPool2d(2))
                continue
            layers += [
                nn.Conv2d(in_channels, factor * width, 3, padding=1),
                nn.BatchNorm2d(factor * width),
                nn.ReLU(),
            ]
            in_channels = factor * width
        self.features, self.classifier = nn.Sequential(*layers), nn.Linear(in_channels, classes)

    def forward(self, x):
        return self.classifier(self.features(x).flatten(1))


class Lstm(nn.Module):
    def __init__(self, vocab_size, embedding, hidden, layers):
        super().__init__()
        self.encoder = nn.Embedding(vocab_size, embedding)
        widths = [embedding] + [hidden] * layers
        self.rnn = nn.ModuleList(
            nn.LSTM(a, b, batch_first=True) for a, b in zip(widths, widths[1:])
        )
        self.decoder = nn.Linear(hidden, vocab_size)
        self.state = [None] * layers

    def forward(self, x):
        x = self.encoder(x)
        for k, layer in enumerate(self.rnn):
            x, state = layer(x, self.state[k])
            self.state[k] = tuple(item.detach() for item in state)
        return self.decoder(x).flatten(0, 1)


class TransformerBlock(nn.Module):
    def __init__(self, width, heads, is_causal):
        super().__init__()
        self.ln1, self.qkv = nn.LayerNorm(width), nn.Linear(width, 3 * width)
        self.proj = nn.Linear(width, width)
        self.ln2, self.fc1, self.fc2 = (
            nn.LayerNorm(width),
            nn.Linear(width, 4 * width),
            nn.Linear(4 * width, width),
        )
        self.heads, self.is_causal = heads, is_causal

    def forward(self, x):
        count, length, width = x.shape
        q, k, v = (
            part.view(count, length, self.heads, -1).transpose(1, 2)
            for part in self.qkv(self.ln1(x)).chunk(3, 2)
        )
        scores = q @ k.transpose(2, 3) / math.sqrt(width // self.heads)
        if self.is_causal:
            scores = scores.masked_fill(torch.ones(length, length).triu(1).bool(), -math.inf)
        x = x + self.proj((scores.softmax(3) @ v).transpose(1, 2).reshape(x.shape))
        return x + self.fc2(functional.gelu(self.fc1(self.ln2(x))))


class Transformer(nn.Module):
    def __init__(self, vocab_size, length, width, heads, layers, is_masked=False):
        super().__init__()
        self.tokens, self.positions = (
            nn.Embedding(vocab_size + is_masked, width),
            nn.Embedding(length, width),
        )
        self.blocks = nn.ModuleList(
            TransformerBlock(width, heads, not is_masked) for _ in range(layers)
        )
        self.ln, self.head = nn.LayerNorm(width), nn.Linear(width, vocab_size, bias=False)

    def forward(self, x):
        x = self.tokens(x) + self.positions(torch.arange(x.shape[1]))
        for block in self.blocks:
            x = block(x)
        return self.head(self.ln(x)).flatten(0, 1)


def cases():
    yield {"kind": "fnn3", "height": 6, "width": 6, "hidden": 9, "classes": 5}, Fnn3(36, 9, 5)
    yield (
        {"kind": "cnn", "channels": 2, "height": 8, "width": 8, "hidden": 3, "classes": 5},
        Cnn(2, 8, 3, 5),
    )
    yield (
        {"kind": "convnet", "channels": 3, "height": 16, "width": 16, "hidden": 3, "classes": 5},
        Convnet(3, 3, 5),
    )
    yield (
        {"kind": "resnet20", "channels": 3, "height": 8, "width": 8, "hidden": 3, "classes": 5},
        Resnet20(3, 3, 5),
    )
    yield (
        {"kind": "vgg16", "channels": 3, "height": 32, "width": 32, "hidden": 2, "classes": 5},
        Vgg16(3, 2, 5),
    )
    yield (
        {"kind": "lstm", "layers": 2, "hidden": 6, "embedding": 5, "length": 7, "classes": 11},
        Lstm(11, 5, 6, 2),
    )
    yield (
        {"kind": "transformer", "layers": 2, "hidden": 8, "heads": 2, "length": 7, "classes": 11},
        Transformer(11, 7, 8, 2, 2),
    )
    yield (
        {"kind": "bert", "layers": 2, "hidden": 8, "heads": 2, "length": 7, "classes": 11},
        Transformer(11, 7, 8, 2, 2, is_masked=True),
    )


def set_parameters(model):
    first = 0
    for parameter in model.parameters():
        values = pseudorandom(first, parameter.numel())
        if parameter.dim() > 1:
            values /= math.sqrt(parameter.numel() / parameter.shape[0])
        else:
            values = 1 + 0.1 * values
        parameter.data = torch.tensor(values, dtype=torch.float32).view_as(parameter)
        first += parameter.numel()


def batch(shape, step, count=4):
    if "length" in shape:
        length = shape["length"]
        values = (pseudorandom(step * 1000, count * length + 1) + 1) / 2 * shape["classes"]
        tokens = torch.tensor(np.floor(values), dtype=torch.int64)
        if shape["kind"] == "bert":  # every third token is hidden
            tokens, is_hidden = tokens[:-1], torch.arange(count * length) % 3 == 0
            return tokens.masked_fill(is_hidden, shape["classes"]).view(
                count, length
            ), tokens.masked_fill(~is_hidden, -100)
        return tokens[:-1].view(count, length), tokens[1:]
    size = (count, shape.get("channels", 1), shape["height"], shape["width"])
    pixels = torch.tensor(pseudorandom(step * 100000, math.prod(size)), dtype=torch.float32).view(
        size
    )
    return pixels, torch.tensor([(7 * i + step) % shape["classes"] for i in range(count)])


def train(shape, model):
    set_parameters(model)
    result = {**shape, "parameters": sum(p.numel() for p in model.parameters())}
    losses = []
    for step in range(STEPS):
        inputs, labels = batch(shape, step)
        model.zero_grad()
        loss = functional.cross_entropy(model(inputs), labels)
        loss.backward()
        if step == 0:
            result["names"] = [name for name, _ in model.named_parameters()]
            result["gradient"] = [
                [p.grad.norm().item(), p.grad.flatten()[-1].item()] for p in model.parameters()
            ]
        losses.append(loss.item())
        with torch.no_grad():
            for parameter in model.parameters():
                parameter -= LR * parameter.grad
    return {**result, "losses": losses}


def main():
    torch.set_num_threads(1)
    results = [train(shape, model.train()) for shape, model in cases()]
    path = pathlib.Path(__file__).with_name("networks.json")
    path.write_text("[\n" + ",\n".join(json.dumps(item) for item in results) + "\n]\n")


if __name__ == "__main__":
    main()
