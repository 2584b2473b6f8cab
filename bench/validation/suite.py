"""The settings of the validation suite.

They are chosen from synchronous runs alone. Do not tune `auto` on these workloads. `long` is the
exception: the handling of weight decay was developed on it.
"""

from typing import NamedTuple

RATIO = 30
SITES = (2, 4, 8)
SEEDS = (0, 1, 2)
PRETRAINED = "google/bert_uncased_L-2_H-128_A-2"


class Workload(NamedTuple):
    description: str
    batch: int
    steps: int
    lrs: tuple[float, ...]  # the best one for synchronous training is used
    step_s: float = 0.1  # of a site, padded so that eight sites can share two cores
    has_batch_norm: bool = False  # DDP's result then depends on the number of ranks


WORKLOADS = {
    "vit": Workload("ViT, AdamW", 64, 600, (0.001, 0.002, 0.004)),
    "resnet": Workload(
        "ResNet with batch norm, SGD", 64, 600, (0.1, 0.2, 0.4), has_batch_norm=True
    ),
    "diffusion": Workload("Diffusion U-Net, Adam", 32, 600, (0.006, 0.012, 0.024)),
    "lora": Workload("BERT-Tiny with LoRA, AdamW", 16, 400, (0.003, 0.006, 0.012), step_s=0.12),
    "gru": Workload("GRU, RMSprop without momentum", 32, 600, (0.006, 0.012, 0.024)),
    "long": Workload("MLP language model, AdamW", 64, 10_000, (0.004, 0.008, 0.016), step_s=0.04),
    "transformer": Workload(
        "Transformer language model, AdamW", 16, 10_000, (0.002, 0.004, 0.008), step_s=0.06
    ),
}
