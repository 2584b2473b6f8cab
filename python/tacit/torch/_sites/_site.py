"""The entry point for PyTorch scripts."""

from __future__ import annotations

import atexit
import contextlib
import functools
import json
import math
import weakref
import zlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, ClassVar, SupportsFloat, TypeVar, cast

import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils._pytree import tree_leaves

from ..._errors import ConfigError, Error, inform, warn
from ..._ffi._native import MethodFlag
from ..._methods import MethodLike
from ..._session import Session, method_flags
from .._replica._checksums import checksum
from .._replica._ddp import DdpLimit
from .._replica._deepspeed import ZeroOptimizer
from .._replica._masters import optimized_parameters
from .._replica._replica import Replica
from .._replica._shards import uncopied
from ._bookmark import Bookmark, find_bookmark, save_with_optimizer, with_batch_size
from ._data import Data
from ._job import MAX_AGREED_BYTES, Script
from ._launch import EmptySteps, Launch, once_per_step
from ._options import parse_options
from ._schedule import ScheduleKeeper
from ._schedulers import AgreedPlateau, Schedulers
from ._site_driver import SiteDriver

_Value = TypeVar("_Value")
_UNWIND_S = 10  # for which a rank with an exception waits for the others to leave `shared_model`
_FINGERPRINTED_BATCHES = 8


class Site:
    """Makes a training script one site of a job, whose sites train a shared model over a slow link.

    ```python
    site = tacit.torch.Site(model, optimizer, batch_size=32, steps=10_000)
    site.shard(loader)
    while not site.finished:
        ...  # the training loop, unchanged
    site.end()
    ```

    A site is an ordinary job: one process, or all ranks of the default process group, with
    DistributedDataParallel or `fully_shard`. Every site takes every step. Sites may join, fail
    and return at any time. All ranks of a site must call the constructor and each method together.
    Create the site after loading any checkpoint. The constructor returns once the site has the
    job's model.

    A script that supports DDP needs no site if its machines are equal and stay for the whole run;
    start it with `tacit launch`.

    Args:
        model: The model, on its final device and with any adapters added. Its trainable parameters
            are synchronized, and its frozen parameters must be the same on all sites.
        optimizer: Its optimizer, or a list of several in the order in which the script steps them.
            They are not wrapped; the site acts after each step of the last one.
        method: A `tacit.Method` such as `tacit.DiLoCo(period=100)`, a name from
            `tacit list recipes`, the path of a .toml file, or TOML text. The default adapts to the
            speed of the network.
        batch_size: The samples that one rank of the unmodified script processes per optimizer step,
            in all micro-batches.
        steps: The steps of the unmodified script. The last one waits for the final model, and the
            job is then `finished`. Any later step is undone.
        scheduler: The script's learning rate scheduler, or a list of several. The script keeps
            calling it. If it does so in every step, the site makes the calls of any steps that it
            has missed. A ReduceLROnPlateau makes the same decisions on all sites; see `agree`.
        state: The result of `state_dict` for the weights that the model has loaded. A job continues
            from the most advanced model of any of its sites.
        options: The fields of `tacit.torch.Options`.

    Raises:
        tacit.ConfigError: A setting or the sharding is unsupported, or the secret, version, method,
            shapes or frozen weights differ from the job's, or the sites at `join` belong to another
            job.
        tacit.TimeoutError: No site answered within `timeout_s`.
    """

    # Hooks and process groups of closed sites, until the script creates another site.
    _leftovers: ClassVar[list[Any]] = []
    _open: ClassVar[weakref.WeakSet[Site]] = weakref.WeakSet()

    def __init__(
        self,
        model: torch.nn.Module,
        optimizer: Optimizer | Sequence[Optimizer],
        method: MethodLike = "auto",
        *,
        batch_size: int,
        steps: int | None = None,
        scheduler: LRScheduler | Sequence[LRScheduler] | None = None,
        state: Mapping[str, Any] | None = None,
        **options: Any,
    ) -> None:
        optimizers = _as_list(optimizer)
        if not (
            isinstance(model, torch.nn.Module)
            and optimizers
            and all(hasattr(one, "param_groups") for one in optimizers)
        ):
            raise TypeError("call tacit.torch.Site(model, optimizer, ...)")
        if batch_size < 1 or (steps is not None and steps < 1):
            raise ConfigError(
                f"batch_size and steps must be positive, got {batch_size} and {steps}; steps may "
                "also be None"
            )
        _remove(Site._leftovers)
        self._options = parse_options(options)
        self._replica = Replica(model, plain_optimizers(optimizers), self._options.master_weights)
        self._launch = Launch(self._options)
        self._ranks = self._launch.ranks
        self._steps = steps
        self._needs_loss = MethodFlag.LOSS in method_flags(method)
        self._uses_loss = self._needs_loss or bool(
            self._options.output_dir or self._options.log_every
        )
        self._losses: list[SupportsFloat] = []  # of this step
        self._shared_samples: int | None = None  # within `shared_model`
        # The gradients of the optimizers that have yet to step.
        self._averaged: dict[Optimizer, object] = {}
        self._trains_alone = False
        self._late_steps = 0  # after the job has finished
        self._hooks: list[Any] = []
        self._initial_buffers = self._replica.buffer_checksum()
        if state and len({state.get("weights"), self._replica.signature()} - {None}) > 1:
            warn(
                "the model's weights are not those that were saved with `state`; load them "
                "before creating the site"
            )
        if state and not self._launch.has_backend:
            size = batch_size * self._ranks.size
            if state.get("step_samples", size) != size and self._ranks.rank == 0:
                warn(
                    f"the checkpoint has {state['step_samples']} samples per step instead of "
                    f"{size}. Its step is kept, so its epoch may repeat or omit samples"
                )
            state = with_batch_size(state, size)
        script = Script(
            self._replica,
            self._ranks,
            method,
            batch_size,
            steps,
            state or {"samples": 0},
            self._options,
        )
        self._driver = SiteDriver(script, self._launch)
        self._check_optimizers()
        atexit.register(self._at_exit)
        with self._communicating():
            self._driver.start()
            bookmark = find_bookmark(state, self._replica.optimizers[0], self._driver.progress)
            step = bookmark.script_samples // self._driver.batch_size
            self._data = Data(script, self._driver, bookmark)
            self._schedulers = Schedulers(
                _as_list(scheduler), steps, step, bookmark.scheduler_ticks
            )
            self._schedule = ScheduleKeeper(script, self._driver, self._data, self._schedulers)
            self._hooks += [self._data, self._schedule]
            self._install_hooks(model)
            self._finish_if_due()
        # Empty after the first step.
        self._unstepped = self._replica.local_checksums(with_statistics=False)
        Site._open.add(self)

    @property
    def rank(self) -> int:
        """This process's rank in its launch. Use it to choose the process that saves and prints."""
        return self._driver.progress.turn.rank if self._launch.has_backend else self._ranks.rank

    @property
    def session(self) -> Session | None:
        """With a `backend`, the underlying session, which provides `stats` and `request_leave`."""
        return self._driver.backend_session

    @property
    def samples(self) -> int:
        """The samples that the unmodified script would have processed in the job's steps."""
        return self._driver.progress.samples

    @property
    def step(self) -> int:
        """The job's completed steps. Use it as the loop's counter.

        It skips only the steps that the job has taken while this site was absent.

        A sharded loader leaves out missed steps itself, so they count only once the script has
        begun to iterate over it.
        """
        return (
            self._job_step + self._late_steps - (0 if self.finished else self._data.steps_to_skip)
        )

    @property
    def accumulation_steps(self) -> int:
        """The micro-batches that this site must accumulate in its next step; see `shard`."""
        return self._data.accumulation_steps

    @property
    def job_name(self) -> str:
        """The name with which a site that has no checkpoint can rejoin the job."""
        return self._driver.progress.job_name

    @property
    def finished(self) -> bool:
        """Whether the job has ended, so that its model is final.

        It is the same on all ranks of the site.
        """
        return self._driver.is_finished

    @property
    def catching_up(self) -> bool:
        """Whether the script is in an epoch that the job has completed without this site.

        Such an epoch is cut short, so it should not count towards early stopping. It is always
        false with the Trainer's and Lightning's callbacks, which skip missed steps themselves.
        """
        return self._data.is_outdated and not self.finished

    @property
    def sites(self) -> tuple[str, ...]:
        """The names of the job's current sites."""
        return self._driver.progress.sites

    @property
    def holds_shared_model(self) -> bool:
        """Whether the parameters are the shared ones, as within `shared_model` and after `end`."""
        return self._shared_samples is not None or (
            self.finished and not self._hooks and not self._trains_alone
        )

    def report_loss(self, loss: SupportsFloat) -> None:
        """Pass the loss of a batch before the optimizer's step.

        Methods that adapt to the loss need it, or a closure.

        Args:
            loss: This rank's loss. With gradient accumulation, the step's loss is the mean of all
                calls.
        """
        if self._uses_loss and self._hooks:
            self._losses.append(loss.detach() if isinstance(loss, torch.Tensor) else loss)

    def shard(self, data: _Value, *, accumulation_steps: int | None = None) -> _Value:
        """Divide the training data among the sites. Call it before the first step.

        Independent sites then divide each batch in proportion to their speeds, so that the job
        keeps the script's batch and its number of steps. The division follows sites that join,
        leave or slow down.

        The batches are those of the script's own sampler. If that uses the global random
        generators, all sites draw the order from the first site's seed. Other random numbers, such
        as dropout masks, differ between sites from the first batch on.

        Args:
            data: A DataLoader or a wrapper around one, an iterator of micro-batches, or a function
                without arguments that returns the next one.
            accumulation_steps: The script's micro-batches per step. The sites then divide those
                before they split any, and the script must use the property `accumulation_steps` in
                place of its own number, also to scale the loss.

        Returns:
            An iterator or function to use instead of `data`. A loader is changed in place until
                `end` or `close`, and returned.

        Raises:
            tacit.ConfigError: The data cannot be divided, or another site has a different batch or
                number of steps.
        """
        if accumulation_steps is not None and self._replica.uses_zero:
            raise ConfigError(
                "DeepSpeed's engine counts the micro-batches itself; omit accumulation_steps"
            )
        if not self._hooks:
            raise ConfigError("this site has left its job; use the data without shard()")
        self._check_stepped()
        result = self._data.shard(data, accumulation_steps)
        self._catch_up()
        return cast(_Value, result)

    def agree(self, value: _Value, name: str = "value") -> _Value:
        """Return one site's value on all sites, so that they make the same decision.

        Use it to stop early, for example. It waits for the other sites to reach this step.
        The value is that of the job's oldest site. After the job has finished, each site gets its
        own.

        Args:
            value: A number, or another small value that JSON can represent.
            name: Distinguishes the calls of one step.
        """
        if len(json.dumps([name, value])) > MAX_AGREED_BYTES:
            raise ConfigError(f"agree() takes at most {MAX_AGREED_BYTES} bytes of JSON")
        if (
            self.finished
            and not self._launch.has_backend
            and len(self.sites) > 1
            and self.rank == 0
        ):
            inform(f"all sites have the final model, so agree() now returns this site's {name}")
        elif self.catching_up and self.rank == 0:
            warn(
                "this site has cut an epoch short to catch up with the job; if the script stops "
                "early or lowers its learning rate on a plateau, it should not count epochs in "
                "which site.catching_up is true"
            )
        return self._agree(value, name)

    def stats(self) -> dict[str, float]:
        """Return the job's throughput and plan, each site's share, and this site's costs.

        It does not communicate, and is empty on all but rank 0 of a site. With a `backend`, use the
        `session` instead.
        """
        return self._driver.stats()

    @contextlib.contextmanager
    def shared_model(self) -> Iterator[None]:
        """Load the shared model for the duration of the block, to evaluate or save it.

        All sites have the same parameters after the same step. Running statistics, such as those of
        batch normalization, remain this site's own. After an error or `close`, the block has the
        last shared model that this site has received.
        """
        if self.holds_shared_model:
            yield
            return
        with self._communicating():
            self._check_stepped()
            self._driver.model.load_shared()
            self._shared_samples = self._driver.shared_samples
        try:
            yield
        except BaseException:
            with contextlib.suppress(RuntimeError):
                self._load_own_model(_UNWIND_S)
            raise
        self._load_own_model()

    def state_dict(self) -> dict[str, Any]:
        """Return the state to save with the model.

        Any rank may call this alone. Outside of `shared_model`, the model has this site's own
        weights, which are usually a little worse.

        With a `backend`, it includes the method's state, so that training resumes bitwise
        identically if each rank loads its own.
        """
        return self._progress_dict() | self._driver.state_dict()

    def end(self) -> None:
        """Contribute this site's last steps and wait until all sites have finished.

        They then hold the same model.

        If the sites divide the batch, this ends the job for the others too. To let them continue,
        call `close` instead.
        """
        if not self._hooks:
            return
        if self._ranks.rank == 0 and self._replica.buffer_checksum() != self._initial_buffers:
            warn(
                "the model's buffers have changed in training. Only running statistics are "
                "synchronized, so the other buffers differ between sites"
            )
        if self.finished:  # another optimizer may have stepped since
            before = self._replica.local_checksums() if self._ranks.rank == 0 else None
            self._driver.model.load_final()
            if before is not None and self._replica.local_checksums() != before:
                warn(
                    "the model was changed after the job had finished, which has been undone. "
                    "Call end() before changing the final model, and pass all of the script's "
                    "optimizers to the site"
                )
        else:
            with self._communicating():
                self._check_stepped()
                self._driver.finish(bool(self._data.selection) and not self._data.may_have_run_out)
        self._late_steps = 0
        self.close()
        Site._leftovers += [self._ranks, self._launch.world]

    def close(self) -> None:
        """Leave the job at once.

        The other sites continue without this one. Any rank may call this alone.
        """
        atexit.unregister(self._at_exit)
        if self._hooks:
            _remove(self._hooks)
            hook = functools.partial(_after_step_of_closed_site, weakref.ref(self))
            Site._leftovers.append(self._replica.optimizers[-1].register_step_post_hook(hook))
        Site._open.discard(self)
        self._driver.close()

    def __enter__(self) -> Site:
        """Return this object."""
        return self

    def __exit__(self, exception_type: type[BaseException] | None, *_: object) -> None:
        """Call `end`, or `close` if the block raised an exception."""
        self.close() if exception_type else self.end()

    @property
    def _job_step(self) -> int:
        step = self._driver.progress.step
        return min(step, self._steps or step)

    def _model_to_save(self, is_collective: bool) -> contextlib.AbstractContextManager[None]:
        """Return `shared_model`, unless that needs other ranks which may not make this call."""
        is_collective |= self._replica.is_sharded or self._replica.uses_zero
        if is_collective or self._ranks.size == 1:
            return self.shared_model()
        return contextlib.nullcontext()

    def _progress_dict(self) -> dict[str, Any]:
        samples = self._shared_samples
        if samples is None:
            samples = self._driver.shared_samples
        state = {
            "samples": samples,
            "is_final": self.finished,
            "weights": self._replica.signature(),
        }
        return state | self._bookmark().to_dict()

    def _bookmark(self) -> Bookmark:
        return Bookmark(
            self.job_name,
            self.samples,
            self._driver.batch_size,
            self._data.position,
            self._data.saved_order(),
            self._schedulers.ticks,
        )

    def _check_optimizers(self) -> None:
        own = set(map(id, self._replica.parameters.values()))
        if any(
            id(parameter) in own
            for site in Site._open
            for parameter in site._replica.parameters.values()
        ):
            raise ConfigError(
                "another site already synchronizes this model; call its end(), or pass all "
                "optimizers to one site"
            )
        uses_zero = self._replica.uses_zero
        if not uses_zero and any(
            hasattr(p, "_hp_mapping") for p in self._replica.parameters.values()
        ):
            raise ConfigError(
                "pass the optimizer that deepspeed.initialize returns, not the one that it has "
                "wrapped"
            )
        if uses_zero and self._launch.world.size > self._ranks.size:
            raise ConfigError(
                "DeepSpeed would send its gradients and weights between the sites of this "
                "launch; give each site its own launcher, and connect them with TACIT_JOIN"
            )
        if not (self._driver.reads_gradients or self._options.max_norm):
            return
        if uses_zero:
            raise ConfigError(
                "DeepSpeed does not expose its gradients; use a method that only averages "
                "models, without max_norm"
            )
        if any(masters.in_param_groups for masters in self._replica.masters):
            raise ConfigError(
                "the optimizer uses the gradients of its master weights, but the method averages "
                "or clips those of the model; use a method that only averages models"
            )

    def _install_hooks(self, model: torch.nn.Module) -> None:
        replica = self._replica
        reads_gradients = self._driver.reads_gradients or self._options.max_norm > 0
        self._hooks.append(EmptySteps(replica.optimizers, reads_gradients))
        if not self._launch.has_backend:
            self._hooks.append(save_with_optimizer(replica.optimizers[0], self._bookmark))
        if self._launch.world is not self._ranks:
            self._hooks.append(
                DdpLimit(model, replica.parameters.values(), self._ranks.device_group)
            )
            if self.rank == 0 and any(
                isinstance(layer, torch.nn.SyncBatchNorm) for layer in model.modules()
            ):
                warn("SyncBatchNorm communicates in every step; use BatchNorm")
        if replica.masters[0].in_param_groups:
            self._hooks.append(
                replica.optimizers[0].register_step_pre_hook(once_per_step(self._check_masters))
            )
        if self._driver.precedes_optimizer or self._uses_loss or self._options.max_norm:
            self._hooks.append(
                replica.optimizers[0].register_step_pre_hook(once_per_step(self._before_step))
            )
        if self._driver.reads_gradients:
            self._hooks += [
                one.register_step_pre_hook(once_per_step(self._before_later_step))
                for one in replica.optimizers[1:]
            ]
        self._hooks += [
            AgreedPlateau(one, self._agree, lambda: self.catching_up)
            for one in self._schedulers.on_plateau
        ]
        self._fingerprint = _Fingerprint(None if self.session else self._driver.reports.own.batches)
        self._hooks += [
            replica.optimizers[-1].register_step_post_hook(once_per_step(self._after_step)),
            uncopied(model.register_forward_pre_hook(self._fingerprint, with_kwargs=True)),
        ]
        self._hooks += [
            uncopied(layer._register_load_state_dict_pre_hook(self._before_load))
            for layer in replica.module.modules()
            if any(parameter.requires_grad for parameter in layer.parameters(recurse=False))
        ]

    @contextlib.contextmanager
    def _communicating(self) -> Iterator[None]:
        """Label a block for PyTorch's profiler.

        If it fails, leave the job, because the state may be partly updated.
        """
        try:
            with (
                torch.profiler.record_function("tacit")
                if torch._C._autograd._profiler_enabled()
                else contextlib.nullcontext()
            ):
                yield
        except BaseException:
            self.close()
            raise

    def _load_own_model(self, timeout_s: float = 0) -> None:
        self._shared_samples = None
        with self._communicating():
            self._driver.load_own_model(timeout_s)

    def _agree(self, value: _Value, name: str) -> _Value:
        with self._communicating():
            if self._launch.world is not self._ranks:
                return cast(_Value, self._launch.world.broadcast(value))
            return cast(_Value, self._driver.agree(name, value))

    def _check_stepped(self) -> None:
        if (
            self._hooks
            and self._unstepped
            and self._unstepped != self._replica.local_checksums(with_statistics=False)
        ):
            raise ConfigError(
                "the weights have changed, but the site's optimizer has never stepped, so they "
                "cannot be synchronized; update them with optimizer.step()"
            )

    def _before_load(self, *_: object) -> None:
        if self._shared_samples is None:
            raise ConfigError(
                "weights that are loaded now would be sent as an update; load the checkpoint "
                "before creating the site or after its end(). To evaluate other weights, load "
                "them within shared_model()"
            )

    def _before_step(
        self, optimizer: Optimizer, args: Any, kwargs: dict[str, Any]
    ) -> tuple[Any, dict[str, Any]] | None:
        """Collect the loss, and replace the gradients if the method requires it."""
        if self.finished or self._shared_samples is not None:
            return None
        closure = args[1] if len(args) > 1 else kwargs.get("closure")
        if closure is not None:
            with torch.enable_grad():
                results = [closure()]
            if results[0] is not None and not self._losses:
                self.report_loss(results[0])
            args, kwargs = (
                args[:1],
                kwargs | {"closure": lambda: results.pop() if results else closure()},
            )
        losses = self._losses
        self._losses = []
        # GradScaler leaves unscaling to a fused optimizer.
        if (scale := getattr(optimizer, "grad_scale", None)) is not None:
            optimizer.grad_scale = None  # type: ignore[attr-defined]
            for parameter in optimized_parameters(optimizer):
                if parameter.grad is not None:
                    parameter.grad.div_(scale.to(parameter.device))
        loss = self._mean_loss(losses)
        with self._communicating():
            self._driver.before_step(loss)
        if self._options.max_norm > 0:
            torch.nn.utils.clip_grad_norm_(
                self._replica.parameters.values(), self._options.max_norm
            )
        self._averaged = {
            later: _gradient_versions(later) for later in self._replica.optimizers[1:]
        }
        return args, kwargs

    def _check_masters(self, *_: object) -> None:
        self._replica.masters[0].before_step()

    def _before_later_step(self, optimizer: Optimizer, *_: object) -> None:
        if not self.finished and self._averaged.pop(optimizer, None) != _gradient_versions(
            optimizer
        ):
            raise ConfigError(
                "the method averages all gradients in the first optimizer's step, but some have "
                "changed since; compute and clip them before it, or use a method that only "
                "averages models"
            )

    def _mean_loss(self, losses: list[SupportsFloat]) -> float:
        """Return NaN if the method needs no loss, and infinity if it is not finite."""
        if not (self._needs_loss or losses):
            return math.nan
        total, count = self._ranks.sum(
            torch.tensor([sum(map(float, losses)), len(losses)], dtype=torch.float64, device="cpu")
        )
        if not count:
            raise ConfigError(
                "the method adapts to the loss; call site.report_loss(loss) before optimizer.step()"
            )
        return float(total / count) if total.isfinite() else math.inf

    def _after_step(self, optimizer: Optimizer, *_: object) -> None:
        if self._shared_samples is not None:
            raise Error("the optimizer must not step within `with site.shared_model():`")
        self._replica.masters[0].after_step()
        if self.finished:
            self._undo_late_step()
            return
        self._fingerprint.record()
        self._unstepped = []
        with self._communicating():
            self._data.check_use()
            self._driver.after_step()
            self._finish_if_due()
            self._data.after_step()
            self._schedule.after_step()

    def _undo_late_step(self) -> None:
        self._driver.model.load_final()
        self._late_steps += 1
        if self._ranks.rank == 0 and str(self._late_steps).rstrip("0") == "1":  # 1, 10, 100, ...
            warn(
                f"the job has finished, so further optimizer steps are undone ({self._late_steps} "
                "so far); stop training once site.finished is true"
            )

    def _finish_if_due(self) -> None:
        ended_by = self._driver.progress.ended_by
        if not self.finished and (self._job_step == self._steps or ended_by):
            if self._job_step != self._steps and self._ranks.rank == 0:
                inform(f"site {ended_by} has called end(), so the job finishes at step {self.step}")
            self._driver.finish()

    def _catch_up(self) -> None:
        """Continue from the job's step, which the site learns when it divides the batch."""
        with self._communicating():
            self._finish_if_due()
        self._schedule.start()
        self._unstepped = self._unstepped and self._replica.local_checksums(with_statistics=False)

    def _at_exit(self) -> None:
        if self._ranks.rank == 0 and not self.finished:
            warn(
                "this site is leaving its job without having called end(), so its model is not "
                "the final one"
            )
        self.close()


class _Fingerprint:
    """Records checksums of the first training batches, so that sites notice equal ones.

    As a forward hook, it only keeps the inputs, and it does nothing in compiled code, so that it
    cannot break a forward pass.
    """

    def __init__(self, checksums: list[int] | None) -> None:
        self._checksums = checksums  # None if there is nothing more to record
        self._inputs: object = None

    def __call__(
        self, module: torch.nn.Module, args: tuple[object, ...], kwargs: dict[str, object]
    ) -> None:
        if (
            not torch.compiler.is_compiling()
            and self._checksums is not None
            and torch.is_grad_enabled()
        ):
            self._inputs = args, kwargs

    def record(self) -> None:
        """Record the last batch of a step."""
        if self._checksums is None:
            return
        inputs, self._inputs = self._inputs, None
        # Only dense tensors can be read as bytes, and subclasses raise all kinds of errors.
        with contextlib.suppress(Exception):
            if sums := [
                checksum(value) for value in tree_leaves(inputs) if isinstance(value, torch.Tensor)
            ]:
                self._checksums.append(zlib.crc32(repr(sums).encode()))
        if len(self._checksums) == _FINGERPRINTED_BATCHES:
            self._checksums = None


@torch.compiler.disable  # type: ignore[untyped-decorator]
def _after_step_of_closed_site(reference: weakref.ref[Site], *_: object) -> None:
    site = reference()
    if site is not None and not site._trains_alone:
        site._trains_alone = True
        if site._ranks.rank == 0:
            warn(
                "this site is no longer part of its job, so further optimizer steps change only "
                "its own model"
            )


def _gradient_versions(optimizer: Optimizer) -> object:
    """Return a value that changes with the gradients.

    Tensors are marked, because a new one may get the id of a freed one.
    """
    return [
        (vars(p.grad).setdefault("_mark", object()), p.grad._version)
        for p in optimized_parameters(optimizer)
        if p.grad is not None
    ]


def _as_list(value: object) -> list[Any]:
    if value is None:
        return []
    return list(value) if isinstance(value, Sequence) else [value]


def plain_optimizers(optimizers: object) -> list[Optimizer]:
    """Return one or several optimizers without a framework's wrappers."""

    def unwrap(optimizer: Any) -> Any:
        if not hasattr(getattr(optimizer, "optimizer", None), "param_groups"):
            return optimizer
        return (
            ZeroOptimizer.of(optimizer)
            if type(optimizer).__module__.startswith("deepspeed.")
            else unwrap(optimizer.optimizer)
        )

    return list(map(unwrap, _as_list(optimizers)))


def _remove(hooks: list[Any]) -> None:
    while hooks:
        hooks.pop().remove()
