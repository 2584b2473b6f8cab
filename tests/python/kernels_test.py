"""The kernels for devices agree with the C++ codec.

Triton's run in its interpreter, which needs a process of their own.
"""

import collections
import ctypes
import functools
import itertools
import os
import re
import subprocess
import sys
from unittest import mock

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from tacit import selftest
from tacit._ffi._callbacks import Pass, Rows, SparseTerm, WeightDecay
from tacit.torch._device import _staging
from tacit.torch._device._kernels import HostKernels, kernels_for
from tacit.torch._device._terms import Format, Term
from tacit.torch._device._update import Matrix, Piece, Update, WeightDecays
from tacit.torch._replica._replica import Replica
from tacit.torch._sync._model import SiteModel, _PassStorage
from training import lone_rank

CPU = torch.device("cpu")
SIZES = {
    Format(1): (1, 64, 300),
    Format(2): (127,),
    Format(7): (5, 2001),
    Format(64): (5000,),
    Format(1023): (66_000,),
}


def inputs(size):
    def sample(*values):
        return torch.tensor(values)[torch.randint(len(values), (size,))]

    normal = torch.randn(size)
    return {
        "normal": normal,
        "bfloat16": normal.bfloat16().float(),
        "ties": sample(1.0, -1, 2, -2, 0),
        "zeros": sample(0.0, -0.0),
        "mostly zero": normal.where(normal > 2, -0.0),
        "tiny": 1e-33 * normal,
        "subnormal": 1e-40 * normal,
        "wide range": (20 * normal).exp(),
        "largest": sample(3.4e38, -3.3e38),
        "non-finite": normal.where(normal < 2.3, sample(torch.inf, -torch.inf, torch.nan)),
    }


def bits_of(values):
    return values.where(~values.isnan(), torch.nan).view(torch.int32).tolist()


def run_codec(kernels, layout, values):
    """Return a message, its compression error, and sums of it and of random bytes in ranges that
    cut blocks.
    """
    random, span = torch.Generator().manual_seed(0), range(10, 10 + len(values))
    noise = torch.randint(256, (layout.bytes(len(span)),), generator=random, dtype=torch.uint8)
    term, error = Term(span, 0.3, layout, noise.clone()), values.clone()
    kernels.encode(term, error)
    results = [term.data.tolist(), bits_of(error)]
    windows = range(span.stop + 9), span[len(span) // 3 :][:500]
    for one, window in itertools.product((term, Term(span, -0.7, layout, noise)), windows):
        total = torch.randn(len(window), generator=random).clamp(max=-0.0)
        kernels.add(one, window, total)
        results.append(bits_of(total))
    return results


def run_pass(kernels):
    """Return the vectors and results of a pass in two pieces, which meet within a weighted row."""
    random, span, layout = torch.Generator().manual_seed(0), range(12_000), Format(7)
    vectors, moments, results = (
        torch.randn(4, len(span), generator=random),
        torch.rand(2, 100, generator=random),
        torch.zeros(31),
    )
    moments[0, 3], moments[1, 5] = torch.nan, 0
    own, earlier = (
        Term(span, weight, layout, torch.empty(layout.bytes(len(span)), dtype=torch.uint8))
        for weight in (2, -0.3)
    )
    HostKernels().encode(earlier, vectors[3])
    update = Update(
        [own],
        [earlier],
        1.7,
        0.9,
        0.8,
        0.15,
        0.5,
        [Matrix(0, range(50, 10_050), 0.25, *moments)],
        span[::400],
        WeightDecays((0, 30, 400, 400, 5000), (0.1, 0, 0.3, 0.02, 0), (0.9, 0.7, 0.5, 1, 1)),
    )
    send = kernels.sender(update, results)
    drift = vectors[3].bfloat16()
    for part in (slice(layout.block_size), slice(layout.block_size, None)):
        send(Piece(span[part], *vectors[:3, part], drift[part]))
    model_error = vectors[0] - (vectors[1] + drift)
    return model_error, vectors[1:], results, drift


def compare_with_host(expected_name):
    torch.manual_seed(0)
    kernels, host = kernels_for(CPU), HostKernels()
    assert kernels.name == expected_name
    for layout, sizes in SIZES.items():
        for name, values in (case for size in sizes for case in inputs(size).items()):
            assert run_codec(kernels, layout, values) == run_codec(host, layout, values), (
                layout,
                name,
                len(values),
            )
    passes = run_pass(kernels), run_pass(host)
    assert not any(model_error.any() for model_error, *_ in passes)
    for actual, expected in zip(*passes):
        tolerance = max(1e-5, torch.finfo(expected.dtype).eps)
        torch.testing.assert_close(actual, expected, rtol=tolerance, atol=1e-5)
    with selftest.process_group(CPU):
        assert selftest.matches_host(Format(10), 3001, CPU)


def choose_among_broken_kernels():
    assert kernels_for.__wrapped__(CPU).name == "Triton"
    for effect in (None, RuntimeError("no C compiler")):
        with mock.patch("tacit.torch._device._triton.TritonKernels.add", side_effect=effect):
            assert kernels_for.__wrapped__(CPU).name == "tensor operations"


def interpret(call):
    done = subprocess.run(
        [sys.executable, "-B", "-c", f"import kernels_test; kernels_test.{call}"],
        cwd=os.path.dirname(__file__),
        env=os.environ | {"TRITON_INTERPRET": "1"},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    return done.stderr


def test_tensor_operations_encode_and_decode_bitwise_as_the_host_does():
    compare_with_host("tensor operations")


@pytest.mark.parametrize("layout", [Format(100), Format(5)], ids=str)
def test_device_rounds_equal_host_rounds(layout):
    with selftest.process_group(CPU):
        for size in (1, 7, 65_539):
            assert selftest.matches_host(layout, size, CPU), size


def test_the_comparison_detects_a_wrong_decoder(monkeypatch):
    monkeypatch.setattr("tacit.torch._device._kernels.TensorKernels.add", lambda *_: None)
    with selftest.process_group(CPU):
        assert not selftest.matches_host(Format(100), 1000, CPU)


@pytest.mark.full
def test_triton_kernels_encode_and_decode_bitwise_as_the_host_does():
    interpret("compare_with_host('Triton')")


@pytest.mark.full
def test_triton_is_not_used_if_it_fails_or_computes_other_results():
    warnings = interpret("choose_among_broken_kernels()")
    assert "results differ" in warnings and "no C compiler" in warnings


@pytest.mark.full
@pytest.mark.parametrize(
    "target", [("cuda", 80, 32), ("cuda", 90, 32), ("hip", "gfx942", 64)], ids=str
)
def test_triton_kernels_compile_without_fused_multiply_add(target, tmp_path, monkeypatch):
    import triton
    from triton.backends.compiler import GPUTarget
    from triton.runtime.jit import mangle_type

    from tacit.torch._device import _triton

    monkeypatch.setenv("TRITON_CACHE_DIR", str(tmp_path))
    with mock.patch.object(triton.JITFunction, "run", autospec=True) as launch:
        run_codec(_triton.TritonKernels(), Format(7), torch.ones(100))
        run_pass(_triton.TritonKernels())
    signatures = {
        (kernel, tuple(map(mangle_type, arguments))): options
        for (kernel, *arguments), options in launch.call_args_list
    }
    assert len(signatures) == 6
    for (kernel, types), options in signatures.items():
        source = triton.compiler.ASTSource(kernel, dict(zip(kernel.arg_names, types, strict=True)))
        compiled = triton.compile(source, GPUTarget(*target), options)
        assembly = compiled.asm["ptx" if target[0] == "cuda" else "amdgcn"]
        assert compiled.kernel and not re.search(r"fma\S*f32", assembly), kernel


class CountingDevice(TorchDispatchMode):
    """Counts the operations on meta tensors that a GPU would launch, and the transfers for which
    its host would wait.
    """

    def __init__(self):
        super().__init__()
        self.counts = collections.Counter()

    def __torch_dispatch__(self, function, _, args=(), kwargs=None):
        aten, kwargs = torch.ops.aten, kwargs or {}
        downloads = function is aten.copy_.default and args[1].is_meta and not args[0].is_meta
        if downloads or (
            function is aten._to_copy.default and args[0].is_meta and kwargs.get("device") == CPU
        ):
            self.counts["downloads"] += len(_staging._split(args[0]))
            return args[0] if downloads else torch.zeros_like(args[0], device=CPU)
        result = function(*args, **kwargs)  # fails if the host reads a value
        if function is aten.copy_.default and not args[1].is_meta:
            assert len(_staging._split(args[1])) < _staging._BUFFERS  # or else it waits
            self.counts["uploads"] += 1
        elif not function.is_view and "empty" not in str(function):
            self.counts["launches"] += any(
                getattr(leaf, "is_meta", False)
                for leaf in tree_leaves(args if result is None else result)
            )
        return result


@pytest.mark.full
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@pytest.mark.parametrize("layout", [Format(83), Format(5)], ids=["sparse", "dense"])
@mock.patch("torch.autocast", mock.MagicMock())  # which rejects meta tensors
def test_a_round_of_gpt2_among_four_sites_takes_few_launches_and_waits(dtype, layout):
    from transformers import GPT2Config, GPT2LMHeadModel

    from tacit.torch._device import _triton

    with (
        torch.device("meta"),
        mock.patch("tacit.torch._sync._sharded.kernels_for", return_value=_triton.TritonKernels()),
    ):
        module = GPT2LMHeadModel(GPT2Config()).to(dtype)
        optimizer = torch.optim.AdamW(module.parameters())
        optimizer.state.update(
            {p: {"exp_avg_sq": torch.empty_like(p)} for p in module.parameters()}
        )
        replica = Replica([module], optimizer, set(map(id, module.parameters())))
        model = SiteModel(replica, lone_rank(), looks_ahead=True)
    size, samples = module.num_parameters(), torch.zeros(256)
    message = torch.zeros(layout.bytes(size), dtype=torch.uint8)
    terms = (SparseTerm * 4)(*[SparseTerm(0, size, layout.group_size, 1, message.data_ptr())] * 4)
    moments, parameters = torch.ones(2, 50257), list(module.parameters())
    matrices = (Rows * 2)(
        *(
            Rows(
                k,
                sum(map(torch.numel, parameters[:k])),
                *parameters[k].shape,
                0.25,
                moments[0].data_ptr(),
                moments[1].data_ptr(),
            )
            for k in (0, len(parameters) - 4)
        )
    )
    firsts = list(itertools.accumulate(map(torch.numel, parameters[:-1]), initial=0))
    fractions = [1e-4 * (p.dim() > 1) for p in parameters]
    decays = (WeightDecay * len(firsts))(*zip(firsts, fractions, (1 - f for f in fractions)))
    for _ in range(2):  # the first round fills caches
        request = Pass(
            own=terms,
            own_count=1,
            mean=terms,
            mean_count=4,
            sample_stride=size // 256,
            sample_count=256,
            samples=samples.data_ptr(),
            matrices=matrices,
            matrix_count=2,
            weight_decays=decays,
            weight_decay_count=len(decays),
        )
        with CountingDevice() as exchange:  # before the forward pass
            model.state.local.show_own(model._weights)
        with CountingDevice() as device, mock.patch.object(_triton, "_launch") as launch:
            model.serve(functools.partial(_PassStorage(model).run_pass, ctypes.pointer(request)))
    assert size > 124e6 and launch.call_count > 0
    assert 0 < device.counts["launches"] <= 300 - launch.call_count
    assert device.counts["downloads"] == 1
    assert 0 < exchange.counts["launches"] <= 300


@pytest.mark.parametrize("edited", [None, 0, 500, 1002])
def test_the_host_adds_the_drift_only_to_an_unedited_model(edited):
    shared, drift = torch.randn(1003), torch.randn(1003).bfloat16()
    model = shared.clone()
    if edited is not None:
        model[edited] += 1
    expected = shared + drift if edited is None else model.clone()
    assert HostKernels().add_drift(model, shared, drift) == (edited is None)
    assert torch.equal(model, expected)
