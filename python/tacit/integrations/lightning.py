"""Sites for Lightning."""

from __future__ import annotations

import contextlib
import importlib.util
import inspect
import itertools
import math
import signal
import sys
from collections.abc import Callable
from typing import Any

import torch
from torch.optim.lr_scheduler import ReduceLROnPlateau

from .._errors import ConfigError
from ..torch import Site
from ..torch._sites._batches import Selection
from ..torch._sites._data import Framework
from ..torch._sites._passes import Passes
from ..torch._sites._schedulers import advance
from ._common import Wrapper, check_best_checkpoint, check_step_counter, follows_job, shard_or_warn

# Lightning is published under two names, whose classes cannot be mixed.
if "lightning.pytorch" not in sys.modules and (
    "pytorch_lightning" in sys.modules or not importlib.util.find_spec("lightning")
):
    from lightning_fabric.utilities.data import _set_sampler_epoch
    from pytorch_lightning import Callback, LightningModule, Trainer
else:
    from lightning.fabric.utilities.data import _set_sampler_epoch
    from lightning.pytorch import Callback, LightningModule, Trainer


class SiteCallback(Callback):
    """Makes a Lightning Trainer one site of a job.

    ```python
    trainer = Trainer(max_steps=10_000, callbacks=[SiteCallback(join="first.example.org")])
    ```

    The sites divide each batch, and take the steps that the Trainer would alone. Validation and
    checkpoints use the shared model, which is also the model after `fit`. The Trainer's loggers
    receive `Site.stats`.

    Args:
        **options: Arguments of `tacit.torch.Site`. `batch_size` is required unless the DataLoader
            has one.

    Attributes:
        site: The site, from the start of training.
    """

    def __init__(self, **options: Any) -> None:
        self._options = options
        self._shared = contextlib.ExitStack()  # open during validation
        self._resumed: dict[str, Any] | None = None
        self._loader: Any = None
        self._steps: _DividedSteps | None = None
        self.site: Site | None = None

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Observe the loaders before the Trainer starts to iterate over them."""
        self._restarts = _LoaderRestarts(trainer.strategy)

    def teardown(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Undo `setup`."""
        self._restarts.remove()
        del self._restarts

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Join the job."""
        loader: Any = trainer.train_dataloader
        if not (getattr(loader, "batch_size", None) or "batch_size" in self._options):
            raise ConfigError(
                "SiteCallback needs a DataLoader with a batch size or else `batch_size`"
            )
        if trainer.strategy.handles_gradient_accumulation:
            raise ConfigError(
                "the DeepSpeed strategy would not save the shared model; use DDP or "
                "ModelParallelStrategy"
            )
        configs = trainer.lr_scheduler_configs
        per_step = [
            c.scheduler
            for c in configs
            if c.interval == "step" and c.frequency == 1 and not c.reduce_on_plateau
        ]
        count = len(trainer.optimizers)  # the Trainer counts the steps of each
        steps = min(
            trainer.estimated_stepping_batches,
            trainer.max_steps // count if trainer.max_steps > 0 else math.inf,
        )
        options: dict[str, Any] = {
            "batch_size": (getattr(loader, "batch_size", None) or 0)
            * trainer.accumulate_grad_batches,
            "steps": int(steps) if 0 < steps < math.inf else None,
            "scheduler": per_step
            + [c.scheduler for c in configs if isinstance(c.scheduler, ReduceLROnPlateau)],
            "state": self._resumed,
        }
        self.site = Site(pl_module, trainer.optimizers, **options | self._options)
        if (
            self.site._driver.preemption
            and trainer._signal_connector._original_handlers.get(signal.SIGTERM) == signal.SIG_DFL
        ):
            # Lightning's loses the last update.
            self.site._driver.preemption.install(instead_of=signal.getsignal(signal.SIGTERM))
        self._loader, self._steps, self._skipped = None, None, 0
        # Callbacks that act on a metric must see the agreed value.
        vars(trainer)["callbacks"] = sorted(
            vars(trainer)["callbacks"], key=lambda callback: hasattr(callback, "monitor")
        )
        self.on_train_epoch_start(trainer, pl_module)  # not called for a resumed epoch
        if self.site._driver.progress.skipped_steps and math.isfinite(trainer.num_training_batches):
            _start_epoch(
                trainer,
                self.site.step
                // math.ceil(trainer.num_training_batches / trainer.accumulate_grad_batches),
            )
        check_step_counter(self.site, trainer.global_step // count)

    def on_train_epoch_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Divide the dataset among the sites, whenever the Trainer has a new loader."""
        assert self.site is not None
        previous, self._loader = self._loader, trainer.train_dataloader
        takes_iterator = (
            "dataloader_iter"
            in inspect.signature(trainer.lightning_module.training_step).parameters
        )
        skips = self._steps is not None or (
            trainer.accumulate_grad_batches > 1 and not takes_iterator
        )
        if self._loader is not previous and not self.site._launch.has_backend:
            self._restarts.rewind(self._loader)
        framework = Framework(trainer.accumulate_grad_batches, skips, counts_steps=True)
        if self._loader is not previous and shard_or_warn(self.site, self._loader, framework):
            iter(trainer.fit_loop._data_fetcher)  # its workers have prefetched whole batches
            if skips and self.site._data.selection and not self._steps:
                self._steps = _DividedSteps(trainer, self.site, self.site._data.selection)

    def on_train_batch_start(
        self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int
    ) -> None:
        """Record the first batches, because `training_step` need not call `forward`."""
        assert self.site is not None
        self.site._fingerprint(pl_module, (batch,), {})

    def on_before_backward(self, trainer: Trainer, pl_module: LightningModule, loss: Any) -> None:
        """Report the loss, which any GradScaler has already scaled."""
        if self.site is not None and self.site._uses_loss:
            scaler = getattr(trainer.precision_plugin, "scaler", None)
            scale = (scaler.get_scale() if scaler else 1) * (
                self._steps.loss_scale if self._steps else 1
            )
            self.site.report_loss(loss * trainer.accumulate_grad_batches / scale)

    def on_train_batch_end(self, trainer: Trainer, *_: Any) -> None:
        """Follow the job's step, log its statistics, and stop when it is finished."""
        assert self.site is not None
        if follows_job(self.site) and not (
            self.site.finished or trainer.fit_loop._should_accumulate()
        ):
            previous, self._skipped = self._skipped, self.site._driver.progress.skipped_steps
            if self._skipped > previous:
                _skip_steps(trainer, self._skipped - previous, self.site._data.sources[0])
        if (
            trainer._logger_connector.should_update_logs
            and not trainer.fit_loop._should_accumulate()
        ):
            for logger in trainer.loggers if self.site.stats() else ():
                logger.log_metrics(
                    {f"tacit/{name}": value for name, value in self.site.stats().items()},
                    trainer.fit_loop.epoch_loop._batches_that_stepped,
                )
        if self.site.finished:
            trainer.should_stop = True
            # Each site would continue on its own.
            trainer.fit_loop.min_epochs = trainer.fit_loop.epoch_loop.min_steps = None
            self.site.end()

    def on_validation_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Switch to the shared model."""
        if self.site is not None:
            self._shared.enter_context(self.site.shared_model())

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Agree on the metrics that callbacks monitor, and return to this site's own model."""
        if self.site is not None and follows_job(self.site) and not self.site.finished:
            for name in sorted(_monitored(trainer) & trainer.callback_metrics.keys()):
                metric = trainer.callback_metrics[name]
                with torch.inference_mode():
                    metric.fill_(self.site.agree(float(metric), name))
            if getattr(checkpoint := trainer.checkpoint_callback, "monitor", None):
                check_best_checkpoint(
                    self.site, f"that with the score {checkpoint.best_model_score}"
                )
        self._shared.close()

    def on_save_checkpoint(
        self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]
    ) -> None:
        """Replace the checkpoint's weights with those of the shared model."""
        if self.site is None:
            return
        # After an exception, the other ranks may be gone.
        with self.site._model_to_save(is_collective=not trainer.interrupted):
            # See WeightAveraging.
            key = "current_model_state" if "current_model_state" in checkpoint else "state_dict"
            checkpoint[key] = {
                name: value.detach().to("cpu", copy=True) if hasattr(value, "detach") else value
                for name, value in trainer.strategy.lightning_module_state_dict().items()
            }
            checkpoint["tacit"] = self.site.state_dict()

    def on_load_checkpoint(
        self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]
    ) -> None:
        """Read the job's progress."""
        self._resumed = checkpoint.get("tacit")

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Wait for the other sites."""
        assert self.site is not None
        self.site.end()

    def on_exception(
        self, trainer: Trainer, pl_module: LightningModule, exception: BaseException
    ) -> None:
        """Leave the job."""
        if self.site is not None:
            self.site.close()


class _LoaderRestarts(Wrapper):
    """Lets a loader start again with the same order. The Trainer starts it before any callback."""

    def __init__(self, strategy: Any) -> None:
        super().__init__(strategy, "process_dataloader", self._record)
        self._states: dict[int, list[tuple[torch.Generator, torch.Tensor]]] = {}  # by loader

    def rewind(self, loader: Any) -> None:
        for generator, state in self._states.get(id(loader), ()):
            generator.set_state(state)
        self._states.clear()

    def _record(self, original: Callable[[Any], Any], loader: Any) -> Any:
        loader = original(loader)
        if isinstance(loader, torch.utils.data.DataLoader):
            sampler = getattr(loader.batch_sampler, "sampler", loader.sampler)
            generators = (
                torch.default_generator,
                loader.generator,
                getattr(sampler, "generator", None),
            )
            self._states[id(loader)] = [
                (one, one.get_state()) for one in generators if isinstance(one, torch.Generator)
            ]
        return loader


class _DividedSteps:
    """Makes a Trainer compute only this site's micro-batches.

    One comes last, where DDP averages the gradients.

    It fetches all micro-batches of a step at once, and then stands in for the Trainer's data
    fetcher.
    """

    def __init__(self, trainer: Any, site: Site, selection: Selection) -> None:
        self._trainer, self._loop, self._selection = trainer, trainer.fit_loop.epoch_loop, selection
        self._pending: list[Any] = []  # None for another site's
        self.loss_scale, self.done = 1.0, False
        site._hooks += [
            Wrapper(self._loop, "advance", self._advance),
            Wrapper(self._loop, "reset", self._reset),
            Wrapper(self._loop.automatic_optimization, "_training_step", self._training_step),
        ]

    def __next__(self) -> Any:
        self.done = self._trainer.fit_loop._data_fetcher.done and len(self._pending) == 1
        return self._pending.pop(0)

    def _reset(self, original: Callable[[], None]) -> None:
        self._pending = []
        original()

    def _advance(self, original: Callable[[Any], None], fetcher: Any) -> None:
        loop = self._loop
        was_validating = loop.restarting and loop._should_check_val_fx(fetcher)
        # It takes no batch.
        if was_validating and (loop.val_loop.restarted_mid_evaluation or loop.restarted_on_last):
            return original(fetcher)
        self._pending = self._pending or self._fetch_step(fetcher)
        if self._pending[0] is not None:
            return original(self)
        del self._pending[0]
        if was_validating:
            loop.val_loop.increment_progress_to_evaluation_end()
        loop.batch_progress.increment_by(1, False)
        if zero_grad := loop.automatic_optimization._make_zero_grad_fn(
            loop.batch_idx, self._trainer.optimizers[0]
        ):
            zero_grad()

    def _fetch_step(self, fetcher: Any) -> list[Any]:
        accumulation = self._trainer.accumulate_grad_batches
        done = self._loop.batch_progress.current.ready
        count = min(accumulation - done % accumulation, self._trainer.num_training_batches - done)
        # iter(fetcher) would restart it.
        batches = list(itertools.islice(iter(fetcher.__next__, None), max(0, count)))
        if not batches:
            raise StopIteration
        own = self._selection.micro_batches(len(batches))
        self.loss_scale = len(batches) / len(own)
        return [
            *batches[own.start : own[-1]],
            *[None] * (len(batches) - len(own)),
            batches[own[-1]],
        ]

    def _training_step(self, original: Callable[..., Any], *args: Any) -> Any:
        result = original(*args)
        if result.closure_loss is not None:
            result.closure_loss = result.closure_loss * self.loss_scale
        return result


def _monitored(trainer: Any) -> set[str]:
    return {
        callback.monitor for callback in trainer.callbacks if getattr(callback, "monitor", None)
    }


def _skip_steps(trainer: Any, steps: int, passes: Passes) -> None:
    """At the end of a step, advance the Trainer's counters and its loader by some missed steps."""
    loop = trainer.fit_loop.epoch_loop
    fetcher = trainer.fit_loop._data_fetcher
    length = trainer.num_training_batches
    for progress in (
        loop.automatic_optimization.optim_progress.optimizer.step,
        loop.manual_optimization.optim_step_progress,
    ):
        progress.total.increment_by(steps * len(trainer.optimizers))
    loop._batches_that_stepped += steps
    accumulation, done = trainer.accumulate_grad_batches, loop.batch_progress.current.ready
    if math.isinf(length):
        loop.batch_progress.increment_by(steps * accumulation, fetcher.done)
        passes.skip(steps * accumulation)
        return
    epochs, step = divmod(
        math.ceil(done / accumulation) + steps - 1, math.ceil(length / accumulation)
    )
    batches = min((step + 1) * accumulation, length)
    for _ in range(epochs):  # a sampler's order may depend on all of its earlier epochs
        passes.skip(length)
        next(fetcher.iterator, None)
        trainer.fit_loop.epoch_progress.increment_by(1)
        _set_sampler_epoch(trainer.train_dataloader, trainer.current_epoch)
        iter(fetcher)
    passes.skip(batches if epochs else batches - done)
    loop.batch_progress.increment_by(batches - done, batches == length)
    loop.batch_progress.total.increment_by(epochs * length)
    fetcher.fetched, fetcher.done = batches, batches == length
    _start_epoch(trainer, trainer.current_epoch + fetcher.done)


def _start_epoch(trainer: Any, epoch: int) -> None:
    """Advance the schedulers that count epochs."""
    for config in trainer.lr_scheduler_configs:
        if config.interval == "epoch" and not config.reduce_on_plateau:
            advance(config.scheduler, epoch // config.frequency - config.scheduler.last_epoch)
