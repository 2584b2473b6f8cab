"""Measures a site's overhead without communication, in paired runs on a model with 300 tensors."""

import json
import statistics
import time

import torch

import tacit.torch

PAIRS, STEPS = 15, 20


def seconds(model, optimizer, images, labels):
    begin = time.perf_counter()
    for _ in range(STEPS):
        loss = torch.nn.functional.cross_entropy(model(images), labels)
        model.zero_grad()
        loss.backward()
        optimizer.step()
    return (time.perf_counter() - begin) / STEPS


def measure(backend):
    torch.set_num_threads(1)
    torch.manual_seed(0)
    model = torch.nn.Sequential(*(torch.nn.Linear(64, 64) for _ in range(150)))
    for layer in model:
        torch.nn.init.orthogonal_(layer.weight)  # prevents vanishing activations
    images, labels = torch.randn(128, 64), torch.randint(10, (128,))
    variants = [torch.optim.SGD(model.parameters(), lr=1e-3, momentum=0.9) for _ in range(2)]
    site = tacit.torch.Site(
        model,
        variants[1],
        tacit.LocalSGD(period=1_000_000),
        batch_size=len(images),
        backend=backend,
    )
    seconds(model, variants[0], images, labels)
    pairs = [
        [seconds(model, variant, images, labels) for variant in variants] for _ in range(PAIRS)
    ]
    ratios = sorted(site_s / plain_s for plain_s, site_s in pairs)
    site.end()
    print(
        json.dumps(
            {
                "torch": torch.__version__,
                "backend": backend,
                "tensors": len(list(model.parameters())),
                "plain_ms": 1e3 * statistics.median(pair[0] for pair in pairs),
                "ratio": statistics.median(ratios),
                "low": ratios[3],
                "high": ratios[-4],
            }
        )
    )


if __name__ == "__main__":
    measure(None)
    measure("tcp")
