"""`tacit trial`: runs a script on this machine with DDP and with tacit, and compares the two."""

import argparse
import contextlib
import importlib.util
import json
import math
import os
import pathlib
import re
import secrets
import signal
import socket
import statistics
import subprocess
import sys
import textwrap
import time
from typing import NamedTuple

from ..._errors import ConfigError, Error, inform, warn
from .._device import _streams
from .._job._store import LOOPBACK
from ._script import Script

_WINDOWS = 10  # the final loss is the mean over the last one
_SHOWN_LINES = 30
_EXIT_S = 60  # for a script to exit after its end
_STOP_S = 10  # for a launcher to stop its ranks
_PORTS = range(20_000, 29_000)  # below the ephemeral ones, and the defaults of launchers
_VISIBLE_DEVICES = {"cuda": "CUDA_VISIBLE_DEVICES", "xpu": "ZE_AFFINITY_MASK"}
_RESUME_HINT = (
    "If a run has resumed from a checkpoint, remove that, and put {run} in the script's output path"
)


class _Run(NamedTuple):
    losses: list[float]  # by step, as moving averages of the means over the ranks
    times_s: list[float]  # since the end of the first step
    gradient_bytes: int


class _Machine(NamedTuple):
    """The launcher of an emulated machine."""

    process: subprocess.Popen[bytes]
    log: pathlib.Path
    records: list[pathlib.Path]  # that its ranks save at the end of the script

    @property
    def has_finished(self) -> bool:
        return all(path.exists() for path in self.records)

    @property
    def has_crashed(self) -> bool:
        """Whether a signal has ended a rank, as when Gloo aborts at the interpreter's exit."""
        return bool(re.search(r"tacit: rank \d+ .* was killed by signal", self.output()))

    def output(self) -> str:
        return self.log.read_text(errors="replace")


def main() -> None:
    arguments = _parse_arguments()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the machines stop too
    runs: dict[str, _Run] = {}
    try:
        _check(arguments)
        (arguments.output / "loss.svg").unlink(missing_ok=True)  # of an earlier trial
        runs["tacit"] = _train("tacit", arguments)  # first, since it may refuse the script
        begin_s = time.monotonic()
        runs["ddp"] = _train("ddp", arguments)
        _check_comparable(runs["ddp"], runs["tacit"])
        # A script that is written for several machines may wait for the others forever.
        limit_s = 2 * arguments.nnodes * (time.monotonic() - begin_s) + _EXIT_S
        try:
            runs["one"] = _train("one", arguments, limit_s)
        except Error as error:
            warn(f"the script cannot be compared with one machine: {error}")
    except Error as error:
        sys.exit(f"tacit: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
    finally:
        if runs:
            _report(runs, arguments)


def _report(runs: dict[str, _Run], arguments: argparse.Namespace) -> None:
    link = f"{arguments.mbit:g} Mbit/s"
    names = {"ddp": "DDP, unlimited link", "tacit": f"tacit, {link}", "one": "one machine"}
    rows = {name: runs[key] for key, name in names.items() if key in runs}
    if "ddp" in runs:
        rows[f"DDP, {link} (estimate)"] = _on_link(runs["ddp"], arguments)
    print(f"\n{'':<32}{'steps':>8}{'training loss':>15}{'seconds':>10}")
    for name, run in rows.items():
        print(f"{name:<32}{len(run.losses):>8}{run.losses[-1]:>15.4g}{run.times_s[-1]:>10.1f}")
    notes = (
        "The loss is the mean over the ranks and the last tenth of the steps. Times are measured "
        "without latency and from the end of the first step, so without any copy of the initial "
        "weights."
    )
    if "one" in runs:
        notes += (
            " One machine has the same arguments, so its global batch may be smaller, and its "
            "epochs may have more steps."
        )
    if "ddp" in runs:
        notes += " The estimate adds those transfers that DDP's backward pass could not hide."
        if _on_link(runs["ddp"], arguments) == runs["ddp"]:
            notes += " It hides all of them, so this link is fast enough for DDP."
    print(f"\n{textwrap.fill(notes, 90)}", flush=True)
    if _can_draw():
        _draw(rows, arguments.output / "loss.svg")
        print(f"Chart: {arguments.output / 'loss.svg'}", flush=True)


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "tacit trial",
        description="Run a DDP script on this machine with tacit, with DDP and as one machine, and "
        "compare them. In the script's arguments, {run} stands for tacit, ddp or one.",
        allow_abbrev=False,
    )
    add = parser.add_argument
    add("--mbit", type=float, required=True, help="bandwidth of each machine, in Mbit/s")
    add("--nnodes", type=int, default=2, help="number of emulated machines (default: 2)")
    add("--nproc-per-node", type=int, default=1, help="ranks of each (default: 1)")
    add("--method", default="auto", help="as for tacit launch (default: auto)")
    add("--steps", type=int, help="total optimizer steps, if the method needs them")
    add("--steps-per-epoch", type=int, help="if the method needs them")
    add(
        "--output",
        type=pathlib.Path,
        default="trial",
        help="for the logs and the chart, which replace earlier ones (default: trial)",
    )
    Script.add_arguments(parser)
    return parser.parse_args()


def _check(arguments: argparse.Namespace) -> None:
    Script.parse(arguments)
    if arguments.nnodes < 2:
        raise ConfigError("--nnodes must be at least 2")
    if not (arguments.mbit > 0 and arguments.nproc_per_node > 0):
        raise ConfigError("--mbit and --nproc-per-node must be positive")
    if not _can_draw():
        warn("the trial will have no chart, because matplotlib is not installed")
    ranks = arguments.nnodes * arguments.nproc_per_node
    if 0 < _count_gpus() < ranks:
        raise ConfigError(f"DDP needs a GPU for each of the {ranks} ranks")
    cores = len(os.sched_getaffinity(0))
    if cores < ranks:
        warn(f"{ranks} ranks share {cores} cores, so slow steps will hide the cost of the link")


def _check_comparable(ddp: _Run, tacit: _Run) -> None:
    if abs(len(ddp.losses) - len(tacit.losses)) > 0.05 * len(ddp.losses):
        raise ConfigError(
            f"DDP took {len(ddp.losses)} steps, but tacit {len(tacit.losses)}. Turn off early "
            f"stopping. {_RESUME_HINT}"
        )
    if not math.isclose(ddp.losses[0], tacit.losses[0], rel_tol=1e-3):
        warn(
            f"DDP began at a loss of {ddp.losses[0]:.4g}, but tacit at {tacit.losses[0]:.4g}. Give "
            f"the script a fixed seed. {_RESUME_HINT}"
        )


def _train(name: str, arguments: argparse.Namespace, limit_s: float = math.inf) -> _Run:
    directory = (arguments.output / name).absolute()
    directory.mkdir(parents=True, exist_ok=True)
    for record in directory.glob("rank*.json"):
        record.unlink()
    subject = {"tacit": "with tacit", "ddp": "with DDP", "one": "as one machine"}[name]
    inform(f"training {subject}; the script's output is in {directory}")
    count = 1 if name == "one" else arguments.nnodes
    launcher = _launcher(name, count, arguments)
    script = Script.parse(arguments)
    script = script._replace(arguments=[word.replace("{run}", name) for word in script.arguments])
    recorder = Script(
        f"{__package__}._record", True, [f"--directory={directory}", *script.command()]
    )
    os.environ["TACIT_SECRET"] = secrets.token_hex(32)
    machines = []
    try:
        for index in range(count):
            path = directory / f"machine{index}.log"
            with path.open("w") as log:
                process = subprocess.Popen(
                    [*launcher, f"--node-rank={index}", *recorder.command()],
                    env=_environment(index, arguments),
                    stdin=subprocess.DEVNULL,  # nobody would see a prompt
                    stdout=log,
                    stderr=log,
                )
            ranks = range(index * arguments.nproc_per_node, (index + 1) * arguments.nproc_per_node)
            machines.append(
                _Machine(process, path, [directory / f"rank{rank}.json" for rank in ranks])
            )
        _wait(machines, limit_s, checks_end=name == "tacit")
    finally:
        _stop([machine.process for machine in machines])
    _, _, messages = machines[0].output().partition("this is site 0")
    for line in messages.splitlines():
        if "tacit: " in line:
            inform(line.rpartition("tacit: ")[2])
    return _read([path for machine in machines for path in machine.records])


def _launcher(name: str, nnodes: int, arguments: argparse.Namespace) -> list[str]:
    options = {"master_addr": LOOPBACK, "master_port": _free_port()}
    options |= {"nnodes": nnodes, "nproc_per_node": arguments.nproc_per_node}
    if name == "tacit":
        for key in ("mbit", "method", "steps", "steps_per_epoch"):
            options[key] = getattr(arguments, key)
    flags = (f"--{key.replace('_', '-')}={value}" for key, value in options.items() if value)
    if name == "tacit":
        return [os.environ["TACIT_PROGRAM"], "launch", *flags]
    return [sys.executable, "-m", f"{__package__}._torchrun", *flags]


def _free_port() -> int:
    """Return one that the kernel will not give to another socket while torchrun starts."""
    while True:
        port = secrets.choice(_PORTS)
        with contextlib.suppress(OSError), socket.create_server(("", port)):
            return port


def _environment(machine: int, arguments: argparse.Namespace) -> dict[str, str]:
    """Give a machine its own GPUs, and its share of the cores."""
    ranks = arguments.nproc_per_node
    threads = max(1, len(os.sched_getaffinity(0)) // (arguments.nnodes * ranks))
    variables = {"OMP_NUM_THREADS": str(threads), **os.environ}
    variables.pop("TACIT_INVITATION", None)
    variables["TACIT_PYTHON"] = sys.executable
    variables |= {"GLOO_SOCKET_IFNAME": "lo", "NCCL_SOCKET_IFNAME": "lo"}
    if name := _VISIBLE_DEVICES.get(_streams.default_device().type):
        gpus = variables.get(name, ",".join(map(str, range(_count_gpus())))).split(",")
        variables[name] = ",".join(gpus[machine * ranks :][:ranks])
    return variables


def _count_gpus() -> int:
    device = _streams.default_device()
    return 0 if device.type == "cpu" else int(_streams.module_of(device).device_count())


def _wait(machines: list[_Machine], limit_s: float, checks_end: bool) -> None:
    """Wait until the script has ended on all machines. Raise Error as soon as it fails on one.

    A failure after its end only matters with `checks_end`, because tacit compares the weights then.
    """
    deadline_s = time.monotonic() + limit_s
    while any(machine.process.poll() != 0 for machine in machines):
        failed = [machine for machine in machines if machine.process.poll()]
        for machine in failed:
            if not machine.has_finished or (checks_end and not machine.has_crashed):
                lines = machine.output().splitlines()[-_SHOWN_LINES:]
                raise Error("\n".join([f"the run has failed. {machine.log} ends with:", *lines]))
        is_late = time.monotonic() > deadline_s
        if all(machine.has_finished for machine in machines):
            deadline_s = min(deadline_s, time.monotonic() + _EXIT_S)
            if failed or is_late:
                log = (failed or machines)[0].log
                return warn(f"the script has finished, but has not exited cleanly; see {log}")
        elif is_late:
            raise Error(f"the run has not finished in time; see {machines[0].log}")
        time.sleep(0.1)


def _stop(launchers: list[subprocess.Popen[bytes]]) -> None:
    """Stop the launchers that still run. Kill those that ignore it, and their descendants."""
    for launcher in launchers:
        launcher.terminate()
    deadline_s = time.monotonic() + _STOP_S
    for launcher in launchers:
        try:
            launcher.wait(deadline_s - time.monotonic())
        except subprocess.TimeoutExpired:
            for pid in _process_tree(launcher.pid):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            launcher.wait()


def _process_tree(pid: int) -> list[int]:
    children: list[str] = []
    with contextlib.suppress(OSError):  # it has exited
        for path in pathlib.Path(f"/proc/{pid}/task").glob("*/children"):
            children += path.read_text().split()
    return [pid, *(one for child in children for one in _process_tree(int(child)))]


def _read(paths: list[pathlib.Path]) -> _Run:
    if not all(path.exists() for path in paths):
        raise ConfigError("the script's losses were not saved; it must not end with os._exit()")
    records = [json.loads(path.read_text()) for path in paths]
    means = list(map(statistics.fmean, zip(*(record["losses"] for record in records))))
    if len(means) < 2:
        raise ConfigError(f"the script has taken fewer than two optimizer steps. {_RESUME_HINT}")
    losses = []
    for end in range(1, len(means) + 1):
        window = list(filter(math.isfinite, means[end - math.ceil(end / _WINDOWS) : end]))
        losses.append(statistics.fmean(window or [math.nan]))
    return _Run(losses, records[0]["times_s"][: len(losses)], records[0]["gradient_bytes"])


def _on_link(ddp: _Run, arguments: argparse.Namespace) -> _Run:
    """Add a ring all-reduce to each step, except for what the backward pass could hide."""
    sent_bits = 8 * ddp.gradient_bytes * 2 * (arguments.nnodes - 1) / arguments.nnodes
    backward_s = 2 / 3 * ddp.times_s[-1] / len(ddp.times_s)
    added_s = max(0, sent_bits / (1e6 * arguments.mbit) - backward_s)
    return ddp._replace(times_s=[s + step * added_s for step, s in enumerate(ddp.times_s)])


def _can_draw() -> bool:
    return importlib.util.find_spec("matplotlib") is not None


def _draw(runs: dict[str, _Run], path: pathlib.Path) -> None:
    from matplotlib.figure import Figure

    figure = Figure(figsize=(10, 4), layout="constrained")
    by_step, by_time = figure.subplots(1, 2, sharey=True)
    for name, run in runs.items():
        is_measured = "estimate" not in name
        style = (
            "--" if not is_measured else ":" if name == "one machine" else "-"
        )  # it may hide DDP
        (line,) = by_time.plot(run.times_s, run.losses, style, label=name)
        if is_measured:
            by_step.plot(run.losses, style, color=line.get_color())
    by_step.set(xlabel="Step", ylabel="Training loss, moving average")
    longest_s = max(run.times_s[-1] for name, run in runs.items() if "estimate" not in name)
    by_time.set(xlabel="Seconds", xlim=(0, 1.1 * longest_s))
    by_time.legend()
    figure.savefig(path)


if __name__ == "__main__":
    main()
