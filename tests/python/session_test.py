"""Tests `tacit.Session` on the ranks of a native program, with models that span many chunks."""

import os
import pathlib
import re
import resource
import shutil
import signal
import subprocess
import sys

import pytest
import torch

import job
import launch
import tacit
from tacit.torch._replica._checksums import checksum
from training import rank, recorded_warnings

SIZE = 200_003
METHODS = {
    "lookahead": launch.recipe("auto", schedule="every(2)", delay=2),
    "lookahead with a short delay": launch.recipe("auto", schedule="every(3)", delay=1),
    "local": "local(period=2)",
    "gossip": launch.recipe("gossip-pga", schedule="every(5)"),
    "delayed": launch.recipe("local", schedule="every(3)", delay=2, global_codec="bf16"),
    "delayed random-k": launch.recipe("local", schedule="every(3)", delay=2, global_codec="randk"),
    "streaming": launch.recipe(
        "streaming-diloco", schedule="every(4)", fragments=2, delay=2, outer="slowmo"
    ),
}
LR = 0.125


def changing_plans():
    plans = [
        (0, 1, 0.3, True, True),
        (5, 2, 1.5, True, False),
        (8, 1, 1, False, True),
        (9, 1, 4, True, True),
    ]
    keys = "step", "to", "bits", "overlaps", "scatters"
    return launch.planned(*(dict(zip(keys, plan)) for plan in plans))


class Vector:
    """Trains a vector that is divided into tensors."""

    def __init__(self, method, sizes=(SIZE,), dtype="float32", scale=1, **settings):
        self.weights = torch.linspace(-scale, scale, sum(sizes), dtype=getattr(torch, dtype))
        self.gradient = torch.zeros_like(self.weights)
        self.session = tacit.Session(method, **{"batch_size": 1, **settings})
        self.session.bind(tacit.Role.PARAMETERS, self.weights.split(list(sizes)))
        self.session.bind(tacit.Role.GRADIENTS, self.gradient.split(list(sizes)))
        self.session.start()

    def train(self, steps):
        for step in steps:
            generator = torch.Generator().manual_seed(100 * step + rank())
            self.push(1, self.weights + torch.randn(len(self.weights), generator=generator))
        return self

    def push(self, steps, gradient):
        for _ in range(steps):
            self.gradient[:] = gradient
            if self.session.begin_step(LR, float(self.gradient[:9].square().sum()) + 1):
                self.weights.sub_(self.gradient, alpha=LR)
                self.session.end_step()
        return self

    def end(self):
        """Return a hash of the final model."""
        self.session.end()
        self.session.close()
        return checksum(self.weights)


def vary_threads_and_tensors(size=2_300_000):
    for name in ("lookahead", "local"):
        expected = Vector(METHODS[name], (size,)).train(range(4)).end()
        sizes = 5, 70_000, 0, size - 70_008, 3
        assert Vector(METHODS[name], sizes, threads=3).train(range(4)).end() == expected, name


def test_results_do_not_depend_on_threads_or_tensor_boundaries():
    job.run(vary_threads_and_tensors)


def resume(methods, **settings):
    """Return the final models, which neither saving nor resuming may change."""
    models = []
    for method in (METHODS.get(name, name) for name in methods):
        models.append(Vector(method, **settings).train(range(12)).end())
        run = Vector(method, **settings).train(range(4))
        run.session.save(path := f"state-{rank()}")
        assert run.train(range(4, 12)).end() == models[-1], method
        run = Vector(method, **settings)
        assert not run.session.load(path)
        assert run.train(range(4, 12)).end() == models[-1], method
    return models


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_saving_changes_nothing_and_resumes_bitwise(dtype):
    methods = (
        [*METHODS, changing_plans()] if dtype == "float32" else ["lookahead", "local", "gossip"]
    )
    first, second, third = job.run(resume, 3, methods=methods, dtype=dtype)
    assert first == second == third


@pytest.mark.full
@pytest.mark.parametrize("codec", ["qsgd", "sign", "powersgd"])
def test_a_codec_gives_one_large_model_on_all_ranks(codec):
    method = launch.recipe("local", schedule="every(4)", global_codec=codec)
    first, second = job.run(resume, methods=[method], sizes=(1000, 1 << 22, 3000))
    assert first == second


def retry_steps():
    methods = {**METHODS, "parallel": "parallel", "every step": "local(period=1)"}
    for name, method in methods.items():
        run = Vector(method)
        for steps in ([0], [1], [2, 3], [4], [5, 6, 7]):
            run.session.save(path := f"state-{rank()}")
            results = set()
            for _ in range(3):
                run.session.load(path)
                results.add(checksum(run.train(steps).weights))
            assert len(results) == 1, (name, steps)
        run.end()


def test_steps_can_be_retried_from_a_saved_state():
    job.run(retry_steps, 3)


def train_unevenly():
    """Give rank r another r batches."""
    recipes = sorted(path.stem for path in (launch.ROOT / "recipes").glob("*.toml"))
    models = {}
    for name in recipes:
        method = "lupa-fixed(batch=1)" if name == "lupa-fixed" else name
        run = Vector(method, (600, 400), steps=40).train(range(10 + rank()))
        models[name] = run.end()
        assert run.weights.abs().max() < 100, name
    return models


def test_every_recipe_ends_with_one_model_after_uneven_numbers_of_batches():
    first, *others = job.run(train_unevenly, 4)
    assert all(other == first for other in others)


def fill_the_disk():
    expected = Vector(METHODS["lookahead"]).train(range(8)).end()
    run = Vector(METHODS["lookahead"]).train(range(2))
    run.session.save(path := pathlib.Path(f"state-{rank()}"))
    before = path.read_bytes()
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (SIZE, limits[1]))
    with pytest.raises(tacit.Error, match="cannot write"):
        run.train([2]).session.save(path)
    resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert path.read_bytes() == before
    assert run.train(range(3, 8)).end() == expected


def test_a_full_disk_keeps_the_previous_checkpoint_and_training_continues():
    job.run(fill_the_disk)


def load_mismatched_states():
    """Return the errors. Training must continue as if nothing had been loaded."""
    method = METHODS["lookahead"]
    cases = {
        "own": (method, SIZE, 8),
        "earlier": (method, SIZE, 6),
        "model": (method, SIZE + 1, 8),
        "recipe": ("local", SIZE, 8),
    }
    for name, (recipe, size, steps) in cases.items():
        run = Vector(recipe, (size,)).train(range(steps))
        run.session.save(f"{name}-{rank()}")
        run.end()
    pathlib.Path(f"truncated-{rank()}").write_bytes(pathlib.Path("own-1").read_bytes()[:-100])
    run = Vector(method).train(range(3))
    errors = []
    for name in ("earlier", "model", "recipe", "truncated"):
        with pytest.raises(tacit.Error) as error:
            run.session.load(f"{name}-1" if rank() else "own-0")
        errors.append(str(error.value))
    assert run.train(range(3, 12)).end() == Vector(method).train(range(12)).end()
    return errors


def test_all_ranks_reject_a_state_that_is_truncated_or_of_another_step_model_or_recipe():
    first, second = job.run(load_mismatched_states)
    assert "from step 8, but that of rank 1 is from step 6" in first[0]
    assert "of rank 0 is from step 8" in second[0]
    assert all("rank 1 could not read its state" in error for error in first[1:])
    assert "different shapes" in second[1]
    assert "different recipe" in second[2]
    assert "truncated" in second[3]


def keep_the_shared_model():
    """Return the distance that eight equal steps have moved the model, in steps."""
    run = Vector(launch.recipe(METHODS["lookahead"], global_codec="sparse(density=1)"))
    before = run.weights.clone()
    run.push(4, 1).session.average_model()
    run.push(4, 1).end()
    return float((before - run.weights).mean()) / LR


def test_training_can_continue_from_the_shared_model():
    assert job.run(keep_the_shared_model) == pytest.approx([8, 8], abs=0.01)


def load_the_state_of_rank_0():
    """Return the fraction of the shared model that then changes without gradients."""
    method = launch.recipe(METHODS["lookahead"], global_codec="sparse(density=0.01)")
    run = Vector(method).train(range(6))
    run.session.save(f"state-{rank()}")
    run.session.average_model()
    shared = run.weights.clone()
    run.end()
    run = Vector(method)
    assert run.session.load("state-0")
    run.push(8, 0).end()
    return float(((run.weights - shared).abs() > 1e-4).float().mean())


def test_the_residuals_of_another_ranks_state_are_reset():
    assert job.run(load_the_state_of_rank_0) == pytest.approx([0.01, 0.01], abs=0.001)


def scatter_constant_gradients(method):
    """Return the weights after 30 steps that the codec represents exactly, 10 of them undone."""
    signs = torch.tensor([1.0, -1.0, -1.0]).repeat(1000)
    run = Vector(method, (len(signs),), scale=0)
    gradient = 4 * (rank() + 1) * signs
    run.push(5, gradient).session.save(path := f"state-{rank()}")
    run.push(10, gradient).session.load(path)
    run.push(15, gradient).end()
    return (run.weights * signs).unique().tolist()


def test_a_reduce_scatter_applies_each_update_once():
    ternary = {"to": 2, "bits": 3, "scatters": True}
    method = launch.planned(*(ternary | {"step": n, "overlaps": n != 10} for n in (0, 10, 16)))
    first, second, third = job.run(scatter_constant_gradients, 3, method=method)
    assert first == second == third == [-20]


def corrupt_during_a_delay():
    """Let one rank's weights explode while a round is in flight."""
    for name in ("lookahead", "delayed", "streaming", "gossip"):
        run = Vector(METHODS[name]).train(range(6))
        if rank() == 1:
            run.weights[-5:] = 1e30
        run.train(range(6, 12)).end()
        assert run.weights.abs().max() < 3, name


def test_the_guard_rejects_an_update_that_is_corrupt_in_its_last_chunk():
    job.run(corrupt_during_a_delay, 3)


def average_a_large_model(method):
    run = Vector(method, (70_000_001,), scale=0, guard=False)
    run.push(2, -8 * (rank() + 1))
    return [value.item() for value in run.weights.aminmax()], run.end()


@pytest.mark.full
@pytest.mark.parametrize("method", ["local(period=1)", "gossip"])
def test_a_round_in_segments_covers_the_whole_model(method):
    assert [bounds for bounds, _ in job.run(average_a_large_model, method=method)] == 2 * [[3, 3]]


def make_calls(scripts, methods):
    """Return this rank's error. Its script has numbers of steps, and names of calls."""
    try:
        run = Vector(methods[rank()], (16,))
        for action in scripts[rank()]:
            if action == "load":
                run.session.save(path := f"state-{rank()}")
                run.session.load(path)
            elif isinstance(action, str):
                getattr(run.session, action)()
            else:
                run.train(range(action))
    except tacit.Error as error:
        return str(error)
    return ""


@pytest.mark.parametrize(
    ("scripts", "methods", "pattern"),
    [
        (
            [[20, "average_model"], [20, "end"]],
            ["local", "local"],
            r"averaging the model after step 20 on rank 0 cannot complete.*rank 1 reached end\(\)",
        ),
        (
            [[20, "end"], [10, "load"]],
            ["parallel", "parallel"],
            "loading a state after step 10 on rank 1 cannot complete: rank 0 continued training",
        ),
        (
            [[3, "average_model"], [3, "load"]],
            ["local", "local"],
            "after step 3.*made a different collective call",
        ),
        (
            [[1], [1], [1]],
            [f"local(period={period})" for period in (4, 4, 8)],
            r"`schedule` is every\(\S*4\) on ranks 0 and 1 and every\(\S*8\) on rank 2",
        ),
    ],
    ids=["end", "training", "other call", "other method"],
)
def test_ranks_that_disagree_all_fail_with_the_cause(scripts, methods, pattern):
    for error in job.run(make_calls, len(scripts), scripts=scripts, methods=methods):
        assert re.search(pattern, error)


def change_members(leaves):
    """Let rank 1 be killed or leave after step 20. Return the final model and the warnings."""
    with recorded_warnings() as messages:
        run = Vector("gossip-pga", (16,))
        session = run.session
        step = session.stats()["steps"]
        while session.generation < (2 if leaves else 3) or step % 50:
            if rank() == 1 and step >= 20 and session.generation == 1:
                if not leaves:
                    os.kill(os.getpid(), signal.SIGKILL)
                if session.request_leave():
                    return None
            run.train([step])
            step += 1
    return session.size, run.end(), messages


def test_training_continues_and_a_killed_rank_rejoins():
    ranks = job.run(change_members, 3, ["--min-ranks=2", "--respawn=1"], leaves=False)
    assert [result[:2] for result in ranks] == 3 * [[3, ranks[0][1]]]
    assert re.search("continuing with 2 .* joined; continuing with 3", " ".join(ranks[0][2]))


def test_a_rank_can_leave():
    first, left, last = job.run(change_members, 3, ["--min-ranks=2"], leaves=True)
    assert left is None
    assert first[:2] == last[:2] == [2, first[1]]
    assert " left; continuing with 2" in " ".join(first[2])


MPI_SCRIPT = """
import array, sys, tacit
weights = array.array("f", [0])
session = tacit.Session("local(period=2)", backend=sys.argv[1] or None)
session.bind(tacit.Role.PARAMETERS, [weights])
session.start()
for _ in range(4):
    session.begin_step(0.1)
    weights[0] += 1 + session.rank
    session.end_step()
session.end()
assert (session.size, weights[0]) == (2, 6)
"""


@pytest.mark.full
@pytest.mark.skipif(not shutil.which("mpirun"), reason="needs MPI")
@pytest.mark.parametrize("backend", ["", pytest.param("mpi", marks=pytest.mark.mpi)])
def test_a_session_runs_under_mpirun(backend, tmp_path):
    mpirun = ["mpirun", "--allow-run-as-root", "--oversubscribe", "-n", "2"]
    script = [sys.executable, "-B", "-c", MPI_SCRIPT, backend]
    subprocess.run([*mpirun, *script], cwd=tmp_path, check=True, timeout=job.TIMEOUT_S)


EXITING_SCRIPT = """
import array, os, sys
import tacit
rank, code, steps = int(os.environ["RANK"]), int(sys.argv[1]), int(sys.argv[2])
weights = array.array("f", [0])
session = tacit.Session("delayed-local")
session.bind(tacit.Role.PARAMETERS, [weights])
session.start()
for step in range(64):
    if rank == 1 and step == steps:
        sys.exit(code)
    if session.begin_step(0.1, rank + step):
        weights[0] += 1
        session.end_step()
print("finished", flush=True)
"""


def exit_after(steps, code):
    script = [sys.executable, "-B", "-c", EXITING_SCRIPT, str(code), str(steps)]
    command = [*launch.LAUNCH, "--nproc-per-node=2", "--no-python", *script]
    return subprocess.run(command, capture_output=True, text=True, timeout=job.TIMEOUT_S)


@pytest.mark.parametrize("code", [0, 1])
def test_an_early_exit_without_end_is_a_failure(code):
    done = exit_after(10, code)
    assert done.returncode != 0 and "finished" not in done.stdout
    assert code or "rank 1 exited or closed its session without calling end()" in done.stderr


def test_ranks_that_finish_together_need_no_end():
    done = exit_after(64, 0)
    assert (done.returncode, done.stdout.count("finished")) == (0, 2), done.stderr
    assert "Error" not in done.stderr
