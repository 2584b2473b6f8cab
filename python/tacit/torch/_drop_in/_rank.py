"""The entry point of each rank: joins the job, and runs the script in it."""

import argparse
import os
import runpy
import signal
import sys
from collections.abc import Callable, Sequence

from ..._errors import ConfigError, Error, PeerLostError, inform
from ._arguments import compare_arguments
from ._collectives import Collectives
from ._copies import copy_files
from ._intercept import install
from ._network import Failure, Network
from ._settings import (
    DEFAULT_PORT,
    Invitation,
    Node,
    Settings,
    add_arguments,
    add_script_arguments,
    check_script,
    given_settings,
)
from ._torchrun import avoid_libuv
from ._training import Training

# Keeps the script's variables until the process exits, as Python does. Freeing DDP right after its
# last step can deadlock: Gloo's destructor holds the GIL, and joins a thread that still needs it.
_finished_scripts: list[object] = []


def main() -> None:
    parser = argparse.ArgumentParser(
        "torchrun [OPTION...] -m tacit.run",
        description="Run an unmodified DDP script over slow links. Each node is a site.",
        allow_abbrev=False,
    )
    add_arguments(parser)
    add_script_arguments(parser)
    arguments = parser.parse_args()
    launcher = os.getppid()
    try:
        check_script(arguments.script, arguments.module)
        launched = Node.inherit()
        network = Network(launched or _node_of_torchrun(arguments))
    except Error as error:
        sys.exit(f"tacit: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
    try:
        run_in_job(network, lambda: run_script(arguments), arguments.arguments)
    except (PeerLostError, KeyboardInterrupt, SystemExit) as error:  # these need no traceback
        failure = network.failure or Failure(str(error))
        print(f"tacit: {failure.reason}", file=sys.stderr, flush=True)
        if failure.is_final and launched and launched.rank != 0:
            os.kill(launcher, signal.SIGTERM)
        sys.exit(error.code if isinstance(error, SystemExit) else 1)


def run_script(arguments: argparse.Namespace) -> None:
    """Run a script as Python would. Return if it exits with 0."""
    sys.argv = [arguments.script, *arguments.arguments]
    try:
        if arguments.module:
            variables = runpy.run_module(arguments.script, run_name="__main__", alter_sys=True)
        else:
            sys.path[0] = os.path.dirname(os.path.realpath(arguments.script))
            variables = runpy.run_path(os.path.abspath(arguments.script), run_name="__main__")
        _finished_scripts.append(variables)
    except SystemExit as error:
        if error.code not in (None, 0):
            raise
        _finished_scripts.append(error)  # its traceback refers to them


def run_in_job(
    network: Network, script: Callable[[], object], arguments: Sequence[str] = ()
) -> None:
    """Run a script as one rank, and wait for the others. If it fails, so do they."""
    avoid_libuv()
    os.environ.update(network.environment())
    if network.settings.nodes_per_site == 1:
        os.environ["GLOO_SOCKET_IFNAME"] = "lo"
        os.environ["NCCL_SOCKET_IFNAME"] = "lo"
    ranks = network.sites[network.site]
    if network.rank == ranks[0]:
        inform(
            f"this is site {network.site} of {len(network.sites)}, with {len(ranks)} of the job's "
            f"{network.size} ranks" + (f" (restart {network.restarts})" if network.restarts else "")
        )
    training = Training(Collectives(network))
    try:
        training.argument_differences = compare_arguments(training.collectives, arguments)
        copy_files(training.collectives)
        install(training)
        script()
        training.finish()
    except BaseException as error:
        network.abort(error)
        training.close()
        raise
    network.close()


def _node_of_torchrun(arguments: argparse.Namespace) -> Node:
    """Describe this node without the launcher's store, which is not encrypted."""
    if "GROUP_WORLD_SIZE" not in os.environ:
        raise ConfigError("run this module with torchrun, or the script with `tacit launch`")
    settings = Settings(int(os.environ["GROUP_WORLD_SIZE"]), **given_settings(arguments))
    settings.check()
    rank = int(os.environ["GROUP_RANK"])
    port = int(os.environ.get("TACIT_PORT") or DEFAULT_PORT)
    return Node(f"node {rank}", rank, Invitation(os.environ["MASTER_ADDR"], port), settings, port)
