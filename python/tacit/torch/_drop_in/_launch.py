"""`tacit launch SCRIPT`: lets torchrun's agent start and restart this node's ranks.

The agent knows only its own node. The ranks find the rest of the job themselves.
"""

import argparse
import os
import pathlib
import secrets
import shlex
import socket
import sys

from torch.distributed import run as torchrun
from torch.distributed.elastic.multiprocessing.api import SignalException
from torch.distributed.elastic.multiprocessing.errors import ChildFailedError
from torch.distributed.elastic.rendezvous.utils import parse_rendezvous_endpoint

from ..._errors import ConfigError, Error, PeerLostError
from ..._ffi._tunnel import Tunnel
from .._device._group import serve_store
from ._gateway import describe
from ._rendezvous import keep_trying
from ._script import Script
from ._settings import (
    DEFAULT_PORT,
    INVITATION_VARIABLE,
    LOOPBACK,
    Invitation,
    Node,
    Settings,
    add_arguments,
    given_settings,
)
from ._torchrun import avoid_libuv
from ._watch import announce_stop, watch_first_node

_PER_NODE = ("nproc_per_node", "max_restarts")
# Replaces torchrun's help, whose defaults and elastic jobs do not apply.
_TORCHRUN_HELP = {
    "help": "show this help",
    "nnodes": "number of machines",
    "nproc_per_node": "ranks on this machine (default: as on the first machine, or 1)",
    "max_restarts": "restarts after a failure (default: as on the first machine, or 0)",
    "master_addr": "address of the first machine (default: that of its default route)",
    "master_port": f"port of the first machine (default: {DEFAULT_PORT})",
    "node_rank": "position of this machine (default: by host name, after the first machine)",
    "local_addr": "address at which the others can reach this machine",
    "module": "the script is a module's name",
}


def main() -> None:
    arguments = _parse_arguments()
    try:
        _launch(arguments)
    except Error as error:
        sys.exit(f"tacit: {error}")
    except ChildFailedError as error:
        _, failure = error.get_first_failure()
        sys.exit(f"tacit: local rank {failure.local_rank} has exited with {failure.exitcode}")
    except SignalException as error:
        sys.exit(128 + error.sigval)
    except KeyboardInterrupt:
        sys.exit(130)


def _parse_arguments() -> argparse.Namespace:
    parser = torchrun.get_args_parser()
    parser.prog = "tacit launch"
    parser.usage = "tacit launch [--nnodes N | --join INVITATION] [OPTION...] SCRIPT [ARGUMENT...]"
    parser.description = "Run an unmodified DDP script over slow links."
    parser.epilog = "For more options, such as --log-dir, see torchrun --help."
    for action in parser._actions:
        action.help = _TORCHRUN_HELP.get(action.dest, argparse.SUPPRESS)
    parser.allow_abbrev = False
    add_arguments(parser).add_argument(
        "--join",
        metavar="INVITATION",
        default=os.environ.pop(INVITATION_VARIABLE, None),
        help="join the job of another machine, with its invitation or a file that contains it "
        f"(default: ${INVITATION_VARIABLE})",
    )
    for name in ("nnodes", "node_rank", "master_addr", "master_port", *_PER_NODE):
        if f"PET_{name.upper()}" not in os.environ:
            parser.set_defaults(**{name: None})
    return parser.parse_args()


def _launch(arguments: argparse.Namespace) -> None:
    if arguments.no_python or arguments.run_path:
        raise ConfigError("--no-python and --run-path are not supported; pass the Python script")
    given = Script(arguments.training_script, arguments.module, arguments.training_script_args)
    script = given.located()
    arguments.training_script = script.name
    if arguments.nnodes is not None:
        arguments.nnodes = _fixed_count(arguments.nnodes)
    if not arguments.join and arguments.nnodes in (None, 1):
        settings = Settings(1)._replace(**given_settings(arguments))
        _print("without --nnodes or --join, this is an ordinary DDP job on one machine")
        return _run_agent(arguments, settings)
    node = _find_job(arguments)
    if node.invitation.is_loopback:  # all machines share this one's cores
        os.environ.setdefault("OMP_NUM_THREADS", "1")
    is_arranged = arguments.master_addr and arguments.node_rank == 0  # by a script or a scheduler
    if node.rank == 0 and (node.invitation.secret or not is_arranged):
        _invite(node, given)
    node.export()
    arguments.module = True
    arguments.training_script = "tacit.run"
    arguments.training_script_args = script.command()
    (_run_first_node if node.rank == 0 else _run_other_node)(arguments, node)


def _invite(node: Node, script: Script) -> None:
    """Print a command without the secret in its arguments, which all local users could read."""
    words = script.command()
    if script.arguments[:1] != ["--"]:
        words.remove("--")
    invitation = shlex.quote(str(node.invitation))
    _print(
        f"the job needs {node.settings.nnodes} machines. On each other one, run:\n"
        f"  {INVITATION_VARIABLE}={invitation} tacit launch {shlex.join(words)}\n"
        f"Or pass --join {invitation} as an option, which other users can see for a moment."
    )


def _run_first_node(arguments: argparse.Namespace, node: Node) -> None:
    try:
        _run_agent(arguments, node.settings)
    except BaseException:
        announce_stop(node)
        raise


def _run_other_node(arguments: argparse.Namespace, node: Node) -> None:
    has_stopped = watch_first_node(node)
    try:
        _run_agent(arguments, node.settings)
    except SignalException:
        if has_stopped.is_set():
            raise PeerLostError("the first machine has stopped the job") from None
        raise


def _fixed_count(nnodes: str) -> int:
    counts = set(nnodes.split(":"))
    if len(counts) > 1 or not min(counts).isdigit():
        raise ConfigError(
            f"--nnodes must be one number, got {nnodes}; for machines that join and leave during "
            "training, use tacit.torch.Site"
        )
    return int(min(counts))


def _find_job(arguments: argparse.Namespace) -> Node:
    name = f"{socket.gethostname()} {os.getcwd()} {secrets.token_hex(4)}"
    invitation, rank = _find_first_node(arguments)
    given = given_settings(arguments)
    if arguments.join and arguments.nnodes:
        _print(
            f"--join or {INVITATION_VARIABLE} is set, so this machine joins {invitation.address}"
        )
    if rank == 0:
        settings = Settings(**given)
        settings.check()
        if not (os.environ.get("TACIT_SECRET") or os.environ.get("TACIT_SECRET_FILE")):
            invitation = invitation._replace(secret=secrets.token_hex(32))
        return Node(name, rank, invitation, settings, invitation.port)
    _, fields = keep_trying(Tunnel(invitation.secret), invitation, describe)
    settings = Settings(*fields)
    for key in given.keys() - _PER_NODE:
        if given[key] != getattr(settings, key):
            raise ConfigError(
                f"the first machine sets --{key.replace('_', '-')} for the whole job, and has "
                f"{getattr(settings, key)}"
            )
    if settings.nodes_per_site > 1 and rank is None:
        raise ConfigError("with --nodes-per-site, each machine needs its --node-rank")
    port = 0 if invitation.is_loopback else arguments.master_port or invitation.port
    return Node(
        name, rank, invitation, settings._replace(**given), port, arguments.local_addr or ""
    )


def _find_first_node(arguments: argparse.Namespace) -> tuple[Invitation, int | None]:
    """Return the address of the first node, and the rank of this one if that is known."""
    rank = arguments.node_rank
    if arguments.join:
        if rank == 0:
            raise ConfigError(
                "the machine with --node-rank 0 starts the job, and needs no invitation"
            )
        is_file = os.path.exists(arguments.join)
        text = pathlib.Path(arguments.join).read_text() if is_file else arguments.join
        return Invitation.parse(text), rank
    port = arguments.master_port or DEFAULT_PORT
    if arguments.rdzv_endpoint:
        host, port = parse_rendezvous_endpoint(arguments.rdzv_endpoint, port)
        return Invitation(host, port), 0 if rank is None and _is_own_address(host) else rank
    if rank and not arguments.master_addr:
        raise ConfigError("run the command with the invitation that the first machine has printed")
    return Invitation(arguments.master_addr or _own_address(), port), rank or 0


def _is_own_address(host: str) -> bool:
    try:
        family, *_, address = socket.getaddrinfo(host, 0)[0]
        socket.create_server(address, family=family).close()
    except OSError:
        return False
    return True


def _own_address() -> str:
    """Return the address of the default route, or else the host's name. Sends nothing."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        if probe.connect_ex(("192.0.2.1", DEFAULT_PORT)) == 0:
            return str(probe.getsockname()[0])
    return socket.gethostname()


def _run_agent(arguments: argparse.Namespace, settings: Settings) -> None:
    store = serve_store()
    vars(arguments).update(
        nnodes="1",
        node_rank=0,
        nproc_per_node=settings.nproc_per_node,
        max_restarts=settings.max_restarts,
        standalone=False,
        rdzv_backend="static",
        rdzv_endpoint=f"{LOOPBACK}:{store.port}",
    )
    avoid_libuv()
    torchrun.run(arguments)


def _print(message: str) -> None:
    print(f"tacit: {message}", file=sys.stderr, flush=True)


if __name__ == "__main__":
    main()
