"""Tensors where only PyTorch reaches, and ranks of torch.distributed: buffers lie on the tensors' device and travel over
the process group, as with NCCL from GPU to GPU."""

from __future__ import annotations

import bisect
import contextlib
import ctypes
import datetime
import functools
import math
import sys
import weakref
from typing import Any, Callable, Iterable, Iterator, Mapping, Optional

import torch
import torch.distributed as dist

from . import lent, native, shards
from .arrays import described
from .session import Session

_TYPES = {native.FLOAT16: torch.float16, native.BFLOAT16: torch.bfloat16}

_CHUNK = 1 << 22  # numbers per float64 temporary
_AT_ONCE = 32  # peers with whom messages are posted as one group: NCCL can wait for ever where there are hundreds
_UNUSED_TAGS = range(1 << 20, (1 << 20) + 8)


def _bytes_at(address: int, size: int) -> torch.Tensor:
    return torch.frombuffer((ctypes.c_char * size).from_address(address), dtype=torch.uint8)


def on_host(buffer: lent.Buffer) -> torch.Tensor:
    """A buffer in the host's memory."""
    return _bytes_at(buffer.at, 4 * buffer.size).view(torch.float32)


class Memory:
    """Memory and arithmetic on a device. The library knows buffers by addresses that are made up: nobody can follow them
    by mistake, and those behind each other count on. Sums and products are rounded as on the host."""

    def __init__(self, device: torch.device) -> None:
        self.device = device
        self._next = 1 << 55  # no address of any processor
        self._sizes: dict[int, int] = {}
        self._made: dict[int, torch.Tensor] = {}  # what has been looked at
        self._starts: list[int] = []
        self._seen: dict[tuple[int, int], torch.Tensor] = {}

    def tensor(self, buffer: lent.Buffer) -> torch.Tensor:
        key = (buffer.at or 0, buffer.size)
        if key not in self._seen:
            start = self._starts[bisect.bisect_right(self._starts, key[0]) - 1]
            if start not in self._made:
                self._made[start] = torch.zeros(self._sizes[start], dtype=torch.float32, device=self.device)
            offset = (key[0] - start) // 4
            self._seen[key] = self._made[start][offset:offset + key[1]]
        return self._seen[key]

    def make(self, numbers: int) -> int:
        start = self._next
        self._sizes[start] = numbers
        self._starts.append(start)
        self._next += (4 * numbers // 4096 + 2) * 4096
        return start

    def drop(self, start: int) -> None:
        self._made.pop(start, None)
        del self._sizes[start]
        self._starts.remove(start)
        self._seen.clear()

    def read(self, buffer: Any, to: int) -> None:
        if buffer[0].size:
            on_host(lent.Buffer(to, buffer[0].size)).copy_(self.tensor(buffer[0]))

    def write(self, values: int, buffer: Any) -> None:
        if buffer[0].size:
            self.tensor(buffer[0]).copy_(on_host(lent.Buffer(values, buffer[0].size)))

    def combine(self, out: Any, terms: Any, count: int) -> None:
        """One after the other: nothing is fused. Sums commute, so each may be made in `out` or in what was made before."""
        target, total, free = self.tensor(out[0]), None, False  # whether the sum may be written over
        for term in terms[:count] if count else ():
            part = self.tensor(term.buffer)
            own = part is target
            if term.weight != 1:
                part, own = part.mul_(term.weight) if own else part * term.weight, True
            if total is None:
                total, free = part, own
            elif free and (total is target or not own):
                total.add_(part)
            else:
                total, free = part.add_(total) if own else total + part, True
        if total is None:
            target.zero_()
        elif total is not target:
            target.copy_(total)

    def mean(self, out: Any, buffers: Any, count: int) -> None:
        total = self.tensor(buffers[0])
        for k in range(1, count):
            total = total + self.tensor(buffers[k]) if k == 1 else total.add_(self.tensor(buffers[k]))
        divisor = torch.full((), float(count), dtype=torch.float32, device=self.device)  # by a plain number, a GPU would multiply
        torch.div(total, divisor, out=self.tensor(out[0]))

    def round(self, buffer: Any, kind: int) -> None:
        values = self.tensor(buffer[0])
        narrow = values.clamp(-65504, 65504) if kind == native.FLOAT16 else values
        values.copy_(narrow.to(_TYPES[kind]))

    def finite(self, buffer: Any, answer: Any) -> None:
        largest = torch.linalg.vector_norm(self.tensor(buffer[0]), math.inf) if buffer[0].size else 0
        answer[0] = int(math.isfinite(largest))

    def squared_distance(self, one: Any, other: Any, answer: Any) -> None:
        chunks = zip(self.tensor(one[0]).split(_CHUNK), self.tensor(other[0]).split(_CHUNK))
        answer[0] = float(functools.reduce(torch.add, ((a - b).double().square_().sum() for a, b in chunks)))


def _apart(place: torch.Tensor) -> torch.Tensor:
    """The same memory, as a storage of its own: some savers keep one tensor of each storage."""
    storage = place.untyped_storage()
    first = place.storage_offset() * place.element_size()
    return place.new_empty(0).set_(storage[first:first + place.numel() * place.element_size()], 0, place.shape, place.stride())


class Home:
    """Brings tensors into buffers and back. `tensor` finds the numbers of a buffer; `mesh` has the ranks that share the model.
    With `make`, which makes a buffer, parameters lie in one, and rounds work on them there."""

    def __init__(self, tensor: Callable[[lent.Buffer], torch.Tensor], mesh: Any = None,
                 make: Optional[Callable[[int], int]] = None) -> None:
        self._tensor, self._mesh, self._make = tensor, mesh, make
        self._flat: Optional[lent.Buffer] = None
        self.bound: dict[tuple[int, int], list[torch.Tensor]] = {}

    def _places(self, role: int, number: int, buffer: lent.Buffer) -> tuple[list[torch.Tensor], list[torch.Tensor]]:
        tensors = [tensor.detach() for tensor in self.bound[role, number]]
        places = self._tensor(buffer).split([tensor.numel() for tensor in tensors])
        return tensors, [place.view(tensor.shape) for tensor, place in zip(tensors, places)]

    def fetch(self, role: int, number: int, buffer: Any) -> None:
        tensors, places = self._places(role, number, buffer[0])
        torch._foreach_copy_(places, tensors)

    def put(self, role: int, number: int, buffer: Any) -> None:
        tensors, places = self._places(role, number, buffer[0])
        torch._foreach_copy_(tensors, places)

    def place(self, numbers: int) -> int:
        own = self.bound[native.PARAMETERS, 0]
        if self._make is None or not all(isinstance(one, torch.nn.Parameter) and one.dtype == torch.float32 and one.is_contiguous()
                                         for one in own):
            return 0
        self._flat = lent.Buffer(self._make(numbers), numbers)
        self.settle()
        return self._flat.at

    def settle(self) -> None:
        """Brings parameters to their place that lie elsewhere, as after `model.to`."""
        if self._flat is None:
            return
        for own, one, place in zip(self.bound[native.PARAMETERS, 0], *self._places(native.PARAMETERS, 0, self._flat)):
            if (one.device, one.dtype) != (place.device, place.dtype):
                raise native.Error(f"the model has become {one.dtype} on {one.device} since its optimizer was wrapped; wrap it anew, or with flat=False")
            if one.data_ptr() != place.data_ptr():
                own.data = _apart(place.copy_(one))

    def add(self, numbers: int, count: int) -> None:
        if self._mesh is not None:
            here = _bytes_at(numbers, 8 * count).view(torch.float64)
            total = here.to(next(iter(self.bound.values()))[0].device)
            shards.add(total, self._mesh)
            here.copy_(total)


_sessions: "weakref.WeakKeyDictionary[dist.ProcessGroup, int]" = weakref.WeakKeyDictionary()  # started so far, by group


class Network:
    """Messages between the ranks of a process group. What is rounded travels narrow."""

    def __init__(self, group: dist.ProcessGroup, memory: Memory) -> None:
        self._group, self._memory, self._rank = group, memory, dist.get_rank(group)
        self._ranks = [dist.get_global_rank(group, k) if group is not dist.group.WORLD else k
                       for k in range(dist.get_world_size(group))]
        # Where messages travel from: all from one place, or a group that knows two would take them apart.
        self._route = torch.device("cpu") if dist.get_backend(group) == "gloo" else memory.device
        self._open: dict[int, tuple[list[Any], list[tuple[torch.Tensor, torch.Tensor]]]] = {}

    def _place(self, message: lent.Message) -> torch.Tensor:
        return self._memory.tensor(message.buffer) if message.buffer.size else _bytes_at(message.data, message.size)

    def _packed(self, place: torch.Tensor, kind: int) -> torch.Tensor:
        """What travels in the stead of that: the same where it may."""
        return place.to(self._route, _TYPES.get(kind, place.dtype))

    def post(self, number: int, sent: Any, sent_count: int, received: Any, received_count: int) -> None:
        calls, landing = [], []  # by how far it is from the sender to the receiver: that both count alike
        size = len(self._ranks)
        for message in sent[:sent_count]:
            packed = self._packed(self._place(message), message.type)
            call = dist.P2POp(dist.isend, packed, self._ranks[message.peer], self._group, number)
            calls.append(((message.peer - self._rank) % size, call))
        for message in received[:received_count]:
            place = self._place(message)
            packed = self._packed(place, message.type)
            call = dist.P2POp(dist.irecv, packed, self._ranks[message.peer], self._group, number)
            calls.append(((self._rank - message.peer) % size, call))
            if packed is not place:
                landing.append((packed, place))
        works = []
        for first in range(0, size, _AT_ONCE):
            if part := [call for distance, call in calls if first <= distance < first + _AT_ONCE]:
                works += dist.batch_isend_irecv(part)
        self._open[number] = [*works, calls], landing  # what travels must live

    def wait(self, number: int) -> None:
        (*works, _), landing = self._open.pop(number)
        for work in works:
            work.wait()
        for packed, place in landing:
            place.copy_(packed)

    @functools.cached_property
    def _store(self) -> dist.Store:
        """The group's store, under a prefix for this session. All ranks open their sessions in the same order."""
        number = _sessions[self._group] = _sessions.get(self._group, 0) + 1
        return dist.PrefixStore(f"tacit/{number}", dist.distributed_c10d._get_process_group_store(self._group))

    # The store serves diagnostics only, and its host may already have exited: its errors must not end a run.
    def store(self, key: bytes, value: bytes) -> None:
        with contextlib.suppress(RuntimeError):
            self._store.set(key.decode(), value)

    def lookup(self, key: bytes, value: int, size: int) -> None:
        with contextlib.suppress(RuntimeError):
            if self._store.check([key.decode()]):
                found = self._store.get(key.decode())[:size - 1] + b"\0"
                ctypes.memmove(value, found, len(found))

    def abort(self) -> None:
        """Fail all pending messages of the group, which cannot be used afterwards."""
        if self._route.type != "cpu":
            self._group.abort()
            return
        # Gloo ignores abort(), but closes all connections when a receive times out. The tag selects the network interface.
        peer = self._ranks[(self._rank + 1) % len(self._ranks)]
        for tag in _UNUSED_TAGS if len(self._ranks) > 1 else ():
            with contextlib.suppress(RuntimeError):
                dist.irecv(torch.empty(1), peer, self._group, tag).wait(datetime.timedelta(milliseconds=1))


class Stream:
    """That in which all of the library's work is done, in order: its memory belongs there. The program may be in another one,
    and in yet another in its next step."""

    def __init__(self, device: torch.device) -> None:
        self._device, self._own = device, torch.cuda.current_stream(device)

    def enter(self) -> Any:
        """On the library's thread, where neither this device nor this stream is the current one."""
        return torch.cuda.stream(self._own)

    @contextlib.contextmanager
    def between(self) -> Iterator[None]:
        """On the program's thread: what it has begun comes first, and what it begins then comes after the library's work."""
        now = torch.cuda.current_stream(self._device)
        if now != self._own:
            self._own.wait_stream(now)
        yield
        if now != self._own:
            now.wait_stream(self._own)


_over_groups: "weakref.WeakKeyDictionary[Session, dist.ProcessGroup]" = weakref.WeakKeyDictionary()


def _end_before(destroy: Callable[..., None]) -> Callable[..., None]:
    """PyTorch wants a program's last line to take its process groups down: runs over them end before that, well or not."""
    @functools.wraps(destroy)
    def both(group: Optional[dist.ProcessGroup] = None) -> None:
        for session, its_own in list(_over_groups.items()):
            if group in (None, dist.group.WORLD, its_own):  # with the first, all go
                session.close() if sys.exc_info()[0] else session._exit(end=True)
                del _over_groups[session]
        destroy(group)
    return both


if dist.is_available():
    dist.destroy_process_group = _end_before(dist.destroy_process_group)


def _places(tensors: list[torch.Tensor]) -> list[tuple[int, torch.dtype]]:
    return [(one.data_ptr(), one.dtype) for one in tensors]


class Lender:
    """Lends tensors to a session: as they lie in the host's memory, or through functions of PyTorch. `like`: those that
    will be lent; `mesh`: the ranks that share them, where only shards of them are here; `flat`: parameters may move into one
    piece of memory."""

    def __init__(self, session: Session, like: Iterable[torch.Tensor], group: Optional[dist.ProcessGroup],
                 mesh: Any = None, flat: bool = False) -> None:
        self._session, self._home, self._mesh = session, None, mesh
        self._places: dict[tuple[int, int], list[tuple[int, torch.dtype]]] = {}  # as the library knows them
        like = list(map(shards.local, like))
        device = like[0].device
        self.in_place = group is None and device.type == "cpu" and all(one.is_contiguous() for one in like)
        around = contextlib.nullcontext
        if device.type == "cuda":
            stream = Stream(device)
            around, session.around = stream.enter, stream.between
        if group is not None:
            memory = Memory(device)
            ranks = {"rank": dist.get_rank(group), "size": dist.get_world_size(group)}
            self._home = Home(memory.tensor, mesh, memory.make if flat and mesh is None else None)
            _over_groups[session] = group
            session.lend(lent.Home(self._home, around), lent.Network(Network(group, memory), around, **ranks),
                         lent.Device(memory, around))
        elif not self.in_place:
            self._home = Home(on_host)
            session.lend(lent.Home(self._home, around))

    def bind(self, role: int, tensors: Mapping[str, torch.Tensor], number: int = 0) -> None:
        if self._mesh is not None:
            tensors = {name: shards.local(one) for name, one in tensors.items()}
        key, own = (role, number), list(tensors.values())
        if self._home is not None:
            self._home.bound[key] = own
        if self._places.get(key) == _places(own):
            return
        if self._home is None:
            self._session.bind(role, tensors, number)
        else:
            if role == native.PARAMETERS:
                self._home.settle()
            if [dtype for _, dtype in self._places.get(key, ())] != [one.dtype for one in own]:  # shapes stay
                shapes = [described(name, one.shape, str(one.dtype), address=1) for name, one in tensors.items()]
                self._session.bind_tensors(role, shapes, number)
        self._places[key] = _places(own)

    def release(self, role: int) -> None:
        """The program may free these tensors until they are lent again."""
        self._session.release(role)
        if self._home is not None:
            self._home.bound.pop((role, 0), None)
