"""Trains ResNet-50 on ImageNet with the settings of the Gossip-PGA paper (Chen et al. 2021).

The paper used 32 machines of 8 GPUs, with each machine as one node of the method. Set the same
TACIT_SECRET on each machine, and run:

    tacit launch --nnodes 32 --nproc-per-node 8 --rdzv-endpoint host1 --method gossip-pga \\
        --share resnet50/checkpoint.pt imagenet.py /data/imagenet

With `--ranks-per-site 1`, each GPU is a node instead. After each epoch, the script evaluates and
saves the averaged model. Repeat the command to resume from that; the method's schedule then starts
again. This script has been tested only for a few steps on small data. Requires transformers and
Pillow.
"""

import argparse
import math
import os
import pathlib
import random

import numpy as np
import torch
import torch.distributed as dist
from PIL import Image, ImageOps
from torch.utils.data import DataLoader, DistributedSampler, Subset
from transformers import ResNetConfig, ResNetForImageClassification, set_seed

import tacit.torch


def parse_arguments():
    parser = argparse.ArgumentParser(
        description=__doc__.splitlines()[0], formatter_class=argparse.ArgumentDefaultsHelpFormatter
    )
    parser.add_argument(
        "data",
        type=pathlib.Path,
        help="directory with train/ and val/, each with one directory per class",
    )
    parser.add_argument(
        "--epochs", type=int, default=120, help="the learning rate drops after each quarter of them"
    )
    parser.add_argument("--batch-size", type=int, default=32, help="images per rank")
    parser.add_argument("--image-size", type=int, default=224, help="height and width of a crop")
    parser.add_argument(
        "--loader-workers", type=int, default=8, help="data loading processes per rank"
    )
    parser.add_argument(
        "--out",
        type=pathlib.Path,
        default="resnet50",
        help="directory for checkpoints and the model",
    )
    return parser.parse_args()


def random_crop(image, size):
    """Crops 8 % to 100 % of the area with an aspect ratio of 3/4 to 4/3, and flips half of the
    images.
    """
    for _ in range(10):
        area = random.uniform(0.08, 1) * image.width * image.height
        ratio = (4 / 3) ** random.uniform(-1, 1)
        width, height = math.sqrt(area * ratio), math.sqrt(area / ratio)
        if width <= image.width and height <= image.height:
            left = random.uniform(0, image.width - width)
            top = random.uniform(0, image.height - height)
            image = image.crop((left, top, left + width, top + height)).resize(
                (size, size), Image.BILINEAR
            )
            return ImageOps.mirror(image) if random.random() < 0.5 else image
    return center_crop(image, size)


def center_crop(image, size):
    return ImageOps.fit(image, (size, size), Image.BILINEAR, bleed=(1 - 224 / 256) / 2)


class ImageFolder(torch.utils.data.Dataset):
    def __init__(self, directory, crop, size):
        self.classes = sorted(path for path in directory.iterdir() if path.is_dir())
        self.crop = crop
        self.size = size
        self.files = [
            (str(file), label)
            for label, path in enumerate(self.classes)
            for file in sorted(path.iterdir())
        ]

    def __len__(self):
        return len(self.files)

    def __getitem__(self, index):
        file, label = self.files[index]
        pixels = (
            torch.from_numpy(np.array(self.crop(Image.open(file).convert("RGB"), self.size))) / 255
        )
        return (
            (pixels - torch.tensor([0.485, 0.456, 0.406])) / torch.tensor([0.229, 0.224, 0.225])
        ).permute(2, 0, 1), label


def resnet50(classes):
    model = ResNetForImageClassification(ResNetConfig(num_labels=classes))
    for stage in model.resnet.encoder.stages:
        for block in stage.layers:  # each block starts as the identity (Goyal et al. 2017)
            torch.nn.init.zeros_(block.layer[-1].normalization.weight)
    return model


def learning_rate(epoch, arguments):
    """Follows Goyal et al. 2017: 0.1 per 256 images, after five epochs of warm-up from 0.1.

    `epoch` is fractional.
    """
    peak = 0.1 * arguments.batch_size * dist.get_world_size() / 256
    start = min(0.1, peak)
    return (start + (peak - start) * min(epoch / 5, 1)) * 0.1 ** (4 * epoch // arguments.epochs)


def make_optimizer(model):
    weights, others = (
        [p for p in model.parameters() if (p.dim() > 1) == is_weight] for is_weight in (True, False)
    )
    return torch.optim.SGD(
        [{"params": weights, "weight_decay": 1e-4}, {"params": others}],
        0.1,
        momentum=0.9,
        nesterov=True,
    )


@torch.no_grad()
def top1_accuracy(model, loader, device):
    model.eval()
    counts = torch.zeros(2, device=device)
    for images, labels in loader:
        counts[0] += (model(images.to(device)).logits.argmax(1) == labels.to(device)).sum()
        counts[1] += len(labels)
    dist.all_reduce(counts)
    return float(counts[0] / counts[1])


def save_checkpoint(path, model, optimizer, epoch):
    temporary = path.with_suffix(".tmp")
    saved = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "epoch": epoch}
    torch.save(saved, temporary)
    temporary.replace(path)


def load_checkpoint(path, model, optimizer):
    """Returns the number of completed epochs."""
    if not path.exists():
        return 0
    saved = torch.load(path, "cpu")
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    return saved["epoch"]


def main():
    arguments = parse_arguments()
    device = torch.device(
        f"cuda:{os.environ['LOCAL_RANK']}" if torch.cuda.is_available() else "cpu"
    )
    if device.type == "cuda":
        torch.cuda.set_device(device)
    dist.init_process_group("nccl" if device.type == "cuda" else "gloo")
    rank, size = dist.get_rank(), arguments.image_size
    arguments.out.mkdir(parents=True, exist_ok=True)

    training = ImageFolder(arguments.data / "train", random_crop, size)
    validation = ImageFolder(arguments.data / "val", center_crop, size)
    sampler = DistributedSampler(training, drop_last=True)
    options = {
        "batch_size": arguments.batch_size,
        "num_workers": arguments.loader_workers,
        "pin_memory": device.type == "cuda",
    }
    loader = DataLoader(training, sampler=sampler, drop_last=True, **options)
    validation_loader = DataLoader(
        Subset(validation, range(rank, len(validation), dist.get_world_size())), **options
    )

    set_seed(0)
    model = resnet50(len(training.classes)).to(device)
    optimizer = make_optimizer(model)
    checkpoint = arguments.out / "checkpoint.pt"
    done = load_checkpoint(checkpoint, model, optimizer)
    parallel = torch.nn.parallel.DistributedDataParallel(model)

    for epoch in range(done, arguments.epochs):
        set_seed(epoch * dist.get_world_size() + rank)
        sampler.set_epoch(epoch)
        model.train()
        for step, (images, labels) in enumerate(loader):
            for group in optimizer.param_groups:
                group["lr"] = learning_rate(epoch + step / len(loader), arguments)
            optimizer.zero_grad()
            loss = parallel(images.to(device, non_blocking=True), labels=labels.to(device)).loss
            loss.backward()
            optimizer.step()
        with tacit.torch.averaged_model():
            accuracy = top1_accuracy(model, validation_loader, device)
            if rank == 0:
                save_checkpoint(checkpoint, model, optimizer, epoch + 1)
        if rank == 0:
            print(
                f"epoch {epoch + 1}: loss {loss.item():.3f}, top-1 accuracy {accuracy:.2%}",
                flush=True,
            )

    with tacit.torch.averaged_model():
        if rank == 0:
            model.save_pretrained(arguments.out / "model")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
