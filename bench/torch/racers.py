"""A rank of the race: trains a model in one of several ways, and prints how its loss fell and when its steps ended."""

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
        self.before_attention, self.before_layers = nn.LayerNorm(width), nn.LayerNorm(width)
        self.attention, self.heard = nn.Linear(width, 3 * width), nn.Linear(width, width)
        self.layers = nn.Sequential(nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width))

    def forward(self, x):
        parts = self.attention(self.before_attention(x)).unflatten(-1, (3, self.heads, -1)).permute(2, 0, 3, 1, 4)
        heard = functional.scaled_dot_product_attention(*parts, is_causal=True)
        x = x + self.heard(heard.transpose(1, 2).flatten(2))
        return x + self.layers(self.before_layers(x))


class Letters(nn.Module):
    """A transformer of 112,000 parameters that foretells the next letter of Shakespeare's."""

    BATCH, LENGTH, WIDTH = 8, 48, 64

    def __init__(self):
        super().__init__()
        text = (DATA / "tinyshakespeare/input.txt").read_text()
        letters = {letter: k for k, letter in enumerate(sorted(set(text)))}
        self.text = torch.tensor([letters[letter] for letter in text])
        self.letter, self.place = nn.Embedding(len(letters), self.WIDTH), nn.Embedding(self.LENGTH, self.WIDTH)
        self.blocks = nn.Sequential(Block(self.WIDTH, 4), Block(self.WIDTH, 4))
        self.output = nn.Sequential(nn.LayerNorm(self.WIDTH), nn.Linear(self.WIDTH, len(letters)))
        for part in self.modules():
            if isinstance(part, (nn.Linear, nn.Embedding)):
                nn.init.normal_(part.weight, std=0.02)

    def forward(self, letters):
        return self.output(self.blocks(self.letter(letters) + self.place.weight)).flatten(0, 1)

    def batch(self, draw, size=BATCH, held_out=False):
        """From the last tenth of the text, or from what comes before."""
        border = len(self.text) * 9 // 10
        first, last = (border, len(self.text)) if held_out else (0, border)
        begins = torch.randint(first, last - self.LENGTH, (size, 1), generator=draw)
        text = self.text[begins + torch.arange(self.LENGTH + 1)]
        return text[:, :-1], text[:, 1:].flatten()

    def adamw(self, rate):
        return torch.optim.AdamW(self.parameters(), lr=rate, betas=(0.9, 0.99))

    def muon(self, rate):
        return MuonWithAdamW(self, rate)


class Images(nn.Module):
    """Two convolutions and two layers of 276,000 parameters on the photographs of CIFAR-10."""

    BATCH = 16

    def __init__(self):
        super().__init__()
        self.shown = self.read("data_batch_1.bin", "data_batch_2.bin")
        self.unseen = self.read("test_batch.bin")
        self.blocks = nn.Sequential(
            nn.Conv2d(3, 16, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2), nn.Conv2d(16, 32, 3, padding=1), nn.ReLU(),
            nn.MaxPool2d(2), nn.Flatten(), nn.Linear(2048, 128), nn.ReLU(), nn.Linear(128, 10))

    @staticmethod
    def read(*files):
        data = torch.frombuffer(bytearray(b"".join((DATA / "cifar10" / file).read_bytes() for file in files)), dtype=torch.uint8)
        return data.view(-1, 3073)

    def forward(self, images):
        return self.blocks(images)

    def batch(self, draw, size=BATCH, held_out=False):
        images = self.unseen if held_out else self.shown
        drawn = images[torch.randint(len(images), (size,), generator=draw)]
        return (drawn[:, 1:].view(-1, 3, 32, 32) / 255 - 0.47) / 0.25, drawn[:, 0].long()

    def sgd(self, rate):
        return torch.optim.SGD(self.parameters(), lr=rate, momentum=0.9, nesterov=True, weight_decay=5e-4)


class Adapters(nn.Module):
    """Of examples/lora.py, for all matrices of a model that knows programs, which is trained once: 262,000 parameters. They learn to
    write as the manual of Python's language."""

    BATCH = 8

    def __init__(self):
        super().__init__()
        sys.path.append(str(pathlib.Path(__file__).parents[2] / "examples"))
        import lora
        base, kept = lora.small_model(), pathlib.Path(__file__).parents[2] / "build/race/base.pt"
        if dist.get_rank() == 0 and not kept.exists():
            optimizer, (learnt, _) = torch.optim.AdamW(base.parameters(), lr=0.002), lora.split(lora.tokenize(lora.SOURCE_CODE))
            for step in range(400):
                optimizer.zero_grad()
                pieces = learnt[torch.randint(len(learnt), (16,), generator=torch.Generator().manual_seed(step))]
                base(input_ids=pieces, labels=pieces).loss.backward()
                optimizer.step()
            torch.save(base.state_dict(), kept)
        dist.barrier()
        base.load_state_dict(torch.load(kept))
        self.blocks = lora.add_adapters(base, 32, ("c_attn", "c_proj", "c_fc"))
        self.pieces = lora.split(lora.tokenize(lora.MANUAL))

    def forward(self, letters):
        return self.blocks(input_ids=letters).logits.flatten(0, 1)

    def batch(self, draw, size=BATCH, held_out=False):
        pieces = self.pieces[held_out]
        drawn = pieces[torch.randint(len(pieces), (size,), generator=draw)]
        return drawn[:, :-1], drawn[:, 1:].flatten()

    def adamw(self, rate):
        return torch.optim.AdamW([p for p in self.parameters() if p.requires_grad], lr=rate)


class MuonWithAdamW(torch.optim.Optimizer):
    """Muon for the matrices of the blocks, AdamW for everything else, at one rate."""

    def __init__(self, model, rate):
        matrices = [value for value in model.blocks.parameters() if value.ndim == 2]
        others = [value for value in model.parameters() if all(value is not matrix for matrix in matrices)]
        self.parts = (torch.optim.Muon(matrices, lr=rate, adjust_lr_fn="match_rms_adamw"),
                      torch.optim.AdamW(others, lr=rate, betas=(0.9, 0.99)))
        super().__init__([*matrices, *others], {})
        self.param_groups = [group for part in self.parts for group in part.param_groups]

    def step(self, closure=None):
        # PyTorch takes Muon's products in bf16, which lasts fourteen times as long where processors have no such arithmetic.
        with mock.patch.object(torch.Tensor, "bfloat16", torch.Tensor.clone):
            for part in self.parts:
                part.step()


def by_pytorch(way, model, optimizer, bucket):
    """What PyTorch has: DDP, its hooks, and PostLocalSGDOptimizer with the period after the name."""
    name, _, number = way.partition(" ")
    if name == "powersgd":  # the messages of several buckets would get into one another's way over Gloo
        bucket = 1000
        dist._DEFAULT_FIRST_BUCKET_BYTES = bucket << 20
    parallel = DistributedDataParallel(model, bucket_cap_mb=bucket, gradient_as_bucket_view=True)
    if name == "fp16":  # that for bf16 refuses to work over Gloo
        parallel.register_comm_hook(None, default_hooks.fp16_compress_hook)
    elif name == "powersgd":
        state = powerSGD_hook.PowerSGDState(None, matrix_approximation_rank=int(number), start_powerSGD_iter=2)
        parallel.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    elif name == "post-local":
        state = post_localSGD_hook.PostLocalSGDState(None, None, start_localSGD_iter=0, post_local_gradient_allreduce=False)
        parallel.register_comm_hook(state, post_localSGD_hook.post_localSGD_hook)
        optimizer = PostLocalSGDOptimizer(optimizer, PeriodicModelAverager(int(number), warmup_steps=0))
    return parallel, optimizer


def by_torchft(way, model, optimizer):
    """Its DiLoCo with the settings of the paper; period, and steps in flight. Every rank is a group of its own, as where ranks come
    and go."""
    from torchft import Manager, ProcessGroupGloo
    from torchft.coordination import LighthouseServer
    from torchft.local_sgd import DiLoCo
    rank, port, host = dist.get_rank(), int(os.environ["MASTER_PORT"]), os.environ["HOST"]
    house = LighthouseServer(bind=f"0.0.0.0:{port + 1}", min_replicas=dist.get_world_size()) if rank == 0 else None
    dist.barrier()
    store = dist.TCPStore(host, port + 2 + rank, is_master=True, wait_for_workers=False)
    manager = Manager(ProcessGroupGloo(), None, None, dist.get_world_size(), use_async_quorum=False, rank=0, world_size=1,
                      store_addr=host, store_port=port + 2 + rank, hostname=host, replica_id=str(rank), init_sync=False,
                      lighthouse_addr=f"http://{os.environ['MASTER_ADDR']}:{port + 1}")
    outer = torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.9, nesterov=True)
    period, _, delay = way.partition(" ")
    rounds = DiLoCo(manager, [model], optimizer, outer, int(period), use_bucketization=True, fragment_sync_delay=int(delay or 0))
    rounds.__enter__()
    optimizer.kept = house, store, manager, rounds
    return model, optimizer


def by_tacit(recipe, model, optimizer):
    import tacit.torch
    return model, tacit.torch.Optimizer(optimizer, model, recipe, overlap_backward=recipe.startswith("gradients"))


def average(value):
    dist.all_reduce(value)
    value /= dist.get_world_size()


@torch.no_grad()
def held_out(model):
    """The loss of the average of all ranks' models; every rank looks at a part of the data."""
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


def train(race, model, forward, optimizer):
    """The losses after every so many steps, and how long all steps took until then without what looking cost. Ends where the
    mean of the last three losses is as low as `until`."""
    ours, look, losses, ends, looked = race["side"] == "tacit", race["look"], [], [], 0.0
    for k in range(race["steps"]):
        for group in optimizer.param_groups:
            group["lr"] = race["rate"] * min(1, (k + 1) / WARMUP)
        data, labels = model.batch(torch.Generator().manual_seed(1000 * k + dist.get_rank()))
        loss = functional.cross_entropy(forward(data), labels)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step(**{"loss": loss.item()} if ours else {})
        ends.append(time.perf_counter() - looked)
        if look and (k + 1) % look == 0:
            losses.append(held_out(model))
            looked += time.perf_counter() - looked - ends[-1]
            if len(losses) > 2 and sum(losses[-3:]) / 3 <= race["until"]:
                break
    return losses, ends


def main():
    race = json.loads(sys.argv[1])
    torch.set_num_threads(1)
    torch.manual_seed(0)
    dist.init_process_group("gloo")
    model = {"letters": Letters, "images": Images, "adapters": Adapters}[race["model"]]()
    optimizer = getattr(model, race["inner"])(race["rate"])
    forward = model
    if race["side"] == "PyTorch":
        forward, optimizer = by_pytorch(race["way"], model, optimizer, race["bucket"])
    elif race["side"] == "torchft":
        forward, optimizer = by_torchft(race["way"], model, optimizer)
    elif race["side"] == "tacit":
        forward, optimizer = by_tacit(race["way"], model, optimizer)
    losses, ends = train(race, model, forward, optimizer)
    if dist.get_rank() == 0:
        size = sum(value.numel() for value in model.parameters() if value.requires_grad)
        print(json.dumps({"losses": losses, "ends": [round(end - ends[0], 5) for end in ends], "parameters": size}), flush=True)
    if race["side"] == "tacit":
        optimizer.end()
    dist.barrier()
    os._exit(0)  # the threads of some hooks would abort


if __name__ == "__main__":
    main()
