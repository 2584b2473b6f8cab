"""Separates the random order of the data, which all sites share, from each site's own noise.

Scripts draw both from the global generators of PyTorch, NumPy and Python. These hold the site's
*noise*, except while the script's sampler runs, when they hold the state of the job's *order*.
Between epochs, those that the sampler does not use hold the order too, for a script that shuffles
its data itself.
"""

import base64
import contextlib
import ctypes
import hashlib
import importlib.util
import math
import random
import struct
import threading
import zlib
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple, Protocol

import torch

from ..._errors import ConfigError

States = Mapping[str, bytes]  # by the generator's name
_ON_HOST = {"cpu", "python", "numpy"}


class _Generator(Protocol):
    def get(self) -> bytes: ...
    def set(self, state: bytes) -> None: ...
    def seed(self, seed: int) -> None: ...
    def advance(self) -> None: ...
    def is_newly_seeded(self) -> bool: ...


class _Torch:
    def __init__(self, generator: torch.Generator) -> None:
        self._generator = generator

    def get(self) -> bytes:
        state = self._generator.get_state()
        return ctypes.string_at(state.data_ptr(), state.nbytes)

    def set(self, state: bytes) -> None:
        self._generator.set_state(torch.frombuffer(bytearray(state), dtype=torch.uint8))

    def seed(self, seed: int) -> None:
        self._generator.manual_seed(seed)

    def advance(self) -> None:
        """Draw one number, as a DataLoader does for the seed of its workers."""
        number = torch.empty((), dtype=torch.int64, device=self._generator.device)
        number.random_(generator=self._generator)

    def is_newly_seeded(self) -> bool:
        seeded = torch.Generator(self._generator.device).manual_seed(self._generator.initial_seed())
        return _Torch(seeded).get() == self.get()


class _Python:
    _LAYOUT = struct.Struct("<625Id")

    def get(self) -> bytes:
        _, words, normal = random.getstate()
        return self._LAYOUT.pack(*words, math.nan if normal is None else normal)

    def set(self, state: bytes) -> None:
        *words, normal = self._LAYOUT.unpack(state)
        version = random.Random.VERSION
        random.setstate((version, tuple(words), None if math.isnan(normal) else normal))

    def seed(self, seed: int) -> None:
        random.seed(seed)

    def advance(self) -> None:
        random.random()

    def is_newly_seeded(self) -> bool:
        return bool(random.getstate()[1][0] == 1 << 31)  # the first draw replaces all words


class _NumPy:
    _LAYOUT = struct.Struct("<626Id")

    def __init__(self) -> None:
        self._module = importlib.import_module("numpy.random")

    def get(self) -> bytes:
        _, words, *rest = self._module.get_state()
        return self._LAYOUT.pack(*words.tolist(), *rest)

    def set(self, state: bytes) -> None:
        values = self._LAYOUT.unpack(state)
        self._module.set_state(("MT19937", values[:-3], *values[-3:]))

    def seed(self, seed: int) -> None:
        self._module.seed(seed % 2**32)

    def advance(self) -> None:
        self._module.random()

    def is_newly_seeded(self) -> bool:
        words = self._module.get_state()[1]  # the first is the seed, until a number is drawn
        return bool((self._module.RandomState(words[0]).get_state()[1] == words).all())


class Generators:
    """The global generators of this process: those on the host, and optionally a device's."""

    def __init__(self, device: torch.device | None = None) -> None:
        self._all: dict[str, _Generator] = {
            "cpu": _Torch(torch.default_generator),
            "python": _Python(),
        }
        if importlib.util.find_spec("numpy"):
            self._all["numpy"] = _NumPy()
        if device is not None:
            by_index = getattr(getattr(torch, device.type, None), "default_generators", ())
            if by_index:
                self._all[device.type] = _Torch(by_index[device.index])

    def get(self) -> States:
        return {name: generator.get() for name, generator in self._all.items()}

    def set(self, states: States) -> None:
        for name, state in states.items():
            self._all[name].set(state)

    def fork(self, states: States, tag: int, counter: int = 0) -> None:
        """Give generators new seeds, which depend on all arguments and have `tag` as upper half."""
        for name, state in states.items():
            digest = hashlib.sha256(state + struct.pack("<QQ", tag, counter)).digest()
            self._all[name].seed(tag << 32 | int.from_bytes(digest[:4], "little"))
            self._all[name].advance()  # so that this is not mistaken for a seed of the script

    def is_newly_seeded(self, name: str) -> bool:
        return self._all[name].is_newly_seeded()


class Order(NamedTuple):
    """The state from which the order of an epoch is drawn."""

    epoch: int
    states: States
    has_workers: bool = False  # persistent ones, for which a loader draws no further seed
    is_initial: bool = False  # the state at `shard`, rather than at the start of a pass

    def to_json(self) -> dict[str, Any]:
        states = {name: _encode(state) for name, state in self.states.items()}
        return self._asdict() | {"states": states}

    @staticmethod
    def from_json(fields: Mapping[str, Any]) -> "Order":
        states = {name: _decode(text) for name, text in fields["states"].items()}
        return Order(**fields)._replace(states=states)


class RandomStreams:
    """One rank's order and noise.

    Both continue from the script's seed on the site that starts the job. Every other site calls
    `follow`. Only `share` may be called by another thread.

    Args:
        device: The model's device.
        name: The site's name, which makes its noise unique.
        epoch: The epoch at which the script starts.
        saved: The result of `save` at the script's checkpoint.
        is_alone: Whether no other process needs this order, until `share`. Each epoch then starts
            from the state of the global generators, as it does without tacit.

    Attributes:
        initial: The order at the start.
        tag: The upper half of the seeds of this site's noise.
        is_follower: Whether the order is that of another site.
    """

    def __init__(
        self, device: torch.device, name: str, epoch: int, saved: Mapping[str, str], is_alone: bool
    ) -> None:
        self._generators = Generators(device)
        self._is_alone = is_alone
        self._last_seen = self._generators.get()  # the global state, to notice the script's changes
        states = {
            key: _decode(saved[_digest(state)]) if _digest(state) in saved else state
            for key, state in self._last_seen.items()
        }
        self.initial = Order(epoch, states, is_initial=True)
        self._order = self.initial
        self._epoch_order = self.initial  # at the start of the pass
        self._epoch_noise = self._last_seen  # likewise
        self._followed: Order | None = None  # replaces the order at its epoch
        self._sampled: set[str] = set()  # the generators from which the order has been drawn
        self._set_aside: dict[str, bytes | None] = {}  # any noise of those that hold the order
        self._draws = 0
        self._drawing_thread: int | None = None  # within `order`
        self.tag = zlib.crc32(name.encode()) >> 2 | 1 << 30
        self.is_follower = False

    def save(self) -> dict[str, str]:
        """Return this epoch's order, by the global state that a script restores to repeat it."""
        return {
            _digest(self._epoch_noise[name]): _encode(self._epoch_order.states[name])
            for name in self._sampled
        }

    def share(self, epoch: int) -> Order:
        """Return the order for a site whose script starts at `epoch`."""
        self._is_alone = False
        order = self._order
        if self._followed and self._followed.epoch >= max(epoch, order.epoch):
            return self._followed
        if epoch > order.epoch:  # samplers draw when an epoch begins
            return order._replace(epoch=order.epoch + 1, is_initial=False)
        if epoch == order.epoch == self.initial.epoch:
            return self.initial
        return self._epoch_order._replace(is_initial=False)

    def follow(self, order: Order) -> None:
        """Continue with another site's order once the script reaches its epoch."""
        self._is_alone = False
        self.is_follower = True
        if not order.is_initial:
            self._followed = order
            return
        # Both scripts then draw the same numbers until their first batch.
        self._generators.set(order.states)
        self._last_seen = self._generators.get()
        self._update_order(order.states)
        self.initial = self._order
        self._epoch_order = self._order

    def begin_epoch(self, epoch: int) -> None:
        """Prepare a pass over the data. An epoch may have several passes, if some have no steps."""
        states = self._generators.get()
        changed = {name: one for name, one in states.items() if one != self._last_seen[name]}
        seeded = {name: states[name] for name in changed if self._generators.is_newly_seeded(name)}
        self._resume_noise()
        self._generators.set(seeded)
        if self._order.is_initial:
            self._update_order(changed)
        else:
            self._update_order(states if self._is_alone else seeded)
        self._order = self._order._replace(epoch=epoch, is_initial=False)
        if self._followed and self._followed.epoch == epoch:
            self._order = self._order._replace(has_workers=self._followed.has_workers)
            self._update_order(self._followed.states)
        self._epoch_order = self._order
        self._epoch_noise = states
        self._keep_noise_unique()
        if self.is_follower:
            self._generators.fork(seeded, self.tag)

    def end_epoch(self) -> None:
        """Give the order to the generators that the sampler does not use, until the next epoch."""
        if self._is_alone or self._set_aside:
            return
        noise = self._generators.get()
        for name in (noise.keys() & _ON_HOST) - self._sampled:
            order = self._order.states[name]
            self._set_aside[name] = None if noise[name] == order else noise[name]
            self._generators.set({name: order})
        self._last_seen = self._generators.get()

    def after_step(self) -> None:
        self._resume_noise()
        self._keep_noise_unique()

    def skip_worker_seed(self, is_persistent: bool) -> None:
        """Skip the number that a DataLoader without tacit draws between those of its sampler."""
        if not (is_persistent and self._order.has_workers):
            generator = _Torch(torch.Generator())
            generator.set(self._order.states["cpu"])
            generator.advance()
            self._update_order({"cpu": generator.get()})
        self._order = self._order._replace(has_workers=is_persistent)

    @contextlib.contextmanager
    def order(self) -> Iterator[None]:
        """Let the global generators draw from the order within the block."""
        if self._drawing_thread == threading.get_ident():
            raise ConfigError(
                "a sharded source reads from another one, so its batches would be divided twice; "
                "pass only one of them to shard()"
            )
        self._drawing_thread = threading.get_ident()
        self._resume_noise()
        before = self._order.states
        # A generator that has drawn no noise simply continues, so the script can still save it.
        noise = {name: one for name, one in self._generators.get().items() if one != before[name]}
        self._generators.set({name: before[name] for name in noise})
        try:
            yield
        finally:
            self._drawing_thread = None
            after = self._generators.get()
            sampled = {name for name in after if after[name] != before[name]}
            self._sampled |= sampled
            self._update_order(after)
            self._generators.set(noise)
            self._last_seen = {**after, **noise}
            if not self.is_follower:  # its noise would repeat the numbers of the order
                self._draws += 1
                shared = {name: noise[name] for name in sampled & noise.keys()}
                self._generators.fork(shared, self.tag, self._draws)

    def _update_order(self, states: States) -> None:
        self._order = self._order._replace(states={**self._order.states, **states})

    def _resume_noise(self) -> None:
        """Undo `end_epoch`. The order continues after the numbers that the script has drawn."""
        if self._set_aside:
            states = self._generators.get()
            self._update_order({name: states[name] for name in self._set_aside})
            self._generators.set({name: noise for name, noise in self._set_aside.items() if noise})
            self._set_aside = {}

    def _keep_noise_unique(self) -> None:
        """Fork the noise at first, and whenever the script has set a seed."""
        if self.is_follower and torch.initial_seed() >> 32 != self.tag:
            self._generators.fork(self._generators.get(), self.tag, self._order.epoch)


def _digest(state: bytes) -> str:
    return hashlib.sha256(state).hexdigest()[:16]


def _encode(state: bytes) -> str:
    return base64.b85encode(zlib.compress(state)).decode()


def _decode(text: str) -> bytes:
    return zlib.decompress(base64.b85decode(text))
