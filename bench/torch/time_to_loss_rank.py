"""One rank of the time-to-loss benchmark. Trains a model with one method and prints the losses and step end times."""

import json
import os
import pathlib
import sys
import time
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, post_localSGD_hook, powerSGD_hook
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.distributed.optim import PostLocalSGDOptimizer
from torch.nn import functional
from torch.nn.parallel import DistributedDataParallel

DATA = pathlib.Path(os.environ.get("TACIT_DATA") or ".")
WARMUP, HELD_OUT = 100, 512


class Block(nn.Module):
    def __init__(self, width, heads):
        super().__init__()
        self.heads = heads
        self.attention_norm, self.mlp_norm = nn.LayerNorm(width), nn.LayerNorm(width)
        self.attention, self.projection = nn.Linear(width, 3 * width), nn.Linear(width, width)
        self.layers = nn.Sequential(nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width))

    def forward(self, x):
        parts = self.attention(self.attention_norm(x)).unflatten(-1, (3, self.heads, -1)).permute(2, 0, 3, 1, 4)
        attended = functional.scaled_dot_product_attention(*parts, is_causal=True)
        x = x + self.projection(attended.transpose(1, 2).flatten(2))
        return x + self.layers(self.mlp_norm(x))


class CharTransformer(nn.Module):
    """A character-level transformer with 112,000 parameters, trained on Tiny Shakespeare."""

    BATCH, LENGTH, WIDTH = 8, 48, 64

    def __init__(self):
        super().__init__()
        text = (DATA / "tinyshakespeare/input.txt").read_text()
        tokens = {token: k for k, token in enumerate(sorted(set(text)))}
        self.text = torch.tensor([tokens[token] for token in text])
        self.token, self.position = nn.Embedding(len(tokens), self.WIDTH), nn.Embedding(self.LENGTH, self.WIDTH)
        self.blocks = nn.Sequential(Block(self.WIDTH, 4), Block(self.WIDTH, 4))
        self.output = nn.Sequential(nn.LayerNorm(self.WIDTH), nn.Linear(self.WIDTH, len(tokens)))
        for part in self.modules():
            if isinstance(part, (nn.Linear, nn.Embedding)):
                nn.init.normal_(part.weight, std=0.02)

    def forward(self, tokens):
        return self.output(self.blocks(self.token(tokens) + self.position.weight)).flatten(0, 1)

    def batch(self, generator, size=BATCH, held_out=False):
        """Samples from the last tenth of the text if `held_out`, and from the rest otherwise."""
        split = len(self.text) * 9 // 10
        first, last = (split, len(self.text)) if held_out else (0, split)
        starts = torch.randint(first, last - self.LENGTH, (size, 1), generator=generator)
        text = self.text[starts + torch.arange(self.LENGTH + 1)]
        return text[:, :-1], text[:, 1:].flatten()

    def adamw(self, lr):
        return torch.optim.AdamW(self.parameters(), lr=lr, betas=(0.9, 0.99))

    def muon(self, lr):
        return MuonWithAdamW(self, lr)


class Images(nn.Module):
    """Two convolutional and two linear layers with 276,000 parameters, trained on CIFAR-10."""

    BATCH = 16

    def __init__(self):
        super().__init__()
        self.train_data = self.read("data_batch_1.bin", "data_batch_2.bin")
        self.test_data = self.read("test_batch.bin")
        self.blocks = nn.Sequential(
            nn.Conv2d(3, 16, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2), nn.Conv2d(16, 32, 3, padding=1), nn.ReLU(),
            nn.MaxPool2d(2), nn.Flatten(), nn.Linear(2048, 128), nn.ReLU(), nn.Linear(128, 10))

    @staticmethod
    def read(*files):
        data = torch.frombuffer(bytearray(b"".join((DATA / "cifar10" / file).read_bytes() for file in files)), dtype=torch.uint8)
        return data.view(-1, 3073)

    def forward(self, images):
        return self.blocks(images)

    def batch(self, generator, size=BATCH, held_out=False):
        images = self.test_data if held_out else self.train_data
        sampled = images[torch.randint(len(images), (size,), generator=generator)]
        return (sampled[:, 1:].view(-1, 3, 32, 32) / 255 - 0.47) / 0.25, sampled[:, 0].long()

    def sgd(self, lr):
        return torch.optim.SGD(self.parameters(), lr=lr, momentum=0.9, nesterov=True, weight_decay=5e-4)


class Adapters(nn.Module):
    """LoRA adapters (262,000 parameters; see examples/lora.py) that fine-tune a model of source code on the Python manual."""

    BATCH = 8

    def __init__(self):
        super().__init__()
        sys.path.append(str(pathlib.Path(__file__).parents[2] / "examples"))
        import lora
        base, base_file = lora.small_model(), pathlib.Path(__file__).parents[2] / "build/time-to-loss/base.pt"
        if dist.get_rank() == 0 and not base_file.exists():
            optimizer, (train_data, _) = torch.optim.AdamW(base.parameters(), lr=0.002), lora.split(lora.tokenize(lora.SOURCE_CODE))
            for step in range(400):
                optimizer.zero_grad()
                sequences = train_data[torch.randint(len(train_data), (16,), generator=torch.Generator().manual_seed(step))]
                base(input_ids=sequences, labels=sequences).loss.backward()
                optimizer.step()
            torch.save(base.state_dict(), base_file)
        dist.barrier()
        base.load_state_dict(torch.load(base_file))
        self.blocks = lora.add_adapters(base, 32, ("c_attn", "c_proj", "c_fc"))
        self.sequences = lora.split(lora.tokenize(lora.MANUAL))

    def forward(self, tokens):
        return self.blocks(input_ids=tokens).logits.flatten(0, 1)

    def batch(self, generator, size=BATCH, held_out=False):
        sequences = self.sequences[held_out]
        sampled = sequences[torch.randint(len(sequences), (size,), generator=generator)]
        return sampled[:, :-1], sampled[:, 1:].flatten()

    def adamw(self, lr):
        return torch.optim.AdamW([p for p in self.parameters() if p.requires_grad], lr=lr)


class MuonWithAdamW(torch.optim.Optimizer):
    """Muon for the blocks' matrices and AdamW for all other parameters, with one learning rate."""

    def __init__(self, model, lr):
        matrices = [value for value in model.blocks.parameters() if value.ndim == 2]
        others = [value for value in model.parameters() if all(value is not matrix for matrix in matrices)]
        self.parts = (torch.optim.Muon(matrices, lr=lr, adjust_lr_fn="match_rms_adamw"),
                      torch.optim.AdamW(others, lr=lr, betas=(0.9, 0.99)))
        super().__init__([*matrices, *others], {})
        self.param_groups = [group for part in self.parts for group in part.param_groups]

    def step(self, closure=None):
        # PyTorch's Muon multiplies in bf16, which is 14 times slower on CPUs without bf16 instructions.
        with mock.patch.object(torch.Tensor, "bfloat16", torch.Tensor.clone):
            for part in self.parts:
                part.step()


def setup_pytorch(variant, model, optimizer, bucket):
    """Sets up DDP, optionally with a communication hook or PostLocalSGDOptimizer. `variant` is "NAME [RANK or PERIOD]"."""
    name, _, number = variant.partition(" ")
    if name == "powersgd":  # collectives of several buckets would interleave over Gloo
        bucket = 1000
        dist._DEFAULT_FIRST_BUCKET_BYTES = bucket << 20
    parallel = DistributedDataParallel(model, bucket_cap_mb=bucket, gradient_as_bucket_view=True)
    if name == "fp16":  # the bf16 hook does not support Gloo
        parallel.register_comm_hook(None, default_hooks.fp16_compress_hook)
    elif name == "powersgd":
        state = powerSGD_hook.PowerSGDState(None, matrix_approximation_rank=int(number), start_powerSGD_iter=2)
        parallel.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    elif name == "post-local":
        state = post_localSGD_hook.PostLocalSGDState(None, None, start_localSGD_iter=0, post_local_gradient_allreduce=False)
        parallel.register_comm_hook(state, post_localSGD_hook.post_localSGD_hook)
        optimizer = PostLocalSGDOptimizer(optimizer, PeriodicModelAverager(int(number), warmup_steps=0))
    return parallel, optimizer


def setup_torchft(variant, model, optimizer):
    """Sets up torchft's DiLoCo with the paper's settings and one replica group per rank. `variant` is "PERIOD DELAY"."""
    from torchft import Manager, ProcessGroupGloo
    from torchft.coordination import LighthouseServer
    from torchft.local_sgd import DiLoCo
    rank, port, host = dist.get_rank(), int(os.environ["MASTER_PORT"]), os.environ["HOST"]
    lighthouse = LighthouseServer(bind=f"0.0.0.0:{port + 1}", min_replicas=dist.get_world_size()) if rank == 0 else None
    dist.barrier()
    store = dist.TCPStore(host, port + 2 + rank, is_master=True, wait_for_workers=False)
    manager = Manager(ProcessGroupGloo(), None, None, dist.get_world_size(), use_async_quorum=False, rank=0, world_size=1,
                      store_addr=host, store_port=port + 2 + rank, hostname=host, replica_id=str(rank), init_sync=False,
                      lighthouse_addr=f"http://{os.environ['MASTER_ADDR']}:{port + 1}")
    outer = torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.9, nesterov=True)
    period, _, delay = variant.partition(" ")
    rounds = DiLoCo(manager, [model], optimizer, outer, int(period), use_bucketization=True, fragment_sync_delay=int(delay or 0))
    rounds.__enter__()
    optimizer.keep_alive = lighthouse, store, manager, rounds
    return model, optimizer


def setup_tacit(recipe, model, optimizer):
    import tacit.torch
    return model, tacit.torch.Optimizer(optimizer, model, recipe, overlap_backward=recipe.startswith("gradients"))


def average(value):
    dist.all_reduce(value)
    value /= dist.get_world_size()


@torch.no_grad()
def validation_loss(model):
    """Returns the validation loss of the averaged model. Each rank evaluates one shard."""
    trained = [value for value in model.parameters() if value.requires_grad]
    own = [value.clone() for value in trained]
    for value in trained:
        average(value)
    size = HELD_OUT // dist.get_world_size()
    data, labels = model.batch(torch.Generator().manual_seed(7 + dist.get_rank()), size, held_out=True)
    loss = functional.cross_entropy(model(data), labels)
    average(loss)
    for value, before in zip(trained, own):
        value.copy_(before)
    return float(loss)


def train(config, model, forward, optimizer):
    """Returns the validation losses and each step's end time, excluding evaluation.

    Stops when the mean of the last three losses reaches `until`.
    """
    ours, eval_every, losses, ends, eval_s = config["library"] == "tacit", config["eval_every"], [], [], 0.0
    for k in range(config["steps"]):
        for group in optimizer.param_groups:
            group["lr"] = config["lr"] * min(1, (k + 1) / WARMUP)
        data, labels = model.batch(torch.Generator().manual_seed(1000 * k + dist.get_rank()))
        loss = functional.cross_entropy(forward(data), labels)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step(**{"loss": loss.item()} if ours else {})
        ends.append(time.perf_counter() - eval_s)
        if eval_every and (k + 1) % eval_every == 0:
            losses.append(validation_loss(model))
            eval_s += time.perf_counter() - eval_s - ends[-1]
            if len(losses) > 2 and sum(losses[-3:]) / 3 <= config["until"]:
                break
    return losses, ends


def main():
    config = json.loads(sys.argv[1])
    torch.set_num_threads(1)
    torch.manual_seed(0)
    dist.init_process_group("gloo")
    model = {"text": CharTransformer, "images": Images, "adapters": Adapters}[config["model"]]()
    optimizer = getattr(model, config["inner"])(config["lr"])
    forward = model
    if config["library"] == "PyTorch":
        forward, optimizer = setup_pytorch(config["variant"], model, optimizer, config["bucket"])
    elif config["library"] == "torchft":
        forward, optimizer = setup_torchft(config["variant"], model, optimizer)
    elif config["library"] == "tacit":
        forward, optimizer = setup_tacit(config["variant"], model, optimizer)
    losses, ends = train(config, model, forward, optimizer)
    if dist.get_rank() == 0:
        size = sum(value.numel() for value in model.parameters() if value.requires_grad)
        print(json.dumps({"losses": losses, "ends": [round(end - ends[0], 5) for end in ends], "parameters": size}), flush=True)
    if config["library"] == "tacit":
        optimizer.end()
    dist.barrier()
    os._exit(0)  # some hooks' threads would abort during a normal exit


if __name__ == "__main__":
    main()
