"""Measures the optimizer wrapper's overhead without communication, in paired runs on a model with 300 tensors."""

import json
import statistics
import time

import torch

import tacit.torch

PAIRS, STEPS = 15, 20


def seconds(model, step, images, labels):
    begin = time.perf_counter()
    for _ in range(STEPS):
        loss = torch.nn.functional.cross_entropy(model(images), labels)
        model.zero_grad()
        loss.backward()
        step(loss)
    return (time.perf_counter() - begin) / STEPS


def main():
    torch.set_num_threads(1)
    torch.manual_seed(0)
    model = torch.nn.Sequential(*(torch.nn.Linear(64, 64) for _ in range(150)))
    for layer in model:
        torch.nn.init.orthogonal_(layer.weight)  # prevents vanishing activations
    images, labels = torch.randn(128, 64), torch.randint(10, (128,))
    plain, inner = (torch.optim.SGD(model.parameters(), lr=1e-3, momentum=0.9) for _ in range(2))
    wrapped = tacit.torch.Optimizer(inner, model, tacit.LocalSGD(period=1_000_000))
    variants = (lambda loss: plain.step(), lambda loss: wrapped.step(loss=loss))
    seconds(model, variants[0], images, labels)
    pairs = [[seconds(model, variant, images, labels) for variant in variants] for _ in range(PAIRS)]
    ratios = sorted(wrapped_s / plain_s for plain_s, wrapped_s in pairs)
    wrapped.session.close()
    print(json.dumps({"torch": torch.__version__, "tensors": len(list(model.parameters())),
                      "plain_ms": 1e3 * statistics.median(pair[0] for pair in pairs),
                      "ratio": statistics.median(ratios), "low": ratios[3], "high": ratios[-4]}))


if __name__ == "__main__":
    main()
