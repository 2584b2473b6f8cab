"""The entry point of each rank: joins the job, and runs the script in it."""

import argparse
import atexit
import contextlib
import dataclasses
import itertools
import math
import os
import pathlib
import secrets
import shlex
import signal
import sys
import tempfile
import traceback
from collections.abc import Iterator, Sequence

import torch
import torch.distributed as dist

from ..._command import with_position
from ..._errors import ConfigError, Error, PeerLostError, above_progress_bars, inform, warn
from ..._startup import sitecustomize as children
from .. import _internals
from .._intercept._patches import install
from .._intercept._training import Training
from .._job._channel import POLL_S
from .._job._collectives import Collectives, innermost_line
from .._job._network import JobNetwork
from .._job._settings import MachineSettings, add_arguments, given_options
from . import _record
from ._arguments import compare_arguments
from ._disks import DiskComparison
from ._printed import PrintedMetrics, patterns_of
from ._recorder import RunRecorder, describe_run
from ._script import Script

NEWEST_TESTED_TORCH = 2, 16
_CHILD_WORK_S = 0.5  # less than an import of PyTorch
_SETUP_STEPS = 4
_INTERRUPTED_CODE = 128 + signal.SIGINT
_DIRECT = (
    "with --trusted-network, the script's own backend connects the machines. Its traffic is not "
    "encrypted, and a failed rank ends or restarts the job"
)
_NOT_DIRECT = (
    "--trusted-network has no effect on this method, because it compresses or delays its rounds, "
    "or keeps copies of the model. The traffic stays encrypted"
)


def main() -> None:
    parser = argparse.ArgumentParser(
        "torchrun [OPTION...] -m tacit.run",
        description="Run an unmodified DDP script over slow links.",
        allow_abbrev=False,
    )
    add_arguments(parser)
    Script.add_arguments(parser)
    arguments = parser.parse_args()
    try:
        script = Script.parse(arguments)
        script = script._replace(arguments=with_position(script.arguments))
    except Error as error:
        sys.exit(f"tacit: {error}")
    with running_as_rank(arguments, script) as network:
        with recording(network, script, arguments):
            script.run()
        atexit._run_exitfuncs()  # they may still use the process group


@contextlib.contextmanager
def running_as_rank(arguments: argparse.Namespace, script: Script) -> Iterator[JobNetwork]:
    """Join the job for the block that runs the script.

    If a failure does not come from this rank's script, exit without a traceback. One rank of each
    machine then prints the cause.
    """
    try:
        network = _join(arguments)
    except Error as error:
        sys.exit(f"tacit: {error}")
    except KeyboardInterrupt:
        sys.exit(_INTERRUPTED_CODE)
    report = _FailureTexts()
    try:
        with taking_part(network, script.arguments, report):
            yield network
    except BaseException as error:
        if report.needs_traceback:
            if report.hint:
                error.add_note(f"tacit: {report.hint}")
            raise
        with above_progress_bars():
            for text in filter(None, (report.cause, report.hint)):
                sys.stderr.write(f"tacit: {text}\n")
        if isinstance(error, KeyboardInterrupt):
            sys.exit(_INTERRUPTED_CODE)
        sys.exit(error.code if isinstance(error, SystemExit) else 1)


@dataclasses.dataclass
class _FailureTexts:
    """The texts that a rank prints when it has failed."""

    needs_traceback: bool = True
    cause: str = ""
    hint: str = ""


@contextlib.contextmanager
def taking_part(
    network: JobNetwork, arguments: Sequence[str] = (), report: _FailureTexts | None = None
) -> Iterator[None]:
    """Run a block as this rank's script, and then wait for the other ranks.

    If the block fails, the other ranks fail too.
    """
    pid = os.getpid()
    has_sites = len(network.sites) > 1
    disks = None
    try:
        _internals.check("torch")
        collectives = Collectives(network)
        if network.is_first_of_machine and len(network.machines) > 1:
            disks = DiskComparison(network)
        port_and_share = network.store_port, network.machine_settings.batch_share
        ports, shares = zip(*collectives.gather("the ports of the store", port_and_share))
        os.environ.update(network.environment(ports))
        network.divide_batch(shares)
        differences = compare_arguments(collectives, arguments)
        _await_shared_files(collectives)
        with _training(collectives, differences) if has_sites else contextlib.nullcontext():
            yield
            if os.getpid() != pid:  # a fork of the script is not a rank
                sys.exit()
        try:
            network.job.end()
        except PeerLostError:
            if has_sites:  # otherwise the exit codes decide, as with torchrun
                raise
    except BaseException as error:
        if os.getpid() == pid:
            if not network.restarts and _would_recur(error):
                with contextlib.suppress(Error):
                    network.job.forbid_restart()
            is_own_failure = network.abort(error)
            if report:
                _prepare_report(report, network, error, is_own_failure)
                if disks and not isinstance(error, KeyboardInterrupt):
                    report.hint = disks.explain(error)
            _offer_recovery(network)
        raise
    finally:
        if os.getpid() == pid:
            if disks:
                disks.close()
            _leave(network)


def _would_recur(error: BaseException) -> bool:
    """Return whether an error is a refusal of the script's setup, which a restart would repeat.

    A refusal after the job's first steps may depend on chance, so the job restarts after that.
    """
    steps = Training.current.monitor.step if Training.current else 0
    return isinstance(error, ConfigError) and steps <= _SETUP_STEPS


def _prepare_report(
    report: _FailureTexts, network: JobNetwork, error: BaseException, is_own_failure: bool
) -> None:
    # A site's backend fails too when one of its ranks exits.
    is_backend_error = isinstance(error, dist.DistError) or (
        type(error) is RuntimeError and "gloo" in str(error).lower()
    )
    is_consequence = is_backend_error and not is_own_failure
    is_expected = isinstance(error, Error | KeyboardInterrupt | SystemExit)
    report.needs_traceback = not (is_expected or is_consequence)
    if report.needs_traceback or not network.job.claim_report():
        return
    report.cause = network.failure
    if isinstance(error, KeyboardInterrupt):
        report.cause = "the script has been interrupted"
    if isinstance(error, Error) and not isinstance(error, PeerLostError):
        frames = list(traceback.walk_tb(error.__traceback__))
        location = innermost_line(reversed(frames))
        is_known = not location or location in str(error)
        report.cause = str(error) if is_known else f"{error}. The script was at {location}"


def _await_shared_files(collectives: Collectives) -> None:
    """Wait until all machines have the shared files, which must not change meanwhile."""
    network = collectives.network
    if not network.settings.share:
        return
    while (status := network.job.status()).is_starting:
        network.check(POLL_S)
    if status.error:
        raise ConfigError(status.error)
    collectives.run("the end of --share", timeout_s=math.inf)


def recording(
    network: JobNetwork, script: Script, arguments: argparse.Namespace
) -> contextlib.AbstractContextManager[object]:
    """Return a context that records the script for `tacit trial` or for --log-dir, if needed."""
    if trial_directory := os.environ.pop(_record.TRIAL_VARIABLE, None):
        return _record.recording_trial(pathlib.Path(trial_directory), network.rank, script)
    if arguments.log_dir is None or not network.is_first_of_site:
        return contextlib.nullcontext()
    method = network.settings.method if len(network.sites) > 1 else "parallel"
    run = describe_run(method, script, len(network.sites)) | {"steps": network.settings.steps}
    first = pathlib.Path(arguments.log_dir, f"site.{network.site}")
    later = (first.with_name(f"{first.name}.start{number}") for number in itertools.count(2))
    unused = next(path for path in itertools.chain([first], later) if not path.exists())
    if not (network.rank == 0 and (patterns := patterns_of(arguments))):
        return RunRecorder(unused, run)
    printed = PrintedMetrics(pathlib.Path(arguments.log_dir, "rank.0.out"), patterns)
    return RunRecorder(unused, run, read_printed=printed.read)


def _offer_recovery(network: JobNetwork) -> None:
    """After a failure, explain how to use this machine's mirror, unless `tacit launch` does."""
    if "TACIT_GATEWAY" in os.environ or not network.is_first_of_machine:
        return
    with contextlib.suppress(Error):
        if checkpoint := network.job.status().checkpoint:
            restore = f"run `tacit restore {shlex.join(network.settings.share)}` here"
            remedy = (
                f"If the first machine is lost, {restore} and on the others, and start a new job "
                "with this machine as --node-rank 0 and --master-addr"
                if network.rank
                else f"If a save has been interrupted, {restore} and on the other machines"
            )
            inform(f"the mirror has the checkpoint of {checkpoint}. {remedy}")


def _leave(network: JobNetwork) -> None:
    if Training.current:
        Training.current.close()
    network.job.close()


def _join(arguments: argparse.Namespace) -> JobNetwork:
    """Join the job, and return its network.

    Python cannot handle Ctrl-C during the wait for the other machines, so the signal gets its
    default action meanwhile.
    """
    handler = signal.getsignal(signal.SIGINT)
    if handler is signal.default_int_handler:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    machine_settings = MachineSettings(arguments.state_location, arguments.batch_share)
    network = JobNetwork(given_options(arguments), machine_settings)
    signal.signal(signal.SIGINT, handler)
    _introduce(network)
    return network


@contextlib.contextmanager
def _training(collectives: Collectives, differences: dict[int, str]) -> Iterator[None]:
    training = Training(collectives)
    training.checks.argument_differences = differences
    install(training)
    try:
        with _refusing_nested_launchers(training):
            yield
    except torch.OutOfMemoryError as error:
        if note := training.diagnostics.sharding_note:
            error.args = (f"{error}\ntacit: {note}",)
        raise
    training.finish()


def _introduce(network: JobNetwork) -> None:
    if not network.is_first_of_site:
        return
    if network.rank == 0 and network.settings.trusted_network:
        inform(_DIRECT if network.is_direct else _NOT_DIRECT)
    if len(network.sites) == 1:
        is_intended = len(network.machines) > 1 or network.is_direct
        remedy = "" if is_intended else "; for several sites, pass --nnodes or --ranks-per-site"
        inform(f"this is an ordinary DDP job{remedy}")
        if network.settings.share and len(network.machines) > 1:
            warn("in a job with one site, --share copies files before a start, but has no mirror")
        return
    inform(
        f"this is site {network.site} of {len(network.sites)}, with "
        f"{len(network.sites[network.site])} of the job's {network.size} ranks, and the method "
        + network.settings.method
        + (f" (restart {network.restarts})" if network.restarts else "")
    )
    if tuple(map(int, torch.__version__.split(".")[:2])) > NEWEST_TESTED_TORCH:
        tested = ".".join(map(str, NEWEST_TESTED_TORCH))
        inform(f"PyTorch {torch.__version__} is newer than {tested}, the last that has been tested")


@contextlib.contextmanager
def _refusing_nested_launchers(training: Training) -> Iterator[None]:
    """Fail if a child has tried to train, even if the script has ignored its exit code.

    A child with another PYTHONPATH is not stopped, but its work shows afterwards.
    """
    before_s = os.times().children_user
    marker = pathlib.Path(tempfile.gettempdir(), f"tacit-{secrets.token_hex(16)}")
    try:
        with children.watch(str(marker)):
            yield
    finally:
        if marker.exists():
            marker.unlink()
            raise ConfigError(children.REFUSAL) from None
    if not training.has_begun and os.times().children_user > before_s + _CHILD_WORK_S:
        raise ConfigError(children.REFUSAL)
