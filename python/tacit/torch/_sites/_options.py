"""The settings of a site that most scripts do not need."""

import dataclasses
import os
import re
from collections.abc import Iterable, Mapping
from typing import Any, Literal

import torch

from ..._errors import ConfigError

VARIABLES = {
    "join": "TACIT_JOIN",
    "name": "TACIT_SITE",
    "job_name": "TACIT_JOB_NAME",
    "port": "TACIT_PORT",
    "advertise": "TACIT_ADVERTISE",
    "backend": "TACIT_BACKEND",
    "batch": "TACIT_BATCH",
    "decision_log": "TACIT_DECISION_LOG",
    "replay": "TACIT_REPLAY",
    "min_sites": "TACIT_MIN_SITES",
    "part_multiple": "TACIT_PART_MULTIPLE",
}
_INTEGERS = {"min_sites", "part_multiple"}


@dataclasses.dataclass(frozen=True, kw_only=True)
class Options:
    """The further keyword arguments of `Site`.

    Those that describe the launch usually come from environment variables. An option that would
    have no effect in the launch raises `ConfigError`.

    Args:
        join: The address of any other site as "HOST[:PORT]", or several separated by commas.
            Default: TACIT_JOIN. A site without one starts the job.
        name: A name that is unique in the job and stays the same when the site restarts. Default:
            TACIT_SITE, or the host name followed by any explicit port.
        job_name: The job that this site belongs to. Sites of other jobs are refused. Default:
            TACIT_JOB_NAME, or else the job of `state`, or else the job at `join`. A first site with
            none of these starts a new job, unless its launcher has restarted it.
        port: The port on which rank 0 listens. Default: TACIT_PORT, or 29600.
        advertise: The "HOST[:PORT]" at which other sites reach that port. Default: TACIT_ADVERTISE,
            or the address from which this site connects.
        backend: Makes each process of the launch a site, with reproducible results:
            "torch" for torch.distributed, "mpi", or a spec such as "tcp" or "tcp(min_ranks=2)".
            Default: TACIT_BACKEND.
        batch: Whether independent sites "divide" the script's batch, do so only in whole
            micro-batches ("keep-micro-batch"), or each take a whole batch ("grow").
            Default: TACIT_BATCH, or "divide".
        part_multiple: The size of a site's part of a micro-batch is a multiple of this. Default:
            TACIT_PART_MULTIPLE, or else parts are even, as mixup requires, if the micro-batch is
            even and has two samples for each site.
        min_sites: Training pauses while the job has fewer sites. Default: TACIT_MIN_SITES, or 1.
        timeout_s: The time for which training may pause, or the site may look for its job, before
            that is an error. It does not run during a transfer of at least 10 kB/s.
        heartbeat_timeout_s: The time after which an unreachable site is dropped.
        stall_timeout_s: The time for which a site may keep the others waiting, for example while
            it evaluates alone. It is then dropped, and rejoins at its next step.
        streams: The number of TCP connections to each site.
        guard: Whether to discard non-finite and outsized updates.
        state_location: Where "auto" keeps its state and compresses updates: on the model's
            "device", which is the default for an accelerator, or on the "host". With other methods
            or a `backend`, the state is on the host.
        max_norm: If positive, clips the gradient norm in the optimizer's step, after any averaging
            between sites.
        master_weights: Maps parameters to the higher-precision copies that the optimizer updates in
            their place. By default, such copies are detected by value; an empty mapping turns that
            off.
        steps_per_epoch: Steps per epoch, which some schedules need.
        decision_log: A directory in which the site logs all that timing and failures have decided,
            without tensors. It requires `name`. Default: TACIT_DECISION_LOG.
        replay: A directory with the decision logs of all sites, whose run this site repeats. It
            requires `name`. Default: TACIT_REPLAY.
        output_dir: With a `backend`, the directory for logs, the final model and an HTML report.
        log_every: With a `backend`, the steps between log records. Each record costs an average of
            the model.
    """

    join: str = ""
    name: str = ""
    job_name: str = ""
    port: int | str = 0
    advertise: str = ""
    backend: str = ""
    batch: Literal["divide", "keep-micro-batch", "grow"] = "divide"
    part_multiple: int | None = None
    min_sites: int = 1
    timeout_s: float = 1800
    heartbeat_timeout_s: float = 10
    stall_timeout_s: float = 60
    streams: int = 1
    guard: bool = True
    state_location: Literal["host", "device"] | None = None
    max_norm: float = 0
    master_weights: Mapping[torch.Tensor, torch.Tensor] | None = None
    steps_per_epoch: int | None = None
    decision_log: str | os.PathLike[str] = ""
    replay: str | os.PathLike[str] = ""
    output_dir: str | os.PathLike[str] | None = None
    log_every: int | None = None

    def __post_init__(self) -> None:
        if self.part_multiple is not None and self.part_multiple < 1:
            raise ConfigError(f"part_multiple must be positive, got {self.part_multiple}")
        if self.port and not str(self.port).isdigit():
            raise ConfigError(f"the port must be a number, got {self.port!r}")
        if self.batch not in ("divide", "keep-micro-batch", "grow"):
            raise ConfigError(
                "`batch` or TACIT_BATCH must be one of divide, keep-micro-batch, grow, got "
                f"{self.batch!r}"
            )
        if self.batch != "divide":
            reject_options(self, ["part_multiple"], f"batch={self.batch!r} splits no micro-batch")
        if self.state_location not in (None, "host", "device"):
            raise ConfigError(
                f"state_location must be 'host' or 'device', got {self.state_location!r}"
            )
        if self.max_norm < 0:
            raise ConfigError(f"max_norm must not be negative, got {self.max_norm}")
        if (self.decision_log or self.replay) and not self.name:
            raise ConfigError("a decision log needs independent sites with names; set TACIT_SITE")
        if self.replay:
            reject_options(self, ["decision_log"], "a replay makes no decisions")
        if self.backend:
            check_backend_options(self)


def reject_options(options: Options, names: Iterable[str], reason: str) -> None:
    """Raise ConfigError if one of the named options differs from its default."""
    for name in names:
        value = getattr(options, name)
        if value not in (getattr(Options, name), ""):
            variable = f" ({VARIABLES[name]})" if name in VARIABLES else ""
            raise ConfigError(f"{name}={value!r}{variable} has no effect, because {reason}")


def check_backend_options(options: Options) -> None:
    """Raise ConfigError for an option that a backend would ignore."""
    backend = f"the backend {options.backend}" if options.backend else "this launch's backend"
    unused = ["join", "name", "job_name", "advertise"]
    reject_options(options, unused, f"{backend} makes each process of one launch a site")
    reject_options(options, ["batch", "part_multiple"], f"with {backend}, ranks keep their batches")
    if options.state_location == "device":
        reject_options(options, ["state_location"], f"{backend} keeps its state on the host")
    reject_options(
        options,
        ["port", "min_sites", "streams", "heartbeat_timeout_s"],
        "a backend takes port, min_ranks, streams and heartbeat_timeout_s in its spec, as in "
        "'tcp(min_ranks=2)'",
    )
    reject_options(options, ["stall_timeout_s"], f"{backend} waits for `timeout_s`")
    if has_own_timeout(options.backend):
        reject_options(options, ["timeout_s"], f"{backend} has its own")


def has_own_timeout(backend: str) -> bool:
    """Return whether a backend's spec sets `timeout_s`."""
    return re.search(r"\btimeout_s\b", backend) is not None


def parse_options(arguments: Mapping[str, Any]) -> Options:
    defaults: dict[str, Any] = {
        key: os.environ[name] for key, name in VARIABLES.items() if name in os.environ
    }
    for key in _INTEGERS & defaults.keys():
        if not defaults[key].isdigit():
            raise ConfigError(f"{VARIABLES[key]} must be a number, got {defaults[key]!r}")
        defaults[key] = int(defaults[key])
    return Options(
        **defaults | {key: value for key, value in arguments.items() if value is not None}
    )
