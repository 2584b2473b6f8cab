"""Tests --trusted-network, with which the script's own backend carries dense rounds."""

import contextlib
import copy
import functools
import os
import signal
import subprocess
import time
from unittest import mock

import pytest
import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import cuda_stand_in
import devices
import launch
import step_costs
import tacit.torch
from tacit.torch._dense import _buckets
from tacit.torch._intercept._status import Pace, is_limited_by_copies
from tacit.torch._intercept._training import Training
from tacit.torch._sync._model import _TensorStorage
from training import loss_of, make_model, make_optimizer, rank, train, values_of
from training_test import optimizer_syncs

full = functools.partial(pytest.param, marks=pytest.mark.full)
STEPS = 24
PAPERS = [
    "gossip-pga",
    "gossip-aga(schedule=aga(initial_period=2, warmup=4, loss=batch))",
    "lupa(initial_period=3)",
    "lupa-fixed(batch=1)",
    "lupa-growing(initial_period=2, rounds=5)",
    "adpsgd(schedule=variance(initial_period=2, first_epoch=0))",
    "a2sgd",
    "local",
    "gossip",
]
VARIANTS = [
    "gossip-pga(topology=push)",
    "gossip(topology=push, gossip_every=2)",
    "gossip(topology=star)",
    "gossip(topology=pairs)",
    "gossip(topology=ring, consensus_step_size=0.5)",
    "local(schedule=warmup(steps=4, then=every(4)))",
    "a2sgd(schedule=every(4), gradients=two_means(empty=exclude))",
]


def trusted(method="gossip-pga", **flags):
    return {"trusted_network": True, "method": method, "steps": STEPS} | flags


class Network(nn.Module):
    """Has a tensor that fills a bucket, others that share one, and one with channels last."""

    def __init__(self):
        super().__init__()
        self.layers = make_model()
        self.convolution = nn.Conv2d(2, 2, 3, padding=1, device=devices.current)

    def forward(self, inputs):
        images = inputs.to(self.convolution.weight).view(-1, 2, 5, 1)
        return self.layers(self.convolution(images).flatten(1)).float()


def wrap(is_sharded=False, dtype="float32"):
    torch.manual_seed(0)
    module = Network().to(getattr(torch, dtype))
    if is_sharded:
        return fully_shard(module)
    return DistributedDataParallel(module.to(memory_format=torch.channels_last))


def train_with(method, is_direct, **options):
    """Return the initial, final and averaged weights, and the period after each step."""
    network = Training.current.collectives.network
    network.settings = network.settings._replace(method=method)
    with contextlib.ExitStack() as stack:
        model = wrap(**options)
        if not is_direct:  # the session then computes everything in host memory
            stack.enter_context(mock.patch.object(network, "is_direct", False))
            stack.enter_context(mock.patch.object(_TensorStorage, "run_operation", None))
        optimizer = torch.optim.SGD(model.parameters(), 0.1, 0.9)
        weights = [values_of(model)]
        periods = []
        for step in range(STEPS):
            train(model, optimizer, [step])
            if network.is_first_of_site:
                periods.append(optimizer_syncs()[-1].progress()["period"])
            if step == STEPS // 2:
                with tacit.torch.averaged_model():
                    weights.append(values_of(model))
        assert bool(optimizer_syncs()[-1]._driver.model.operations.sent_bytes) == is_direct
    return torch.tensor([*weights, values_of(model)]), periods


def compare_paths(methods, **options):
    """Return each method's error, relative to the distance covered, and its final weights."""
    _buckets._HOST_SIZE = _buckets._DEVICE_SIZE = 100
    torch.backends.cudnn.enabled = False  # the stand-in lacks it
    assert Training.current.ranks.counterparts  # which creates them while the network is direct
    results = {}
    for method in methods:
        expected, expected_periods = train_with(method, False, **options)
        actual, periods = train_with(method, True, **options)
        assert periods == expected_periods, method
        error = (actual - expected).norm() / (expected - expected[0]).norm()
        results[method] = float(error), actual[-1].tolist()
    return results


def check_paths(machines, methods, device="cpu", tolerance=1e-4, flags=None, **options):
    flags = trusted(**flags or {})
    ranks = launch.attempt(compare_paths, machines, flags, device, methods=methods, **options)
    results = launch.results_of(ranks)
    for method in methods:
        errors, weights = zip(*(of_rank[method] for of_rank in results))
        assert max(errors) < tolerance, method
        if method in ("gossip-pga", "local"):  # the last step has a global average
            assert weights.count(weights[0]) == len(weights)


@pytest.mark.parametrize("sites", [3, full(4), full(8)])
def test_the_papers_methods_match_the_encrypted_path(sites):
    check_paths([sites], PAPERS, flags={"ranks_per_site": 1})


def test_other_topologies_and_schedules_match_it_too():
    check_paths((1, 1, 1), VARIANTS)


def test_the_period_rule_of_an_extension_matches_it_too():
    check_paths((1, 1, 1), [f"gossip(schedule={launch.ROOT}/examples/aga_rule.py, exponent=8)"])


@pytest.mark.parametrize("is_sharded", [False, True], ids=["DDP", "FSDP2"])
def test_the_ranks_of_a_site_share_the_transfer(is_sharded):
    check_paths((2, 2), [PAPERS[0], *PAPERS[5:7], VARIANTS[0]], is_sharded=is_sharded)


@pytest.mark.full
@pytest.mark.parametrize("is_sharded", [False, True], ids=["DDP", "FSDP2"])
def test_the_rounds_run_on_a_gpu(device, is_sharded):
    methods = [PAPERS[0], *PAPERS[5:7]]
    check_paths([4], methods, device, flags={"ranks_per_site": 2}, is_sharded=is_sharded)


@pytest.mark.full
def test_bfloat16_weights_match_within_their_precision():
    check_paths((1, 1, 1), ["gossip-pga", "local", "a2sgd"], tolerance=0.1, dtype="bfloat16")


def count_costs(methods, is_sharded):
    """Return the number of buckets, and each method's counts in an average step of GPT-2."""
    network = Training.current.collectives.network
    step_costs.instrument()

    def is_any(tensor, *args, original=torch.Tensor.any):
        """Downloads yield zeros here, which would make all gradients look unused."""
        return (tensor.is_cpu and not args) or original(tensor, *args)

    torch.Tensor.any = is_any
    costs = {}
    for method in methods:
        network.settings = network.settings._replace(method=method)
        _, (costs[method], _) = step_costs.count_steps("GPT-2", is_sharded, "float32", 1, 6)
    return len(optimizer_syncs()[-1]._driver.model.operations._buckets), costs


@pytest.mark.full
@pytest.mark.skipif(not cuda_stand_in.is_available(), reason="needs PyTorch for CUDA")
@pytest.mark.parametrize(("ranks", "is_sharded"), [(4, False), (2, True)], ids=["DDP", "FSDP2"])
def test_the_vectors_stay_on_the_gpu_and_a_bucket_takes_few_launches(ranks, is_sharded):
    device = cuda_stand_in.COUNTING
    options = {"methods": [PAPERS[0], *PAPERS[5:7]], "is_sharded": is_sharded}
    flags = trusted(ranks_per_site=ranks)
    outcomes = launch.attempt(count_costs, [4 * ranks], flags, device, **options)
    buckets, costs = launch.results_of(outcomes)[0]
    options = {"model_name": "GPT-2", "dtype": "float32", "period": 1, "steps": 6}
    [(_, (alone, _)), *_] = launch.run_without_tacit(
        step_costs.train, ranks, device, is_sharded=is_sharded, **options
    )
    for method, counts in costs.items():
        added = {key: counts[key] - alone[key] for key in counts}
        assert added["uploaded_bytes"] + added["downloaded_bytes"] < 1e6, method
        assert added["launches"] <= 10 * buckets, method


def step_within_autocast():
    model = DistributedDataParallel(make_model().half())
    with torch.autocast("cpu", torch.bfloat16, cache_enabled=False):
        train(model, make_optimizer(model), range(6))
    return values_of(model)


@pytest.mark.parametrize(
    "flags", [trusted(), {"method": "gossip-pga"}], ids=["direct", "encrypted"]
)
def test_float16_weights_may_step_within_autocast_to_bfloat16(flags):
    first, second = launch.run(step_within_autocast, flags=flags)
    assert first == second


def resume():
    """Return the weights of a whole run, and of one that has resumed after a global average."""
    results = []
    for restart_step in (None, 12):
        model = wrap()
        optimizer = make_optimizer(model)
        for step in range(STEPS):
            if step == restart_step:
                states = copy.deepcopy([model.state_dict(), optimizer.state_dict()])
                model = wrap()
                optimizer = make_optimizer(model)
                model.load_state_dict(states[0])
                optimizer.load_state_dict(states[1])
            train(model, optimizer, [step])
        results.append(values_of(model))
    return results


def test_a_resumed_run_continues_like_the_whole_one():
    for whole, resumed in launch.run(resume, (1, 1, 1), trusted()):
        assert resumed == whole


def describe_groups():
    model = DistributedDataParallel(make_model())
    train(model, make_optimizer(model), range(3))
    backend = dist.group.WORLD._get_backend(torch.device("cpu"))
    return type(backend).__name__, model.process_group.size(), Training.current is not None


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        (trusted("parallel"), ["ProcessGroupGloo", 2, False]),
        (trusted("local"), ["ProcessGroupGloo", 1, True]),
        (trusted("auto"), ["CrossSiteBackend", 1, True]),
        ({"method": "local"}, ["CrossSiteBackend", 1, True]),
    ],
    ids=["parallel", "local", "auto", "without the flag"],
)
def test_only_the_flag_and_a_dense_method_select_the_own_backend(flags, expected):
    assert launch.results_of(launch.attempt(describe_groups, flags=flags)) == 2 * [expected]


def reduce_by_hand(has_hook):
    """Return the weights before the first global average."""
    model = DistributedDataParallel(make_model())
    optimizer = make_optimizer(model)

    def hook(_, bucket):
        work = dist.all_reduce(bucket.buffer().div_(dist.get_world_size()), async_op=True)
        return work.get_future().then(lambda future: future.value()[0])

    if has_hook:
        model.register_comm_hook(None, hook)
    for step in range(3):
        optimizer.zero_grad()
        with contextlib.nullcontext() if has_hook else model.no_sync():
            loss_of(model, step).backward()
        for parameter in [] if has_hook else model.parameters():
            dist.all_reduce(parameter.grad)
            parameter.grad /= dist.get_world_size()
        optimizer.step()
    return values_of(model)


@pytest.mark.parametrize("has_hook", [False, True], ids=["all_reduce", "hook"])
def test_a_scripts_own_sum_of_gradients_stays_within_the_site(has_hook):
    ranks = launch.attempt(reduce_by_hand, flags=trusted("local"), has_hook=has_hook)
    first, second = launch.results_of(ranks)
    assert first != second


def gather_features(is_functional):
    model = DistributedDataParallel(make_model())
    optimizer = make_optimizer(model)
    features = model(torch.randn(4, 10))
    if is_functional:
        functional.all_gather_single(features.detach(), 0, dist.group.WORLD).wait()
    else:
        dist.all_gather([torch.empty_like(features) for _ in range(2)], features)
    features.sum().backward()
    optimizer.step()


@pytest.mark.parametrize("is_functional", [False, True], ids=["plain", "functional"])
def test_a_loss_over_gathered_features_is_still_refused(is_functional):
    for outcome in launch.attempt(gather_features, flags=trusted(), is_functional=is_functional):
        assert "features from other sites" in outcome["error"]


def make_mistake(mistake):
    module = nn.Sequential(make_model(), nn.Linear(3, 3), nn.Linear(3, 3))
    if mistake == "shared memory":
        module[2].weight.data = module[1].weight.data
    model = DistributedDataParallel(module)
    optimizer = make_optimizer(model)
    if mistake == "functional sum":
        with model.no_sync():
            loss_of(model, 0).backward()
        functional.all_reduce(module[1].weight.grad, "sum", dist.group.WORLD).wait()
    train(model, optimizer, range(3 + rank()))


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        ("shared memory", "share memory"),
        ("functional sum", "cannot stay within the site"),
        ("unequal steps", "the end of the script"),
    ],
)
def test_what_would_train_wrongly_or_hang_is_refused(mistake, message):
    for outcome in launch.attempt(make_mistake, flags=trusted("gossip"), mistake=mistake):
        assert message in outcome["error"]


def overflow_on_one_site():
    model = DistributedDataParallel(make_model())
    optimizer = make_optimizer(model)
    for step in range(8):
        optimizer.zero_grad()
        (loss_of(model, step) * (torch.inf if rank() == 1 and step in (2, 3, 5) else 1)).backward()
        if nn.utils.clip_grad_norm_(model.parameters(), 1).isfinite():
            optimizer.step()
    return values_of(model)


@pytest.mark.parametrize("method", ["gossip-pga", "a2sgd", VARIANTS[5]])
def test_a_gradient_that_is_not_finite_does_not_reach_the_weights(method):
    for weights in launch.results_of(launch.attempt(overflow_on_one_site, flags=trusted(method))):
        assert torch.tensor(weights).isfinite().all()


def die_in_a_transfer():
    model = DistributedDataParallel(make_model())
    optimizer = make_optimizer(model)
    train(model, optimizer, range(3))
    if rank() == 1:
        dist.batch_isend_irecv = lambda _: os.kill(os.getpid(), signal.SIGKILL)
    train(model, optimizer, range(3))


def test_a_killed_rank_ends_the_job_and_is_named(tmp_path, monkeypatch):
    monkeypatch.setenv("TACIT_SECRET", 64 * "a")
    flags = [*launch.local_job(), "--trusted-network", "--method=gossip"]
    with (
        launch.start(tmp_path / "a", [*flags, "--node-rank=0"], die_in_a_transfer) as first,
        launch.start(tmp_path / "b", [*flags, "--node-rank=1"], die_in_a_transfer) as second,
    ):
        assert "PeerLostError: rank 1" in first.finish(1)
        assert "killed by signal 9" in second.finish(128 + signal.SIGKILL)


@pytest.mark.parametrize("flag", ["--mbit", "--min-nodes"])
def test_flags_that_need_the_launcher_are_refused(flag):
    command = [*launch.LAUNCH, "--trusted-network", f"{flag}=1", launch.EXAMPLE]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode and flag in done.stderr and "--trusted-network" in done.stderr


def test_unequal_sites_are_refused(tmp_path, monkeypatch):
    monkeypatch.setenv("TACIT_SECRET", 64 * "a")
    flags = [*launch.local_job(), "--trusted-network"]
    with (
        launch.start(tmp_path / "a", [*flags, "--node-rank=0"], resume) as first,
        launch.start(tmp_path / "b", [*flags, "--node-rank=1", "--nproc-per-node=2"], resume),
    ):
        first.wait_for("all sites need the same number of ranks")


def print_weights():
    model = wrap()
    train(model, make_optimizer(model), range(6))
    print(f"sum {sum(values_of(model))}", flush=True)


def train_on_two_hosts(root):
    flags = ["--nnodes=2", "--master-addr=10.77.0.1", "--trusted-network", "--method=gossip-pga"]
    os.environ.update(TACIT_SECRET=os.urandom(32).hex(), GLOO_SOCKET_IFNAME="eth0")
    with (
        launch.start(root / "a", [*flags, "--node-rank=0"], print_weights, host=1) as first,
        launch.start(root / "b", [*flags, "--node-rank=1"], print_weights, host=2) as second,
    ):
        assert first.wait_for(r"sum (\S+)")[1] == second.wait_for(r"sum (\S+)")[1]
        first.finish()
        second.finish()


@pytest.mark.full
def test_the_backend_connects_separate_hosts(tmp_path):
    launch.run_on_hosts(train_on_two_hosts, tmp_path, "-n", "2")


@pytest.mark.full
def test_ranks_that_share_a_gpu_are_refused(device):
    if device == "strict":
        pytest.skip("needs PyTorch for CUDA")
    for outcome in launch.attempt(describe_groups, (1, 1), trusted(), device):
        assert "share a GPU" in outcome["error"]


@pytest.mark.parametrize(
    ("rounds_s", "sent_gb", "expected"), [(50, 10, True), (50, 1, False), (5, 10, False)]
)
def test_the_flag_is_suggested_after_long_waits_on_a_fast_link(rounds_s, sent_gb, expected):
    assert is_limited_by_copies(Pace(100, 100, rounds_s), sent_gb * 1e9) == expected


def recreate_the_process_group():
    totals = []
    for _ in range(3):
        dist.destroy_process_group()
        dist.init_process_group("gloo")
        if rank() == 0:
            time.sleep(0.3)  # so that the other ranks look for its address before it has a new one
        total = torch.ones(1)
        dist.all_reduce(total, group=dist.new_group())
        totals.append(total.item())
    return totals


def test_a_script_may_recreate_its_process_group():
    assert launch.run(recreate_the_process_group, (1, 1, 1), trusted("gossip")) == 3 * [[3, 3, 3]]
