"""Tests that sparse, delayed rounds are stable where synchronous training is."""

import contextlib
import json
import math

import pytest
import torch

import job
from training import make_site, rank

SITES = 4
STEPS = 300
CONVERGED_LOSS = math.log(10) / 4  # a quarter of the initial one


def replaying(directory, *plans):
    """Return a schedule of overlapped rounds in every step."""
    common = {"type": "period", "step": 0, "to": 1, "overlaps": True}
    file = directory / "plans.jsonl"
    file.write_text("\n".join(json.dumps(common | plan) for plan in plans))
    return f'auto(replay="{file}")'


class Lion(torch.optim.Optimizer):
    def __init__(self, parameters, lr, betas):
        super().__init__(parameters, {"lr": lr, "betas": betas})

    @torch.no_grad()
    def step(self):
        (group,) = self.param_groups
        for weights in group["params"]:
            momentum = self.state[weights].setdefault("exp_avg", torch.zeros_like(weights))
            weights -= group["lr"] * weights.grad.lerp(momentum, group["betas"][0]).sign()
            momentum.copy_(weights.grad.lerp(momentum, group["betas"][1]))


OPTIMIZERS = {
    "sgd": lambda parameters, lr, beta: torch.optim.SGD(parameters, lr, beta),
    "adam": lambda parameters, lr, beta: torch.optim.Adam(parameters, lr, (beta, 0.99)),
    "lion": lambda parameters, lr, beta: Lion(parameters, lr, (beta, 0.99)),
}


def classify(optimizer_name, lr, beta, schedule=None):
    """Train without a warm-up, as a site if there is a schedule. Return the validation loss."""
    torch.set_num_threads(1)
    torch.manual_seed(0)
    centers = torch.randn(100, 32)
    model = torch.nn.Sequential(torch.nn.Linear(32, 512), torch.nn.ReLU(), torch.nn.Linear(512, 10))
    optimizer = OPTIMIZERS[optimizer_name](model.parameters(), lr, beta)

    def loss(samples):
        clusters = torch.randint(len(centers), (samples,))
        inputs = centers[clusters] + torch.randn(samples, 32)
        return torch.nn.functional.cross_entropy(model(inputs), clusters % 10)

    with contextlib.ExitStack() as stack:
        if schedule:
            stack.enter_context(make_site(model, optimizer, "auto", schedule=schedule))
            torch.manual_seed(1 + rank())
        for step in range(STEPS):
            optimizer.param_groups[0]["lr"] = lr * (1 - step / STEPS)
            optimizer.zero_grad()
            loss(32 if schedule else 32 * SITES).backward()
            optimizer.step()
    return loss(10_000).nan_to_num(math.inf).item()


@pytest.mark.full
@pytest.mark.parametrize(
    ("optimizer_name", "beta"),
    [*((name, beta) for name in ("sgd", "adam") for beta in (0.0, 0.9, 0.99)), ("lion", 0.9)],
)
def test_twice_the_best_learning_rate_survives_a_tenfold_drop_in_bandwidth(
    tmp_path, optimizer_name, beta
):
    synchronous = {2**k: classify(optimizer_name, 2**k, beta) for k in range(-10, 4)}
    best_lr = min(synchronous, key=synchronous.get)
    lr = 2 * best_lr if synchronous[2 * best_lr] < CONVERGED_LOSS else best_lr
    schedule = replaying(tmp_path, {"bits": 1}, {"step": STEPS // 2, "bits": 0.1})
    loss, *_ = job.run(
        "rule_stability_test.classify",
        SITES,
        optimizer_name=optimizer_name,
        lr=lr,
        beta=beta,
        schedule=schedule,
    )
    assert loss < CONVERGED_LOSS


def descend(schedule, sharp_curvature):
    """Minimize a flat quadratic with ten sharp elements, which lie between tacit's samples.

    Return the largest of those after the first third, and the mean decrease of the others.
    """
    torch.set_num_threads(1)
    (weights,) = model = torch.nn.ParameterList([torch.ones(16384)])
    sharp = slice(1, 11)
    curvatures = torch.full_like(weights, 0.02)
    curvatures[sharp] = sharp_curvature
    optimizer = torch.optim.SGD(model.parameters(), 0.01, 0.9)
    peaks = []
    with make_site(model, optimizer, "auto", schedule=schedule):
        torch.manual_seed(rank())
        for _ in range(STEPS):
            weights.grad = curvatures * weights.detach() + 0.03 * torch.randn_like(weights)
            optimizer.step()
            peaks.append(weights[sharp].abs().max().item())
    return max(peaks[STEPS // 3 :]), 1 - weights[sharp.stop :].mean().item()


@pytest.mark.parametrize(("curvature", "bound"), [(30, 1), (100, 10)])
def test_a_few_sharp_elements_do_not_diverge(tmp_path, curvature, bound):
    """The second case is unstable with the full lead, and oscillates until that has fallen."""
    schedule = replaying(tmp_path, {"bits": 0.1})
    results = job.run(
        "rule_stability_test.descend", SITES, schedule=schedule, sharp_curvature=curvature
    )
    assert all(peak < bound for peak, _ in results)


@pytest.mark.parametrize("scatters", [False, True])
def test_sparse_rounds_lose_no_steady_updates(tmp_path, scatters):
    schedule = replaying(tmp_path, {"bits": 0.5, "scatters": scatters})
    (_, decrease), *_ = job.run(
        "rule_stability_test.descend", SITES, schedule=schedule, sharp_curvature=0.02
    )
    effective_lr = 0.01 / (1 - 0.9)
    assert decrease == pytest.approx(1 - math.exp(-effective_lr * 0.02 * STEPS), rel=0.05)
