"""Tests what differs on real machines: latency, separate disks, unequal speeds and mapped ports."""

import copy
import os
import pickle
import re
import sys
import textwrap
import time

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import cpu_sync_batch_norm
import launch
from job import PROGRAM
from launch import LAUNCH, Machine, local_job
from tacit.torch._intercept._status import recommend_split
from tacit.torch._intercept._training import Training
from tacit.torch._launch._disks import _paths_in
from training import make_model, make_optimizer, rank, train, values_of


def time_collectives():
    dist.barrier()
    begin_s = time.monotonic()
    for _ in range(10):
        dist.barrier()
    return time.monotonic() - begin_s


@pytest.mark.parametrize(("machines", "flags"), [((1, 1), {}), ([2], {"ranks_per_site": 1})])
def test_a_collective_takes_at_least_half_of_the_emulated_round_trip(machines, flags):
    assert min(launch.run(time_collectives, machines, flags | {"rtt_ms": 40})) > 9 * 0.02


# SyncBatchNorm


def train_with_batch_norm(group_size=None):
    """Return the weights, the statistics, and the number of collectives between sites."""
    cpu_sync_batch_norm.install()
    group = dist.new_subgroups(group_size)[0] if group_size else None
    module = nn.SyncBatchNorm.convert_sync_batchnorm(make_model(norm=True), group)
    model = DistributedDataParallel(module)
    train(model, make_optimizer(model), range(45))
    if group is None:
        pickle.dumps(copy.deepcopy(module))  # as for a moving average
    calls = Training.current.monitor.calls if Training.current else None
    return values_of(model), module[1].running_mean.tolist(), calls


def test_sync_batch_norm_spans_the_sites_with_one_notice_of_its_cost():
    expected, statistics, _ = launch.run_with_gloo(train_with_batch_norm, 2)[0]
    first, second = launch.attempt(train_with_batch_norm, flags={"method": "parallel"})
    assert first["result"][0] == pytest.approx(expected, abs=1e-4)
    assert first["result"][1] == pytest.approx(statistics, abs=1e-4)
    [notice] = first["warnings"] + second["warnings"]
    assert re.match("SyncBatchNorm makes 2 .* take .* s of each step's .*--site-batch-norm", notice)


def test_the_flag_keeps_sync_batch_norm_within_each_site():
    expected, statistics, _ = launch.run_with_gloo(train_with_batch_norm, 4, group_size=2)[0]
    flags = {"method": "parallel", "site_batch_norm": True}
    weights, own_statistics, calls = launch.run(train_with_batch_norm, (2, 2), flags)[0]
    assert weights == pytest.approx(expected, abs=1e-4)
    assert own_statistics == pytest.approx(statistics, abs=1e-4)
    assert calls == 0


def has_equal_weights():
    train_with_batch_norm()
    return Training.current._syncs[0].has_equal_weights


@pytest.mark.parametrize("has_flag", [False, True])
def test_auto_keeps_the_weights_equal_only_if_sync_batch_norm_spans_the_sites(has_flag):
    flags = launch.sparse() | ({"site_batch_norm": True} if has_flag else {})
    outcomes = launch.attempt(has_equal_weights, flags=flags)
    assert launch.results_of(outcomes) == 2 * [not has_flag]


def unfreeze_batch_norm():
    cpu_sync_batch_norm.install()
    model = DistributedDataParallel(nn.SyncBatchNorm.convert_sync_batchnorm(make_model(norm=True)))
    optimizer = make_optimizer(model)
    results = []
    for is_trained in (False, True):
        model.module[1].train(is_trained)
        train(model, optimizer, range(4))
        results.append(Training.current._syncs[0].has_equal_weights)
    return results


def test_auto_keeps_the_weights_equal_once_sync_batch_norm_trains():
    outcomes = launch.attempt(unfreeze_batch_norm, flags=launch.sparse())
    assert launch.results_of(outcomes) == 2 * [[False, True]]


def test_the_flag_refuses_a_group_that_divides_a_site():
    flags = {"site_batch_norm": True}
    for outcome in launch.attempt(train_with_batch_norm, (3, 1), flags, group_size=2)[2:]:
        assert "only a part of one site" in outcome["error"]


def use_listdir():
    class Holder:
        listdir = os.listdir

    return pickle.loads(pickle.dumps(Holder().listdir))("/") == os.listdir("/")


def test_an_observed_listdir_acts_like_a_built_in_function():
    assert launch.run(use_listdir) == [True, True]


# Unequal machines


def train_on_parts(sizes):
    """Each rank takes its part of one global batch."""
    model = DistributedDataParallel(make_model())
    optimizer = make_optimizer(model)
    for step in range(10):
        inputs = torch.randn(sum(sizes), 10, generator=torch.Generator().manual_seed(step))
        optimizer.zero_grad()
        model(inputs.split(sizes)[rank()]).square().mean().backward()
        optimizer.step()
    return values_of(model)


def test_batch_shares_give_each_sample_the_same_weight():
    [expected] = launch.run_with_gloo(train_on_parts, 1, sizes=[16])
    options = {"flags": {"method": "parallel"}, "batch_shares": [14, 2], "sizes": [7, 7, 2]}
    for weights in launch.run(train_on_parts, (2, 1), **options):
        assert weights == pytest.approx(expected, abs=1e-5)


def test_a_batch_share_is_needed_on_all_machines():
    for outcome in launch.attempt(train_on_parts, batch_shares=[3, None], sizes=[6, 2]):
        assert "machine 1" in outcome["error"] and "no positive --batch-share" in outcome["error"]


@pytest.mark.parametrize(
    ("shares", "step_s", "advice"),
    [
        ([0.5, 0.5], [1, 1.1], "^$"),
        ([0.5, 0.5], [1, 3], "0.75 on a and 0.25 on b"),
        ([0.75, 0.25], [1.5, 1.5], "^$"),
        ([0.5, 0.5], [8, 1], "a would add only 12% .* of b"),
        ([8 / 9, 1 / 9], [1, 1], "b would add only 12% .* of a"),
    ],
)
def test_the_status_line_recommends_a_split(shares, step_s, advice):
    assert re.search(advice, recommend_split(["a", "b"], shares, step_s))


# Real scripts on two machines

PREAMBLE = """
import os, sys, torch, torch.distributed as dist
from torch.distributed import init_process_group

module = torch.nn.Linear(8, 8)
optimizer = torch.optim.SGD(module.parameters())

def train(lr=0.1):
    model = torch.nn.parallel.DistributedDataParallel(module)
    optimizer.param_groups[0]["lr"] = lr
    torch.manual_seed(dist.get_rank())
    for _ in range(5):
        optimizer.zero_grad()
        model(torch.randn(4, 8)).square().mean().backward()
        optimizer.step()
    os.write(1, f"checksum {model.module.weight.sum():.6f}\\n".encode())
"""


def outputs_of(root, body, flags=(), arguments=lambda machine: [], code=0):
    """Run a script on two machines with their own directories."""
    script = root / "train.py"
    script.write_text(PREAMBLE + textwrap.dedent(body))
    common = [*LAUNCH, *local_job(), *flags]
    program = ["--command", sys.executable] if "multiprocessing" in body else []
    first, second = (
        Machine(
            root / str(machine),
            *common,
            f"--node-rank={machine}",
            *program,
            script,
            *arguments(machine),
            TACIT_SECRET=64 * "a",
        )
        for machine in range(2)
    )
    with first, second:
        return first.finish(code), second.finish(code)


SPAWN = """
def work(local_rank, machine, machines):
    rank = 2 * machine + local_rank
    init_process_group("gloo", "tcp://unreachable.invalid:1", rank=rank, world_size=2 * machines)
    train()

if __name__ == "__main__":
    torch.multiprocessing.spawn(work, tuple(map(int, sys.argv[1:])), nprocs=2)
"""
PROCESSES = """
def work(rank):
    os.environ.update(MASTER_ADDR="unreachable.invalid", MASTER_PORT="1")
    dist.init_process_group("gloo", rank=rank, world_size=2)
    train()

if __name__ == "__main__":
    context = torch.multiprocessing.get_context("fork")
    process = context.Process(target=work, args=[int(sys.argv[1])])
    process.start()
    process.join()
"""


@pytest.mark.parametrize(
    ("body", "workers"),
    [pytest.param(SPAWN, 2, marks=pytest.mark.full), (PROCESSES, 1)],
    ids=["spawn", "fork"],
)
def test_the_workers_of_multiprocessing_become_ranks(tmp_path, body, workers):
    flags = [f"--nproc-per-node={workers}"]
    output = "".join(outputs_of(tmp_path, body, flags, lambda _: ["{node_rank}", "{nnodes}"]))
    checksums = re.findall(r"checksum (\S+)", output)
    assert len(checksums) == 2 * workers and len(set(checksums)) == 1
    assert "site 1 of 2" in output and "other arguments" not in output


@pytest.mark.full
def test_spawned_workers_with_other_ranks_are_told_the_right_ones(tmp_path):
    first, second = outputs_of(tmp_path, SPAWN, ["--nproc-per-node=2"], lambda _: [0, 1], code=1)
    assert re.search("needs the ranks (0 to 1|2 to 3) and a world size of 4", first + second)
    assert "Traceback" not in first + second


MISSING_FILE = """
dist.init_process_group("gloo")
train()
if dist.get_rank() == 0:
    torch.save({}, "best model.pt")
dist.barrier()
torch.load("best model.pt")
"""
DIFFERENT_LISTINGS = """
dist.init_process_group("gloo")
train()
os.mkdir("save")
if dist.get_rank() == 0:
    os.mkdir("save/epoch1")
for _ in os.scandir("save"):
    dist.barrier()
dist.all_reduce(torch.zeros(1))
"""


@pytest.mark.parametrize(
    ("body", "cause"),
    [
        (MISSING_FILE, r"best model.pt exists on machine 0 \S+, but not on machine 1"),
        pytest.param(DIFFERENT_LISTINGS, "has listed the directory save", marks=pytest.mark.full),
    ],
    ids=["missing file", "different listings"],
)
def test_a_failure_that_separate_disks_cause_names_them(tmp_path, body, cause):
    outputs = outputs_of(tmp_path, body, code=1)
    hints = [re.search(f"{cause}.*do not share a file system", output) for output in outputs]
    assert all(hints) if body is MISSING_FILE else any(hints), outputs


# The settings in docs/guides/machines.md. Each script loads a checkpoint that it has saved.
TRAINER = """
from transformers import Trainer, TrainingArguments

class Model(torch.nn.Sequential):
    def forward(self, inputs, labels):
        return {"loss": (self[0](inputs) - labels).square().mean()}

arguments = TrainingArguments(
    "out", use_cpu=True, ddp_backend="gloo", eval_strategy="epoch", save_strategy="epoch",
    load_best_model_at_end=True, save_on_each_node=has_setting,
    greater_is_better=True,  # so that the first checkpoint is the best one
)
samples = 32 * [{"inputs": torch.ones(8), "labels": torch.zeros(8)}]
trainer = Trainer(Model(module), arguments, train_dataset=samples, eval_dataset=samples)
trainer.train()
trainer.evaluate()
"""
ACCELERATE = """
from accelerate import Accelerator
from accelerate.utils import ProjectConfiguration

configuration = ProjectConfiguration(save_on_each_node=has_setting)
accelerator = Accelerator(cpu=True, project_config=configuration)
model, optimizer = accelerator.prepare(module, optimizer)
for step in range(6):
    accelerator.backward(model(torch.randn(4, 8)).square().mean())
    optimizer.step()
    if step == 2:
        accelerator.save_state("out")
accelerator.load_state("out")
"""
LIGHTNING = """
import lightning

class Model(lightning.LightningModule):
    def training_step(self, inputs):
        return self.layer(inputs).square().mean()

    test_step = training_step

    def configure_optimizers(self):
        return optimizer

model = Model()
model.layer = module
loader = torch.utils.data.DataLoader(torch.ones(32, 8), 4)
trainer = lightning.Trainer(accelerator="cpu", strategy="ddp", num_nodes=2, max_epochs=1)
trainer.fit(model, loader)
trainer.test(model, loader)
"""


# Lightning has no case without the setting, because its checkpoint has an absolute path, which both
# machines can open here.
@pytest.mark.full
@pytest.mark.parametrize(
    ("body", "has_setting"),
    [(TRAINER, False), (TRAINER, True), (ACCELERATE, False), (ACCELERATE, True), (LIGHTNING, True)],
    ids=["trainer without", "trainer", "accelerate without", "accelerate", "lightning"],
)
def test_a_trainer_needs_its_setting_for_separate_disks(tmp_path, body, has_setting):
    script = f"{has_setting = }{body}print('checksum', module.weight.sum().item())"
    if not has_setting and body is ACCELERATE:  # its error names a file that neither machine has
        output = "".join(outputs_of(tmp_path, script, code=1))
        assert "out/model.safetensors exists on machine 0" in output
        return
    # The Trainer does not fail. Only the machines that find the checkpoint load it.
    first, second = re.findall(r"checksum (\S+)", "".join(outputs_of(tmp_path, script)))
    assert (first == second) == has_setting


@pytest.mark.full
def test_a_file_that_no_machine_has_is_not_blamed_on_the_disks(tmp_path):
    (tmp_path / "0/out").mkdir(parents=True)
    (tmp_path / "0/out/last.pt").touch()
    outputs = outputs_of(tmp_path, 'dist.init_process_group("gloo"); open("out/typo.txt")', code=1)
    assert "file system" not in "".join(outputs)


@pytest.mark.parametrize(
    ("message", "path"),
    [
        ("FileNotFoundError: [Errno 2] No such file or directory: 'a b/c'", "a b/c"),
        ("ValueError: Can't find a valid checkpoint at out/checkpoint-5.", "out/checkpoint-5"),
        ("Caught an error in a worker.\n  File 'train.py'\nOSError: no labels.txt", "labels.txt"),
    ],
)
def test_the_paths_in_an_error_are_found(message, path):
    assert path in _paths_in(message) and "train.py" not in _paths_in(message)


@pytest.mark.full
def test_a_refusal_is_one_paragraph_on_each_machine(tmp_path):
    body = 'dist.init_process_group("gloo"); train(0.1 if dist.get_rank() < 2 else 0.2)'
    for output in outputs_of(tmp_path, body, ["--nproc-per-node=2"], code=1):
        assert output.count("starts with the learning rates") == 1 and "Traceback" not in output


@pytest.mark.full
def test_a_refusal_on_one_machine_does_not_restart_the_job(tmp_path):
    body = 'init_process_group("gloo", rank=0, world_size=2)'
    for output in outputs_of(tmp_path, body, ["--max-restarts=3"], code=1):
        assert output.count("must use torchrun's RANK") == 1 and "restarting" not in output


@pytest.mark.full
def test_an_elastic_job_restarts_after_a_refusal(tmp_path):
    body = """
        is_first_attempt = os.environ["TORCHELASTIC_RESTART_COUNT"] == "0"
        rank = int(os.environ["RANK"])
        init_process_group("gloo", rank=0 if is_first_attempt else rank, world_size=2)
        if is_first_attempt:
            sys.exit(1)
        train()
    """
    first, second = outputs_of(tmp_path, body, ["--max-restarts=3", "--min-nodes=1"])
    assert "must use torchrun's RANK" in second
    assert "checksum" in first and "checksum" in second


@pytest.mark.full
def test_a_trial_with_separate_directories_fails_like_the_real_job(tmp_path):
    (tmp_path / "out").mkdir()
    (tmp_path / "train.py").write_text(PREAMBLE + MISSING_FILE.replace("best", "out/best"))
    with Machine(tmp_path, PROGRAM, "trial", "--mbit=100", "--separate=out", "train.py") as trial:
        assert "do not share a file system" in trial.finish(code=1)
    assert not os.listdir(tmp_path / "out")


@pytest.mark.full
def test_a_trial_accepts_a_command(tmp_path):
    (tmp_path / "train.py").write_text(
        PREAMBLE + PROCESSES.replace("world_size=2", "world_size=int(sys.argv[2])")
    )
    command = ["--command", sys.executable, "train.py", "{node_rank}", "{nnodes}"]
    with Machine(tmp_path, PROGRAM, "trial", "--mbit=100", *command) as trial:
        assert re.search(r"unlimited link +5 .*\n.*\nauto +5 .*\none machine +5 ", trial.finish())
