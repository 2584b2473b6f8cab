"""The entry point of each rank: joins the job, and runs the script in it."""

import argparse
import atexit
import contextlib
import os
import pathlib
import secrets
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence

import torch

from ..._errors import ConfigError, Error, PeerLostError, inform
from ._arguments import compare_arguments
from ._collectives import Collectives
from ._copies import copy_files
from ._intercept import install
from ._network import Network
from ._script import Script
from ._settings import DEFAULT_PORT, Invitation, Node, Settings, add_arguments, given_settings
from ._startup import sitecustomize as children
from ._torchrun import avoid_libuv
from ._training import Training

NEWEST_TESTED_TORCH = 2, 16
_CHILD_WORK_S = 0.5  # less than an import of PyTorch


def main() -> None:
    parser = argparse.ArgumentParser(
        "torchrun [OPTION...] -m tacit.run",
        description="Run an unmodified DDP script over slow links. Each node is a site.",
        allow_abbrev=False,
    )
    add_arguments(parser)
    Script.add_arguments(parser)
    arguments = parser.parse_args()
    try:
        script = Script.parse(arguments)
        network = Network(Node.inherit() or _node_of_torchrun(arguments))
    except Error as error:
        sys.exit(f"tacit: {error}")
    except KeyboardInterrupt:
        sys.exit(130)

    def run_to_the_end() -> None:
        script.run()
        atexit._run_exitfuncs()  # they may still use the process group

    try:
        run_in_job(network, run_to_the_end, script.arguments)
    except (PeerLostError, KeyboardInterrupt, SystemExit) as error:  # these need no traceback
        print(f"tacit: {network.failure or error}", file=sys.stderr, flush=True)
        sys.exit(error.code if isinstance(error, SystemExit) else 1)


def run_in_job(
    network: Network, script: Callable[[], object], arguments: Sequence[str] = ()
) -> None:
    """Run a script as one rank, and wait for the others. If it fails, so do they."""
    avoid_libuv()
    os.environ.update(network.environment())
    if network.settings.nodes_per_site == 1:
        os.environ["GLOO_SOCKET_IFNAME"] = "lo"
        os.environ["NCCL_SOCKET_IFNAME"] = "lo"
    if network.rank == network.sites[network.site][0]:
        _introduce(network)
    training = Training(Collectives(network))
    try:
        training.argument_differences = compare_arguments(training.collectives, arguments)
        copy_files(training.collectives)
        install(training)
        with _refusing_nested_launchers(training):
            script()
        training.finish()
    except BaseException as error:
        network.abort(error)
        training.close()
        raise
    network.close()


def _introduce(network: Network) -> None:
    inform(
        f"this is site {network.site} of {len(network.sites)}, with "
        f"{len(network.sites[network.site])} of the job's {network.size} ranks"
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


def _node_of_torchrun(arguments: argparse.Namespace) -> Node:
    """Describe this node without the launcher's store, which is not encrypted."""
    if "GROUP_WORLD_SIZE" not in os.environ:
        raise ConfigError("run this module with torchrun, or the script with `tacit launch`")
    settings = Settings(int(os.environ["GROUP_WORLD_SIZE"]), **given_settings(arguments))
    settings.check()
    rank = int(os.environ["GROUP_RANK"])
    port = int(os.environ.get("TACIT_PORT") or DEFAULT_PORT)
    return Node(f"node {rank}", rank, Invitation(os.environ["MASTER_ADDR"], port), settings, port)
