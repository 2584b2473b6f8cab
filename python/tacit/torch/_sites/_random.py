"""Separates the random order of the data, which all sites share, from each site's own noise.

Scripts draw both from the global generators of PyTorch, NumPy and Python. These hold the site's
*noise*, except while the script's sampler runs, when they hold the state of the job's *order*.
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


class _Generator(Protocol):
    def get(self) -> bytes: ...
    def set(self, state: bytes) -> None: ...
    def seed(self, seed: int) -> None: ...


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
        self.advance()  # so that this is not mistaken for a seed of the script

    def advance(self) -> None:
        """Draw one number, as a DataLoader does for the seed of its workers."""
        number = torch.empty((), dtype=torch.int64, device=self._generator.device)
        number.random_(generator=self._generator)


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


class Order(NamedTuple):
    """The state from which the order of an epoch is drawn."""

    epoch: int
    states: States
    has_workers: bool = False  # persistent ones, for which a loader draws no further seed
    has_trained: bool = False  # the job is past any passes that precede its first step

    def to_json(self) -> dict[str, Any]:
        states = {
            name: base64.b85encode(zlib.compress(state)).decode()
            for name, state in self.states.items()
        }
        return self._asdict() | {"states": states}

    @staticmethod
    def from_json(fields: dict[str, Any]) -> "Order":
        states = {
            name: zlib.decompress(base64.b85decode(text)) for name, text in fields["states"].items()
        }
        return Order(**fields)._replace(states=states)


class RandomStreams:
    """One rank's order and noise.

    Both continue from the script's seed on the site that starts the job. Every other site calls
    `follow`. Only `share` may be called by another thread.

    Args:
        device: The model's device.
        name: The site's name, which makes its noise unique.
        epoch: The epoch at which the script starts.
        is_alone: Whether no other process needs this order, until `share`. Each epoch then starts
            from the state of the global generators, as it does without tacit.

    Attributes:
        tag: The upper half of the seeds of this site's noise.
        is_follower: Whether the order is that of another site.
    """

    def __init__(self, device: torch.device, name: str, epoch: int, is_alone: bool) -> None:
        self._generators = Generators(device)
        self._is_alone = is_alone
        self._order = Order(epoch, self._generators.get())
        self._at_epoch_start = self._order
        self._followed: Order | None = None  # replaces the order at its epoch
        self._noise = self._order.states  # when it was last seen
        self._draws = 0
        self._drawing_thread: int | None = None  # within `order`
        self.tag = zlib.crc32(name.encode()) >> 2 | 1 << 30
        self.is_follower = False

    @property
    def states(self) -> States:
        return self._order.states

    def share(self, epoch: int) -> Order:
        """Return the order for a site whose script starts at `epoch`."""
        self._is_alone = False
        order = self._order
        if self._followed and self._followed.epoch > order.epoch:
            return self._followed
        if epoch > order.epoch:  # samplers draw when an epoch begins
            return order._replace(epoch=order.epoch + 1)
        return self._at_epoch_start._replace(has_trained=order.has_trained)

    def follow(self, order: Order) -> None:
        """Continue with another site's order once the script reaches its epoch."""
        self._followed = order
        self._is_alone = False
        self.is_follower = True
        self._load_followed_order()
        self._at_epoch_start = self._order

    def begin_epoch(self, epoch: int) -> None:
        """Prepare a pass over the data. An epoch may have several passes, if some have no steps."""
        noise = self._generators.get()
        self._order = self._order._replace(epoch=epoch)
        self._load_followed_order()
        if self._is_alone:
            self._update_order(noise)
        elif noise["cpu"] != self._noise["cpu"] and _is_newly_seeded():
            self._update_order({"cpu": noise["cpu"]})
        self._at_epoch_start = self._order
        self._keep_noise_unique()

    def after_step(self) -> None:
        self._order = self._order._replace(has_trained=True)
        self._keep_noise_unique()

    def skip_worker_seed(self, is_persistent: bool) -> None:
        """Skip the number that a DataLoader without tacit draws between those of its sampler."""
        if not (is_persistent and self._order.has_workers):
            generator = _Torch(torch.Generator())
            generator.set(self.states["cpu"])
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
        noise = self._generators.get()
        before = self.states
        # A generator that has drawn no noise simply continues, so the script can still save it.
        replaced = {name: state for name, state in noise.items() if state != before[name]}
        self._generators.set({name: before[name] for name in replaced})
        try:
            yield
        finally:
            self._drawing_thread = None
            self._update_order(self._generators.get())
            self._generators.set(replaced)
            self._noise = {**self.states, **replaced}
            if not self.is_follower:  # its noise would repeat the numbers of the order
                used = {name: noise[name] for name in replaced if self.states[name] != before[name]}
                self._draws += 1
                self._generators.fork(used, self.tag, self._draws)

    def _update_order(self, states: States) -> None:
        self._order = self._order._replace(states={**self.states, **states})

    def _load_followed_order(self) -> None:
        followed = self._followed
        if followed and followed.epoch == self._order.epoch:
            self._order = followed._replace(states={**self.states, **followed.states})
            if not followed.has_trained:  # so both scripts make the same passes from here
                self._followed = None

    def _keep_noise_unique(self) -> None:
        """Fork the noise at first, and whenever the script has set a seed."""
        if self.is_follower and torch.initial_seed() >> 32 != self.tag:
            self._generators.fork(self._generators.get(), self.tag)


def _is_newly_seeded() -> bool:
    seeded = torch.Generator().manual_seed(torch.initial_seed())
    return seeded.get_state().equal(torch.get_rng_state())
