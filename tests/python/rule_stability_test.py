"""Tests that sparse, delayed rounds are stable where synchronous training is."""

import math

import pytest
import torch
from torch.nn.parallel import DistributedDataParallel

import launch
import tacit.torch
from training import Weights, rank, take_step

SITES = 4
STEPS = 300
CONVERGED_LOSS = math.log(10) / 4  # a quarter of the initial one


def run_sites(function, plans, **arguments):
    """Return the results of sites that have overlapped rounds in every step."""
    flags = {"method": launch.planned(*plans), "ranks_per_site": 1}
    return launch.results_of(launch.attempt(function, [SITES], flags, **arguments))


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


def classify(optimizer_name, lr, beta, is_site=False):
    """Train without a warm-up. Return the validation loss."""
    torch.manual_seed(0)
    centers = torch.randn(100, 32)
    model = torch.nn.Sequential(torch.nn.Linear(32, 512), torch.nn.ReLU(), torch.nn.Linear(512, 10))
    optimizer = OPTIMIZERS[optimizer_name](model.parameters(), lr, beta)

    def loss(samples):
        clusters = torch.randint(len(centers), (samples,))
        inputs = centers[clusters] + torch.randn(samples, 32)
        return torch.nn.functional.cross_entropy(model(inputs), clusters % 10)

    if is_site:
        model = DistributedDataParallel(model)
        torch.manual_seed(1 + rank())
    for step in range(STEPS):
        optimizer.param_groups[0]["lr"] = lr * (1 - step / STEPS)
        optimizer.zero_grad()
        loss(32 if is_site else 32 * SITES).backward()
        optimizer.step()
    with tacit.torch.averaged_model(), torch.no_grad():
        return loss(10_000).nan_to_num(math.inf).item()


@pytest.mark.full
@pytest.mark.parametrize(
    ("optimizer_name", "beta"),
    [*((name, beta) for name in ("sgd", "adam") for beta in (0.0, 0.9, 0.99)), ("lion", 0.9)],
)
def test_twice_the_best_learning_rate_survives_a_tenfold_drop_in_bandwidth(optimizer_name, beta):
    synchronous = {2**k: classify(optimizer_name, 2**k, beta) for k in range(-10, 4)}
    best_lr = min(synchronous, key=synchronous.get)
    lr = 2 * best_lr if synchronous[2 * best_lr] < CONVERGED_LOSS else best_lr
    plans = {"bits": 1}, {"step": STEPS // 2, "bits": 0.1}
    arguments = {"optimizer_name": optimizer_name, "lr": lr, "beta": beta}
    loss, *_ = run_sites(classify, plans, **arguments, is_site=True)
    assert loss < CONVERGED_LOSS


def descend(sharp_curvature):
    """Minimize a flat quadratic with ten sharp elements, which lie between tacit's samples.

    Return the largest of those after the first third, and the mean decrease of the others.
    """
    model = DistributedDataParallel(Weights(torch.ones(16384)))
    (weights,) = model.parameters()
    sharp = slice(1, 11)
    curvatures = torch.full_like(weights, 0.02)
    curvatures[sharp] = sharp_curvature
    optimizer = torch.optim.SGD(model.parameters(), 0.01, 0.9)
    peaks = []
    torch.manual_seed(rank())
    for _ in range(STEPS):
        model(torch.zeros(1))  # the gradient must be that at the site's own weights
        take_step(
            model, optimizer, curvatures * weights.detach() + 0.03 * torch.randn_like(weights)
        )
        peaks.append(weights[sharp].abs().max().item())
    with tacit.torch.averaged_model():
        return max(peaks[STEPS // 3 :]), 1 - weights[sharp.stop :].mean().item()


@pytest.mark.parametrize(("curvature", "bound"), [(30, 1), (100, 10)])
def test_a_few_sharp_elements_do_not_diverge(curvature, bound):
    """The second case is unstable with the full lead, and oscillates until that has fallen."""
    results = run_sites(descend, [{"bits": 0.1}], sharp_curvature=curvature)
    assert all(peak < bound for peak, _ in results)


@pytest.mark.parametrize("scatters", [False, True])
def test_sparse_rounds_lose_no_steady_updates(scatters):
    plan = {"bits": 0.5, "scatters": scatters}
    (_, decrease), *_ = run_sites(descend, [plan], sharp_curvature=0.02)
    effective_lr = 0.01 / (1 - 0.9)
    assert decrease == pytest.approx(1 - math.exp(-effective_lr * 0.02 * STEPS), rel=0.05)
