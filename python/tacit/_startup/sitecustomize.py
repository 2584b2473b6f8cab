"""Keeps child processes from training where tacit would not see them.

Python imports this module at the start of each process below a rank or below the command of
`tacit launch --command`. That process may have another interpreter, without tacit or PyTorch.
A worker that the command's launcher has started becomes a rank. Any other must not train.
"""

from __future__ import annotations

import contextlib
import importlib
import json
import mmap
import os
import signal
import sys
from collections.abc import Callable, Iterator
from importlib.util import find_spec
from typing import Any, NoReturn

REFUSAL = (
    "the script trains in a child process, where tacit cannot synchronize it. If it starts "
    "torchrun or `accelerate launch`, put --command before it, as in `tacit launch --command "
    "python train.py`. If it uses multiprocessing.spawn, pass tacit a script that is one worker"
)
NO_WORKERS = (
    "the command has started no workers through a launcher such as torchrun, so it cannot join the "
    "job. With one GPU, many trainers start none. Leave out --command, so that the program itself "
    "becomes a rank. With `accelerate launch`, put `-m torch.distributed.run` before the script"
)
# A JSON object with the "variables" of the machine's first rank, the "options" of tacit.run, and
# the "directory" in which each worker creates a file. That stays empty unless the rank succeeds.
COMMAND = "TACIT_COMMAND"
FORWARDED_SIGNALS = (
    signal.SIGINT,
    signal.SIGTERM,
    signal.SIGHUP,
    signal.SIGQUIT,
    signal.SIGUSR1,
    signal.SIGUSR2,
)
_PR_SET_PDEATHSIG = 1
_DIRECTORY = os.path.dirname(os.path.abspath(__file__))
# The path of a file that exists until the rank trains. A child that has been refused writes to it.
_MARKER = "TACIT_CHILD_MARKER"
_ALLOWS_GROUPS = "TACIT_CHILD_GROUPS"


@contextlib.contextmanager
def watch(marker: str) -> Iterator[None]:
    """Apply this module to all children, until `allow_training`.

    Afterwards, the file `marker` exists only if a child has been refused.
    """
    open(marker, "x").close()
    os.environ[_MARKER] = marker
    os.environ["PYTHONPATH"] = os.pathsep.join([_DIRECTORY, *_other_paths()])
    if "torch" in sys.modules:
        os.register_at_fork(after_in_child=_refuse_training)
    try:
        yield
    finally:
        allow_training()


def allow_process_groups() -> None:
    """Let later children, such as inference servers, have process groups of their own."""
    os.environ[_ALLOWS_GROUPS] = "1"


def allow_training() -> None:
    """The rank trains, so its children do not replace it."""
    os.environ.pop(_ALLOWS_GROUPS, None)
    if marker := os.environ.pop(_MARKER, None):
        with contextlib.suppress(FileNotFoundError):
            if not os.path.getsize(marker):
                os.remove(marker)
        if paths := _other_paths():
            os.environ["PYTHONPATH"] = os.pathsep.join(paths)
        else:
            os.environ.pop("PYTHONPATH", None)


def after_import(name: str, action: Callable[[], None]) -> None:
    """Call a function as soon as a top-level package has been imported."""
    if name in sys.modules:
        action()
    else:
        sys.meta_path.insert(0, _ImportObserver(name, action))


def _other_paths() -> list[str]:
    paths = os.environ.get("PYTHONPATH")
    return [path for path in paths.split(os.pathsep) if path != _DIRECTORY] if paths else []


def _refuse_training() -> None:
    """In a child that has imported PyTorch, make the calls fail with which training begins."""
    if not (marker := os.environ.get(_MARKER)):
        return

    def refuse(*_: object) -> None:
        with contextlib.suppress(FileNotFoundError), open(marker, "r+") as file:
            file.write("refused")
            raise RuntimeError(f"tacit: {NO_WORKERS if COMMAND in os.environ else REFUSAL}")

    importlib.import_module("torch.optim.optimizer").register_optimizer_step_pre_hook(refuse)
    names = vars(importlib.import_module("torch.distributed"))
    if _ALLOWS_GROUPS not in os.environ and (original := names.get("init_process_group")):

        def init_process_group(*args: Any, **kwargs: Any) -> Any:
            refuse()
            return original(*args, **kwargs)

        names["init_process_group"] = init_process_group


class _ImportObserver:
    def __init__(self, name: str, action: Callable[[], None]) -> None:
        self._name = name
        self._action = action

    def find_spec(self, name: str, *arguments: Any) -> Any:
        if name != self._name:
            return None
        later = sys.meta_path[sys.meta_path.index(self) + 1 :]
        spec: Any = next(filter(None, (one.find_spec(name, *arguments) for one in later)), None)
        if spec is not None and spec.loader is not None:
            execute = spec.loader.exec_module

            def execute_and_act(module: object) -> None:
                execute(module)
                self._action()

            spec.loader.exec_module = execute_and_act
        return spec


def _become_rank(command: dict[str, Any]) -> NoReturn:
    """Let a launcher's worker run its script as a rank of the job."""
    local_rank = int(os.environ["LOCAL_RANK"])
    variables = command["variables"]
    _check_worker(int(variables["LOCAL_WORLD_SIZE"]))
    rank = str(int(variables["RANK"]) + local_rank)
    report = os.path.join(command["directory"], f"worker.{rank}")
    try:
        open(report, "x").close()
    except FileExistsError:
        _stop(
            "the command has started its workers a second time. Give each training its own "
            "`tacit launch`, and pass --max-restarts to that instead of the inner launcher"
        )
    os.environ.update(variables, RANK=rank, ROLE_RANK=rank, LOCAL_RANK=str(local_rank))
    del os.environ[COMMAND]
    os.environ.pop(_MARKER, None)
    os.environ.pop(_ALLOWS_GROUPS, None)
    os.environ["PYTHONPATH"] = os.pathsep.join(_other_paths())
    flags = sys.orig_argv[1 : -len(sys.argv)]
    script = [sys.orig_argv[-len(sys.argv)]]
    if sys.argv[0] == "-m":
        flags = [flag for flag in flags if flag != "-m"]
        script = ["-m", script[0].removeprefix("-m")]
    words = [*flags, "-m", "tacit.run", *command["options"], *script, "--", *sys.argv[1:]]
    code = _run_rank([sys.executable, *words])
    with contextlib.suppress(FileNotFoundError), open(report, "w") as file:  # if the command runs
        file.write("" if code else "succeeded")
    if code < 0:  # the launcher names the signal
        with contextlib.suppress(OSError):  # SIGKILL has no handler
            signal.signal(-code, signal.SIG_DFL)
        signal.raise_signal(-code)
    os._exit(code)


def _run_rank(words: list[str]) -> int:
    """Run a child that receives this process's signals, and dies with it. Return its exit code.

    Only a parent sees an exit code, and the command may discard that of its worker. The child has
    its own session, so that it does not receive a signal to this process's group twice.
    """
    import ctypes
    import resource

    mask = signal.pthread_sigmask(signal.SIG_BLOCK, FORWARDED_SIGNALS)
    parent = os.getpid()
    if (child := os.fork()) == 0:
        os.setsid()
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL))
        if os.getppid() != parent:
            os._exit(1)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        os.execv(words[0], words)

    def forward(number: int, _frame: object) -> None:
        with contextlib.suppress(ProcessLookupError):  # it has exited, or has no session yet
            os.killpg(child, number)

    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # a core dump would replace the child's
    for number in FORWARDED_SIGNALS:
        signal.signal(number, forward)
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


def _check_worker(expected: int) -> None:
    workers = os.environ.get("LOCAL_WORLD_SIZE") or os.environ.get("LOCAL_SIZE")  # DeepSpeed's
    if workers is None:
        _stop("the script starts its own workers, as Lightning does. Leave out --command")
    if int(workers) != expected:
        _stop(
            f"the command's number of workers is {workers}, but the job expects {expected} on this "
            f"machine. Configure the command for {expected}, or pass `tacit launch` "
            f"--nproc-per-node {workers}"
        )
    if find_spec("tacit") is None:
        _stop(f"the command's workers use {sys.executable}, so install tacit in that environment")


def _stop(message: str) -> NoReturn:
    """Python would ignore an exception, or treat it as a broken installation."""
    with open(os.path.join(json.loads(os.environ[COMMAND])["directory"], "error"), "w") as file:
        file.write(message)  # for `_command`, which prints it after the launcher's tracebacks
    print(f"tacit: {message}", file=sys.stderr, flush=True)
    os._exit(1)


def _import_hidden_module() -> None:
    """Run the environment's own sitecustomize, if it has one."""
    sys.path[:] = [path for path in sys.path if path != _DIRECTORY]
    own = sys.modules.pop(__name__)
    try:
        importlib.import_module(__name__)
    except ModuleNotFoundError as error:
        if error.name != __name__:
            raise
    finally:
        sys.modules.setdefault(__name__, own)


if __name__ == "sitecustomize":
    if COMMAND in os.environ:
        if "LOCAL_RANK" in os.environ and sys.argv[0] != "-c":
            _become_rank(json.loads(os.environ[COMMAND]))
        with open(__file__, "rb") as _file:  # shows in /proc that this process is being watched
            _mapping = mmap.mmap(_file.fileno(), 0, access=mmap.ACCESS_READ)
    after_import("torch", _refuse_training)
    _import_hidden_module()
