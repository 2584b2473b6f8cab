"""A site with a plain training loop and FSDP2. Run it again to resume.

Usage:
    torchrun --standalone --nproc_per_node 2 with_fsdp.py --out a
    TACIT_JOIN=localhost TACIT_SITE=b torchrun --standalone --nproc_per_node 2 with_fsdp.py --out b
"""

import itertools
import os

import task
import torch
import torch.distributed as dist
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict
from torch.distributed.fsdp import fully_shard

import tacit.torch

arguments = task.parse_arguments(__doc__)
device = torch.device(f"cuda:{os.environ['LOCAL_RANK']}" if torch.cuda.is_available() else "cpu")
dist.init_process_group(
    "nccl" if device.type == "cuda" else "gloo", device_id=device if device.type == "cuda" else None
)
train, test = task.make_datasets()
loader = torch.utils.data.DataLoader(
    train, task.BATCH_SIZE, sampler=torch.utils.data.DistributedSampler(train)
)

path = arguments.out / "checkpoint.pt"
saved = torch.load(path) if path.exists() else {}
model = task.make_model()
if saved:
    model.load_state_dict(saved["model"])
fully_shard(
    model.to(device), mesh=dist.device_mesh.init_device_mesh(device.type, (dist.get_world_size(),))
)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.003)
site = tacit.torch.Site(
    model,
    optimizer,
    batch_size=task.BATCH_SIZE,
    steps=arguments.steps,
    state=saved.get("site"),
    min_sites=arguments.min_sites,
)
site.shard(loader)


def evaluate_and_save():
    with site.shared_model():
        checkpoint = {
            "model": get_model_state_dict(
                model, options=StateDictOptions(full_state_dict=True, cpu_offload=True)
            ),
            "site": site.state_dict(),
        }
        accuracy = task.accuracy(model, test)
    if dist.get_rank() == 0:
        print(
            f"step {site.step}, sites {', '.join(site.sites)}: accuracy {accuracy:.1%}", flush=True
        )
        arguments.out.mkdir(parents=True, exist_ok=True)
        torch.save(checkpoint, path.with_suffix(".tmp"))
        path.with_suffix(".tmp").replace(path)


for epoch in itertools.count(site.step // len(loader)):
    if site.finished:
        break
    loader.sampler.set_epoch(epoch)
    for inputs, labels in loader:
        optimizer.param_groups[0]["lr"] = 0.003 * (1 - site.step / arguments.steps)
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(inputs.to(device)), labels.to(device)).backward()
        optimizer.step()
        if site.finished:
            break
    evaluate_and_save()
site.end()  # all sites now hold the same model
evaluate_and_save()
dist.destroy_process_group()
