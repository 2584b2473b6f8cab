"""Sites for the Trainer of Hugging Face transformers, and its subclasses in TRL."""

from __future__ import annotations

import contextlib
import itertools
import logging
import math
import sys
import traceback
from collections.abc import Callable, Iterator
from typing import Any

import torch
from transformers import Trainer, TrainerCallback, TrainerControl, TrainerState, TrainingArguments
from transformers.trainer_callback import ExportableState

from .._errors import ConfigError, warn
from ..torch import Site
from ..torch._replica._shards import uncopied
from ..torch._sites._batches import Selection
from ..torch._sites._data import Framework
from ._common import (
    Wrapper,
    check_best_checkpoint,
    check_step_counter,
    follows_job,
    shard_or_warn,
    site_saved_with_optimizer,
)


class SiteCallback(TrainerCallback, ExportableState):
    """Makes a Trainer one site of a job.

    ```python
    callback = SiteCallback(join="first.example.org")
    trainer = Trainer(model, arguments, train_dataset=dataset, callbacks=[callback])
    ```

    The sites divide each batch, and take the steps that `arguments` specifies. Evaluations and
    checkpoints use the shared model, which is also the model after `train`. The Trainer's logs
    include `Site.stats`. List this callback after any that request an evaluation or a checkpoint.

    Args:
        **options: Arguments of `tacit.torch.Site`.

    Attributes:
        site: The site, from the start of training.
    """

    def __init__(self, **options: Any) -> None:
        self._options = options
        # Open from a request to evaluate or save until the next step.
        self._shared = contextlib.ExitStack()
        self._steps: _DividedSteps | None = None
        self.site: Site | None = None

    def state(self) -> dict[str, Any]:
        """Return what the Trainer stores with a checkpoint."""
        is_saved = self.site is not None and self.site.holds_shared_model
        if self.site is not None and not is_saved:
            warn(
                "this checkpoint has this site's own weights, not the shared model; list "
                "SiteCallback after the other callbacks"
            )
        return {
            "args": {},
            "attributes": {},
            "site": self.site._progress_dict() if self.site and is_saved else None,
        }

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **objects: Any
    ) -> None:
        """Join the job."""
        if args.restore_callback_states_from_checkpoint:
            raise ConfigError(
                "restore_callback_states_from_checkpoint would discard the arguments of "
                "SiteCallback; turn it off"
            )
        saved = (
            state.stateful_callbacks.setdefault(type(self).__name__, {})
            if state.global_step > 0
            else None
        )
        self._steps = None
        self._metric = "eval_" + (args.metric_for_best_model or "").removeprefix("eval_")
        # The state's batch size may be that of the site that wrote the checkpoint.
        size = state.train_batch_size if args.auto_find_batch_size else args.train_batch_size
        batch_size = size * args.gradient_accumulation_steps
        resumed = (saved or {}).get("site") or {
            "samples": state.global_step * batch_size * args.world_size
        }
        scheduler = objects["lr_scheduler"]
        follows = type(scheduler).__name__ != "GreedyLR"  # which follows a metric
        options: dict[str, Any] = {
            "batch_size": batch_size,
            "steps": state.max_steps,
            "scheduler": scheduler if follows else None,
            "state": resumed,
        }
        self.site = site_saved_with_optimizer(
            objects["model"], objects["optimizer"], **options | self._options
        )
        with self.site._communicating():
            if self.site._uses_loss:
                self.site._hooks.append(
                    uncopied(objects["model"].register_forward_hook(self._report_loss))
                )
            trainer, loader = _calling_trainer(), objects["train_dataloader"]
            self.site._hooks.append(Wrapper(trainer, "log", self._log))
            shard_or_warn(self.site, loader, _framework(args))
            if follows_job(self.site):
                selection = self.site._data.selection or Selection()
                self._steps = _DividedSteps(trainer, self.site, selection, loader)
            else:
                check_step_counter(self.site, state.global_step)

    def on_step_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any
    ) -> None:
        """Return to this site's own model."""
        self._shared.close()

    def on_step_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any
    ) -> None:
        """Stop when the job is finished, and load the shared model to evaluate or save."""
        assert self.site is not None
        if self._steps and not self._steps.follow_job(state, control):
            return
        if self.site.finished and not control.should_training_stop:
            control.should_training_stop = True
            control.should_save = control.should_save or args.save_strategy == "steps"
            control.should_evaluate = control.should_evaluate or args.eval_strategy == "steps"
        if control.should_training_stop:
            self.on_train_end(args, state, control)
        elif control.should_evaluate or control.should_save:
            self._shared.enter_context(self.site.shared_model())

    on_epoch_end = on_step_end

    def on_save(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any
    ) -> None:
        """Warn if this site was absent when the others saved the job's best checkpoint."""
        if self.site and self._steps and args.load_best_model_at_end:
            check_best_checkpoint(self.site, f"that of step {state.best_global_step}")

    def on_log(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **objects: Any
    ) -> None:
        """End at the Trainer's summary, before `load_best_model_at_end` loads weights."""
        if "train_runtime" in objects["logs"]:
            self.on_train_end(args, state, control)

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any
    ) -> None:
        """Wait for the other sites."""
        assert self.site is not None
        self._shared.close()
        self.site.end()

    def _log(
        self, log: Callable[..., None], logs: dict[str, float], *args: Any, **kwargs: Any
    ) -> None:
        """Change the logs before any callback sees them.

        Those of an evaluation are also its result.
        """
        assert self.site is not None
        if self._steps and self._metric in logs:
            logs[self._metric] = self.site.agree(float(logs[self._metric]), "metric")
        if "loss" in logs:
            logs.update({f"tacit/{name}": value for name, value in self.site.stats().items()})
        log(logs, *args, **kwargs)

    def _report_loss(self, model: Any, _inputs: object, outputs: Any) -> None:
        if (
            self.site is not None
            and model.training
            and isinstance(outputs, dict)
            and outputs.get("loss") is not None
        ):
            self.site.report_loss(outputs["loss"])


class _DividedSteps:
    """Makes a Trainer compute only this site's micro-batches, and pass over missed steps."""

    def __init__(self, trainer: Trainer, site: Site, selection: Selection, loader: Any) -> None:
        self._trainer, self._site, self._selection = trainer, site, selection
        self._own = self._skipped = 0  # micro-batches of this step
        self._steps_per_epoch = trainer.state.max_steps
        with contextlib.suppress(TypeError):  # a stream has no length
            self._steps_per_epoch = math.ceil(
                len(loader) / trainer.args.gradient_accumulation_steps
            )
        if trainer.state.global_step > site.step and not site.finished:
            raise ConfigError(
                f"the trainer resumes at step {trainer.state.global_step}, but the job is at step "
                f"{site.step}; use a checkpoint of this job with the same total batch size, or "
                "none"
            )
        self._is_catching_up = False
        site._hooks += [
            self,
            Wrapper(trainer, "get_batch_samples", self._get_batches),
            Wrapper(trainer, "training_step", self._training_step),
        ]
        logging.getLogger(Trainer.__module__).addFilter(self)

    def filter(self, record: logging.LogRecord) -> bool:
        """Hide the Trainer's warning about an empty epoch, if that was passed over."""
        return not self._is_catching_up

    def remove(self) -> None:
        logging.getLogger(Trainer.__module__).removeFilter(self)

    def follow_job(self, state: TrainerState, control: TrainerControl) -> bool:
        """Update the Trainer's progress after a step or an epoch.

        Return False if it was passed over.
        """
        state.epoch = state.global_step / self._steps_per_epoch
        if self._is_catching_up:
            control.should_training_stop = control.should_evaluate = control.should_save = (
                control.should_log
            ) = False
        return not self._is_catching_up

    def _get_batches(
        self, original: Callable[..., Any], loader: Iterator[Any], count: int, *args: Any
    ) -> tuple[list[Any], Any]:
        """Return all micro-batches, because the Trainer counts them.

        This site's come last, where DDP averages the gradients.
        """
        batches, trainer = list(itertools.islice(loader, count)), self._trainer
        if not batches:
            return [], None
        self._is_catching_up = trainer.state.global_step < min(
            self._site.step, trainer.state.max_steps - 1
        )
        if self._is_catching_up:
            self._site._data.sources[0].count_step()
            trainer.state.global_step += 1
            trainer._globalstep_last_logged += 1  # the divisor of the logged loss
            # GRPO's completions, and its position among them.
            if hasattr(trainer, "_buffered_inputs"):
                vars(trainer).update(
                    _buffered_inputs=None, _step=vars(trainer)["_step"] + len(batches)
                )
            return [], None
        own = self._selection.micro_batches(len(batches))
        self._own, self._skipped = len(own), len(batches) - len(own)
        selected, items = original(iter(batches[own.start : own.stop]), len(own), *args)
        return batches[: own.start] + batches[own.stop :] + selected, items

    def _training_step(
        self, original: Callable[..., torch.Tensor], *args: Any, **kwargs: Any
    ) -> torch.Tensor:
        self._trainer.current_gradient_accumulation_steps = self._own
        if self._skipped == 0:
            return original(*args, **kwargs)
        self._skipped -= 1
        return torch.zeros((), device=self._trainer.args.device)


def _framework(args: Any) -> Framework:
    micro_batches = args.gradient_accumulation_steps
    if not hasattr(args, "steps_per_generation"):
        return Framework(micro_batches, selects_micro_batches=True, counts_steps=True)
    # GRPO loads the groups of a whole generation, and later cuts them into equal micro-batches.
    group_size = math.lcm(args.num_generations, args.steps_per_generation)
    return Framework(micro_batches, counts_steps=True, group_size=group_size)


def _calling_trainer() -> Trainer:
    """Return the Trainer, which does not pass itself to its callbacks."""
    owners = (frame.f_locals.get("self") for frame, _ in traceback.walk_stack(sys._getframe()))
    return next(owner for owner in owners if isinstance(owner, Trainer))
