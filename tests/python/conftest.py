"""Sets up the environment of the tests and of the processes that they start."""

import importlib.util
import os
import pathlib
import signal
import sys

import pytest

ROOT = pathlib.Path(__file__).resolve().parents[2]

os.environ.setdefault("TACIT_PROGRAM", str(ROOT / "build/ci/tacit"))
os.environ.setdefault("TACIT_LIBRARY", str(ROOT / "build/ci/src/libtacit_c.so"))
sys.path[:0] = os.environ.setdefault("PYTHONPATH", str(ROOT / "python")).split(os.pathsep)

if (torch := importlib.util.find_spec("torch")) and torch.origin.startswith("/usr/lib/"):
    os.environ.setdefault("USE_LIBUV", "0")  # Debian 13's PyTorch is built without libuv
    # And its oneDNN computes wrong convolution gradients on some CPUs.
    os.environ.setdefault("ONEDNN_MAX_CPU_ISA", "AVX")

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
        default="strict",
        help="Accelerator for the device tests, such as cuda (default: a stand-in on the CPU)",
    )


def pytest_runtest_setup(item):
    if item.get_closest_marker("fsdp") and not hasattr(
        importlib.import_module("torch").cpu.Stream, "record_event"
    ):
        pytest.skip("this PyTorch cannot run fully_shard on the CPU")


@pytest.fixture
def device(request):
    name = request.config.getoption("device")
    if name == "strict" and not importlib.import_module("strict_device").IS_SUPPORTED:
        pytest.skip("this PyTorch has no PrivateUse1 backend in Python")
    if name != "strict" and getattr(importlib.import_module("torch"), name).device_count() < 2:
        pytest.fail(f"these tests need two {name} devices")
    return name


@pytest.fixture
def strict(device):
    if device != "strict":
        pytest.skip("needs the checks of the stand-in")
    return device
