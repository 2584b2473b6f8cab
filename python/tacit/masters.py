"""Optimizers that step on copies of the parameters in more bits, and write the parameters from them. The copies are what has
to be mixed: whatever else becomes of a parameter, the next step undoes."""

from __future__ import annotations

import contextlib
from typing import Any, Callable, ContextManager, Iterable, Iterator, Mapping

import torch

from . import native

Tensors = Mapping[str, torch.Tensor]


@torch.no_grad()
def _agree(pairs: Iterable[tuple[torch.Tensor, torch.Tensor]]) -> bool:
    """Whether each copy has, rounded, its parameter's numbers, be they finite or not. A GPU is waited for once, as a rule."""
    rounded = [(copy.to(parameter), parameter) for copy, parameter in pairs]
    return not rounded or bool(torch.stack([(one == other).all() for one, other in rounded]).all()) or all(
        torch.isclose(one, other, 0, 0, equal_nan=True).all() for one, other in rounded)


def _holds(copy: Any, parameter: torch.Tensor, more_bits: int = 1) -> bool:
    """Whether it is a copy that has at least so many bytes more a number."""
    return (isinstance(copy, torch.Tensor) and copy.is_floating_point() and copy.shape == parameter.shape
            and copy.element_size() >= parameter.element_size() + more_bits and _agree([(copy, parameter)]))


def _matched(parameters: Tensors, tensors: Iterable[torch.Tensor], more_bits: int = 1) -> dict[str, torch.Tensor]:
    """Each parameter's copy among them, in this order; none is taken twice."""
    left, found = list(tensors), {}
    for name, parameter in parameters.items():
        place = next((k for k, one in enumerate(left) if _holds(one, parameter, more_bits)), None)
        if place is not None:
            found[name] = left.pop(place)
    return found


def _tensors(value: Any) -> Iterator[torch.Tensor]:
    if isinstance(value, torch.Tensor):
        yield value
    elif isinstance(value, (dict, list, tuple)):
        for one in value.values() if isinstance(value, dict) else value:
            yield from _tensors(one)


class Masters:
    """Those of an optimizer; where it has none, all of this does nothing. A copy that is none, as an average of the model,
    parts from the parameters sooner or later, and is left alone from then on."""

    def __init__(self, optimizer: torch.optim.Optimizer, parameters: dict[str, torch.Tensor], model: torch.nn.Module) -> None:
        """Add to `parameters` what the optimizer trains outside of the model, such as a learned temperature of the loss."""
        self._optimizer, self._parameters = optimizer, parameters
        self.replace_parameters = False  # in the optimizer's groups, so that it does not look at the others' gradients
        self._look()
        known = {*map(id, model.parameters()), *map(id, self.lent.values())}
        outside = [p for group in optimizer.param_groups for p in group["params"] if p.requires_grad and id(p) not in known]
        if outside:
            parameters.update({f"optimizer.{k}": p for k, p in enumerate(outside)})
            self._look()

    def look_again(self) -> None:
        """After a step of the optimizer."""
        pairs = ((copy, self._parameters[name]) for name, copies in self._copies.items() for copy in copies)
        if len(self._optimizer.state) != self._states or not _agree(pairs):
            self._look()

    def write(self) -> None:
        """Into the parameters, what has become of the copies that were lent."""
        with torch.no_grad():
            for name, (first, *others) in self._copies.items():
                for one in (self._parameters[name], *others):
                    one.copy_(first)

    def followed(self, around: Callable[[], ContextManager]) -> Callable[[], ContextManager]:
        """`around` a call of the library, after which the parameters follow."""
        @contextlib.contextmanager
        def both() -> Iterator[None]:
            with around():
                yield
            self.write()
        return both

    def _look(self) -> None:
        self._copies: dict[str, list[torch.Tensor]] = {}
        self._states = len(self._optimizer.state)
        self._look_in_groups()
        narrow = {name: p for name, p in self._parameters.items() if p.element_size() < 4 and name not in self._copies}
        for found in (*self._in_state(narrow), *self._in_attributes(narrow)) if narrow else ():
            for name, copy in found.items():
                self._copies.setdefault(name, []).append(copy)
        # By name: what is to be mixed.
        self.lent = {**self._parameters, **{name: copies[0] for name, copies in self._copies.items()}}

    def _look_in_groups(self) -> None:
        stepped = [p for group in self._optimizer.param_groups for p in group["params"]]
        known, own = set(map(id, stepped)), set(map(id, self._parameters.values()))
        foreign = [p for p in stepped if id(p) not in own]
        absent = {name: p for name, p in self._parameters.items() if id(p) not in known} if foreign else {}
        found = _matched(absent, foreign, 0)
        if len(found) < len(foreign) and any(p.element_size() < 4 for name, p in absent.items() if name not in found):
            raise native.Error(f"{type(self._optimizer).__name__} steps on copies of the parameters that have other shapes or numbers, "
                               "and would undo every average; wrap one that steps on the model's own parameters, or on a copy of "
                               "each, made after the model was loaded")
        self.replace_parameters = bool(found)
        self._copies.update({name: [copy] for name, copy in found.items()})

    def _in_state(self, narrow: Tensors) -> Iterator[Tensors]:
        """Under one name for all parameters that have a state."""
        states = {name: self._optimizer.state[p] for name, p in narrow.items() if self._optimizer.state.get(p)}
        for key in next(iter(states.values()), ()):
            found = {name: state.get(key) for name, state in states.items()}
            if all(_holds(copy, narrow[name]) for name, copy in found.items()):
                yield found

    def _in_attributes(self, narrow: Tensors) -> Iterator[Tensors]:
        for key, value in vars(self._optimizer).items():
            found = _matched(narrow, _tensors(value)) if key not in ("state", "param_groups") else {}
            if len(found) == len(narrow):
                yield found
