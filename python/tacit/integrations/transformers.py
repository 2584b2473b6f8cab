"""Sites for the Trainer of Hugging Face transformers, and its subclasses in TRL."""

from __future__ import annotations

import contextlib
from typing import Any

from transformers import TrainerCallback, TrainerControl, TrainerState, TrainingArguments
from transformers.trainer_callback import ExportableState

from .._errors import ConfigError, warn
from ..torch import Site
from ..torch._replica._shards import uncopied
from ..torch._sites._site import check_step_counter, shard_or_warn, site_saved_with_optimizer


class SiteCallback(TrainerCallback, ExportableState):
    """Makes a Trainer one site of a job.

    ```python
    trainer = Trainer(model, arguments, train_dataset=dataset, callbacks=[SiteCallback(join="first.example.org")])
    ```

    The sites divide the dataset, and together process as many samples as `arguments` specifies. The learning rate follows their
    joint progress. Evaluations and checkpoints use the shared model, which is also the model after `train`. List this callback
    after any that request an evaluation or a checkpoint.

    Args:
        **options: Arguments of `tacit.torch.Site`.

    Attributes:
        site: The site, from the start of training.
    """

    def __init__(self, **options: Any) -> None:
        self._options = options
        self._shared = contextlib.ExitStack()  # open from a request to evaluate or save until the next step
        self.site: Site | None = None

    def state(self) -> dict[str, Any]:
        """Return what the Trainer stores with a checkpoint."""
        is_saved = self.site is not None and self.site.holds_shared_model
        if self.site is not None and not is_saved:
            warn("this checkpoint has this site's own weights, not the shared model; list SiteCallback after the other callbacks")
        return {"args": {}, "attributes": {}, "site": self.site._progress_dict() if self.site and is_saved else None}

    def on_train_begin(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **objects: Any) -> None:
        """Join the job."""
        if args.restore_callback_states_from_checkpoint:
            raise ConfigError("restore_callback_states_from_checkpoint would discard the arguments of SiteCallback; turn it off")
        saved = state.stateful_callbacks.setdefault(type(self).__name__, {}) if state.global_step > 0 else None
        # The state's batch size may be that of the site that wrote the checkpoint.
        micro_batch_size = state.train_batch_size if args.auto_find_batch_size else args.train_batch_size
        batch_size = micro_batch_size * args.gradient_accumulation_steps
        resumed = (saved or {}).get("site") or {"samples": state.global_step * batch_size * args.world_size}
        scheduler = objects["lr_scheduler"]
        follows = type(scheduler).__name__ not in ("ReduceLROnPlateau", "GreedyLR")  # these follow a metric
        options: dict[str, Any] = {"batch_size": batch_size, "steps": state.max_steps, "scheduler": scheduler if follows else None,
                                   "state": resumed}
        self.site = site_saved_with_optimizer(objects["model"], objects["optimizer"], **options | self._options)
        if self.site._uses_loss:
            self.site._hooks.append(uncopied(objects["model"].register_forward_hook(self._report_loss)))
        check_step_counter(self.site, state.global_step)
        if shard_or_warn(self.site, objects["train_dataloader"], args.seed if args.data_seed is None else args.data_seed):
            args.ignore_data_skip = True  # the sampler already starts at the job's position

    def on_step_begin(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        """Return to this site's own model."""
        self._shared.close()

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        """Stop when the job is finished, and switch to the shared model if the Trainer is about to evaluate or save."""
        assert self.site is not None
        if self.site.finished and not control.should_training_stop:
            control.should_training_stop = True
            control.should_save = control.should_save or args.save_strategy == "steps"
            control.should_evaluate = control.should_evaluate or args.eval_strategy == "steps"
        if control.should_training_stop:
            self.on_train_end(args, state, control)
        elif control.should_evaluate or control.should_save:
            self._shared.enter_context(self.site.shared_model())

    on_epoch_end = on_step_end

    def on_log(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **objects: Any) -> None:
        """End at the Trainer's summary, because `load_best_model_at_end` loads weights before `on_train_end`."""
        if "train_runtime" in objects["logs"]:
            self.on_train_end(args, state, control)

    def on_train_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        """Wait for the other sites."""
        assert self.site is not None
        self._shared.close()
        self.site.end()

    def _report_loss(self, model: Any, _inputs: object, outputs: Any) -> None:
        if self.site is not None and model.training and isinstance(outputs, dict) and outputs.get("loss") is not None:
            self.site.report_loss(outputs["loss"])
