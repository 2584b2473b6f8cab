"""Tests optimizers that communicate by themselves within a site.

The sites fit different targets, 1 and 3. An optimizer that overwrote the other site's updates would
reach its own instead of 2.
"""

import os
import sys
import time

import pytest
import torch
import torch.distributed as dist

import tacit.torch

pytestmark = pytest.mark.full
STEPS = 200


class Regression(torch.nn.Module):
    def __init__(self, directory):
        super().__init__()
        self.first, self.second = (
            torch.nn.Parameter(torch.zeros(8, 8)),
            torch.nn.Parameter(torch.zeros(8, 8)),
        )
        self.target, self.history = 1 if directory.endswith("a") else 3, []

    def forward(self, x):
        time.sleep(0.02)
        self.history.append(self.second.diag().mean().item())
        return {
            "loss": sum(
                (x.float() @ (p.float() - self.target * torch.eye(8))).square().mean()
                for p in self.parameters()
            )
        }

    def result(self):
        return {
            "weights": [p.tolist() for p in self.parameters()],
            "own": self.history[-10],
            "passes": len(self.history),
        }


def train(cluster, function, part_multiple=8, **options):
    # The multiple leaves two parts, one for each site. The targets differ, so the result would
    # otherwise depend on the sites' speeds.
    options |= {"min_sites": 2, "part_multiple": part_multiple}
    sites = [
        cluster.add(name, 2, program=f"site_optimizers_test.{function}", **options) for name in "ab"
    ]
    check_results(cluster, sites)
    return sites


def check_results(cluster, sites):
    first, _ = cluster.results(sites)
    for result in (result for site in sites for result in site.result()):
        assert result["weights"] == first["weights"] and result["own"] == pytest.approx(2, abs=0.5)
        assert result["own"] == pytest.approx(
            torch.tensor(first["weights"][1]).diag().mean().item(), abs=0.2
        )


class ShardedMuon(torch.optim.Optimizer):
    """Averages each gradient on one rank, which updates the parameter and broadcasts it."""

    @torch.no_grad()
    def step(self):
        for owner, p in enumerate(self.param_groups[0]["params"]):
            dist.reduce(p.grad, owner)
            if owner == dist.get_rank():
                left, _, right = torch.linalg.svd(
                    self.state[p].setdefault("momentum", torch.zeros_like(p)).lerp_(p.grad, 0.5)
                )
                p.sub_(left @ right, alpha=self.param_groups[0]["lr"])
            dist.broadcast(p.data, owner)


def train_with_muon(directory, **options):
    dist.init_process_group("gloo")
    model = Regression(directory)
    optimizer = ShardedMuon(model.parameters(), {"lr": 0.0})
    torch.manual_seed(os.getpid())
    with tacit.torch.Site(model, optimizer, batch_size=16, steps=STEPS, **options) as site:
        get_batch = site.shard(lambda: torch.randn(16, 8))
        while not site.finished:
            optimizer.param_groups[0]["lr"] = 0.2 * (1 - site.step / STEPS)
            model(get_batch())["loss"].backward()
            # Without noise, the normalized updates would cancel anywhere between the targets.
            for p in model.parameters():
                p.grad += torch.randn(8, 8) / 2
            optimizer.step()
            optimizer.zero_grad()
    return model.result()


def test_a_sharded_muon_needs_no_ddp(cluster):
    train(cluster, "train_with_muon")


def deepspeed_config(stage):
    os.environ["DS_ACCELERATOR"] = "cpu"
    import deepspeed.comm.torch

    # An optional extension, which takes long to compile.
    sys.modules["deepspeed.comm.torch"].build_shm_op = lambda: None
    deepspeed.init_distributed("gloo")
    return {
        "train_micro_batch_size_per_gpu": 8,
        "gradient_accumulation_steps": 2,
        "gradient_clipping": 0,  # clipped gradients would cancel long before the mean target
        "zero_optimization": {"stage": stage},
        "optimizer": {
            "type": "Adam",
            "params": {"lr": 0.3, "eps": 1, "betas": [0.5, 0.9], "torch_adam": True},
        },
        "scheduler": {
            "type": "WarmupDecayLR",
            "params": {"warmup_num_steps": 5, "warmup_max_lr": 0.3, "total_num_steps": STEPS},
        },
    }


def train_with_deepspeed(directory, stage, **options):
    config, model = (
        deepspeed_config(stage) | {"bf16": {"enabled": stage == 2}},
        Regression(directory),
    )
    import deepspeed
    from deepspeed.utils.zero_to_fp32 import get_fp32_state_dict_from_zero_checkpoint

    groups = [{"params": [p]} for p in model.parameters()]
    engine, optimizer, _, scheduler = deepspeed.initialize(
        model=model, model_parameters=groups, config=config
    )
    with pytest.raises(tacit.ConfigError):
        tacit.torch.Site(engine, optimizer.optimizer, batch_size=16)
    with pytest.raises(tacit.ConfigError, match="only averages models"):
        tacit.torch.Site(engine, optimizer, "parallel", batch_size=16)
    state = (engine.load_checkpoint(directory)[1] or {}).get("site")
    with tacit.torch.Site(
        engine, optimizer, batch_size=16, steps=STEPS, scheduler=scheduler, state=state, **options
    ) as site:
        get_batch = site.shard(lambda: torch.randn(8, 8))
        while not site.finished:
            batch = get_batch()
            assert len(batch) == 4 or site.step > STEPS // 2  # the other site may have left
            time.sleep(0.05 if directory.endswith("b") else 0)  # must not change the weights
            engine.backward(engine(batch)["loss"])
            engine.step()
            assert scheduler.last_batch_iteration + 1 == engine.global_steps == site.step
            if engine.micro_steps == 20:
                with site.shared_model():
                    engine.save_checkpoint(directory, client_state={"site": site.state_dict()})
                    saved = get_fp32_state_dict_from_zero_checkpoint(directory)["second"]
                    torch.testing.assert_close(saved.to(model.second), model.second)
    return model.result()


@pytest.mark.parametrize("stage", [1, 2])
def test_deepspeed_trains_and_resumes_from_the_shared_model(cluster, stage):
    sites = train(cluster, "train_with_deepspeed", part_multiple=4, stage=stage)
    check_results(cluster, [site.start() for site in sites])
    assert (
        sites[0].result()[0]["passes"] == 2 * (STEPS - 10)
        and "not those that were saved" not in sites[0].output
    )


def train_with_trainer(directory, **options):
    config, model = deepspeed_config(2), Regression(directory)
    from transformers import Trainer, TrainingArguments

    from tacit.integrations.transformers import SiteCallback

    arguments = TrainingArguments(
        directory,
        max_steps=STEPS,
        gradient_accumulation_steps=2,
        learning_rate=0.3,
        adam_epsilon=1,
        adam_beta1=0.5,
        adam_beta2=0.9,
        max_grad_norm=0,  # must match the configuration
        warmup_steps=5,
        deepspeed=config,
        disable_tqdm=True,
    )
    trainer = Trainer(
        model,
        arguments,
        train_dataset=[{"x": x} for x in torch.randn(640, 8)],
        callbacks=[SiteCallback(**options)],
    )
    trainer.train()
    assert trainer.model_wrapped.global_steps == STEPS
    return model.result()


def test_deepspeed_in_a_trainer(cluster):
    train(cluster, "train_with_trainer")


def load_state_before_the_site(directory, **options):
    config, model = deepspeed_config(2), Regression(directory)
    from accelerate import Accelerator, DeepSpeedPlugin

    from tacit.integrations.accelerate import prepare_site

    del config["optimizer"], config["scheduler"]
    accelerator = Accelerator(deepspeed_plugin=DeepSpeedPlugin(config))
    prepared = accelerator.prepare(
        model,
        torch.optim.Adam(model.parameters()),
        torch.utils.data.DataLoader(torch.randn(32, 8), 8),
    )
    with prepare_site(accelerator, *prepared, **options):
        for batch in prepared[2]:
            accelerator.backward(prepared[0](batch)["loss"])
        accelerator.save_state("saved")
    accelerator.load_state("saved")
    with pytest.raises(tacit.ConfigError, match="resume_from"):
        prepare_site(accelerator, *prepared, **options)


def test_accelerate_refuses_a_deepspeed_checkpoint_without_its_progress(cluster):
    site = cluster.add("a", program="site_optimizers_test.load_state_before_the_site", ranks=2)
    cluster.results([site])
