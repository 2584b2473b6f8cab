"""A site with Accelerate. Run it again to resume.

Usage:
    tacit launch --sites 2 -- python3 with_accelerate.py --out run-{site}
"""

import os

import task
import torch
from accelerate import Accelerator, InitProcessGroupKwargs

from tacit.integrations.accelerate import prepare_site

arguments, on_cpu = task.parse_arguments(__doc__), not torch.cuda.is_available()
uses_gloo = on_cpu and "WORLD_SIZE" in os.environ  # not MPI, which needs mpirun
accelerator = Accelerator(
    cpu=on_cpu, kwargs_handlers=[InitProcessGroupKwargs("gloo")] if uses_gloo else None
)
torch.manual_seed(0)
train, test = task.make_datasets()
model = task.make_model()
optimizer = torch.optim.AdamW(model.parameters(), lr=0.003)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(
    optimizer, arguments.steps * accelerator.num_processes
)
loader = torch.utils.data.DataLoader(train, task.BATCH_SIZE, shuffle=True)
model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
site = prepare_site(
    accelerator,
    model,
    optimizer,
    loader,
    scheduler,
    steps=arguments.steps,
    min_sites=arguments.min_sites,
    resume_from=arguments.out if arguments.out.exists() else None,
)

while not site.finished:
    for inputs, labels in loader:
        accelerator.backward(torch.nn.functional.cross_entropy(model(inputs), labels))
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
        if site.finished:
            break
    with site.shared_model():
        accelerator.save_state(arguments.out)
site.end()  # all sites now hold the same model
accelerator.save_state(arguments.out)
accelerator.print(f"step {site.step}: accuracy {task.accuracy(model, test):.1%}")
accelerator.end_training()
