"""Sites for Lightning."""

from __future__ import annotations

import contextlib
import math
from typing import Any

from lightning.pytorch import Callback, LightningModule, Trainer

from .._errors import ConfigError, warn
from ..torch import Site
from ..torch._sites._site import check_step_counter, shard_or_warn


class SiteCallback(Callback):
    """Makes a Lightning Trainer one site of a job.

    ```python
    trainer = Trainer(max_steps=10_000, callbacks=[SiteCallback(join="first.example.org")])
    ```

    The sites divide the dataset, and together process as many samples as the Trainer would alone. A scheduler with the interval
    "step" follows their joint progress. Validation and checkpoints use the shared model, which is also the model after `fit`.

    Args:
        **options: Arguments of `tacit.torch.Site`. `batch_size` is required unless the DataLoader has one.

    Attributes:
        site: The site, from the start of training.
    """

    def __init__(self, **options: Any) -> None:
        self._options = options
        self._shared = contextlib.ExitStack()  # open during validation
        self._resumed: dict[str, Any] | None = None
        self._loader: Any = None
        self.site: Site | None = None

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Join the job."""
        loader: Any = trainer.train_dataloader
        if not (getattr(loader, "batch_size", None) or "batch_size" in self._options):
            raise ConfigError("SiteCallback needs a DataLoader with a batch size or else `batch_size`")
        configs = trainer.lr_scheduler_configs
        per_step = [c.scheduler for c in configs if c.interval == "step" and c.frequency == 1 and not c.reduce_on_plateau]
        if len(configs) > len(per_step):
            warn("only schedulers with the interval 'step' follow the progress of all sites; others count this site's steps")
        count = len(trainer.optimizers)  # the Trainer counts the steps of each
        steps = min(trainer.estimated_stepping_batches, trainer.max_steps // count if trainer.max_steps > 0 else math.inf)
        options: dict[str, Any] = {
            "batch_size": (getattr(loader, "batch_size", None) or 0) * trainer.accumulate_grad_batches,
            "steps": int(steps) if 0 < steps < math.inf else None,
            "scheduler": per_step,
            "state": self._resumed,
            "scaler": getattr(trainer.precision_plugin, "scaler", None),
        }
        self.site = Site(pl_module, trainer.optimizers, **options | self._options)
        check_step_counter(self.site, trainer.global_step // count)
        self.on_train_epoch_start(trainer, pl_module)  # not called for a resumed epoch

    def on_train_epoch_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Divide the dataset among the sites, whenever the Trainer has a new loader."""
        assert self.site is not None
        previous, self._loader = self._loader, trainer.train_dataloader
        if self._loader is not previous and shard_or_warn(self.site, self._loader):
            iter(trainer.fit_loop._data_fetcher)  # its workers have prefetched with the old sampler

    def on_train_batch_start(self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int) -> None:
        """Record the first batches, because `training_step` need not call the module's `forward`."""
        assert self.site is not None
        self.site._fingerprint(pl_module, (batch,), {})

    def on_before_backward(self, trainer: Trainer, pl_module: LightningModule, loss: Any) -> None:
        """Report the loss, which any GradScaler has already scaled."""
        if self.site is not None and self.site._uses_loss:
            scaler = getattr(trainer.precision_plugin, "scaler", None)
            self.site.report_loss(loss * trainer.accumulate_grad_batches / (scaler.get_scale() if scaler else 1))

    def on_train_batch_end(self, trainer: Trainer, *_: Any) -> None:
        """Stop when the job is finished."""
        assert self.site is not None
        if self.site.finished:
            trainer.should_stop = True
            trainer.fit_loop.min_epochs = trainer.fit_loop.epoch_loop.min_steps = None  # each site would continue on its own
            self.site.end()

    def on_validation_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Switch to the shared model."""
        if self.site is not None:
            self._shared.enter_context(self.site.shared_model())

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Return to this site's own model."""
        self._shared.close()

    def on_save_checkpoint(self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        """Replace the checkpoint's weights with those of the shared model."""
        if self.site is None:
            return
        # After an exception, the other ranks may be gone.
        with self.site.shared_model(only_rank_0=trainer.interrupted and not self.site._needs_all_ranks()):
            if not self.site.holds_shared_model:
                return
            key = "current_model_state" if "current_model_state" in checkpoint else "state_dict"  # see WeightAveraging
            checkpoint[key] = {name: value.detach().to("cpu", copy=True) if hasattr(value, "detach") else value
                               for name, value in trainer.strategy.lightning_module_state_dict().items()}
            checkpoint["tacit"] = self.site.state_dict()

    def on_load_checkpoint(self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        """Read the job's progress."""
        self._resumed = checkpoint.get("tacit")

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Wait for the other sites."""
        assert self.site is not None
        self.site.end()

    def on_exception(self, trainer: Trainer, pl_module: LightningModule, exception: BaseException) -> None:
        """Leave the job."""
        if self.site is not None:
            self.site.close()
