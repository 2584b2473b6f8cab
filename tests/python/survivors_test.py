"""Tests jobs that continue without lost machines."""

import copy
import datetime
import os
import random
import re
import signal
import socket
import struct
import subprocess
import sys
import threading
import time

import pytest
import torch
import torch.distributed as dist
from torch.distributed import checkpoint
from torch.nn.parallel import DistributedDataParallel

import job
import launch
import tacit.torch
from tacit.torch._job._collectives import Collectives
from training import (
    Weights,
    loss_of,
    machine,
    make_model,
    make_optimizer,
    rank,
    take_step,
    train,
    values_of,
)

STEPS = 64
PAPERS = ["gossip-pga(period=4)", "gossip-aga", "lupa", "adpsgd", "a2sgd"]


def die():
    os.kill(os.getpid(), signal.SIGKILL)


def stall():
    """Stop this process until its job has ended."""
    script = 'kill -STOP $0; while [ -e "$TACIT_TEST_FILES" ]; do sleep 1; done; kill -KILL $0'
    subprocess.run(["sh", "-c", script, str(os.getpid())], start_new_session=True)


def cut_off():
    """Suspend this machine's launcher, which carries its traffic, until the others have left it."""
    with socket.socket(socket.AF_UNIX) as gateway:
        gateway.connect("\0" + os.environ["TACIT_GATEWAY"])
        pid, _, _ = struct.unpack(
            "3i", gateway.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
        )
    subprocess.Popen(["sh", "-c", "kill -STOP $0; sleep 14; kill -CONT $0", str(pid)])


def fail():
    raise RuntimeError("out of memory")


FAULTS = {"kill": die, "stall": stall, "partition": cut_off, "error": fail}


def run(function, lost, machines=(1, 1, 1), method="parallel", flags=None, **arguments):
    """Return the outcomes of the ranks on the machines that are not lost."""
    flags = {"min_nodes": 2, "method": method, **(flags or {})}
    outcomes = launch.attempt(function, machines, flags, lost_machines=lost, **arguments)
    machine_of = [index for index, ranks in enumerate(machines) for _ in range(ranks)]
    dropped = [outcome for outcome, index in zip(outcomes, machine_of) if outcome and index in lost]
    assert not any("result" in outcome for outcome in dropped), "a lost machine has continued alone"
    return [outcome for outcome, index in zip(outcomes, machine_of) if index not in lost]


def sparse(**plan):
    return launch.planned({"bits": 3, **plan})


def train_with_faults(faults, optimizers=1):
    """Train like a script with metrics. `faults` has a rank, a kind, a step and a delay each."""
    models = [DistributedDataParallel(make_model(norm=True)) for _ in range(optimizers)]
    pairs = [(model, make_optimizer(model, "adam")) for model in models]
    history = []
    for step in range(STEPS):
        for victim, kind, at, delay_s in faults:
            if (victim, at) == (rank(), step):
                threading.Timer(delay_s, FAULTS[kind]).start() if delay_s else FAULTS[kind]()
        for model, optimizer in pairs:
            train(model, optimizer, [step])
        count = torch.ones(1)
        dist.all_reduce(count)
        objects = [None] * dist.get_world_size()
        dist.all_gather_object(objects, "x" * (1 + 7 * rank()))
        history.append([count.item(), objects, [values_of(model) for model in models]])
    with tacit.torch.averaged_model(), torch.no_grad():
        loss = loss_of(models[0].module, 10_000, rank_of_data=0, size=500).item()
        return {"history": history, "average": values_of(models[0]), "loss": loss}


def check_survivors(outcomes, ranks, is_always_equal):
    first, *others = results = launch.results_of(outcomes)
    assert first["loss"] < 0.6
    for other in others:
        assert other["average"] == first["average"]
        for own, expected in zip(other["history"], first["history"], strict=True):
            assert own[:2] == expected[:2]
            assert not is_always_equal or own == expected
    assert all(count == ranks for count, *_ in first["history"])
    return results


@pytest.mark.parametrize("method", ["parallel", "auto", *PAPERS])
def test_the_survivors_finish_and_agree(method):
    spec = sparse() if method == "auto" else method
    flags = {"steps": STEPS, "steps_per_epoch": 8}
    outcomes = run(train_with_faults, [1], method=spec, flags=flags, faults=[[1, "kill", 21, 0]])
    first, last = check_survivors(outcomes, 3, method in ("parallel", "auto"))
    assert first["history"][20][1] == ["x", "x" * 8, "x" * 15]
    assert first["history"][21][1] == ["x", "x" * 15, "x" * 15]
    if method == "gossip-pga(period=4)":
        for step in range(3, STEPS, 4):
            assert first["history"][step] == last["history"][step]
    for outcome in outcomes:
        [warning] = (text for text in outcome["warnings"] if "2 of 3 machines continue" in text)
        assert "is not trained on" in warning and "estimates" in warning


def train_alone(survivors):
    """Return the weights of plain PyTorch, if it averages these ranks' gradients from step 5."""
    model = make_model()
    optimizer = make_optimizer(model)
    for step in range(10):
        optimizer.zero_grad()
        ranks = range(3) if step < 5 else survivors
        (
            sum(loss_of(model, step, rank_of_data=data_rank) for data_rank in ranks) / len(ranks)
        ).backward()
        optimizer.step()
    return values_of(model)


def train_until_killed():
    model = DistributedDataParallel(make_model())
    optimizer = make_optimizer(model)
    train(model, optimizer, range(5))
    dist.barrier()
    if rank() == 2:
        die()
    train(model, optimizer, range(5, 10))
    return values_of(model)


@pytest.mark.parametrize("method", ["parallel", "auto"])
def test_the_interrupted_step_uses_the_mean_gradient_of_the_survivors(method):
    spec = sparse(bits=0) if method == "auto" else method
    first, second = launch.results_of(run(train_until_killed, [2], method=spec))
    tolerance = 2e-3 if method == "auto" else 1e-5  # it sends bf16
    assert first == second == pytest.approx(train_alone([0, 1]), abs=tolerance)


@pytest.mark.parametrize("kind", [pytest.param("stall", marks=pytest.mark.full), "error"])
def test_a_machine_is_lost_with_any_of_its_ranks(kind):
    flags = {"heartbeat_timeout": 10} if kind == "stall" else {}
    faults = [[2, kind, 9, 0]]
    outcomes = run(train_with_faults, [1], (1, 2, 2), sparse(), flags, faults=faults)
    check_survivors(outcomes, 5, is_always_equal=True)
    assert ("no heartbeat" if kind == "stall" else "out of memory") in str(outcomes[0]["warnings"])


def test_the_first_machine_may_be_left_alone_with_two_optimizers():
    faults = [[2, "kill", 7, 0], [1, "kill", 30, 0]]
    flags = {"min_nodes": 1}
    outcomes = run(
        train_with_faults, [1, 2], method="auto", flags=flags, faults=faults, optimizers=2
    )
    check_survivors(outcomes, 3, is_always_equal=True)


def edit_and_lose_a_machine(edit, fatal_step):
    """Take one step, edit, and let the rounds run dry. Return the mean of the edited weights."""
    module = Weights(*torch.ones(3, 1000))
    initial = copy.deepcopy(module.state_dict())
    model = DistributedDataParallel(module)
    optimizer = torch.optim.SGD(model.parameters(), 0.5)
    for step in range(40):
        if (rank(), step) == (2, fatal_step):
            die()
        take_step(model, optimizer, *torch.full((3, 1000), float(step == 0)))
        if step == 2 and edit == "load":
            module.load_state_dict(initial)
        elif step == 2:
            module.tensors[0].data[:500] = 0
    return float(module.flat()[:500].mean())


@pytest.mark.parametrize("fatal_step", [2, 3])  # timing decides which round is lost
@pytest.mark.parametrize(("edit", "expected"), [("load", 1), ("prune", 0)])
def test_the_message_of_a_lost_round_does_not_undo_an_edit(edit, expected, fatal_step):
    method = launch.planned({"bits": 1}, rescale="none")
    outcomes = run(edit_and_lose_a_machine, [2], method=method, edit=edit, fatal_step=fatal_step)
    assert launch.results_of(outcomes) == pytest.approx(2 * [expected], abs=0.01)


def lose_a_machine_during_the_check_of_an_update():
    """An unusual update waits for the other sites' norms. Return the largest weight."""
    module = Weights(*torch.ones(3, 1000))
    model = DistributedDataParallel(module)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    for step in range(40):
        if (rank(), step) == (2, 20):
            time.sleep(1)  # until rank 1 waits
            die()
        gradient = 1e9 if (rank(), step) == (1, 20) else 1.0
        take_step(model, optimizer, *torch.full((3, 1000), gradient))
    return float(module.flat().abs().max())


def test_an_update_whose_check_is_interrupted_is_discarded():
    outcomes = run(lose_a_machine_during_the_check_of_an_update, [2], method=sparse())
    first, second = launch.results_of(outcomes)
    assert first == second < 1


def die_between_sizes_and_objects():
    calls = []
    original = Collectives.run

    def run_once(*arguments):
        if rank() == 1 and calls:
            die()
        calls.append(arguments)
        return original(*arguments)

    Collectives.run = run_once
    objects = [None] * 3
    dist.all_gather_object(objects, "x" * 10 ** rank())
    Collectives.run = original
    return objects


def test_a_gather_of_objects_is_repeated_as_a_whole():
    assert launch.results_of(run(die_between_sizes_and_objects, [1])) == 2 * [
        ["x", "x" * 100, "x" * 100]
    ]


def lose_a_rank_and(action):
    model = DistributedDataParallel(make_model())
    optimizer = make_optimizer(model)
    for step in range(10):
        if (rank(), step) == (2, 5):
            die()
        optimizer.zero_grad()
        loss = loss_of(model, step)
        if action == "features":
            dist.all_gather([torch.zeros(4, 4) for _ in range(3)], torch.ones(4, 4))
        loss.backward()
        optimizer.step()
    if action == "broadcast":
        dist.broadcast(torch.zeros(1), 2)
    if action == "checkpoint":
        directory = os.path.join(os.environ["TACIT_TEST_FILES"], "saved")
        try:
            checkpoint.save({f"loader {rank()}": torch.zeros(1)}, checkpoint_id=directory)
        except checkpoint.CheckpointException as error:  # which is not an Exception
            raise RuntimeError(str(error)) from None
    if action == "all_to_all":
        dist.all_to_all_single(torch.zeros(3), torch.ones(3))


@pytest.mark.parametrize(
    ("action", "subject"),
    [
        ("broadcast", "broadcast from 2"),
        ("all_to_all", "all_to_all"),
        ("features", "features"),
        ("checkpoint", "distributed checkpoint"),
    ],
)
def test_the_job_fails_if_no_rank_can_stand_in(action, subject):
    for outcome in run(lose_a_rank_and, [2], action=action):
        assert subject in outcome["error"] and "no other rank can stand in" in outcome["error"]


@pytest.mark.parametrize(
    ("victims", "cause"),
    [([0], "rank 0"), ([1, 2], "leaves 1 of 3 machines, but --min-nodes is 2")],
)
def test_the_job_fails_without_its_first_machine_or_its_quorum(victims, cause):
    faults = [[victim, "kill", 5 + 5 * victim, 0] for victim in victims]
    for outcome in run(train_with_faults, victims, faults=faults):
        assert cause in outcome["error"]


def train_another_model_after_a_loss():
    module = make_model(seed=rank())
    model = DistributedDataParallel(module)
    train(model, make_optimizer(model), range(5))
    if machine() == 1:
        die()
    model = DistributedDataParallel(make_model(seed=10 + rank()))
    train(model, make_optimizer(model), range(5))
    return values_of(model)


def test_the_survivors_can_copy_and_train_another_model():
    first, *others = launch.results_of(
        run(train_another_model_after_a_loss, [1], (2, 1, 1), sparse())
    )
    assert others == [first, first]


@pytest.mark.full
@pytest.mark.parametrize("seed", range(int(os.environ.get("TACIT_TEST_FAULTS", 20))))
def test_random_faults_within_rounds_and_collectives(seed):
    chance = random.Random(seed)
    machines = chance.choice([(1, 1, 1), (1, 1, 1, 1), (1, 2, 1), (2, 1, 2)])
    plans = [sparse(), sparse(to=3), sparse(overlaps=False), sparse(scatters=True), "auto"]
    method = chance.choice(["parallel", "diloco(period=4)", *plans, *PAPERS])
    lost = chance.sample(range(1, len(machines)), len(machines) - 2)
    is_fatal = chance.random() < 0.15
    if is_fatal:  # the first machine, or one too many
        lost.append(chance.choice([index for index in range(len(machines)) if index not in lost]))
    victims = [sum(machines[:index]) + chance.randrange(machines[index]) for index in lost]
    kinds = chance.choices(["kill", "stall", "partition"], [4, 1, 1], k=len(victims))
    faults = [
        [*fault, chance.randrange(40), chance.uniform(1e-4, 0.02)] for fault in zip(victims, kinds)
    ]
    print(machines, method, faults, file=sys.stderr)
    flags = {"steps": STEPS, "steps_per_epoch": 8, "heartbeat_timeout": 8}
    optimizers = chance.choice([1, 2])
    outcomes = run(
        train_with_faults, lost, machines, method, flags, faults=faults, optimizers=optimizers
    )
    if is_fatal:
        assert all(re.search(r"rank \d|ranks \d", outcome["error"]) for outcome in outcomes)
    else:
        check_survivors(outcomes, sum(machines), method in ("parallel", *plans))


def hang_with_heartbeats(step):
    dist.distributed_c10d._set_pg_timeout(datetime.timedelta(seconds=4))
    model = DistributedDataParallel(make_model())
    optimizer = make_optimizer(model)
    train(model, optimizer, range(step))
    if machine() == 2:
        job.await_event("end")
        die()
    train(model, optimizer, range(step, STEPS))
    job.announce("end")
    return values_of(model)


@pytest.mark.full
@pytest.mark.parametrize("step", [20, 30], ids=["in a vote", "in a round"])
def test_a_machine_whose_script_hangs_is_dropped(step):
    outcomes = run(hang_with_heartbeats, [2], (2, 1, 1), "local(period=32)", step=step)
    first, *others = launch.results_of(outcomes)
    assert others == [first, first]


def train_through_an_average():
    model = DistributedDataParallel(make_model())
    optimizer = make_optimizer(model)
    train(model, optimizer, range(5))
    if rank() == 1:
        die()
    train(model, optimizer, range(5, 8))
    return values_of(model)


@pytest.mark.parametrize("method", ["local(period=4)", "diloco(period=4)"])
def test_an_interrupted_average_is_repeated_within_its_step(method):
    first, second = launch.results_of(run(train_through_an_average, [1], method=method))
    assert first == second
