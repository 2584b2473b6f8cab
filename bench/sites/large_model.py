"""The parameters of GPT-2, for benchmarks in which a sleep stands for the computation."""

import os

import torch

SHAPES = [(50257, 768)] + 12 * [(768, 2304), (768, 768), (768, 3072), (3072, 768)]


class LargeModel(torch.nn.ParameterList):
    def __init__(self):
        super().__init__(torch.empty(shape).normal_(std=0.02) for shape in SHAPES)
        self._noise, self._steps = torch.randn(self[0].numel() + 4096), 0

    def set_gradients(self):
        """Gives a sixteenth of the tensors a random gradient, so that the optimizer takes little
        CPU time.
        """
        noise = self._noise[(1000 * os.getpid() + self._steps) % 4096 :]
        for k, p in enumerate(self):
            p.grad = noise[: p.numel()].view_as(p) if (k + self._steps) % 16 == 0 else None
        self._steps += 1
