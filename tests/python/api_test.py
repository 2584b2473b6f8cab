"""The public API: methods, arguments, exceptions, logging and `Session`."""

import array
import concurrent.futures
import inspect
import os
import re
import socket
import subprocess
import sys
import threading

import numpy
import pytest

import job
import tacit.torch
from tacit._ffi import _arrays, _callbacks, _native
from training import recorded_warnings


def test_misspelled_and_positional_arguments_raise():
    with pytest.raises(TypeError):
        tacit.Session(min_rank=2)
    with pytest.raises(TypeError):
        tacit.Session("local", 2)


def test_invalid_methods_raise_config_error():
    with pytest.raises(tacit.ConfigError, match="gossip-pga"):
        tacit.Session("gosip-pga")
    with pytest.raises(tacit.ConfigError, match="delay"):
        tacit.Session("local(delay=-1)")
    with pytest.raises(tacit.ConfigError, match="its own optimizer"):
        tacit.Session("local(lr=0.5)")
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
    session = tacit.Session("local(period=2)")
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


def test_a_callback_error_stays_on_its_thread():
    def fail():
        raise KeyboardInterrupt

    status = _callbacks.wait_callback(fail)(None)
    with concurrent.futures.ThreadPoolExecutor() as pool:
        assert pool.submit(_native.check, _native.Status.OK).exception() is None
    with pytest.raises(KeyboardInterrupt):
        _native.check(status)


def test_sessions_on_two_threads_can_poll_for_signals_at_once(monkeypatch):
    first, second = _callbacks.signal_callback(), _callbacks.signal_callback()
    results = []

    def poll_on_another_thread():
        if threading.current_thread() is threading.main_thread():
            with concurrent.futures.ThreadPoolExecutor() as pool:
                results.append(pool.submit(second, None).result())
        else:
            results.append("polled")

    monkeypatch.setattr(_callbacks, "run_deferred_handlers", poll_on_another_thread)
    assert (first(None), results) == (0, ["polled", 0])
