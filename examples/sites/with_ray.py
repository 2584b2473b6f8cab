"""A site with Ray Train and two DDP workers, which Ray restarts if one fails.

Run it again to resume.

Usage:
    python3 with_ray.py --out a
    TACIT_JOIN=localhost TACIT_SITE=b python3 with_ray.py --out b
"""

import itertools
import os

import ray
import ray.train.torch
import task
import torch

from tacit.integrations.ray import prepare_site


def train_loop(config):
    train, test = task.make_datasets()
    loader = torch.utils.data.DataLoader(
        train, task.BATCH_SIZE, sampler=torch.utils.data.DistributedSampler(train)
    )
    model = ray.train.torch.prepare_model(task.make_model())
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.003)
    device = ray.train.torch.get_device()
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, config["steps"])
    site, report = prepare_site(
        model, optimizer, batch_size=task.BATCH_SIZE, scheduler=scheduler, **config
    )
    site.shard(loader)
    for epoch in itertools.count(site.step // len(loader)):
        if site.finished:
            break
        loader.sampler.set_epoch(epoch)
        for inputs, labels in loader:
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(
                model(inputs.to(device)), labels.to(device)
            ).backward()
            optimizer.step()
            scheduler.step()
            if site.finished:
                break
        report({"step": site.step})
    site.end()  # all sites now hold the same model
    report({"step": site.step, "accuracy": task.accuracy(model, test)})


arguments = task.parse_arguments(__doc__)
# Workers on other nodes do not inherit this process's environment, which has the address and the
# secret.
variables = {name: value for name, value in os.environ.items() if name.startswith("TACIT_")}
ray.init(runtime_env={"env_vars": variables}, include_dashboard=False)
run_config = ray.train.RunConfig(
    arguments.out.name,
    str(arguments.out.resolve().parent),
    failure_config=ray.train.FailureConfig(3),
    checkpoint_config=ray.train.CheckpointConfig(num_to_keep=2),
)
result = ray.train.torch.TorchTrainer(
    train_loop,
    train_loop_config={"steps": arguments.steps, "min_sites": arguments.min_sites},
    scaling_config=ray.train.ScalingConfig(num_workers=2, use_gpu=torch.cuda.is_available()),
    run_config=run_config,
).fit()
print(
    f"step {result.metrics['step']}: accuracy {result.metrics['accuracy']:.1%}, checkpoint "
    f"{result.checkpoint.path}"
)
