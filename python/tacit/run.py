"""Runs an unmodified script, and makes its Hugging Face Trainer a site.

Environment variables configure that.
"""

import functools
import importlib.util
import os
import runpy
import sys
from importlib.machinery import ModuleSpec
from typing import Any


class _TrainerHook:
    """An import hook.

    Importing transformers beforehand would ignore the environment variables that the script sets.
    """

    has_trained = False

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        if name != "transformers.trainer":
            return None
        sys.meta_path.remove(self)
        spec = importlib.util.find_spec(name)
        assert spec is not None and spec.loader is not None
        vars(spec.loader)["exec_module"] = functools.partial(self._load, spec.loader.exec_module)
        return spec

    def _load(self, execute: Any, module: Any) -> None:
        execute(module)

        @functools.wraps(train := module.Trainer.train)
        def train_as_site(trainer: Any, *args: Any, **kwargs: Any) -> Any:
            from .integrations.transformers import SiteCallback

            trainer.add_callback(trainer.pop_callback(SiteCallback) or SiteCallback())
            self.has_trained = True
            return train(trainer, *args, **kwargs)

        module.Trainer.train = train_as_site


def _main() -> None:
    del sys.argv[0]
    if not (sys.argv and os.path.isfile(sys.argv[0])):
        sys.exit(f"Usage: python -m tacit.run SCRIPT [ARGUMENT...]\n\n{__doc__}")
    sys.path[0] = os.path.dirname(os.path.realpath(sys.argv[0]))
    sys.meta_path.insert(0, hook := _TrainerHook())
    runpy.run_path(sys.argv[0], run_name="__main__")
    if not hook.has_trained:
        sys.exit(
            "tacit: the script did not call Trainer.train, so it was not a site; other loops "
            "need a tacit.torch.Site"
        )


if __name__ == "__main__":
    _main()
