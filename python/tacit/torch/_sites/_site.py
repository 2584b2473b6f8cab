"""Connects independent training jobs, the sites, over a slow link."""

from __future__ import annotations

import atexit
import contextlib
import functools
import itertools
import math
import os
import sys
import time
import warnings
import weakref
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, ClassVar, Literal, NamedTuple, SupportsFloat, cast

import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils._pytree import tree_leaves

from ..._errors import ConfigError, Error, TimeoutError, warn
from ..._ffi._callbacks import deferring_signals
from ..._ffi._native import MethodFlag
from ..._methods import MethodLike
from ..._session import Session, method_flags
from .._replica import _shards
from .._replica._checksums import checksum
from .._replica._ddp import DdpLimit
from .._replica._replica import Replica
from ._launch import EmptySteps, Launch, require_scaler
from ._lockstep import Arrival, LockstepThread
from ._model import SiteModel, Snapshot
from ._sampler import Share, SiteSampler, find_batch_sampler
from ._sharded import ShardedState
from ._state import Offer
from ._thread import Settings, SiteThread

_WAIT_S = 0.5  # between messages to the other ranks of the site, while rank 0 waits
_UNWIND_S = 10  # for which a rank with an exception waits for the others to leave `shared_model`
_FINGERPRINTED_BATCHES = 8
_MAX_THREADS = 8
_REWINDABLE = (torch.optim.lr_scheduler.LambdaLR, torch.optim.lr_scheduler.OneCycleLR)  # functions of the step alone


class _Decision(NamedTuple):
    """What rank 0 tells the other ranks of its site."""

    offer: Offer | None
    must_wait: bool
    samples: int
    job_name: str
    sites: tuple[str, ...]
    share: Share


class Site:
    """Makes a training script one site of a job, whose sites train a shared model over a slow link.

    ```python
    site = tacit.torch.Site(model, optimizer, join="first.example.org", batch_size=32, steps=10_000)
    site.shard(loader)
    while not site.finished:
        ...  # the training loop, unchanged
    site.end()
    ```

    A site is an ordinary job: one process, or all ranks of the default process group, with DistributedDataParallel or
    `fully_shard`. Sites train at their own speeds, and may join, fail and return at any time. All ranks of a site must call the
    constructor and each method together. Create the site after loading any checkpoint. The constructor returns once the site
    has the job's model.

    Under one launcher across hosts, each host is a site. DistributedDataParallel then communicates only within it, and the script
    keeps its own steps and sampler.

    Args:
        model: The model, on its final device and with any adapters added. Its trainable parameters are synchronized, and its
            frozen parameters must be the same on all sites.
        optimizer: Its optimizer, or a list of several in the order in which the script steps them. They are not wrapped; the
            site acts after each step of the last one.
        method: A `tacit.Method`, or a recipe as for `Optimizer`. With "auto", `tacit.LocalSGD`, `tacit.DiLoCo` and
            `tacit.SparseLoCo`, periods count the steps of a typical site. Most other methods run in lockstep.
        batch_size: The samples that one rank processes per optimizer step.
        steps: The steps that this site would take on its own. The job is `finished` once all sites together have processed as
            many samples. The last step waits for the final model, and any later step is undone.
        scheduler: A learning rate scheduler that the script steps after each step, or a list of several. It is advanced for
            the other sites' samples too, so that it follows `step`.
        state: The result of `state_dict` for the weights that the model has loaded. A job continues from the most advanced
            model of any of its sites.
        job_name: The job that this site belongs to. Sites of other jobs are refused. Default: TACIT_JOB_NAME, or else the job
            of `state`, or else the job at `join`. A first site with none of these starts a new job, unless its launcher has
            restarted it.
        join: The address of any other site as "HOST[:PORT]", or several separated by commas. Default: TACIT_JOIN. A site
            without one starts the job.
        name: A name that is unique in the job and stays the same when the site restarts. Default: TACIT_SITE, or the host name
            followed by any explicit port.
        port: The port on which rank 0 listens. Default: TACIT_PORT, or 29600.
        advertise: The "HOST[:PORT]" at which other sites reach that port. Default: TACIT_ADVERTISE, or the address from which
            this site connects.
        per: What forms a site: each "host", each "process", or the whole "launch". Default: TACIT_SITE_PER, or else the
            launch if it has `name` or `join`, or else each host, or each mesh of a sharded model.
        scaler: The script's GradScaler. Under one launcher, a step that it would skip is taken without gradients instead.
        min_sites: Training pauses while the job has fewer sites.
        timeout_s: The time for which training may pause, or the site may look for its job, before that is an error. It
            does not run during a transfer of at least 10 kB/s.
        heartbeat_timeout_s: The time after which an unreachable site is dropped.
        stall_timeout_s: The time after which a site that blocks the others is dropped. A site also pauses once it has trained
            for this long while a round was pending.
        streams: The number of TCP connections to each site.
        guard: Whether to discard non-finite and outsized updates.
        lockstep: Whether all sites take the same steps and wait for each round, even if the method does not require it.
        state_location: Where "auto" keeps its state and compresses updates: on the model's "device", which is the default for
            an accelerator, or on the "host". Other methods keep their state on the host.

    Raises:
        tacit.ConfigError: A setting or the sharding is unsupported, or the secret, version, method, shapes or frozen weights
            differ from the job's, or the sites at `join` belong to another job.
        tacit.TimeoutError: No site answered within `timeout_s`.
    """

    _hooks_after_close: ClassVar[list[Any]] = []  # until the script creates another site
    _ordinals: ClassVar[Iterator[int]] = itertools.count()

    def __init__(self, model: torch.nn.Module, optimizer: Optimizer | Sequence[Optimizer], method: MethodLike = "auto", *,
                 batch_size: int, steps: int | None = None, scheduler: LRScheduler | Sequence[LRScheduler] | None = None,
                 state: Mapping[str, Any] | None = None, job_name: str | None = None, join: str | None = None,
                 name: str | None = None, port: int | None = None, advertise: str | None = None, min_sites: int = 1,
                 timeout_s: float = 1800, heartbeat_timeout_s: float = 10, stall_timeout_s: float = 60, streams: int = 1,
                 guard: bool = True, lockstep: bool = False, state_location: Literal["host", "device"] | None = None,
                 per: Literal["host", "process", "launch"] | None = None, scaler: torch.amp.GradScaler | None = None) -> None:
        optimizers = _as_list(optimizer)
        if not (isinstance(model, torch.nn.Module) and optimizers and all(hasattr(one, "param_groups") for one in optimizers)):
            raise TypeError("call tacit.torch.Site(model, optimizer, ...)")
        if batch_size < 1 or (steps is not None and steps < 1):
            raise ConfigError(f"batch_size and steps must be positive, got {batch_size} and {steps}; steps may also be None")
        _remove(Site._hooks_after_close)
        wrapped, model = model, _shards.unwrap(model)
        self._replica = Replica(model, list(map(_plain_optimizer, optimizers)))
        self._optimizer, self._schedulers = self._replica.optimizers[-1], _as_list(scheduler)
        self._steps, self._timeout_s = steps, timeout_s
        name, join = _setting(name, "TACIT_SITE"), _setting(join, "TACIT_JOIN")
        launch = Launch(model, _setting(per, "TACIT_SITE_PER"), is_independent=bool(name or join))
        self._world, self._ranks, self._shares_launcher = launch.world, launch.ranks, launch.count > 1
        self._batch_size = batch_size * self._world.size  # of a step of the script
        job, samples = self._identify_job(_setting(job_name, "TACIT_JOB_NAME"), join, state or {"samples": 0})
        self._method = method_flags(method)
        self._in_lockstep = lockstep or MethodFlag.LOCKSTEP in self._method
        if MethodFlag.LOCKSTEP not in self._method:
            self._method &= ~MethodFlag.GRADIENTS
        if MethodFlag.GRADIENTS in self._method and any(masters.in_param_groups for masters in self._replica.masters):
            raise ConfigError("the optimizer uses the gradients of its master weights, but the method averages those of the "
                              "model; use a method that only averages models")
        self._model = SiteModel(model, self._replica, self._ranks, self._method, samples, state_location)
        self._losses: list[SupportsFloat] = []  # of this step
        self._loss: float | None = math.nan  # their mean over all ranks, or None if GradScaler skips the step
        self._latest = _Decision(None, False, max(self._world.gather(samples)), "", (), Share())
        self._shared_samples: int | None = None  # within `shared_model`
        self._finished = self._has_joined = self._has_stepped = self._trains_alone = self._is_held = False
        self._late_steps = 0  # after the job has finished
        self._thread: SiteThread | None = None
        self._hooks: list[Any] = []
        backend: dict[str, Any] = {"name": name, "streams": streams,
                   "port": _port(_setting(port, "TACIT_PORT")), "advertise": _setting(advertise, "TACIT_ADVERTISE"),
                   "heartbeat_timeout_s": heartbeat_timeout_s, "timeout_s": stall_timeout_s, **job}
        if self._shares_launcher:
            backend |= launch.connect(backend["port"]) | {"job_name": max(self._world.gather((samples, job["job_name"])))[1]}
            if self._in_lockstep:  # the scripts wait for each other in their own collectives too, so none can be dropped
                backend["timeout_s"] = timeout_s
        site_batch_size = batch_size * self._ranks.size
        options: dict[str, Any] = {"adaptive_optimizer": self._replica.is_adaptive, "guard": guard, "batch_size": site_batch_size,
                                   "steps": steps if self._shares_launcher or not steps else max(1, steps // min_sites),
                                   "threads": min(torch.get_num_threads(), _MAX_THREADS)}
        self._initial_buffers = self._model.buffer_checksum()
        required = {"the checksum of the frozen parameters": self._model.frozen_checksum(), "lockstep": str(self._in_lockstep),
                    "the sites per launch": str(launch.count)}
        settings = Settings(backend, lambda spec: Session(method, backend=spec, **options), self._method,
                            required, self._initial_buffers,
                            site_batch_size, steps and steps * self._batch_size, min_sites, timeout_s, self._shares_launcher,
                            is_complete=all(self._world.gather(bool(state and state.get("is_final")))) and self.step == steps)
        if self._ranks.rank == 0:
            self._thread = (LockstepThread if self._in_lockstep else SiteThread)(self._model, settings)
        atexit.register(self._at_exit)
        self._serve_offers(until=lambda offer: offer.discards)
        if self._shares_launcher:
            self._world.barrier()  # all sites have joined
            scaler = scaler or getattr(optimizers[-1], "scaler", None)  # of Accelerate's wrapper
            if scaler is None:
                self._hooks.append(wrapped.register_forward_pre_hook(require_scaler))
            self._hooks += [DdpLimit(wrapped, self._replica.parameters.values(), self._ranks.device_group),
                            EmptySteps(self._replica.optimizers, scaler, self._in_lockstep)]
        self._finish_if_due()
        for one in self._schedulers:
            if steps is not None and one.last_epoch > self.step + 0.1 * steps:
                remedy = "it is set back" if isinstance(one, _REWINDABLE) else "pass `state`, or do not load the scheduler"
                warn(f"the scheduler is at step {one.last_epoch}, but the job is at step {self.step}; {remedy}")
        self._follow_schedule(self.step)
        self._fingerprint = _Fingerprint(self._thread.fingerprints if self._thread else None)
        self._hooks += [self._optimizer.register_step_post_hook(lambda *_: self._after_step()),
                        model.register_load_state_dict_pre_hook(_refuse_load),
                        wrapped.register_forward_pre_hook(self._fingerprint, with_kwargs=True)]
        if self._in_lockstep:
            self._hooks.append(self._replica.optimizers[0].register_step_pre_hook(self._before_step))
        self._resumed_s = time.monotonic()

    @property
    def samples(self) -> int:
        """The samples that all sites together have processed, as far as this site knows."""
        return self._latest.samples

    @property
    def step(self) -> int:
        """The job's progress: `samples`, counted in steps of this site. It may skip values, but not `steps`."""
        step = self.samples // self._batch_size
        return min(step, self._steps or step) + self._late_steps

    @property
    def job_name(self) -> str:
        """The name with which a site that has no checkpoint can rejoin the job."""
        return self._latest.job_name

    @property
    def finished(self) -> bool:
        """Whether the job has ended, so that its model is final. It is the same on all ranks of the site."""
        return self._finished

    @property
    def sites(self) -> tuple[str, ...]:
        """The names of the job's current sites."""
        return self._latest.sites

    @property
    def holds_shared_model(self) -> bool:
        """Whether the parameters are those of the shared model, as they are within `shared_model` and after `end`."""
        return self._shared_samples is not None or (self._finished and not self._hooks and not self._trains_alone)

    def report_loss(self, loss: SupportsFloat) -> None:
        """Pass the loss of a batch before the optimizer's step. Methods that adapt to the loss need it, or a closure.

        Args:
            loss: This rank's loss. With gradient accumulation, the step's loss is the mean of all calls.
        """
        if MethodFlag.LOSS in self._method and self._hooks:
            self._losses.append(loss.detach() if isinstance(loss, torch.Tensor) else loss)

    def shard(self, loader: torch.utils.data.DataLoader[Any], seed: int = 0) -> None:
        """Replace a loader's sampler with one that divides the dataset among the sites, in proportion to their speeds.

        A pass over the loader keeps its length. Sites that join or leave change the division as training continues.

        Args:
            loader: A loader with a RandomSampler, SequentialSampler or DistributedSampler, possibly prepared by Accelerate.
            seed: Random seed, which must be the same on all sites.

        Raises:
            tacit.ConfigError: The loader has another kind of sampler or dataset.
        """
        batch_sampler, is_divided = find_batch_sampler(loader)
        replicas = getattr(getattr(batch_sampler, "sampler", None), "num_replicas", None)
        if self._shares_launcher and (is_divided or replicas == self._world.size):
            return
        if batch_sampler is None:
            raise ConfigError("only a DataLoader with a RandomSampler, SequentialSampler or DistributedSampler can be sharded; "
                              "give each site its own data or random seed instead")
        old = batch_sampler.sampler
        if not is_divided and replicas not in (None, self._world.size):
            raise ConfigError(f"the DistributedSampler has {replicas} replicas, but this launch has {self._world.size} "
                              "ranks; give each site its own data or random seed instead")
        shuffles = getattr(old, "shuffle", not isinstance(old, torch.utils.data.SequentialSampler))
        ranks = (0, 1) if is_divided else (self._world.rank, self._world.size)
        batch_sampler.sampler = SiteSampler(len(loader.dataset), len(old), self.samples,  # type: ignore[arg-type]
                                            lambda: self._latest.share, ranks, seed if shuffles else None)

    @contextlib.contextmanager
    def shared_model(self, only_rank_0: bool = False) -> Iterator[None]:
        """Replace the parameters with those of the shared model for the duration of the block, to evaluate or save it.

        The other sites keep training. Running statistics, such as those of batch normalization, remain this site's own. After
        an error or `close`, the block has the last shared model that this site has received.

        Args:
            only_rank_0: Replace only rank 0's parameters, so that the others need not call this. The model must not be sharded.
        """
        if only_rank_0 and self._model.is_sharded:
            raise ConfigError("the model is sharded, so all ranks must call shared_model(), without only_rank_0")
        thread = self._thread
        if self.holds_shared_model or (only_rank_0 and thread is None):
            yield
            return
        is_open = bool(self._hooks) if only_rank_0 else self._ranks.broadcast(bool(self._hooks))  # a rank may close alone
        if is_open:
            self._await_round(only_rank_0)
        previous, samples = self._model.load_shared(only_rank_0, self._finished)
        self._shared_samples = samples if only_rank_0 else self._ranks.broadcast(samples)
        try:
            yield
        except BaseException:
            with contextlib.suppress(RuntimeError):
                self._restore(previous, _UNWIND_S)
            raise
        self._restore(previous)

    def state_dict(self) -> dict[str, Any]:
        """Return the state to save with the model. Call it within `shared_model`, or after `end`. Any rank may call this alone.

        Raises:
            tacit.Error: The model holds this site's own weights, from which a job cannot resume.
        """
        if not self.holds_shared_model:
            raise Error("call state_dict(), and save the model, within `with site.shared_model():` or after site.end()")
        samples = self.samples if self._shared_samples is None else self._shared_samples
        return {"job_name": self.job_name, "samples": samples, "is_final": self._finished}

    def end(self) -> None:
        """Contribute this site's last steps and wait until all sites have finished. They then hold the same model."""
        if not self._hooks:
            return
        if self._ranks.rank == 0 and self._model.buffer_checksum() != self._initial_buffers:
            warn("the model's buffers have changed in training. Only running statistics are synchronized, so the other buffers "
                 "differ between sites")
        if self._finished:  # another optimizer may have stepped since
            before = self._model.local_checksums() if self._ranks.rank == 0 else None
            self._model.exchange(Offer(discards=True))
            if before is not None and self._model.local_checksums() != before:
                warn("the model was changed after the job had finished, which has been undone. Call end() before changing the "
                     "final model, and pass all of the script's optimizers to the site")
        else:
            self._finish()
        self._late_steps = 0
        self.close()
        if isinstance(self._model.state, ShardedState):
            self._model.state.followers.stop()

    def close(self) -> None:
        """Leave the job at once. The other sites continue without this one. Any rank may call this alone."""
        atexit.unregister(self._at_exit)
        if self._hooks:
            _remove(self._hooks)
            hook = functools.partial(_after_step_of_closed_site, weakref.ref(self))
            Site._hooks_after_close.append(self._optimizer.register_step_post_hook(hook))
        if self._thread is not None:
            self._thread.close()

    def __enter__(self) -> Site:
        """Return this object."""
        return self

    def __exit__(self, exception_type: type[BaseException] | None, *_: object) -> None:
        """Call `end`, or `close` if the block raised an exception."""
        self.close() if exception_type else self.end()

    def _identify_job(self, name: str, join: str, state: Mapping[str, Any]) -> tuple[dict[str, Any], int]:
        """Return the backend's arguments that select the job, and the samples that the model has been trained on in that job."""
        saved_name, samples = state.get("job_name", ""), int(state["samples"])
        arguments = {"job_name": name or saved_name, "join": join,
                     "experiment": f"{zlib.crc32(repr(sys.argv).encode())}.{next(Site._ordinals)}"}
        if name and saved_name not in ("", name):
            problem = (f"belongs to job {saved_name}, so this site waits for a running site of job {name}, and its weights are "
                       f"replaced. To continue from the checkpoint instead, restart with TACIT_JOB_NAME={saved_name}; to start a "
                       "new job from its weights, load only those")
        elif samples and join and not saved_name:
            problem = f"was not saved by a site, so its weights are replaced with those of the job at {join}"
        else:
            return arguments, samples
        if self._ranks.rank == 0:
            warn(f"the checkpoint {problem}")
        return arguments | {"may_start": False}, 0

    def _restore(self, previous: Snapshot, timeout_s: float = 0) -> None:
        """Return to this site's own model. If a rank that holds a part of it does not arrive, leave the job."""
        self._shared_samples = None
        try:
            if previous.is_collective:
                self._ranks.barrier(timeout_s)
            self._model.restore(previous)
        except BaseException:
            self.close()
            raise
        self._resumed_s = time.monotonic()

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _before_step(self, optimizer: Optimizer, args: Any, kwargs: dict[str, Any]) -> tuple[Any, dict[str, Any]] | None:
        """In lockstep, collect the loss, and replace the gradients if the method requires it."""
        if self._finished or self._shared_samples is not None:
            return None
        closure = args[1] if len(args) > 1 else kwargs.get("closure")
        if closure is not None:
            with torch.enable_grad():
                results = [closure()]
            if results[0] is not None and not self._losses:
                self.report_loss(results[0])
            args, kwargs = args[:1], kwargs | {"closure": lambda: results.pop() if results else closure()}
        losses, self._losses = self._losses, []
        # GradScaler sets these attributes of a fused optimizer. It does not step any other after an overflow.
        self._loss = None if getattr(optimizer, "found_inf", None) else self._mean_loss(losses)
        if self._loss is not None and MethodFlag.GRADIENTS in self._method:
            self._exchange_gradients(float(getattr(optimizer, "grad_scale", None) or 1))
        return args, kwargs

    def _mean_loss(self, losses: list[SupportsFloat]) -> float:
        """Return NaN if the method needs no loss, and infinity if it is not finite."""
        if MethodFlag.LOSS not in self._method:
            return math.nan
        total, count = self._ranks.sum(torch.tensor([sum(map(float, losses)), len(losses)], dtype=torch.float64, device="cpu"))
        if not count:
            raise ConfigError("the method adapts to the loss; call site.report_loss(loss) before optimizer.step()")
        return float(total / count) if total.isfinite() else math.inf

    def _exchange_gradients(self, scale: float) -> None:
        begin = time.monotonic()
        self._model.give_gradients(scale)
        self._arrive(has_updated=False)
        self._serve_offers()
        if self._ranks.on_rank_0(lambda: cast(LockstepThread, self._thread).applies_gradient):
            self._model.take_gradients(scale)
        else:
            for parameter in self._replica.parameters.values():
                parameter.grad = None
        self._resumed_s += time.monotonic() - begin

    def _arrive(self, has_updated: bool) -> None:
        if isinstance(self._thread, LockstepThread) and self._loss is not None:
            self._thread.arrive(Arrival(has_updated, self._loss, self._replica.lr, self.samples))

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _after_step(self) -> None:
        if self._shared_samples is not None:
            raise Error("the optimizer must not step within `with site.shared_model():`")
        if self._finished:
            self._undo_late_step()
            return
        if self._loss is None:
            return
        self._fingerprint.record()
        if self._thread is not None:
            self._thread.count_step(time.monotonic() - self._resumed_s, self._replica.lr)
        if not self._has_stepped:
            self._has_stepped = True
            self._model.check_replicas()
        self._arrive(has_updated=True)
        self._latest = self._latest._replace(samples=self.samples + self._batch_size)
        self._serve_offers()
        self._finish_if_due()
        self._follow_schedule(self.step - 1)  # the script steps the scheduler next
        self._resumed_s = time.monotonic()

    def _undo_late_step(self) -> None:
        self._model.exchange(Offer(discards=True))
        self._late_steps += 1
        if self._ranks.rank == 0 and str(self._late_steps).rstrip("0") == "1":  # 1, 10, 100, ...
            warn(f"the job has finished, so further optimizer steps are undone ({self._late_steps} so far); stop training once "
                 "site.finished is true")

    def _finish(self) -> None:
        """Contribute the last steps and receive the final model."""
        if self._thread is not None:
            self._thread.finish()
        self._serve_offers(until=lambda offer: offer.is_final)

    def _await_round(self, only_rank_0: bool) -> None:
        """Let the round in flight reach the shared model, unless the site is paused or has failed."""
        def poll() -> bool:
            assert self._thread is not None
            return self._thread.await_step(_WAIT_S, serves_offers=not only_rank_0)

        if self._thread is not None:
            self._thread.hurry()
        while not (poll() if only_rank_0 else self._ranks.on_rank_0(poll)):
            if not only_rank_0:
                self._serve_offers()

    def _finish_if_due(self) -> None:
        if not self._finished and self.step == self._steps:
            self._finish()
            if self._thread is not None and (steps := self._thread.samples // self._batch_size) < 0.95 * self._steps:
                warn(f"the final model contains only {steps} of {self._steps} steps, because updates were lost or discarded; "
                     "resume it to complete the training")

    def _serve_offers(self, until: Callable[[Offer], bool] | None = None) -> None:
        """Serve the current offer, if any. Continue while training must pause, and until an offer satisfies `until`."""
        reported, wait_s = set[str](), 0.0
        try:
            while True:
                decision = self._latest = self._ranks.on_rank_0(functools.partial(self._decide, wait_s, reported))
                if decision.offer is not None:
                    self._serve(decision.offer)
                    until = None if until is None or until(decision.offer) else until
                if self._finished or (until is None and not decision.must_wait):
                    break
                wait_s = _WAIT_S
        except BaseException:
            self.close()  # the state may be partly updated
            raise

    def _decide(self, wait_s: float, reported: set[str]) -> _Decision:
        thread = self._thread
        assert thread is not None
        before = time.monotonic()
        offer = thread.claim(wait_s, self._is_held)
        self._is_held = thread.holds_script()
        thread.count_wait(time.monotonic() - before if self._hooks else 0)
        obstacle = thread.obstacle()
        if not obstacle or wait_s == 0:  # a pause begins with the first wait
            self._unobstructed_s, self._deadline_s = time.monotonic(), thread.clock.now() + self._timeout_s
        if obstacle and time.monotonic() > self._unobstructed_s + 2 and obstacle not in reported and self.sites:
            reported.add(obstacle)
            warn(f"training is paused, because {obstacle}")
        if obstacle and self.sites and thread.clock.now() > self._deadline_s:
            raise TimeoutError(f"training was paused for {self._timeout_s:g} s, because {obstacle}")
        samples, share = thread.samples, Share(*thread.data_share(), thread.returned_at)
        if self._shares_launcher:
            samples, share = self.samples, Share()
        elif MethodFlag.LOCKSTEP not in self._method and (offer is None or not offer.discards):
            samples = max(self.samples, samples + thread.unsent.count * self._batch_size)  # the sum omits the current round
        if offer is not None and not self._has_joined:  # the first offer brings the job's model
            self._has_joined = True
            warn(thread.describe_job())
        return _Decision(offer, bool(obstacle) or self._is_held, samples, thread.status["job_name"], thread.site_names(), share)

    def _serve(self, offer: Offer) -> None:
        exchanges = offer.gives or offer.takes or offer.discards
        if exchanges:
            self._model.synchronize()
        begin = time.monotonic()
        with deferring_signals() if exchanges else contextlib.nullcontext():  # a handler may save the shared model
            if exchanges:
                self._model.exchange(offer)
            self._finished = offer.is_final
            if self._thread is not None:
                self._thread.release(time.monotonic() - begin)

    def _follow_schedule(self, step: int) -> None:
        for scheduler in self._schedulers:
            _move_scheduler(scheduler, min(step, (self._steps or step + 1) - 1))

    def _at_exit(self) -> None:
        if self._ranks.rank == 0 and not self._finished:
            warn("this site is leaving its job without having called end(), so its model is not the final one")
        self.close()


def shard_or_warn(site: Site, loader: Any, seed: int = 0) -> bool:
    """Shard a framework's loader if that is possible, and return whether it is."""
    if site._shares_launcher:  # the framework has divided it among all ranks
        return False
    try:
        site.shard(loader, seed)
        return True
    except ConfigError as error:
        if site._ranks.rank == 0:
            warn(f"the dataset is not divided among the sites: {error}")
        return False


def check_step_counter(site: Site, step: int) -> None:
    """Warn if a framework has resumed at a step that would make it stop well before the job is finished."""
    if site._steps and site._ranks.rank == 0 and min(step, site._steps) > site.step + 0.05 * site._steps:
        warn(f"the trainer resumes at step {step} of {site._steps}, but the job is at step {site.step}, so this site may stop "
             "before the job is finished; use the total batch size of the site that wrote the checkpoint")


class _Fingerprint:
    """Records checksums of the first training batches, so that sites can notice if theirs are the same.

    As a forward hook, it only keeps the inputs, and it does nothing in compiled code, so that it cannot break a forward pass.
    """

    def __init__(self, checksums: list[int] | None) -> None:
        self._checksums = checksums  # None if there is nothing more to record
        self._inputs: object = None

    def __reduce__(self) -> tuple[object, ...]:
        return _Fingerprint, (None,)

    def __call__(self, module: torch.nn.Module, args: tuple[object, ...], kwargs: dict[str, object]) -> None:
        if not torch.compiler.is_compiling() and self._checksums is not None and torch.is_grad_enabled():
            self._inputs = args, kwargs

    def record(self) -> None:
        """Record the last batch of a step."""
        if self._checksums is None:
            return
        inputs, self._inputs = self._inputs, None
        with contextlib.suppress(Exception):  # only dense tensors can be read as bytes, and subclasses raise all kinds of errors
            if sums := [checksum(value) for value in tree_leaves(inputs) if isinstance(value, torch.Tensor)]:
                self._checksums.append(zlib.crc32(repr(sums).encode()))
        if len(self._checksums) == _FINGERPRINTED_BATCHES:
            self._checksums = None


@torch.compiler.disable  # type: ignore[untyped-decorator]
def _after_step_of_closed_site(reference: weakref.ref[Site], *_: object) -> None:
    site = reference()
    if site is not None and not site._trains_alone:
        site._trains_alone = True
        if site._ranks.rank == 0:
            warn("this site is no longer part of its job, so further optimizer steps change only its own model")


def _as_list(value: object) -> list[Any]:
    if value is None:
        return []
    return list(value) if isinstance(value, Sequence) else [value]


def _plain_optimizer(optimizer: Optimizer) -> Optimizer:
    """Return the optimizer within a framework's wrappers."""
    if hasattr(optimizer, "session"):
        raise ConfigError("a site needs the plain optimizer, not a tacit.torch.Optimizer")
    inner = getattr(optimizer, "optimizer", None)
    return _plain_optimizer(inner) if isinstance(inner, Optimizer) else optimizer


def _move_scheduler(scheduler: LRScheduler, step: int) -> None:
    if scheduler.last_epoch > step and isinstance(scheduler, _REWINDABLE):  # steps were lost, or are another site's
        scheduler.last_epoch = step - 1
    if scheduler.last_epoch >= step:
        return
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # about stepping before the optimizer
        for _ in range(step - scheduler.last_epoch):
            scheduler.step()


def _remove(hooks: list[Any]) -> None:
    while hooks:
        hooks.pop().remove()


def _refuse_load(*_: object) -> None:
    raise ConfigError("weights that are loaded now would be sent as an update; load the checkpoint before creating the site")


def _setting(value: object, variable: str) -> str:
    return os.environ.get(variable, "") if value is None else str(value)


def _port(text: str) -> int:
    if text and not text.isdigit():
        raise ConfigError(f"the port must be a number, got {text!r}")
    return int(text or 0)
