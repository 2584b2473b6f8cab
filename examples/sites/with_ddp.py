"""A plain training loop that runs alone or as independent sites.

Run it again to resume.

Usage:
    python with_ddp.py

    torchrun --standalone --nproc_per_node 2 with_ddp.py
    TACIT_JOIN=first torchrun --standalone --nproc_per_node 2 with_ddp.py

    tacit launch --sites 2 -- python with_ddp.py --out run-{site}
"""

import itertools
import os

import task
import torch
import torch.distributed as dist

import tacit.torch

arguments = task.parse_arguments(__doc__)
local_rank = int(os.environ.get("LOCAL_RANK", 0))
device = torch.device(f"cuda:{local_rank}" if torch.cuda.is_available() else "cpu")
train, test = task.make_datasets()
rank = int(os.environ.get("RANK", 0))
sampler = torch.utils.data.DistributedSampler(train, int(os.environ.get("WORLD_SIZE", 1)), rank)
loader = torch.utils.data.DataLoader(train, task.BATCH_SIZE, sampler=sampler)

path = arguments.out / "checkpoint.pt"
saved = torch.load(path, device) if path.exists() else {}
model = module = task.make_model().to(device)
if "RANK" in os.environ:
    dist.init_process_group(
        "nccl" if device.type == "cuda" else "gloo",
        device_id=device if device.type == "cuda" else None,
    )
    model = torch.nn.parallel.DistributedDataParallel(module)
# Load after DDP has broadcast rank 0's weights, because another host may have a later checkpoint.
if saved:
    module.load_state_dict(saved["model"])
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
    with site.shared_model():
        if local_rank == 0:
            print(
                f"step {site.step}, sites {', '.join(site.sites)}: accuracy "
                f"{task.accuracy(module, test):.1%}",
                flush=True,
            )
            arguments.out.mkdir(parents=True, exist_ok=True)
            # Hosts may share the directory.
            temporary = path.with_suffix(f".{rank}.tmp")
            torch.save({"model": module.state_dict(), "site": site.state_dict()}, temporary)
            temporary.replace(path)
site.end()
if dist.is_initialized():
    dist.destroy_process_group()
