"""Keeps a rank's child processes from training in its place, where tacit would not see them.

That happens if a script starts torchrun or spawns its own workers. Python imports this module at
the start of each child, which may have another interpreter without tacit or PyTorch.
"""

from __future__ import annotations

import contextlib
import importlib
import os
import sys
from collections.abc import Iterator
from typing import Any

REFUSAL = (
    "the script trains in a child process, where tacit cannot synchronize it. It probably starts "
    "its own launcher, such as torchrun or multiprocessing.spawn. Pass tacit the script or module "
    "that the launcher would run"
)
_DIRECTORY = os.path.dirname(os.path.abspath(__file__))
# The path of a file that exists until the rank trains. A child that has been refused writes to it.
_MARKER = "TACIT_CHILD_MARKER"
_ALLOWS_GROUPS = "TACIT_CHILD_GROUPS"


@contextlib.contextmanager
def watch(marker: str) -> Iterator[None]:
    """In a rank, apply this module to all children, until `allow_training`.

    Afterwards, the file `marker` exists only if a child has been refused.
    """
    open(marker, "x").close()
    os.environ[_MARKER] = marker
    os.environ["PYTHONPATH"] = os.pathsep.join([_DIRECTORY, *_other_paths()])
    os.register_at_fork(after_in_child=_refuse_training)
    try:
        yield
    finally:
        allow_training()


def allow_process_groups() -> None:
    """The rank has its group, so later children, such as inference servers, may have theirs."""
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
            raise RuntimeError(f"tacit: {REFUSAL}")

    importlib.import_module("torch.optim.optimizer").register_optimizer_step_pre_hook(refuse)
    names = vars(importlib.import_module("torch.distributed"))
    if _ALLOWS_GROUPS not in os.environ and (original := names.get("init_process_group")):

        def init_process_group(*args: Any, **kwargs: Any) -> Any:
            refuse()
            return original(*args, **kwargs)

        names["init_process_group"] = init_process_group


class _TorchFinder:
    """Calls `_refuse_training` as soon as PyTorch has been imported."""

    def find_spec(self, name: str, *arguments: Any) -> Any:
        if name != "torch":
            return None
        specs = (one.find_spec(name, *arguments) for one in sys.meta_path if one is not self)
        spec: Any = next(filter(None, specs), None)
        if spec is not None and spec.loader is not None:
            execute = spec.loader.exec_module

            def execute_and_refuse(module: object) -> None:
                execute(module)
                _refuse_training()

            spec.loader.exec_module = execute_and_refuse
        return spec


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
    sys.meta_path.insert(0, _TorchFinder())
    _import_hidden_module()
