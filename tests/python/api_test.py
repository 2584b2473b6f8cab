"""The public API: method classes, arguments, exceptions, logging and `Session`."""

import array
import concurrent.futures
import dataclasses
import inspect
import json
import os
import pathlib
import re
import signal
import socket
import subprocess
import sys
import time

import numpy
import pytest
import torch
import torch.distributed as dist

import job
import tacit.torch
from tacit import _methods
from tacit._ffi import _arrays, _callbacks, _native
from tacit.torch._device import _binder, _group
from training import Run, make_model, make_optimizer, recorded_warnings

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
    model = make_model()
    for call in (
        lambda: tacit.LocalSGD(8),
        lambda: tacit.DiLoCo(perod=8),
        lambda: tacit.Session(min_rank=2),
        lambda: tacit.Session(tacit.LocalSGD),
        lambda: Run("local", step=5),
        lambda: tacit.torch.Site(model, make_optimizer(model), "local", 5),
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
    os.environ.clear()
    session = tacit.Session(
        "local", backend=f"tcp(rank=0, nodes=2, master=localhost, port={port}, start_timeout_s=1)"
    )
    session.bind(tacit.Role.PARAMETERS, [array.array("f", [1])])
    with pytest.raises(tacit.TimeoutError):
        session.start()


def test_a_missing_rank_raises_timeout_error():
    job.run("api_test.connect_to_a_missing_rank", 1)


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


def test_profiler_traces_label_communication():
    run = Run("local")
    with run.site, torch.profiler.profile() as profile:
        run.train(1)
    assert "tacit" in {event.name for event in profile.events()}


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


def test_an_open_site_patches_nothing_in_pytorch_but_the_grad_scaler():
    stderr = run_script("""
import inspect, sys, torch, torch.distributed as dist

def snapshot():
    modules = [module for name, module in list(sys.modules.items())
               if name.split(".")[0] == "torch"]
    classes = [value for module in modules for value in vars(module).values()
               if issubclass(type(value), type)]
    return {(id(owner), name): value for owner in modules + classes
            for name, value in vars(owner).items()
            if callable(value) or type(value) in (property, classmethod, staticmethod)}

dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
before = snapshot()
import tacit.torch
tacit.torch.Site(model, optimizer, batch_size=1, backend="torch").end()
after = snapshot()
assert all(after.get(key) is value for key, value in before.items())
site = tacit.torch.Site(model, optimizer, batch_size=1, backend="torch")
model(torch.ones(2)).sum().backward()
optimizer.step()
after = snapshot()
changed = [key[1] for key, value in before.items() if after.get(key) is not value]
added = [key[1] for key, value in after.items()
         if inspect.isfunction(value) and value.__module__.startswith("tacit")]
assert changed == added == ["_maybe_opt_step"], (changed, added)
dist.destroy_process_group()
""")
    assert "without having called end()" in stderr


@pytest.mark.parametrize("program_exists", [True, False])
def test_end_writes_the_report_or_warns(tmp_path, monkeypatch, program_exists):
    if not program_exists:
        monkeypatch.setattr(_native, "PROGRAM", tmp_path / "missing")
        monkeypatch.setenv("TACIT_PROGRAM", str(tmp_path / "missing"))
    with recorded_warnings() as messages:
        Run("auto", output_dir=tmp_path).train(1).end()
    assert pathlib.Path(tmp_path, "report.html").exists() == program_exists
    assert any("could not write the report" in message for message in messages) != program_exists


def test_explicit_master_weights_are_validated():
    model = make_model().bfloat16()
    weight = model[0].weight
    for mapping, message in (
        ({weight: weight.detach().float() + 1}, "0.weight"),
        ({weight: torch.zeros(3)}, "0.weight"),
        ({weight.detach(): weight.detach().float()}, "trainable parameter"),
    ):
        with pytest.raises(tacit.ConfigError, match=message):
            Run("local", model, master_weights=mapping)
    stale = {weight: weight.detach().float()}  # which this optimizer does not update
    with pytest.raises(tacit.ConfigError, match="update the mapping"):
        weight.grad = torch.ones_like(weight)
        Run("local", model, master_weights=stale).optimizer.step()


def test_a_signal_cannot_skip_a_callback(monkeypatch):
    # Not contiguous, so it needs callbacks.
    model, writes = torch.nn.Conv2d(2, 2, 3).to(memory_format=torch.channels_last), []
    read, write = _binder.Storage.read, _binder.Storage.write
    monkeypatch.setattr(
        _binder.Storage,
        "read",
        lambda *args: (armed and signal.raise_signal(signal.SIGINT), read(*args))[1],
    )
    monkeypatch.setattr(
        _binder.Storage, "write", lambda *args: writes.append(armed) or write(*args)
    )
    armed = False
    site = Run("local", model).site
    armed = True
    with pytest.raises(KeyboardInterrupt):
        site.session.average_model()
    site.close()
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
    assert any(writes)
    with _callbacks.deferring_signals():  # no second interrupt is left pending
        pass


def evaluate_in_inference_mode():
    run = Run("local", make_model(norm=True), backend="torch")
    for step in range(8):
        run.train(1)
        with torch.inference_mode(step == 0), run.site.shared_model():
            pass
    return run.end()


def test_averaging_in_inference_mode_does_not_break_later_steps():
    first, second = job.run("api_test.evaluate_in_inference_mode", 2)
    assert first == second


def lose_a_peer_of_a_process_group():
    run = Run("parallel", backend="torch")
    dist.barrier()
    if dist.get_rank() == 1:
        pathlib.Path("1.json").write_text("[null]")
        os.kill(os.getpid(), signal.SIGKILL)
    with pytest.raises(tacit.PeerLostError):
        run.train(1)


def test_a_lost_peer_of_a_process_group_raises_peer_lost_error():
    job.run("api_test.lose_a_peer_of_a_process_group", 2, flags=("--min-ranks", "1"))


def lose_a_peer_during_a_send():
    dist.init_process_group("gloo")
    network = _group._Network()
    data = torch.zeros(1 << 26, dtype=torch.uint8)  # more than the sockets can buffer
    pids = [None, None]
    dist.all_gather_object(pids, os.getpid())
    if dist.get_rank() == 1:
        pathlib.Path("1.json").write_text("[null]")
        _receiving = network._group.recv([data], 0, 0)
        os.kill(os.getpid(), signal.SIGSTOP)
    time.sleep(0.5)
    with concurrent.futures.ThreadPoolExecutor() as pool:
        status = pool.submit(network.send, 1, data.data_ptr(), len(data))
        time.sleep(0.5)
        os.kill(pids[1], signal.SIGKILL)
        network.abort()
    assert status.result() == _group.Status.PEER_LOST


def test_an_abort_ends_a_send_that_a_lost_peer_has_interrupted():
    job.run("api_test.lose_a_peer_during_a_send", 2, flags=("--min-ranks", "1"))
