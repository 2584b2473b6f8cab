"""The synthetic classification task and the command line that the small examples in this directory
share.
"""

import argparse
import pathlib

import torch
from torch.utils.data import TensorDataset

BATCH_SIZE = 32


def parse_arguments(description):
    parser = argparse.ArgumentParser(
        description=description, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--out", type=pathlib.Path, default="trained", help="directory for this site's checkpoints"
    )
    parser.add_argument(
        "--steps", type=int, default=2000, help="steps that one site would take alone"
    )
    parser.add_argument("--min-sites", type=int, help="pause while the job has fewer sites")
    return parser.parse_args()


def make_datasets():
    """Returns the training and the test set."""
    generator = torch.Generator().manual_seed(0)
    patterns = torch.randn(10, 64, generator=generator)
    labels = torch.randint(10, (6000,), generator=generator)
    inputs = patterns[labels] + 1.5 * torch.randn(6000, 64, generator=generator)
    return TensorDataset(inputs[:5000], labels[:5000]), TensorDataset(inputs[5000:], labels[5000:])


def make_model():
    return torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.ReLU(), torch.nn.Linear(64, 10))


@torch.no_grad()
def accuracy(model, dataset):
    inputs, labels = dataset.tensors
    return float(
        (model(inputs.to(next(model.parameters()).device)).argmax(1).cpu() == labels).float().mean()
    )
