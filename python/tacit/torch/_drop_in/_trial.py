"""`tacit trial`: runs a script on this machine with DDP and with tacit, and compares the two."""

import argparse
import importlib.util
import json
import math
import os
import pathlib
import secrets
import signal
import socket
import statistics
import subprocess
import sys
import time
from typing import NamedTuple

from ..._errors import ConfigError, Error, inform, warn
from .._device import _streams
from ._settings import LOOPBACK, Settings, add_script_arguments, check_script

_WINDOWS = 10  # the final loss is the mean over the last one
_SHOWN_LINES = 30
_VISIBLE_DEVICES = {"cuda": "CUDA_VISIBLE_DEVICES", "xpu": "ZE_AFFINITY_MASK"}
_RESUME_HINT = (
    "If a run has resumed from a checkpoint, remove that, and put {run} in the script's output path"
)


class _Run(NamedTuple):
    losses: list[float]  # by step, as moving averages of the means over the ranks
    times_s: list[float]  # since the end of the first step
    gradient_bytes: int


def main() -> None:
    arguments = _parse_arguments()
    chart = arguments.output / "loss.svg"
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the nodes stop too
    try:
        _check(arguments)
        chart.unlink(missing_ok=True)  # of an earlier trial
        tacit = _train("tacit", arguments)  # first, since it may refuse the script
        ddp = _train("ddp", arguments)
        _check_comparable(ddp, tacit)
    except Error as error:
        sys.exit(f"tacit: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
    link = f"{arguments.mbit:g} Mbit/s"
    runs = {
        "DDP, unlimited link": ddp,
        f"tacit, {link}": tacit,
        f"DDP, {link} (estimate)": _on_link(ddp, arguments),
        "one machine (estimate)": ddp._replace(times_s=[arguments.nnodes * s for s in ddp.times_s]),
    }
    print(f"\n{'':<32}{'steps':>8}{'training loss':>15}{'seconds':>10}")
    for name, run in runs.items():
        print(f"{name:<32}{len(run.losses):>8}{run.losses[-1]:>15.4g}{run.times_s[-1]:>10.1f}")
    print(
        "\nThe loss is the mean over the ranks and the last tenth of the steps. The first two rows"
        "\nare measured, without latency and from the end of the first step, so without any copy"
        "\nof the initial weights. The third adds DDP's transfers to its steps. The last multiplies"
        "\nDDP's time by the machines, which is too much if the script often evaluates or saves."
    )
    if _can_draw():
        _draw(runs, chart)
        print(f"Chart: {chart}")


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "tacit trial",
        description="Run a DDP script on this machine with DDP and with tacit, and compare the "
        "two. In the script's arguments, {run} stands for ddp or tacit.",
        allow_abbrev=False,
    )
    add = parser.add_argument
    add("--mbit", type=float, required=True, help="bandwidth of each node, in Mbit/s")
    add("--nnodes", type=int, default=2, help="number of emulated machines (default: 2)")
    add("--nproc-per-node", type=int, default=1, help="ranks of each (default: 1)")
    add("--method", default="auto", help="as for tacit launch (default: auto)")
    add("--steps", type=int, help="total optimizer steps, if the method needs them")
    add(
        "--output",
        type=pathlib.Path,
        default="trial",
        help="for the logs and the chart, which replace earlier ones (default: trial)",
    )
    add_script_arguments(parser)
    return parser.parse_args()


def _check(arguments: argparse.Namespace) -> None:
    check_script(arguments.script, arguments.module)
    Settings(arguments.nnodes, method=arguments.method).check()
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


def _train(name: str, arguments: argparse.Namespace) -> _Run:
    directory = (arguments.output / name).absolute()
    directory.mkdir(parents=True, exist_ok=True)
    for record in directory.glob("rank*.json"):
        record.unlink()
    inform(f"training with {name}; the script's output is in {directory}")
    if name == "ddp":
        launcher = [f"{__package__}._torchrun"]
    else:
        launcher = [f"{__package__}._launch", f"--mbit={arguments.mbit}"]
        launcher += [f"--method={arguments.method}"]
        launcher += [f"--steps={arguments.steps}"] if arguments.steps else []
    with socket.create_server((LOOPBACK, 0)) as probe:
        port = probe.getsockname()[1]
    launcher += [f"--nnodes={arguments.nnodes}", f"--nproc-per-node={arguments.nproc_per_node}"]
    launcher += [f"--master-addr={LOOPBACK}", f"--master-port={port}"]
    script = ["-m", f"{__package__}._record", f"--directory={directory}"]
    script += ["-m"] if arguments.module else []
    script += [arguments.script, *(word.replace("{run}", name) for word in arguments.arguments)]
    os.environ["TACIT_SECRET"] = secrets.token_hex(32)
    nodes = {}
    try:
        for node in range(arguments.nnodes):
            path = directory / f"node{node}.log"
            with path.open("w") as log:
                nodes[path] = subprocess.Popen(
                    [sys.executable, "-m", *launcher, f"--node-rank={node}", *script],
                    env=_environment(node, arguments),
                    stdout=log,
                    stderr=log,
                )
        _wait(nodes)
    finally:
        for process in nodes.values():
            process.terminate()
        for process in nodes.values():
            process.wait()
    return _read(directory, arguments.nnodes * arguments.nproc_per_node)


def _environment(node: int, arguments: argparse.Namespace) -> dict[str, str]:
    """Give a node its own GPUs, and its share of the cores."""
    ranks = arguments.nproc_per_node
    threads = max(1, len(os.sched_getaffinity(0)) // (arguments.nnodes * ranks))
    variables = {"OMP_NUM_THREADS": str(threads), **os.environ}
    variables |= {"GLOO_SOCKET_IFNAME": "lo", "NCCL_SOCKET_IFNAME": "lo"}
    if name := _VISIBLE_DEVICES.get(_streams.default_device().type):
        gpus = variables.get(name, ",".join(map(str, range(_count_gpus())))).split(",")
        variables[name] = ",".join(gpus[node * ranks :][:ranks])
    return variables


def _count_gpus() -> int:
    device = _streams.default_device()
    return 0 if device.type == "cpu" else int(_streams.module_of(device).device_count())


def _wait(nodes: dict[pathlib.Path, subprocess.Popen[bytes]]) -> None:
    """Wait for all nodes, and repeat tacit's messages. Raise Error as soon as one fails."""
    while any(process.poll() != 0 for process in nodes.values()):
        for path, process in nodes.items():
            if process.poll():
                lines = path.read_text(errors="replace").splitlines()[-_SHOWN_LINES:]
                raise Error("\n".join([f"the run has failed. {path} ends with:", *lines]))
        time.sleep(0.1)
    _, _, messages = next(iter(nodes)).read_text(errors="replace").partition("this is site 0")
    for line in messages.splitlines():
        if "tacit: " in line:
            inform(line.rpartition("tacit: ")[2])


def _read(directory: pathlib.Path, ranks: int) -> _Run:
    paths = [directory / f"rank{rank}.json" for rank in range(ranks)]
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
        by_time.plot(run.times_s, run.losses, "-" if is_measured else "--", label=name)
        if is_measured:
            by_step.plot(run.losses)
    by_step.set(xlabel="Step", ylabel="Training loss, moving average")
    second_longest_s = sorted(run.times_s[-1] for run in runs.values())[-2]
    by_time.set(xlabel="Seconds", xlim=(0, 1.1 * second_longest_s))
    by_time.legend()
    figure.savefig(path)


if __name__ == "__main__":
    main()
