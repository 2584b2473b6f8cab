"""Sets up the environment of the tests and of the processes that they start."""

import importlib
import os
import pathlib
import signal
import sys

import pytest

ROOT = pathlib.Path(__file__).resolve().parents[2]

os.environ.setdefault("TACIT_PROGRAM", str(ROOT / "build/ci/tacit"))
os.environ.setdefault("TACIT_LIBRARY", str(ROOT / "build/ci/src/libtacit_c.so"))
sys.path[:0] = os.environ.setdefault("PYTHONPATH", str(ROOT / "python")).split(os.pathsep)

# Otherwise, a check for CUDA in the fork server would make it unusable in the ranks.
os.environ.setdefault("PYTORCH_NVML_BASED_CUDA_CHECK", "1")

# The tests share the cores.
os.environ.setdefault("OMP_NUM_THREADS", "1")

# A background job inherits SIGINT as ignored and passes that on, so its ranks would never raise
# KeyboardInterrupt.
signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_addoption(parser):
    parser.addoption(
        "--device",
        default="stand-in",
        help="Accelerator for the device tests, such as cuda (default: a stand-in for CUDA)",
    )


@pytest.fixture
def device(request):
    name = request.config.getoption("device")
    if name == "stand-in":
        return name if importlib.import_module("cuda_stand_in").is_available() else "strict"
    if name != "strict" and getattr(importlib.import_module("torch"), name).device_count() < 2:
        pytest.fail(f"these tests need two {name} devices")
    return name


@pytest.fixture
def strict():
    """The device that finds missing waits, and that has no Triton."""
    return "strict"
