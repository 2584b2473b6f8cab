"""Generated training scripts must give the same result with tacit as with plain PyTorch.

The references are DistributedDataParallel across all ranks, and DDP within each site with a
periodic all-reduce of the parameters. differential.py has them and the script. To replay a
counterexample, add it to `FIXED`.
"""

import dataclasses
import itertools
import random
import re

import pytest

import differential
import launch

TOLERANCE = 2e-6  # Absolute. Parameters are about 0.1, and a step changes them by about 1e-3.
AUTOCAST_TOLERANCE = 1e-4  # A smaller difference can change how a weight rounds to bfloat16.
# The scripts load checkpoints, start from different weights, and are short.
EXPECTED_WARNINGS = "the weights that this site has loaded differ|far from the mean"


@dataclasses.dataclass(frozen=True, repr=False)
class Scenario:
    """A training script. The defaults are the plainest one."""

    steps: int = 2
    optimizer: str = "sgd"
    fused: bool = False
    autocast: bool = False
    accumulation: int = 1  # Batches per step.
    # How the script avoids averaging the gradients of a step's earlier batches.
    sync: str = "always"
    clipping: str | None = None
    grad_scaler: bool = False
    overflows: tuple = ()  # (rank, batch) pairs.
    scheduler: str | None = None
    parameter_groups: bool = False
    add_param_group: int | None = None  # Before this step.
    freeze_at_start: bool = False
    freeze_later: tuple = ()  # A layer is frozen in this range of steps.
    keep_zero_gradients: bool = False  # zero_grad(set_to_none=False)
    tied_weights: bool = False
    batch_norm: bool = False
    custom_buffers: bool = False
    unused_parameters: str | None = None
    compile: str | None = None  # The backend.
    compile_first: bool = False  # Before DDP instead of after it.
    save_and_load: int = 0  # After this many steps, continue with a fresh model and optimizer.

    def choices(self):
        """Return the fields that differ from their defaults."""
        return {
            field.name: value
            for field in dataclasses.fields(self)
            if (value := getattr(self, field.name)) != field.default
        }

    def __repr__(self):
        return (
            f"Scenario({', '.join(f'{name}={value!r}' for name, value in self.choices().items())})"
        )


# Each feature is in about one of this many scenarios. Compiling is slow.
FEATURES = {
    "accumulation": 2,
    "clipping": 3,
    "grad_scaler": 3,
    "scheduler": 3,
    "parameter_groups": 4,
    "add_param_group": 4,
    "freeze_at_start": 5,
    "freeze_later": 4,
    "keep_zero_gradients": 5,
    "tied_weights": 4,
    "batch_norm": 4,
    "custom_buffers": 4,
    "unused_parameters": 3,
    "compile": 16,
    "save_and_load": 4,
    "fused": 2,
    "autocast": 4,
}
VARIANTS = {
    "clipping": ["norm", "value"],
    "scheduler": ["decay", "warmup"],
    "unused_parameters": ["everywhere", "on_some_ranks", "sometimes"],
    "accumulation": [2, 3],
    "compile": ["eager", "aot_eager"],
}
FIXED = [
    Scenario(
        steps=8,
        optimizer="adamw",
        accumulation=2,
        sync="no_sync",
        clipping="norm",
        grad_scaler=True,
        overflows=((1, 2),),
        scheduler="warmup",
        parameter_groups=True,
        add_param_group=2,
        freeze_at_start=True,
        freeze_later=(3, 6),
        tied_weights=True,
        batch_norm=True,
        custom_buffers=True,
        unused_parameters="sometimes",
        save_and_load=4,
    ),
    Scenario(
        optimizer="momentum",
        grad_scaler=True,
        overflows=((0, 0),),
        keep_zero_gradients=True,
        unused_parameters="sometimes",
    ),
    Scenario(steps=4, optimizer="momentum", freeze_later=(2, 4), keep_zero_gradients=True),
    *(
        Scenario(
            steps=8,
            optimizer="adamw",
            fused=fused,
            autocast=True,
            grad_scaler=True,
            overflows=((1, 2),),
            clipping="norm",
        )
        for fused in (False, True)
    ),
]


def generate(choices, ranks):
    steps = choices.choice([2, 3, 4, 5, 6, 7, 10])
    values = VARIANTS | {
        "add_param_group": range(steps),
        "freeze_later": list(itertools.combinations(range(steps + 1), 2)),
        "save_and_load": range(1, steps),
    }
    s = {
        feature: choices.choice(values.get(feature, [True]))
        for feature, rarity in FEATURES.items()
        if choices.randrange(rarity) == 0
    }
    s["optimizer"] = choices.choice(["sgd", "momentum", "adamw"])
    if s["optimizer"] != "adamw":
        s.pop("fused", None)
    if "accumulation" in s:
        s["sync"] = choices.choice(["always", "no_sync", "require_backward_grad_sync"])
    if "compile" in s:
        s["compile_first"] = choices.choice([False, True])
    if "grad_scaler" in s:
        batches = itertools.product(range(ranks), range(steps * s.get("accumulation", 1)))
        s["overflows"] = tuple(choices.sample(list(batches), choices.randrange(4)))
    return Scenario(steps=steps, **s)


def check(scenarios, machines, period, directory):
    """Without a period, compare `parallel` with DDP."""
    arguments = {"scenarios": list(map(dataclasses.asdict, scenarios)), "directory": str(directory)}
    launch.run_with_gloo(
        differential.record, sum(machines), **arguments, machines=machines, period=period
    )
    flags = {"method": f"local(period={period})" if period else "parallel"}
    ranks = launch.attempt(differential.compare, machines, flags, **arguments)
    for rank, (outcome, result) in enumerate(zip(ranks, launch.results_of(ranks))):
        assert not [text for text in outcome["warnings"] if not re.search(EXPECTED_WARNINGS, text)]
        for s, errors in zip(scenarios, result, strict=True):
            tolerance = AUTOCAST_TOLERANCE if s.autocast else TOLERANCE
            for name, error in errors.items():
                assert error <= tolerance, f"on rank {rank}, {name} differs in {s}"


@pytest.mark.parametrize(("machines", "period"), [([1, 1], None), ([2, 1], 3)], ids=str)
def test_fixed_scenarios_match_pytorch(machines, period, tmp_path):
    choices = random.Random(0)
    generated = (generate(choices, sum(machines)) for _ in range(20))
    check([*FIXED, *(s for s in generated if not s.compile)], machines, period, tmp_path)


@pytest.mark.full
@pytest.mark.parametrize("third", [0, 1, 2])  # on a busy machine, one job with all would time out
@pytest.mark.parametrize(
    ("machines", "period"),
    [([1, 1], None), ([1, 2], None), ([1, 1, 1], 2), ([1, 2], 4)],
    ids=str,
)
def test_generated_scenarios_match_pytorch(machines, period, third, tmp_path):
    choices = random.Random(f"{machines} {period}")
    scenarios = [generate(choices, sum(machines)) for _ in range(50)]
    assert set(FEATURES) - {"compile"} <= {name for s in scenarios for name in s.choices()}
    compiled = dataclasses.replace(FIXED[0], compile="eager")
    check([compiled, *scenarios[third::3]], machines, period, tmp_path)
