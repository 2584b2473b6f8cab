"""Supports optimizers that update higher-precision copies of the parameters (master weights).

The master weights must be synchronized in place of the parameters, which the optimizer overwrites
in its next step.
"""

import enum
import inspect
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any, TypeAlias

import torch

from ..._errors import ConfigError
from . import _shards
from ._checksums import checksum

Tensors: TypeAlias = Mapping[str, torch.Tensor]


def optimized_parameters(optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def _starts_without_state(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether a new optimizer is known to create its state in its first step.

    The new optimizer has the same type and options as this one.
    """

    def has_state(group: dict[str, Any], dtype: torch.dtype) -> bool:
        options = {
            key: group[key]
            for key in inspect.signature(type(optimizer)).parameters
            if key in group and key != "params"
        }
        return bool(
            type(optimizer)(
                [torch.zeros(2, 2, dtype=dtype, device="cpu", requires_grad=True)], **options
            ).state
        )

    try:
        return not any(
            has_state(group, dtype)
            for group in optimizer.param_groups
            for dtype in {p.dtype for p in group["params"]}
        )
    except Exception:  # it needs other arguments
        return False


@torch.no_grad()
def _all_equal(pairs: Collection[tuple[torch.Tensor, torch.Tensor]]) -> bool:
    """Return whether each master rounds to its parameter, counting NaNs as equal.

    Normally waits for the device once.
    """
    return (
        not pairs
        or bool(torch.stack([(master.to(p) == p).all() for master, p in pairs]).all())
        or all(torch.isclose(master.to(p), p, 0, 0, equal_nan=True).all() for master, p in pairs)
    )


def _is_master(candidate: object, parameter: torch.Tensor, extra_bytes: int = 1) -> bool:
    """Return whether `candidate` copies the parameter in elements at least `extra_bytes` wider."""
    return (
        isinstance(candidate, torch.Tensor)
        and candidate.is_floating_point()
        and candidate.shape == parameter.shape
        and candidate.element_size() >= parameter.element_size() + extra_bytes
        and _all_equal([(candidate, parameter)])
    )


def _match(
    parameters: Tensors, candidates: Iterable[torch.Tensor], extra_bytes: int = 1
) -> dict[str, torch.Tensor]:
    """Assign to each parameter the first unused candidate that is a copy of it."""
    unused, matches = list(candidates), {}
    for name, parameter in parameters.items():
        index = next(
            (
                k
                for k, candidate in enumerate(unused)
                if _is_master(candidate, parameter, extra_bytes)
            ),
            None,
        )
        if index is not None:
            matches[name] = unused.pop(index)
    return matches


def _masters_of_frozen(optimizer: torch.optim.Optimizer, model: torch.nn.Module) -> set[int]:
    """Return the identities of the frozen parameters' master weights, if all parameters have one.

    They may equal trainable parameters, as the initial weights of normalization layers do.
    """
    parameters = dict(model.named_parameters())
    parameter_ids = set(map(id, parameters.values()))
    candidates = [p for p in optimized_parameters(optimizer) if id(p) not in parameter_ids]
    if len(candidates) < len(parameters):
        return set()
    matches = _match(parameters, candidates, 0)
    if len(matches) < len(parameters):
        return set()
    return {id(matches[name]) for name, p in parameters.items() if not p.requires_grad}


def _nested_tensors(value: object) -> Iterator[torch.Tensor]:
    if isinstance(value, torch.Tensor):
        yield value
    elif isinstance(value, (dict, list, tuple)):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _nested_tensors(item)


class _CopyTime(enum.Enum):
    """When the optimizer or the script copies the master weights to the parameters."""

    UNKNOWN = enum.auto()  # until a step changes the weights
    IN_STEP = enum.auto()
    AFTER_STEP = enum.auto()


class MasterWeights:
    """The master weights of an optimizer, if it has any.

    Unless they are `explicit`, they are detected by value. A false match in the optimizer's state,
    such as a moving average of the model, is dropped as soon as it differs from the parameters.
    """

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        model: torch.nn.Module,
        parameters: Tensors,
        explicit: Mapping[torch.Tensor, torch.Tensor] | None,
    ) -> None:
        self._optimizer, self._parameters, self._explicit = optimizer, parameters, explicit
        self._had_state = bool(optimizer.state)  # from its constructor or a checkpoint
        self._of_frozen = _masters_of_frozen(optimizer, model)
        self._copies: dict[str, list[torch.Tensor]] = {}
        self.tensors: Tensors = {}  # by the names of their parameters
        self.in_param_groups = False  # if so, the optimizer ignores the model's gradients
        self._copy_time = _CopyTime.UNKNOWN
        self._checksums_before_step: list[int] | None = None  # of the parameters
        self._find()
        # Those of a checkpoint may equal the parameters only after the first step.
        self._state_counts: tuple[int, int] | None = None

    def refresh(self) -> None:
        """Find the master weights again if the optimizer may have created or replaced them."""
        if (
            self._explicit
            or self._count_state() != self._state_counts
            or not (self._copy_time is _CopyTime.AFTER_STEP or self._equal_parameters())
        ):
            self._find()

    def before_step(self) -> None:
        """Raise ConfigError if the script's own copying contradicts the matches.

        That can happen with parameters that have started with equal values.
        """
        if self._copy_time is _CopyTime.AFTER_STEP:
            if not self._equal_parameters():
                raise self._mismatch()
        elif self._copy_time is _CopyTime.UNKNOWN:
            self._checksums_before_step = self._checksums()

    def after_step(self) -> None:
        """Note whether the step has changed the parameters. Call this before `refresh`."""
        if self._checksums_before_step is not None:
            if self._checksums() != self._checksums_before_step:
                self._copy_time = _CopyTime.IN_STEP
            self._checksums_before_step = None

    def check_explicit(self) -> None:
        """Raise ConfigError if an explicit master weight differs from its parameter.

        Differences due to rounding are allowed.
        """
        if not self._explicit:
            return
        if len(self._copies) != len(self._explicit):
            raise ConfigError(
                "each key of master_weights must be a trainable parameter of the model"
            )
        pairs = {
            name: (master.detach(), self._parameters[name].detach())
            for name, (master,) in self._copies.items()
        }
        if all(master.shape == p.shape for master, p in pairs.values()) and _all_equal(
            pairs.values()
        ):
            return
        for name, (master, p) in pairs.items():
            limits = torch.finfo(p.dtype)  # stochastic rounding may pick either neighbor
            if master.shape != p.shape or not torch.allclose(
                master.to(p), p, 2 * limits.eps, limits.tiny, equal_nan=True
            ):
                raise ConfigError(
                    f"master_weights does not hold a copy of {name} with the same shape and "
                    "values; if the optimizer has replaced its tensors, for example in "
                    "load_state_dict, update the mapping"
                )

    def all_copies(self) -> list[torch.Tensor]:
        """Return the master weights and any duplicates of them."""
        return [copy for copies in self._copies.values() for copy in copies]

    def copy_to_parameters(self) -> None:
        for name, (master, *duplicates) in self._copies.items():
            with torch.no_grad():
                for tensor in (self._parameters[name], *duplicates):
                    tensor.copy_(master)

    def reset_optimizer(self) -> None:
        """Clear the optimizer's state, which a rejected update may have corrupted."""
        if not self._explicit and (not self._had_state or _starts_without_state(self._optimizer)):
            self._optimizer.state.clear()
        else:
            masters = set(map(id, (*self._parameters.values(), *self.tensors.values())))
            for state in self._optimizer.state.values():
                for value in state.values():
                    if isinstance(value, torch.Tensor) and id(value) not in masters:
                        value.zero_()
        self.refresh()

    def _equal_parameters(self) -> bool:
        return _all_equal(
            [(one, self._parameters[name]) for name in self._copies for one in self._copies[name]]
        )

    def _checksums(self) -> list[int]:
        """Return the checksums of the parameters that only a copy from a master weight changes.

        A master weight from `p.detach().float()` shares the memory of a float32 parameter.
        """
        pairs = (
            (_shards.local(master), _shards.local(self._parameters[name]))
            for name, master in self.tensors.items()
        )
        return [checksum(p) for master, p in pairs if master.data_ptr() != p.data_ptr()]

    def _mismatch(self) -> ConfigError:
        return ConfigError(
            f"{type(self._optimizer).__name__} updates master weights whose shapes or values "
            "differ from the parameters', which would undo every average. Create one master "
            "weight per parameter after loading the model, in the model's order, and copy it to "
            "the parameter after each step. For another order, pass master_weights, and copy "
            "within step(), or in a register_step_post_hook that precedes the site. If they "
            "are not master weights, pass master_weights={}"
        )

    def _count_state(self) -> tuple[int, int]:
        """Return the size of the state, and how many of the copies the optimizer holds.

        Values may not reveal a replacement.
        """
        state = self._optimizer.state
        held = (
            set(map(id, _nested_tensors(vars(self._optimizer) | {"state": state})))
            if self._copies
            else ()
        )
        return len(state), sum(
            id(copy) in held for copies in self._copies.values() for copy in copies
        )

    def _find(self) -> None:
        if self._explicit is not None:
            self._copies = {
                name: [self._explicit[p]]
                for name, p in self._parameters.items()
                if p in self._explicit
            }
        else:
            self._copies = {name: [master] for name, master in self._find_in_groups().items()}
            narrow = {
                name: p
                for name, p in self._parameters.items()
                if p.element_size() < 4 and name not in self._copies
            }
            for matches in (
                (*self._find_in_state(narrow), *self._find_in_attributes(narrow)) if narrow else ()
            ):
                for name, master in matches.items():
                    self._copies.setdefault(name, []).append(master)
        self.tensors = {name: copies[0] for name, copies in self._copies.items()}
        self.in_param_groups = not set(map(id, self.tensors.values())).isdisjoint(
            map(id, optimized_parameters(self._optimizer))
        )
        self._state_counts = self._count_state()

    def _find_in_groups(self) -> Tensors:
        optimized = {id(p): p for p in optimized_parameters(self._optimizer)}
        others = set(map(id, self._parameters.values())) | self._of_frozen
        candidates = {key: p for key, p in optimized.items() if key not in others}
        if not candidates:
            return {}
        missing = {name: p for name, p in self._parameters.items() if id(p) not in optimized}
        known = {
            name: master
            for name, master in self.tensors.items()
            if name in missing and id(master) in candidates
        }
        self._check_known(known, missing)
        for master in known.values():
            del candidates[id(master)]
        unknown = {name: p for name, p in missing.items() if name not in known}
        matches = _match(unknown, candidates.values(), 0)
        unmatched = (p for name, p in unknown.items() if name not in matches)
        if len(matches) < len(candidates) and any(p.element_size() < 4 for p in unmatched):
            raise self._mismatch()
        return {**known, **matches}

    def _check_known(self, known: Tensors, parameters: Tensors) -> None:
        """The matches must not change, because a job's model may have been loaded through them."""
        pairs = [(master, parameters[name]) for name, master in known.items()]
        if self._copy_time is _CopyTime.AFTER_STEP or _all_equal(pairs):
            return
        may_be_chance = len(known) < len(parameters)  # as for a zero bias outside of the model
        if may_be_chance or self._copy_time is _CopyTime.IN_STEP:
            raise self._mismatch()
        self._copy_time = _CopyTime.AFTER_STEP

    def _find_in_state(self, parameters: Tensors) -> Iterator[Tensors]:
        """Yield the state entries whose key holds a master weight for every stateful parameter."""
        states = {
            name: self._optimizer.state[p]
            for name, p in parameters.items()
            if self._optimizer.state.get(p)
        }
        for key in next(iter(states.values()), ()):
            candidates = {name: state.get(key) for name, state in states.items()}
            if all(
                _is_master(candidate, parameters[name]) for name, candidate in candidates.items()
            ):
                yield candidates

    def _find_in_attributes(self, parameters: Tensors) -> Iterator[Tensors]:
        for key, value in vars(self._optimizer).items():
            matches = (
                _match(parameters, _nested_tensors(value))
                if key not in ("state", "param_groups")
                else {}
            )
            if len(matches) == len(parameters):
                yield matches
