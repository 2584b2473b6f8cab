"""The public API: method classes, arguments, exceptions, logging and `Session`."""

import array
import dataclasses
import inspect
import json
import os
import re
import socket
import subprocess
import sys

import numpy
import pytest

import job
import tacit.torch
from tacit import _methods
from tacit._ffi import _arrays, _native
from training import recorded_warnings

# Each class with its recipe and another value for each of its fields.
METHODS = {
    tacit.Auto: (
        "auto",
        {"sensitivity": 0.001, "max_mbit_per_s": 1, "max_period": 1, "replay": "plans.jsonl"},
    ),
    tacit.Synchronous: ("parallel", {"compression": "int8"}),
    tacit.LocalSGD: ("local", {"period": 7, "warmup_steps": 9, "delay": 2, "compression": "int8"}),
    tacit.DiLoCo: (
        "diloco",
        {"period": 50, "outer_lr": 0.5, "outer_momentum": 0.5, "compression": "int8"},
    ),
    tacit.StreamingDiLoCo: (
        "streaming-diloco",
        {
            "period": 40,
            "outer_lr": 0.5,
            "outer_momentum": 0.5,
            "compression": "bf16",
            "fragments": 2,
            "delay": 2,
            "merge": 0.25,
        },
    ),
    tacit.SparseLoCo: ("sparseloco", {"period": 20, "k": 32, "error_decay": 0.5}),
    tacit.GossipPGA: ("gossip-pga", {"period": 7, "topology": "ring"}),
    tacit.GossipAGA: ("gossip-aga", {"initial_period": 3, "max_period": 4, "topology": "ring"}),
    tacit.LUPA: ("lupa", {"initial_period": 8, "max_period": 16}),
    tacit.ADPSGD: ("adpsgd", {"initial_period": 2, "max_period": 4}),
    tacit.A2SGD: ("a2sgd", {"period": 8}),
}


def simulate(method, directory):
    """Return the result of a deterministic run on a slow simulated network."""
    base, keys = _methods.resolve(method)
    flags = [
        text for key, value in keys.items() for text in (f"--{key.replace('_', '-')}", str(value))
    ]
    done = subprocess.run(
        [
            job.PROGRAM,
            "run",
            "--method",
            base,
            *flags,
            "--backend",
            "sim(nodes=4, gbit_per_s=0.002)",
            "--steps",
            "520",
            "--json",
        ],
        cwd=directory,
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    summary = json.loads(done.stdout)
    return summary["loss"], summary["mb_sent"]


@pytest.mark.parametrize("method", METHODS)
def test_method_defaults_equal_the_recipe_and_each_field_takes_effect(method, tmp_path):
    recipe, changes = METHODS[method]
    (tmp_path / "plans.jsonl").write_text('{"type": "period", "step": 0, "to": 5, "bits": 1}')
    assert set(changes) == {field.name for field in dataclasses.fields(method)}
    default = simulate(method(), tmp_path)
    assert default == simulate(recipe, tmp_path)
    for name, value in changes.items():
        assert simulate(method(**{name: value}), tmp_path) != default, name
    tacit.Session(method(**changes)).close()


def test_all_method_classes_are_tested():
    exported = [getattr(tacit, name) for name in tacit.__all__]
    assert {c for c in exported if isinstance(c, type) and issubclass(c, tacit.Method)} == {
        tacit.Method,
        tacit.Recipe,
        *METHODS,
    }


def test_recipe_has_all_keys():
    table = subprocess.run(
        [job.PROGRAM, "list", "keys"], check=True, capture_output=True, text=True
    ).stdout
    keys = set(re.findall(r"^([a-z_]+) ", table, re.MULTILINE)) - {"key"}
    assert keys == {field.name for field in dataclasses.fields(tacit.Recipe)} - {"base"}


def test_recipe_overrides_its_base():
    method = tacit.Recipe(tacit.LocalSGD(period=3, delay=1), delay=0, seed=5)
    assert _methods.resolve(method) == (
        "local",
        {"schedule": "every(3)", "global_codec": "dense", "delay": 0, "seed": 5},
    )


def test_misspelled_and_positional_arguments_raise():
    for call in (
        lambda: tacit.LocalSGD(8),
        lambda: tacit.DiLoCo(perod=8),
        lambda: tacit.Session(min_rank=2),
        lambda: tacit.Session(tacit.LocalSGD),
    ):
        with pytest.raises(TypeError):
            call()


def test_invalid_methods_raise_config_error():
    with pytest.raises(tacit.ConfigError, match="gossip-pga"):
        tacit.Session("gosip-pga")
    with pytest.raises(tacit.ConfigError, match="delay"):
        tacit.Session(tacit.LocalSGD(delay=-1))
    with pytest.raises(tacit.ConfigError, match="dtype"):
        tacit.Session("local").bind(tacit.Role.PARAMETERS, [array.array("q", [1])])


def connect_to_a_missing_rank():
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    variables = os.environ.copy()
    os.environ.clear()
    session = tacit.Session(
        "local", backend=f"tcp(rank=0, nodes=2, master=localhost, port={port}, start_timeout_s=1)"
    )
    session.bind(tacit.Role.PARAMETERS, [array.array("f", [1])])
    with pytest.raises(tacit.TimeoutError):
        session.start()
    os.environ.update(variables)


def test_a_missing_rank_raises_timeout_error():
    job.run(connect_to_a_missing_rank, 1)


def test_public_docstrings_describe_all_arguments():
    exported = [getattr(module, name) for module in (tacit, tacit.torch) for name in module.__all__]
    classes = [c for c in exported if inspect.isclass(c) and not issubclass(c, (Exception, int))]
    methods = [f for c in classes for name, f in vars(c).items() if not name.startswith("_")]
    for documented in [*classes, *filter(inspect.isfunction, [*exported, *methods])]:
        for name in set(inspect.signature(documented).parameters) - {"self"}:
            assert re.search(rf"^\s+{name}: ", documented.__doc__, re.MULTILINE), (documented, name)


def test_session_trains_plain_arrays():
    weights = array.array("f", [1, 2, 3])
    session = tacit.Session(tacit.LocalSGD(period=2))
    session.bind(tacit.Role.PARAMETERS, {"x": weights})
    session.start()
    for _ in range(5):
        if session.begin_step(0.1, loss=1.0):
            weights[0] += 1
            session.end_step()
    session.end()
    assert list(weights) == [6, 2, 3]


def test_dlpack_arrays_are_described_without_a_copy():
    class Foreign:
        def __init__(self, values):
            self.__dlpack__ = values.__dlpack__

    for values, expected in (
        (numpy.zeros((4, 3, 2), "float32"), (4, 6, _native.FLOAT32)),
        (numpy.zeros(5, "float16"), (1, 5, _native.FLOAT16)),
    ):
        tensor = _arrays.describe("x", Foreign(values))
        assert (tensor.data, tensor.rows, tensor.columns, tensor.dtype) == (
            values.ctypes.data,
            *expected,
        )
    for unsupported in (
        numpy.zeros((4, 6))[:, ::2],
        Foreign(numpy.zeros((4, 6))[:, ::2]),
        numpy.zeros(3, "int32"),
    ):
        with pytest.raises(tacit.ConfigError):
            _arrays.describe("x", unsupported)


def test_a_session_can_follow_one_that_was_aborted():
    for ends in (True, False, True):
        session = tacit.Session("local")
        session.bind(tacit.Role.PARAMETERS, [array.array("f", [1])])
        session.start()
        if ends:
            session.end()
        session.close()


def run_script(script):
    done = subprocess.run(
        [sys.executable, "-B", "-c", script], capture_output=True, text=True, timeout=300
    )
    assert done.returncode == 0, done.stderr
    return done.stderr


def test_warnings_are_visible_without_logging_configuration():
    assert re.match(
        "tacit: .*in place",
        run_script("""
import array, tacit
session = tacit.Session("local")
session.bind(tacit.Role.PARAMETERS, [array.array("f", [1])])
session.start()
for _ in range(40):  # without an update
    session.begin_step(0.1)
    session.end_step()
"""),
    )


@pytest.mark.parametrize("program_exists", [True, False])
def test_end_writes_the_report_or_warns(tmp_path, monkeypatch, program_exists):
    if not program_exists:
        monkeypatch.setattr(_native, "PROGRAM", tmp_path / "missing")
        monkeypatch.setenv("TACIT_PROGRAM", str(tmp_path / "missing"))
    with recorded_warnings() as messages:
        session = tacit.Session("local", output_dir=tmp_path)
        session.bind(tacit.Role.PARAMETERS, [array.array("f", [1])])
        session.start()
        session.begin_step(0.1)
        session.end_step()
        session.end()
    assert (tmp_path / "report.html").exists() == program_exists
    assert any("could not write the report" in message for message in messages) != program_exists


def test_rebinding_an_array_instead_of_updating_it_warns():
    weights = numpy.ones(4)
    session = tacit.Session("local")
    session.bind(tacit.Role.PARAMETERS, [weights])
    session.start()
    with recorded_warnings() as messages:
        for _ in range(40):
            if session.begin_step(0.1):
                weights = weights - 0.1
                session.end_step()
    session.end()
    assert any("in place" in message for message in messages)


def bind_a_jax_array():
    import jax.numpy

    with pytest.raises(tacit.ConfigError, match="immutable"):
        tacit.Session("local").bind(tacit.Role.PARAMETERS, {"w": jax.numpy.zeros(8)})


@pytest.mark.full
def test_jax_arrays_are_rejected():
    job.run(bind_a_jax_array, 1)
