"""Generated training scripts must give the same result with tacit as with plain PyTorch.

The references are DistributedDataParallel, an all_reduce of the gradients and a periodic one of the
parameters; differential.py has them and the script. TACIT_TEST_FEATURES restricts the generator to
a comma-separated subset of `FEATURES`. To replay a counterexample, pass it to `check` as
test_all_features_together_match_pytorch does.
"""

import concurrent.futures
import dataclasses
import itertools
import os
import re
import socket
import sys
import tempfile
from multiprocessing.connection import Connection

import hypothesis
import pytest
from hypothesis import strategies as st

import job

TOLERANCE = 2e-6  # Absolute. Parameters are about 0.1, and a step changes them by about 1e-3.
AUTOCAST_TOLERANCE = 1e-4  # A smaller difference can change how a weight rounds to bfloat16.
HEARTBEATS = 1500  # Bytes per second. Compiling a model can take many seconds.
# Bytes per batch for headers and scalars. The trainable parameters take at least 32 KiB.
OVERHEAD = 1024
HANDSHAKES = 2048  # Bytes for connections that are still being set up during the first batch.


@dataclasses.dataclass(frozen=True, repr=False)
class Scenario:
    """A training script. The defaults are the plainest one."""

    method: str = "parallel"
    period: int = 1  # Steps between the averages of `local`.
    ranks: int = 2
    steps: int = 2
    sites: bool = False  # Run without a backend.
    optimizer: str = "sgd"
    fused: bool = False
    autocast: bool = False
    ddp: str | None = None  # Built "before" or "after" the site.
    process_group: bool = False  # Communicate over torch.distributed instead of the TCP backend.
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
    compile_first: bool = False  # Before DDP and the site instead of after them.
    save_and_load: int = 0  # After this many steps, continue with a fresh model and optimizer.
    uneven_data: tuple = ()  # Additional batches per rank. Batch sizes differ, too.
    early_exit: tuple = ()  # (ranks, batch): these ranks leave the loop before that batch.

    @property
    def batches(self):
        """Return the number of batches that each rank trains on."""
        leaving, last = self.early_exit or ((), 0)
        return [
            last if rank in leaving else self.steps * self.accumulation + more
            for rank, more in enumerate(self.uneven_data or [0] * self.ranks)
        ]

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

    def _repr_pretty_(self, printer, cycle):
        printer.text(repr(self))  # Hypothesis would list all fields.


# Each feature is in about one of this many scenarios. Compiling is slow.
FEATURES = {
    "ddp": 2,
    "process_group": 2,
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
    "uneven_data": 4,
    "early_exit": 4,
    "fused": 2,
    "autocast": 4,
}
# Without a backend, sites do not resume bitwise. Within one site, the rules of DDP apply.
NOT_FOR_SITES = {"process_group", "save_and_load"}
NOT_FOR_ONE_SITE = {"uneven_data", "early_exit", "batch_norm", "ddp"}
ENABLED = set(filter(None, os.environ.get("TACIT_TEST_FEATURES", ",".join(FEATURES)).split(",")))
assert ENABLED <= set(FEATURES), f"TACIT_TEST_FEATURES must be a subset of {list(FEATURES)}"

# The values of fields whose every value must be covered.
VARIANTS = {
    "method": ["parallel", "local"],
    "ranks": [2, 3],
    "optimizer": ["sgd", "momentum", "adamw"],
    "ddp": ["before", "after"],
    "sync": ["always", "no_sync", "require_backward_grad_sync"],
    "clipping": ["norm", "value"],
    "scheduler": ["decay", "warmup"],
    "unused_parameters": ["everywhere", "on_some_ranks", "sometimes"],
}


@st.composite
def scenarios(draw, sites):
    s, enabled = {"sites": sites}, ENABLED - (NOT_FOR_SITES if sites else {"autocast"})

    def has(feature):
        return feature in enabled and draw(st.sampled_from(range(FEATURES[feature]))) == 1

    def pick(field, values=None):
        s[field] = draw(st.sampled_from(values or VARIANTS[field]))
        return s[field]

    if pick("method") == "local":
        pick("period", range(1, 5))
    elif sites:
        s["ddp"], enabled = "before", enabled - NOT_FOR_ONE_SITE
    ranks, steps = pick("ranks"), pick("steps", [2, 3, 4, 5, 6, 7, 10])
    s["fused"] = pick("optimizer") == "adamw" and has("fused")
    for feature in (
        "process_group",
        "parameter_groups",
        "freeze_at_start",
        "keep_zero_gradients",
        "tied_weights",
        "batch_norm",
        "custom_buffers",
        "grad_scaler",
        "autocast",
    ):
        s[feature] = has(feature)
    for feature in ("ddp", "clipping", "unused_parameters"):
        if has(feature):
            pick(feature)
    if has("accumulation"):
        pick("accumulation", [2, 3])
        pick(
            "sync",
            ["always", "no_sync"] + ["require_backward_grad_sync"] * (2 if "ddp" in s else 0),
        )
    batches = range(steps * s.get("accumulation", 1))
    if s["grad_scaler"]:
        s["overflows"] = tuple(
            draw(
                st.lists(
                    st.tuples(st.sampled_from(range(ranks)), st.sampled_from(batches)), max_size=3
                )
            )
        )
    if has("scheduler"):
        pick("scheduler")
    if has("add_param_group"):
        pick("add_param_group", range(steps))
    if has("freeze_later"):
        pick("freeze_later", list(itertools.combinations(range(steps + 1), 2)))
    if has("compile"):
        pick("compile", ["eager", "aot_eager"])
        pick("compile_first", [False, True])
    if has("uneven_data"):
        pick(
            "uneven_data",
            [
                more
                for more in itertools.product(range(5), repeat=ranks)
                if min(more) == 0 < max(more)
            ],
        )
    if has("early_exit"):
        pick(
            "early_exit",
            list(itertools.product([*zip(range(ranks)), tuple(range(ranks))], batches)),
        )
    # Before any rank's last batch.
    common_steps = (min(Scenario(**s).batches) - 1) // s.get("accumulation", 1)
    # Its constructor would broadcast the model.
    if has("save_and_load") and common_steps > 0 and s.get("ddp") != "after":
        pick("save_and_load", range(1, common_steps + 1))
    return Scenario(**s)


class Workers:
    """A job whose ranks and process group serve many scenarios."""

    def __init__(self, ranks):
        with (
            tempfile.TemporaryDirectory() as root,
            socket.create_server(f"{root}/socket", family=socket.AF_UNIX) as listener,
        ):
            listener.settimeout(120)
            self.job = concurrent.futures.ThreadPoolExecutor(1).submit(
                job.run, "differential.serve", ranks, timeout=None, address=listener.getsockname()
            )
            self.connections = [Connection(listener.accept()[0].detach()) for _ in range(ranks)]

    def run(self, scenario):
        """Return each rank's observations.

        If a rank fails or hangs, the job ends and this raises with its output.
        """
        try:
            for connection in self.connections:
                connection.send({**dataclasses.asdict(scenario), "batches": scenario.batches})
            return [
                result for _, result in sorted(connection.recv() for connection in self.connections)
            ]
        except (EOFError, OSError) as error:
            raise self.job.exception() or error from None

    def close(self):
        if not self.job.done():
            for connection in self.connections:
                connection.send(None)
            self.job.result()


@pytest.fixture(scope="module")
def check():
    """Provide a function that runs a scenario and asserts that tacit matches the reference."""
    workers = {}

    def run(scenario):
        if scenario.ranks not in workers or workers[scenario.ranks].job.done():
            workers[scenario.ranks] = Workers(scenario.ranks)
        results = workers[scenario.ranks].run(scenario)
        check_models(results, AUTOCAST_TOLERANCE if scenario.autocast else TOLERANCE)
        check_warnings(scenario, results)
        if not scenario.sites:
            check_traffic(scenario, results)

    yield run
    for pool in workers.values():
        pool.close()


def check_models(results, tolerance):
    for rank, result in enumerate(results):
        for name, error in result["errors"].items():
            assert error <= tolerance, f"rank {rank}: {name} differs from the reference"
        assert result["hashes"] == results[0]["hashes"], f"ranks 0 and {rank} differ after end()"


def check_warnings(s, results):
    """Allow only the reference's own warnings, and those about membership and about buffers that
    change.
    """
    allowed = r"has (started|joined)" + "|buffers have changed" * s.custom_buffers
    # GradScaler checks only the optimizer's gradients.
    allowed += "|non-finite" * bool(s.overflows and s.add_param_group)
    for result in results:
        assert not [
            text
            for text in result["warnings"]
            if not (text in result["reference_warnings"] or re.search(allowed, text))
        ]


def check_traffic(s, results):
    for rank, result in enumerate(results):
        actual, expected = result["traffic"], result["reference_traffic"]
        # Compare running totals, because a send may complete during the next batch.
        sent = reference = 0
        for batch, (ours, theirs) in enumerate(zip(actual, expected)):
            sent, reference = (
                sent + ours["sent"] - HEARTBEATS * ours["seconds"],
                reference + theirs["sent"],
            )
            assert sent <= 1.02 * reference + HANDSHAKES + OVERHEAD * (batch + 1), (
                f"rank {rank} sent too much by batch {batch}"
            )
        if not s.process_group and s.method == "local":
            assert not any(batch["sent_by_gloo"] for batch in actual), (
                f"DDP sent data on rank {rank}"
            )
    # Check the counters themselves, up to the first overflow (tacit does not send such gradients)
    # or the first finished rank.
    common = min([*s.batches, *(batch for _, batch in s.overflows)])
    # The reference's other sockets carry the launcher's heartbeats, which add up while it compiles.
    sent, reference = (
        sum(batch[counter] for result in results for batch in result[side][:common])
        for side, counter in (("traffic", "sent"), ("reference_traffic", "sent_by_gloo"))
    )
    assert sent >= 0.5 * reference - OVERHEAD * common * s.ranks, (
        "the counters missed tacit's connections"
    )


def explore(check, passed, examples, sites=False, **settings):
    """Check generated scenarios and add them to the set `passed`.

    Some of the examples are duplicates.
    """

    @hypothesis.settings(
        max_examples=examples,
        deadline=None,
        database=None,
        report_multiple_bugs=False,
        suppress_health_check=[hypothesis.HealthCheck.too_slow],
        **settings,
        phases=[hypothesis.Phase.generate, hypothesis.Phase.shrink],
    )
    @hypothesis.given(scenarios(sites))
    def matches_reference(scenario):
        if scenario not in passed:
            check(scenario)
            passed.add(scenario)

    matches_reference()


@pytest.mark.parametrize("method", VARIANTS["method"])
def test_all_features_together_match_pytorch(check, method):
    check(
        Scenario(
            method=method,
            period=3,
            steps=8,
            optimizer="adamw",
            ddp="before",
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
            compile="eager",
            save_and_load=4,
            uneven_data=(0, 1),
            early_exit=((0,), 11),
        )
    )


@pytest.mark.parametrize("method", VARIANTS["method"])
def test_an_overflow_keeps_the_gradient_tensors(check, method):
    check(
        Scenario(
            method=method,
            optimizer="momentum",
            grad_scaler=True,
            overflows=((0, 0),),
            keep_zero_gradients=True,
            unused_parameters="sometimes",
        )
    )


def test_fixed_scenarios_match_pytorch(check):
    explore(check, set(), 60, derandomize=True)


@pytest.mark.parametrize("method", VARIANTS["method"])
@pytest.mark.parametrize("fused", [False, True])
def test_sites_match_pytorch_in_mixed_precision(check, method, fused):
    check(
        Scenario(
            sites=True,
            method=method,
            period=3,
            steps=8,
            optimizer="adamw",
            fused=fused,
            ddp="before",
            autocast=True,
            grad_scaler=True,
            overflows=((1, 2),),
            clipping="norm",
            compile="aot_eager",
        )
    )


@pytest.mark.parametrize("examples", [10, pytest.param(150, marks=pytest.mark.full)])
def test_scenarios_of_sites_match_pytorch(check, examples):
    explore(check, set(), examples, sites=True, derandomize=True)


@pytest.mark.full
@pytest.mark.timeout(3600)
def test_1000_random_scenarios_match_pytorch(check, capsys):
    passed = set()
    while len(passed) < 1000:
        explore(check, passed, 1020 - len(passed))
    counts = {
        name: sum(name in s.choices() for s in passed)
        for name in {*FEATURES, "overflows"} - {"autocast"}
    }
    counts.update(
        {
            f"{name}={value}": sum(getattr(s, name) == value for s in passed)
            for name in VARIANTS
            for value in VARIANTS[name]
        }
    )
    table = "\n".join(f"{count:6} {name}" for name, count in sorted(counts.items()))
    with capsys.disabled():
        # Xdist discards stdout.
        print(f"\n{len(passed)} scenarios passed:\n{table}", file=sys.stderr)
    assert min(counts.values()) >= 20, counts
