"""Rank functions that use a backend with DDP, FSDP, torch.compile, checkpoints and GradScaler."""

import os
from unittest import mock

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import tacit.torch
from sites import site_options
from training import (
    STEPS,
    Run,
    default_group,
    loss_of,
    make_model,
    make_optimizer,
    rank,
    recorded_warnings,
    train_with_tacit,
    values_of,
)

torch.set_num_threads(1)  # a forked rank does not inherit its parent's thread pool


def train_inside_ddp(methods, first):
    """Return the models trained with and without DDP, which is built before the site if `first`."""
    default_group()
    results = {}
    for method in methods:
        run = Run(
            method, DistributedDataParallel(make_model()) if first else make_model(), steps=STEPS
        )
        run.train(STEPS, run.model if first else DistributedDataParallel(run.model))
        results[method] = [run.end(), train_with_tacit(method, seed=1)]
    return results


def compiled(method):
    """Return the models trained eagerly, compiled as one graph, and compiled inside DDP."""
    default_group()
    results = [train_with_tacit(method, seed=1)]
    for outer in (lambda model: model, DistributedDataParallel):
        run = Run(method, steps=STEPS)
        results.append(
            run.train(STEPS, outer(torch.compile(run.model, backend="eager", fullgraph=True))).end()
        )
    return results


def resume_from_rank_0(methods, stop=11):
    """Resume all ranks from rank 0's checkpoint.

    Return the loaded model, the final model and its loss.
    """
    results = {}
    for method in methods:
        run = Run(method, steps=STEPS).train(stop)
        dist.broadcast_object_list(saved := [run.checkpoint()], 0, default_group())
        run.end()
        run = Run(method, model := make_model(seed=7), checkpoint=saved[0], steps=STEPS)
        results[method] = [
            values_of(model),
            run.train(STEPS - stop).end(),
            loss_of(model, 10_000, rank_of_data=0, size=640).item(),
        ]
    return results


def make_sharded_model():
    model = make_model()
    mesh = dist.device_mesh.init_device_mesh("cpu", (dist.get_world_size(),))
    for part in (model[0], model):
        fully_shard(part, mesh=mesh)
    return model


def train_unsharded(method):
    return train_with_tacit(method, seed=1, **site_options())


def train_sharded(methods):
    """Return the models of two sites with two shards each."""
    results = {}
    for method in methods:
        options = site_options(ranks=2)
        model = make_sharded_model()
        with mock.patch.dict(os.environ, RANK=str(rank() // 2)):  # selects the batches
            run = Run(method, model, steps=STEPS, **options).train(11)
            with torch.no_grad():  # a forward pass leaves layers gathered
                model(torch.ones(1, 10))
                with run.site.shared_model():
                    model(torch.ones(1, 10))
            results[method] = run.train(STEPS - 11).end()
    return results


def shard_with_a_backend():
    """Return the error."""
    default_group()
    try:
        Run("local", make_sharded_model())
    except tacit.ConfigError as error:
        return str(error)


def overflow_in_one_shard(method, max_norm):
    """Evaluate first, which leaves the root's parameters gathered. Return the final model."""
    options = site_options(ranks=2)
    model = make_sharded_model()
    optimizer = make_optimizer(model)
    with torch.no_grad():
        loss_of(model, 0)
    run = Run(method, model, optimizer, max_norm=max_norm, **options).train(1)
    if rank() == 1:
        model[0].weight.grad.to_local()[0, 0] = torch.inf
    optimizer.step()
    return run.train(8).end()


def destroy_group():
    """Destroy the script's process groups before end(). Return the final model."""
    run = Run("gossip-pga", backend="torch").train(10)
    dist.barrier()
    dist.destroy_process_group()
    return run.end()


def train_two_models():
    """Return two models trained alternately, as in a GAN, and the same two trained separately."""
    runs = [Run("gossip-pga", make_model(seed), steps=STEPS) for seed in (1, 2)]
    for run in runs * STEPS:
        run.train(1)
    return [
        [run.end() for run in runs],
        [train_with_tacit("gossip-pga", seed=seed) for seed in (1, 2)],
    ]


def train_without_launcher():
    """Train with RANK and MASTER_PORT set by hand and used by the script's own process group."""
    for name in ("TACIT_LAUNCH", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "TORCHELASTIC_RUN_ID"):
        os.environ.pop(name, None)
    default_group()
    return train_with_tacit("parallel", steps=3)


def overflow(method, **settings):
    """Train with GradScaler and two overflows on rank 1. Return the model before end()."""
    scaler = torch.amp.GradScaler("cpu", init_scale=1024.0)
    run = Run(method, **settings)
    with run.site:
        for step in range(STEPS):
            run.optimizer.zero_grad()
            scaler.scale(
                loss_of(run.model, step) * (torch.inf if rank() == 1 and step in (3, 20) else 1)
            ).backward()
            scaler.step(run.optimizer)
            scaler.update()
        return values_of(run.model)


def channels_last(method):
    """Return the models trained in channels_last and in contiguous format."""

    def train(layout):
        torch.manual_seed(1)
        model = torch.nn.Sequential(
            torch.nn.Conv2d(2, 4, 3), torch.nn.Flatten(), torch.nn.Linear(16, 3)
        ).to(memory_format=layout)
        return (
            Run(method, model)
            .train(10, lambda x: model(x[:, :8].reshape(-1, 2, 2, 2).repeat(1, 1, 2, 2)))
            .end()
        )

    return train(torch.channels_last), train(torch.contiguous_format)


def data_warnings(same):
    """Return the warnings when the ranks' data is the `same`, or is not."""
    run = Run("local")
    with recorded_warnings() as messages, run.site:
        for step in range(12):
            run.optimizer.zero_grad()
            loss_of(run.model, step, rank_of_data=0 if same else None).backward()
            run.optimizer.step()
    return messages


def sharded_indices():
    """Return the samples that this rank gets in its first 25 steps."""
    with Run("local", batch_size=1).site as site:
        site.shard(loader := torch.utils.data.DataLoader(range(100), shuffle=True))
        return [int(index) for index in loader][:25]


def resume_with_accelerate():
    """Return the final models of a run with outer momentum, and of one that resumes from its
    checkpoint.
    """
    from accelerate import Accelerator

    from tacit.integrations.accelerate import prepare_site

    def train(resume_from):
        accelerator, model = Accelerator(cpu=True), make_model()
        model, optimizer, loader = accelerator.prepare(
            model, make_optimizer(model), torch.utils.data.DataLoader(range(8))
        )
        with prepare_site(
            accelerator,
            model,
            optimizer,
            loader,
            method=tacit.DiLoCo(period=2),
            backend="tcp",
            steps=10,
            resume_from=resume_from,
        ) as site:
            while not site.finished:
                optimizer.zero_grad()
                loss_of(model, site.step).backward()
                optimizer.step()
                if site.step == 5:
                    accelerator.save_state("saved")
        return values_of(model)

    return train(None), train("saved")


def train_with_lightning(optimizers):
    """Return the losses, those that reach the method, and the site's last step.

    One optimizer trains with GradScaler.
    """
    import lightning

    from tacit.integrations.lightning import SiteCallback

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layers, self.automatic_optimization = make_model(), optimizers == 1

        def training_step(self, _, step):
            losses.append((loss := loss_of(self.layers, step)).item())
            if optimizers > 1:
                self.manual_backward(loss)
                for optimizer in self.optimizers():
                    optimizer.step()
            return loss

        def configure_optimizers(self):
            return list(map(make_optimizer, self.layers[::2] if optimizers > 1 else [self]))

    losses, callback = [], SiteCallback(method="gossip-aga", backend="tcp")
    plugins = [
        lightning.pytorch.plugins.MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu", 64))
    ] * (optimizers == 1)
    trainer = lightning.Trainer(
        accelerator="cpu",
        plugins=plugins,
        callbacks=[callback],
        max_steps=6 * optimizers,
        barebones=True,
    )
    with mock.patch.object(
        tacit.Session, "begin_step", autospec=True, side_effect=tacit.Session.begin_step
    ) as begin_step:
        trainer.fit(Module(), torch.utils.data.DataLoader(range(20)))
    return losses, [call.args[2] for call in begin_step.call_args_list], callback.site.step
