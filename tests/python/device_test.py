"""Runs sites and drop-in jobs on an accelerator: that of strict_device.py, or `--device`."""

import concurrent.futures
import functools
import sys
import time
from unittest import mock

import pytest
import torch
import torch.distributed as dist

import devices
import drop_in
import drop_in_collectives_test
import drop_in_training_test
import job
import sites
import strict_device
import tacit.torch
from tacit import selftest
from tacit.torch._device import _staging, _streams
from tacit.torch._device._kernels import TensorKernels
from tacit.torch._device._stopwatch import Stopwatch
from tacit.torch._device._terms import Term
from tacit.torch._replica._ranks import Leader
from tacit.torch._sites._sharded import ShardedState

DDP = {"ranks": 2, "parallel": "ddp"}
FSDP = {"ranks": 2, "parallel": "fsdp"}
MASTERS = DDP | {"dtype": "bfloat16", "masters": True}
# A few steps reduce the loss from 10 to about 1. The stand-in takes much longer than the CPU.
QUICK = {"target_mean": 3, "lr": 0.02, "one_cycle": False, "heartbeat_timeout_s": 20}
full = functools.partial(pytest.param, marks=pytest.mark.full)


@pytest.fixture
def device(request):
    name = request.config.getoption("device")
    if name == "strict" and not strict_device.IS_SUPPORTED:
        pytest.skip("this PyTorch has no PrivateUse1 backend in Python")
    if name != "strict" and getattr(torch, name).device_count() < 2:
        pytest.fail(f"these tests need two {name} devices")
    return name


@pytest.fixture
def strict(device):
    if device != "strict":
        pytest.skip("needs the checks of the stand-in")
    return device


def run(function, device, ranks=1, **arguments):
    return job.run(f"device_test.{function.__name__}", ranks, device=device, **arguments)


def check_two_sites(cluster, **options):
    """Check that two sites learn, and that all their ranks end with a bitwise identical model."""
    options |= QUICK | {"steps": 20, "min_sites": 2, "batch": "grow"}
    both = [cluster.add(name, **options) for name in "ab"]
    cluster.results(both, 120)
    checksums = {result["checksum"] for site in both for result in site.result()}
    assert len(checksums) == 1, "the models differ"
    cluster.check_shared_models()
    for site in both:
        assert site.recent("loss")[-1]["loss"] < 0.5 * site.first_loss, "the loss stays high"


@pytest.mark.parametrize(
    "options",
    [
        pytest.param(DDP | {"batch_norm": True}, id="ddp"),
        pytest.param(FSDP, id="fsdp"),
        pytest.param(MASTERS | {"offloads": True}, id="offloaded masters"),
        full(MASTERS, id="masters"),
        full(FSDP | {"offloads": True}, id="offloaded fsdp"),
        full(DDP | {"state_location": "host"}, id="state on the host"),
        full(DDP | {"method": "parallel"}, id="gradients"),
        full(FSDP | {"method": "parallel"}, id="sharded gradients"),
        full(MASTERS | {"method": "local", "offloads": True}, id="local"),
    ],
)
def test_two_sites_learn_one_model(cluster, device, options):
    check_two_sites(cluster, device=device, **options)


@pytest.mark.parametrize("options", [{}, full(DDP), full(FSDP)], ids=["one rank", "ddp", "fsdp"])
def test_a_site_resumes_from_a_checkpoint_and_another_joins(cluster, device, options):
    cluster.options |= QUICK | {"device": device, "save_every": 5}
    first = cluster.add("a", **options)
    sites.wait_until(lambda: len(first.recent("loss")) > 5, 60, cluster.describe)
    first.kill()
    untrained_loss = first.first_loss
    saved = torch.load(first.directory / "checkpoint.pt")["site"]
    second = cluster.add("b", **options)
    cluster.await_training(first.start(), second)
    for site in (first, second):
        assert site.first_loss < 0.5 * untrained_loss
        assert site.recent("samples")[0]["samples"] >= saved["samples"]
    cluster.finish(first, second)


@pytest.mark.full
def test_sites_on_the_device_and_on_the_cpu_share_one_model(cluster, device):
    both = [cluster.add("a", device=device), cluster.add("b")]
    cluster.await_training(*both)
    sites.wait_until(cluster.check_shared_models, 60, cluster.describe)
    cluster.finish(*both)


def train_with_defect(defect, **options):
    new_groups = dist.new_subgroups_by_enumeration
    uploaded = Term.uploaded
    patches = {
        "cpu tensor": (dist, "new_subgroups_by_enumeration", lambda *args, **_: new_groups(*args)),
        "missing wait": (_staging._PinnedBuffer, "record", mock.Mock()),
        "wrong device": (Term, "uploaded", lambda term, _: uploaded(term, "strict:0")),
    }
    with mock.patch.object(*patches[defect]):
        return sites.train(**options)


@pytest.mark.parametrize(
    ("defect", "options", "message"),
    [
        ("cpu tensor", DDP, "No backend type associated with device type cpu"),
        ("missing wait", {}, "the models differ"),
        ("wrong device", {}, "uses strict:0"),
    ],
    ids=["cpu tensor", "missing wait", "wrong device"],
)
def test_a_planted_defect_fails(cluster, strict, defect, options, message):
    program = "device_test.train_with_defect"
    with pytest.raises(AssertionError) as failure:
        check_two_sites(cluster, device=strict, program=program, defect=defect, **options)
    assert message in str(failure.value) + "".join(site.output for site in cluster.sites.values())


def save_on_the_host(device):
    device = devices.select(device)
    dist.init_process_group(devices.backend(device))
    torch.__future__.set_swap_module_params_on_conversion(True)  # keeps the stand-in's parameters
    model = torch.nn.Linear(256, 256, device=device)  # large enough to be divided among the ranks
    optimizer = torch.optim.SGD(model.parameters())
    with tacit.torch.Site(model, optimizer, batch_size=1, port=sites.free_port()) as site:
        before = model.weight.detach().cpu()
        with site.shared_model():
            model.cpu()
        model.to(device)
        assert torch.equal(model.weight.cpu(), before)


def test_a_script_may_move_the_shared_model_to_the_host(device):
    run(save_on_the_host, device, ranks=2)


def ddp_script():
    script = drop_in_training_test
    model = torch.nn.parallel.DistributedDataParallel(script.wide_model())
    optimizer = script.adam(model.parameters())
    for first in range(0, 60, 20):
        script.train(model, optimizer, range(first, first + 20))
        count = torch.ones(1, device=devices.current)
        dist.all_reduce(count)
        assert count.item() == dist.get_world_size()
        dist.barrier()
    return script.summary(model)


def check_exchange(summaries):
    """Check that the first site has received the last one's updates, whatever the period was."""
    losses, moved, plans = zip(*summaries)
    first, *_, last = torch.tensor(moved)
    assert max(losses) < 0.4
    assert torch.cosine_similarity(first, last, dim=0) > 0.3
    assert "bits per parameter" in plans[0][0]


class TestDropIn:
    @pytest.mark.parametrize("nodes", [(1, 1), full((2, 2))], ids=str)
    def test_auto_trains_with_ddp(self, device, nodes):
        summaries = drop_in.run(ddp_script, nodes, drop_in.SLOW, device=device)
        check_exchange(summaries)

    @pytest.mark.full
    def test_auto_trains_with_fsdp(self, device):
        script = drop_in_training_test.sharded
        options = {"device": device, "shape": (2, 2), "is_wide": True}
        check_exchange(drop_in.run(script, (2, 2), drop_in.SLOW, **options))

    @pytest.mark.full
    def test_parallel_matches_ddp_on_the_cpu(self, device):
        script = drop_in_training_test.mixed_precision_loop
        expected = drop_in.run_with_gloo(script, 4, skips_sync=True)
        actual = drop_in.run(script, (2, 2), {"method": "parallel"}, device=device, skips_sync=True)
        for own, reference in zip(actual, expected):
            assert own == pytest.approx(reference, abs=1e-4)

    @pytest.mark.full
    def test_generated_collectives_give_the_results_of_gloo(self, device):
        script = drop_in_collectives_test.random_collectives
        expected = drop_in.run_with_gloo(script, 5, count=40)
        # No group is within a site, because NCCL lacks the bitwise reductions.
        assert drop_in.run(script, (1, 2, 2), device=device, count=40) == expected

    @pytest.mark.full
    def test_groups_inherit_the_device_and_can_be_split(self, device):
        drop_in_collectives_test.check_bound_groups(device)


def self_test(device):
    sys.argv[1:] = ["--device", str(devices.select(device)), "--parameters", "1000"]
    return selftest.main()


@pytest.mark.full
def test_the_self_test_passes(device):
    assert run(self_test, device, ranks=2) == (0, 0)


def self_test_device(device):
    module = _streams.module_of(devices.select(device))
    del sys.argv[1:]
    with (
        mock.patch.dict("os.environ", LOCAL_RANK="3"),
        mock.patch.object(module, "set_device", sys.exit),
        pytest.raises(SystemExit, match=f"{device}:3"),
    ):
        selftest.main()


def test_the_self_test_selects_the_device_of_its_local_rank(device):
    run(self_test_device, device)


def round_trips(device):
    for size in (0, 1, 100, 3, 1001, 128, 5000):
        for dtype in (torch.uint8, torch.float32):
            values = torch.randint(200, (size,), dtype=dtype)
            host = values.clone()
            remote = torch.zeros(size, dtype=torch.bfloat16, device=device)
            _staging.copy(remote, host)
            host.zero_()
            _staging.copy(host, remote)
            assert torch.equal(host, values)


def staged_copies(device):
    device = devices.select(device)
    _staging._BUFFER_BYTES = 512
    with mock.patch("torch.empty", wraps=torch.empty) as empty:
        with torch.inference_mode():
            _staging.reserve(device)
        with concurrent.futures.ThreadPoolExecutor() as pool:
            list(pool.map(round_trips, [device, device]))
    return [call.kwargs["device"] for call in empty.mock_calls if call.kwargs.get("pin_memory")]


def test_threads_share_a_fixed_set_of_pinned_buffers(device):
    assert run(staged_copies, device) == (["cpu"] * _staging._BUFFERS,)


def work_without_waiting(device):
    device = devices.select(device)
    watch = Stopwatch(device)
    first_s = watch.stop(correction_s=1000)
    _streams.synchronize(device)
    event = _streams.current_stream(device).record_event()
    watch.start()
    for _ in range(20):
        _staging.copy(torch.empty(1000, device=device), torch.ones(1000))
    completed_s = watch.stop()
    assert first_s >= 1000
    assert completed_s >= 1000
    assert watch.stop(correction_s=-1) == completed_s
    assert not event.query()


def test_uploads_and_the_stopwatch_do_not_wait_for_the_device(strict):
    run(work_without_waiting, strict)


def time_behind_backlog(device):
    device = devices.select(device)
    with mock.patch("time.monotonic", return_value=10) as clock:
        watch = Stopwatch(device)
        clock.return_value = 13
        watch._began.record()  # the device gets there only now
        clock.return_value = 14
        later = Stopwatch(device)
        assert watch.overlap_s(later) == 0
        assert watch.await_device() == 3
        assert watch.overlap_s(later) == 3


def test_the_stopwatch_reports_the_time_of_earlier_work(strict):
    run(time_behind_backlog, strict)


def idle_time_before_a_read(device):
    module = torch.nn.BatchNorm1d(2, device=devices.select(device))
    optimizer = torch.optim.SGD(module.parameters())
    with tacit.torch.Site(module, optimizer, batch_size=1, port=sites.free_port()) as site:
        model = site._driver.model

        def wait_and_read():
            begin_s = model.idle_clock()
            clock.return_value = 13
            model._since_access._began.record()  # the device completes the step only now
            clock.return_value = 14
            model.call(lambda _: module.running_mean.cpu())
            return model.idle_clock() - begin_s

        with mock.patch("time.monotonic", return_value=10) as clock:
            return model.serve(wait_and_read)


def test_a_wait_counts_only_while_the_device_is_idle(strict):
    assert run(idle_time_before_a_read, strict) == (1,)


def period_behind_backlog(directory, is_reported, **options):
    """Return the period of `auto` if each pass waits for as long as ten steps take."""

    def await_device(_):
        begin_s = time.monotonic()
        time.sleep(0.5)
        return time.monotonic() - begin_s if is_reported else 0

    Stopwatch.await_device = await_device
    Stopwatch.stop = lambda *_: 0.05
    model = torch.nn.Linear(100, 100)
    optimizer = torch.optim.Adam(model.parameters())
    with tacit.torch.Site(model, optimizer, batch_size=1, min_sites=2, **options) as site:
        for _ in range(60):
            model.weight.grad = torch.randn(100, 100)
            optimizer.step()
        return site.stats()["period"]


@pytest.mark.full
@pytest.mark.parametrize("is_reported", [True, False])
def test_earlier_work_on_the_device_does_not_lengthen_the_period(cluster, is_reported):
    options = {"program": "device_test.period_behind_backlog", "is_reported": is_reported}
    period, _ = cluster.results([cluster.add(name, **options) for name in "ab"])
    assert (period < 10) == is_reported, period


def trace_steps(directory, device, **options):
    """Return a letter for each wait, encoding, read, move and pickle: at the start and by step."""

    def trace(owner, name, letter, condition=lambda *_: True):
        def traced(*arguments):
            steps[-1] += letter * condition(*arguments)
            return original(*arguments)

        original = getattr(owner, name)
        setattr(owner, name, traced)

    device = devices.select(device)
    dist.init_process_group(devices.backend(device))
    torch.manual_seed(0)
    model = torch.nn.Embedding(1000, 100, device=device)
    model.weight.grad = torch.ones_like(model.weight)
    optimizer = torch.optim.Adam(model.parameters())
    steps = [""]
    trace(strict_device._Stream, "run_until", "w")
    trace(TensorKernels, "encode", "e")
    trace(ShardedState, "read", "r")
    trace(ShardedState, "_change_ownership", "m", lambda state, new: new != state._ownership)
    trace(Leader, "_broadcast", "p", lambda _, data: bool(data))
    method = tacit.Recipe("auto", schedule=options.pop("schedule"))
    with tacit.torch.Site(model, optimizer, method, batch_size=1, min_sites=2, **options):
        for _ in range(60):
            steps.append("")
            optimizer.step()
        return steps.copy()


def trace_first_site(cluster, device, schedule):
    options = {"program": "device_test.trace_steps", "device": device, "schedule": schedule}
    first, second = cluster.results([cluster.add(name, 2, **options) for name in "ab"], 120)
    assert "r" not in second[0], "a site with the job's model has copied it to the host to join"
    return first[20:]


def test_a_round_waits_for_the_device_only_after_it_has_encoded(cluster, strict):
    steps = trace_first_site(cluster, strict, "auto(max_period=4)")
    # A new format of the messages moves some state between the ranks, through their hosts.
    rounds = [step for step in steps if "e" in step and "m" not in step]
    assert rounds
    assert not any("w" in step[: step.rindex("e")] for step in rounds), rounds


@pytest.mark.full
def test_steps_between_rounds_neither_wait_nor_send_pickles(cluster, strict):
    steps = trace_first_site(cluster, strict, "every(20)")
    assert steps.count("") >= 30, steps


def misuse(device):
    device = devices.select(device)
    dist.init_process_group(devices.backend(device))
    remote = torch.ones(2, 2, device=device)
    host = torch.zeros(2, 2)
    with pytest.raises(RuntimeError, match="same device"):
        remote.add(host)
    with pytest.raises(ValueError, match="contiguous"):
        dist.all_reduce(remote[:, 0])
    with concurrent.futures.ThreadPoolExecutor() as pool:
        assert "wrong device" in str(pool.submit(host.to, device.type).exception())
    assert not host.copy_(remote, non_blocking=True).any()
    _streams.synchronize(device)
    assert host.all()
    remote.copy_(host, non_blocking=True)
    host.zero_()
    with pytest.raises(RuntimeError, match="missing wait"):
        _streams.synchronize(device)


def test_the_stand_in_rejects_misuse(strict):
    run(misuse, strict)
