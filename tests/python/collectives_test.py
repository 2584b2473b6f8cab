"""Collective calls that only some ranks make: an error if the others never will, a warning if they
may be slow.
"""

import os
import pathlib
import re
import time

import pytest
import torch

import job
import tacit.torch
from training import make_site

BACKENDS = ["tcp", "torch"]


def run_script(scripts, backend, method="local", **settings):
    """Run this rank's script, and return its error or "".

    An action is a name, a step count or [step count, pause].
    """
    model = torch.nn.Linear(4, 4)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    try:
        for action in scripts[int(os.environ["RANK"])]:
            if action == "start":
                site = make_site(model, optimizer, method, backend=backend, **settings)
            elif action == "averaged":
                with site.shared_model():
                    pass
            elif action == "load":
                site.session.save(path := f"state-{site.rank}")
                site.session.load(path)
            elif action == "end":
                site.end()
            elif action == "record stderr":
                os.dup2(os.open("stderr", os.O_CREAT | os.O_WRONLY | os.O_APPEND), 2)
            elif action == "await warning":
                while "tacit: warning" not in (
                    pathlib.Path("stderr").read_text() if os.path.exists("stderr") else ""
                ):
                    time.sleep(0.05)
            elif action == "return stderr":
                return pathlib.Path("stderr").read_text()
            else:
                count, pause = action if isinstance(action, list) else (action, 0)
                for _ in range(count):
                    model(torch.randn(2, 4)).square().mean().backward()
                    optimizer.step()
                    optimizer.zero_grad()
                    time.sleep(pause)
    except tacit.Error as error:
        return str(error)
    return ""


def run(backend, *scripts, **settings):
    return job.run(
        "collectives_test.run_script",
        ranks=len(scripts),
        timeout=90,
        scripts=scripts,
        backend=backend,
        **settings,
    )


@pytest.mark.parametrize("backend", BACKENDS)
def test_call_fails_on_all_ranks_when_the_others_are_in_end(backend):
    for error in run(
        backend, ["start", 20, "averaged", "end"], ["start", 20, "end"], ["start", 20, "end"]
    ):
        assert "averaging the model after step 20 on rank 0 cannot complete" in error
        assert re.search(r"(ranks 1 and 2|rank [12]) reached end\(\)", error)
        assert "call end() on all ranks first" in error


@pytest.mark.parametrize("backend", BACKENDS)
def test_call_fails_when_another_rank_blocks_in_its_next_round(backend):
    for error in run(
        backend, ["start", 20, "end"], ["start", 10, "load", 10, "end"], method="parallel"
    ):
        assert (
            "loading a state after step 10 on rank 1 cannot complete: rank 0 continued training"
            in error
        )


@pytest.mark.parametrize("backend", BACKENDS)
def test_different_calls_fail(backend):
    for error in run(backend, ["start", 3, "averaged", "end"], ["start", 3, "load", "end"]):
        assert "after step 3" in error and "made a different collective call" in error


@pytest.mark.full
@pytest.mark.parametrize("backend", BACKENDS)
def test_same_call_after_different_steps_fails(backend):
    for error in run(backend, ["start", 2, "averaged", "end"], ["start", 3, "averaged", "end"]):
        assert "averaging the model after step" in error and "cannot complete" in error


@pytest.mark.full
@pytest.mark.parametrize("backend", BACKENDS)
def test_call_fails_while_another_rank_makes_local_steps(backend):
    errors = run(
        backend, ["start", 10, "averaged"], ["start", [400, 0.01], "end"], schedule="every(100000)"
    )
    for error in errors:
        assert (
            "averaging the model after step 10 on rank 0 cannot complete: rank 1 continued training"
            in error
        )


@pytest.mark.full
def test_elastic_job_continues_without_the_rank_that_called_alone():
    errors = run(
        "tcp(min_ranks=2)",
        ["start", 20, "end"],
        ["start", 10, "averaged"],
        ["start", 20, "end"],
        method="parallel",
    )
    assert errors[0] == errors[2] == ""
    assert "averaging the model after step 10 on rank 1 cannot complete" in errors[1]


@pytest.mark.full
@pytest.mark.parametrize(
    "backend, before, after, call",
    [
        ("tcp", [], ["start", 10, "end"], "initialization"),
        *(
            (backend, ["start", 10], ["averaged", 2, "end"], "averaging the model after step 10")
            for backend in BACKENDS
        ),
        *((backend, ["start", 10], ["end"], "end()") for backend in BACKENDS),
    ],
)
def test_slow_rank_is_named_in_a_warning_and_the_run_completes(backend, before, after, call):
    output, *errors = run(
        backend,
        ["record stderr", *before, *after, "return stderr"],
        [*before, *after],
        [*before, "await warning", *after],
    )
    assert errors == ["", ""]
    assert (
        f"tacit: warning: rank 0: {call} has waited" in output
        and "for rank 2 and keeps waiting" in output
    )


@pytest.mark.full
@pytest.mark.parametrize("backend", BACKENDS)
def test_end_does_not_warn_while_another_rank_trains(backend):
    output, error = run(
        backend,
        ["record stderr", "start", 10, "end", "return stderr"],
        ["start", [110, 0.1], "end"],
    )
    assert error == "" and "tacit: warning" not in output


@pytest.mark.full
@pytest.mark.parametrize("backend", BACKENDS)
def test_slow_rank_is_not_judged_by_its_position_in_an_earlier_run(backend):
    first_run = ["start", 20, "end"]
    assert run(
        backend,
        [*first_run, "start", 1, "averaged", "end"],
        [*first_run, "start", [1, 2.5], "averaged", "end"],
    ) == ("", "")


def start_with_own_method(methods, backend):
    return run_script([["start", 1]] * len(methods), backend, methods[int(os.environ["RANK"])])


@pytest.mark.parametrize("backend", BACKENDS)
def test_configuration_mismatch_names_the_ranks(backend):
    methods = [f'schedule = "every({period})"' for period in (4, 4, 8)]
    for error in job.run(
        "collectives_test.start_with_own_method", ranks=3, methods=methods, backend=backend
    ):
        assert re.search(
            r"`schedule` is every\(\S*4\) on ranks 0 and 1 and every\(\S*8\) on rank 2", error
        )
