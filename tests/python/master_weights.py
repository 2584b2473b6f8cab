"""Rank functions for optimizers with master weights."""

import torch

import tacit.torch
from sites import site_options
from training import batch, make_model, make_site, rank, values_of


class MasterSGD(torch.optim.Optimizer):
    """Updates float32 copies of the parameters, kept in its "groups", "state" or "attributes", or
    as one "flat" tensor.
    """

    def __init__(self, model, location, device=None):
        parameters = list(model.parameters())
        self.copies = [
            torch.nn.Parameter(p.detach().to(device, torch.float32, copy=True)) for p in parameters
        ]
        if location == "flat":
            self.copies = [
                torch.nn.Parameter(torch.cat([p.detach().flatten() for p in self.copies]))
            ]
        super().__init__(
            self.copies if location in ("groups", "flat") else parameters, {"lr": 0.05}
        )
        self.parameters, self.location = parameters, location
        if location == "state":
            del self.copies

    @torch.no_grad()
    def step(self, closure=None):
        lr = self.param_groups[0]["lr"]
        for k, p in enumerate(self.parameters):
            state = self.state[p]
            if self.location == "state" and not state:
                state["master"] = p.float()
            master = state["master"] if self.location == "state" else self.copies[k]
            state["moment"] = 0.9 * state.get("moment", 0) + p.grad.to(master)
            master.sub_(lr * state["moment"])
            p.copy_(master)
            p.grad = None
            # Initially looks like a master weight.
            state["mean"] = (state.get("mean", master) + master) / 2


def train(location, method="local", explicit=False):
    """Return the bfloat16 model after each step.

    All ranks use the same batch in the step after an average.
    """
    model = make_model(seed=rank() + 1).bfloat16()
    try:
        optimizer = MasterSGD(model, location)
        site = make_site(
            model,
            optimizer,
            tacit.LocalSGD(period=4) if method == "local" else method,
            master_weights=dict(zip(model.parameters(), optimizer.copies)) if explicit else None,
        )
    except tacit.Error as error:
        return str(error)
    history = []
    for step in range(9):
        optimizer.zero_grad()
        x, y = batch(step, rank_of_data=0 if step in (4, 8) else None)
        for state in optimizer.state.values() if step in (4, 8) else ():
            state["moment"] = 0
        torch.nn.functional.cross_entropy(model(x.bfloat16()).float(), y).backward()
        optimizer.step()
        history.append(values_of(model))
    site.end()
    return history


def train_and_copy(when, has_backend=False, dtype="bfloat16", order=1, frozen=None, clones=True):
    """Return the final model of a script that keeps the master weights of a plain optimizer.

    It copies them "within" the step, "after" it, or "never". All layers start with equal values.
    A `frozen` first layer has "all" of its master weights, "some" or "none". The `dtype` "mixed"
    has one layer of each type. Without `clones`, a float32 parameter shares its master's memory.
    """
    torch.manual_seed(rank())
    model = torch.nn.Sequential(torch.nn.LayerNorm(4), torch.nn.LayerNorm(4))
    if frozen:
        model.insert(0, torch.nn.LayerNorm(4).requires_grad_(False))
    if dtype == "mixed":
        model[-1].bfloat16()
    else:
        model.to(getattr(torch, dtype))
    parameters = list(model.parameters())[{"some": 1, "none": 2}.get(frozen, 0) :]
    masters = {p: p.detach().to(torch.float32, copy=clones) for p in parameters}
    optimizer = torch.optim.SGD(list(masters.values())[::order], 0.01)

    def copy(*_):
        for p, master in masters.items():
            p.detach().copy_(master)

    if when == "within":
        optimizer.register_step_post_hook(copy)
    options = {} if has_backend else site_options()
    with make_site(model, optimizer, tacit.LocalSGD(period=4), **options):
        for _ in range(9):
            for p, master in masters.items():
                master.grad = p.detach() + torch.randn(4) if p.requires_grad else None
            optimizer.step()
            if when == "after":
                copy()
    return values_of(model[-2:])
