"""The models, data and optimizers of the validation suite."""

import gzip
import math
import os
from pathlib import Path

import numpy
import torch
from torch import nn
from torch.nn import functional

DATA = Path(os.environ["TACIT_DATA"])


class Task(nn.Module):
    """A model whose forward pass returns the loss of a batch.

    A batch includes all random choices, so the loss does not depend on how it is divided.

    Attributes:
        samples: The training samples.
        held_out: The validation samples.
    """

    max_gradient_norm = 1.0
    weight_decay = 0.05

    def batch(self, samples):
        """Returns the arguments of the forward pass."""
        return (samples,)

    def optimizer(self, lr):
        trained = [p for p in self.parameters() if p.requires_grad]
        groups = [
            {"params": [p for p in trained if p.dim() > 1], "weight_decay": self.weight_decay},
            {"params": [p for p in trained if p.dim() == 1], "weight_decay": 0},
        ]
        return torch.optim.AdamW(groups, lr, fused=True)


def cifar10(*names):
    files = [numpy.fromfile(DATA / f"cifar10/{name}.bin", numpy.uint8) for name in names]
    return torch.from_numpy(numpy.concatenate(files)).view(-1, 3073)


def mnist(name):
    data = gzip.decompress((DATA / f"mnist/{name}-images-idx3-ubyte.gz").read_bytes())
    return torch.frombuffer(bytearray(data[16:]), dtype=torch.uint8).view(-1, 1, 28, 28)


def characters(name):
    """Returns the size of a text's alphabet, and its tokens."""
    data = numpy.fromfile(DATA / name, numpy.uint8, 3_000_000)
    alphabet, tokens = numpy.unique(data, return_inverse=True)
    return len(alphabet), torch.from_numpy(tokens)


def windows(tokens, length):
    """Returns the sequences for training and those for validation."""
    split = len(tokens) * 19 // 20
    return tokens[:split].unfold(0, length, 1), tokens[split:].unfold(0, length, length)


class Classifier(Task):
    def __init__(self):
        super().__init__()
        self.samples = cifar10("data_batch_1", "data_batch_2")
        self.held_out = cifar10("test_batch")

    def batch(self, samples):
        images = samples[:, 1:].view(-1, 3, 32, 32) / 64 - 2
        is_flipped = torch.rand(len(images), 1, 1, 1) < 0.5
        return images.flip(3).where(is_flipped, images), samples[:, 0].long()

    def forward(self, images, labels):
        return functional.cross_entropy(self.logits(images), labels)


class Vit(Classifier):
    def __init__(self, width=64):
        super().__init__()
        self.patches = nn.Conv2d(3, width, 8, 8)
        self.position = nn.Parameter(0.02 * torch.randn(16, width))
        self.blocks = nn.Sequential()
        for _ in range(2):
            self.blocks.append(
                nn.TransformerEncoderLayer(
                    width, 2, 4 * width, 0, "gelu", batch_first=True, norm_first=True
                )
            )
        self.head = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 10))

    def logits(self, images):
        return self.head(self.blocks(self.patches(images).flatten(2).mT + self.position).mean(1))


class Residual(nn.Sequential):
    def forward(self, x):
        return x + super().forward(x)


class ResNet(Classifier):
    max_gradient_norm = None

    def __init__(self):
        super().__init__()

        def layer(inputs, outputs, stride=1):
            convolution = nn.Conv2d(inputs, outputs, 3, stride, 1, bias=False)
            return nn.Sequential(convolution, nn.BatchNorm2d(outputs), nn.ReLU())

        self.logits = nn.Sequential(
            layer(3, 16, 2),
            layer(16, 32, 2),
            Residual(layer(32, 32)),
            layer(32, 64, 2),
            Residual(layer(64, 64)),
            nn.AvgPool2d(4),
            nn.Flatten(),
            nn.Linear(64, 10),
        )

    def optimizer(self, lr):
        return torch.optim.SGD(self.parameters(), lr, 0.9, weight_decay=5e-4, nesterov=True)


class Diffusion(Task):
    """Predicts the noise in images of MNIST at half their resolution."""

    def __init__(self, width=48):
        super().__init__()
        self.samples = mnist("train")
        self.held_out = mnist("t10k")[:4096]

        def activated(layer):
            return nn.Sequential(nn.GroupNorm(4, layer.in_channels), nn.SiLU(), layer)

        self.time = nn.Sequential(nn.Linear(16, width), nn.SiLU(), nn.Linear(width, width))
        self.stem = nn.Conv2d(1, 16, 3, padding=1)
        self.down = activated(nn.Conv2d(16, width, 3, 2, 1))
        self.middle = Residual(
            *(activated(nn.Conv2d(width, width, 3, padding=1)) for _ in range(2))
        )
        self.up = activated(nn.ConvTranspose2d(width, 16, 2, 2))
        self.head = activated(nn.Conv2d(16, 1, 3, padding=1))

    def batch(self, samples):
        images = functional.avg_pool2d(samples / 127.5 - 1, 2)
        return images, torch.randn_like(images), math.pi / 2 * torch.rand(len(images), 1, 1, 1)

    def forward(self, images, noise, angles):
        skip = self.stem(angles.cos() * images + angles.sin() * noise)
        time = self.time((angles.flatten(1) * torch.arange(16)).cos())
        hidden = self.middle(self.down(skip) + time[..., None, None])
        return functional.mse_loss(self.head(skip + self.up(hidden)), noise)

    def optimizer(self, lr):
        return torch.optim.Adam(self.parameters(), lr, (0.95, 0.999), fused=True)


class Lora(Task):
    """Adapts a pretrained BERT to predict masked tokens of a novel, among those that it has."""

    MASKED = slice(3, None, 6)

    def __init__(self):
        from peft import LoraConfig, get_peft_model
        from transformers import AutoTokenizer, BertForMaskedLM

        super().__init__()
        self.tokenizer = AutoTokenizer.from_pretrained(os.environ["PRETRAINED"])
        text = (DATA / "warandpeace/input.txt").read_text()[:600_000]
        self.vocabulary, tokens = torch.tensor(self.tokenizer.encode(text)).unique(
            return_inverse=True
        )
        self.samples, self.held_out = windows(tokens, 24)
        pretrained = BertForMaskedLM.from_pretrained(
            os.environ["PRETRAINED"], hidden_dropout_prob=0, attention_probs_dropout_prob=0
        ).requires_grad_(False)
        adapters = LoraConfig(r=16, lora_alpha=16, target_modules="all-linear")
        self.bert = get_peft_model(pretrained.bert, adapters)
        self.transform = pretrained.cls.predictions.transform
        decoder = pretrained.get_output_embeddings()
        self.decoder = decoder.weight[self.vocabulary], decoder.bias[self.vocabulary]

    def forward(self, sequences):
        inputs = self.vocabulary[sequences]
        inputs[:, 0] = self.tokenizer.cls_token_id
        inputs[:, self.MASKED] = self.tokenizer.mask_token_id
        hidden = self.transform(self.bert(inputs).last_hidden_state[:, self.MASKED])
        logits = functional.linear(hidden.flatten(0, 1), *self.decoder)
        return functional.cross_entropy(logits, sequences[:, self.MASKED].flatten())


class Gru(Task):
    def __init__(self, width=128):
        super().__init__()
        alphabet, tokens = characters("wikitext-2/train.txt")
        self.samples, self.held_out = windows(tokens, 21)
        self.embedding = nn.Embedding(alphabet, 32)
        self.gru = nn.GRU(32, width, batch_first=True)
        self.head = nn.Linear(width, alphabet)

    def forward(self, sequences):
        hidden, _ = self.gru(self.embedding(sequences[:, :-1]))
        return functional.cross_entropy(self.head(hidden).flatten(0, 1), sequences[:, 1:].flatten())

    def optimizer(self, lr):
        return torch.optim.RMSprop(self.parameters(), lr)


class Mlp(Task):
    """Predicts a character from the preceding ones."""

    def __init__(self, context=8, width=320):
        super().__init__()
        alphabet, tokens = characters("warandpeace/input.txt")
        self.samples, self.held_out = windows(tokens, context + 1)
        self.layers = nn.Sequential(
            nn.Embedding(alphabet, 16),
            nn.Flatten(),
            nn.Linear(16 * context, width),
            nn.ReLU(),
            nn.Linear(width, alphabet),
        )

    def forward(self, sequences):
        return functional.cross_entropy(self.layers(sequences[:, :-1]), sequences[:, -1])


class Transformer(Task):
    """A decoder that predicts the next character."""

    weight_decay = 0.1

    def __init__(self, context=32, width=64):
        super().__init__()
        alphabet, tokens = characters("wikitext-2/train.txt")
        self.samples, self.held_out = windows(tokens, context + 1)
        self.mask = nn.Transformer.generate_square_subsequent_mask(context)
        self.embedding = nn.Embedding(alphabet, width)
        self.position = nn.Embedding(context, width)
        for embedding in (self.embedding, self.position):
            nn.init.normal_(embedding.weight, std=0.02)
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(
                width, 2, 4 * width, 0, "gelu", batch_first=True, norm_first=True
            )
            for _ in range(2)
        )
        self.head = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, alphabet))

    def forward(self, sequences):
        hidden = self.embedding(sequences[:, :-1]) + self.position.weight
        for block in self.blocks:
            hidden = block(hidden, self.mask, is_causal=True)
        return functional.cross_entropy(self.head(hidden).flatten(0, 1), sequences[:, 1:].flatten())


TASKS = {
    "vit": Vit,
    "resnet": ResNet,
    "diffusion": Diffusion,
    "lora": Lora,
    "gru": Gru,
    "long": Mlp,
    "transformer": Transformer,
}
