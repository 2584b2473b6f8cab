"""Copies weights and files from the first site to the others, unless they have them already."""

import functools
import hashlib
import itertools
import math
import os
import pathlib
import time
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch

from ..._errors import ConfigError, PeerLostError, inform
from ..._ffi._callbacks import WeightPiece, Weights, run_deferred_handlers
from .._device._staging import host_bytes, host_memory
from .._replica import _shards
from .._replica._checksums import checksum
from ._collectives import Collectives
from ._payloads import as_tensor, pack, unpack

_PIECE_BYTES = 1 << 22
_PROGRESS_S = 10
# A copy fails only if one piece takes this long. The script's timeout is meant for other waits.
_STALL_S = 1800


class _File(NamedTuple):
    modified_ns: int  # scripts often resume from the newest file
    name: str
    size: int
    mode: int
    digest: str


class _Link(NamedTuple):
    """A symbolic link to a directory of the same tree, such as `latest`."""

    name: str
    target: str  # relative to its directory


class _Meter:
    """Reports the progress of a copy, on one rank of each machine."""

    def __init__(self, collectives: Collectives, subject: str, total: int) -> None:
        network = collectives.network
        self._reports = total > 0 and any(ranks[0] == network.rank for ranks in network.machines)
        self._subject = subject
        self._total = total
        self.done = 0
        self._next_s = 0.0
        self._reported = ""
        self.add(0)

    def add(self, size: int) -> None:
        self.done += size
        progress = f"{self.done / 1e6:,.1f} of {self._total / 1e6:,.1f} MB"
        is_due = time.monotonic() > self._next_s or self.done == self._total
        if self._reports and is_due and progress != self._reported:
            self._next_s = time.monotonic() + _PROGRESS_S
            self._reported = progress
            inform(f"copying {self._subject} from the first machine: {progress}")


class _Pieces:
    """Implements `tacit_weights`."""

    def __init__(self, collectives: Collectives, tensors: Sequence[torch.Tensor]) -> None:
        self._collectives = collectives
        self._pieces = [
            rows
            for tensor in tensors
            for rows in torch.atleast_1d(tensor).chunk(1 + tensor.nbytes // _PIECE_BYTES)
        ]
        self._meter: _Meter | None = None

    def copy(self, ranks: list[int]) -> bool:
        """Copy them from the first of some ranks to the others, and return whether any differed."""
        network = self._collectives.network
        if network.rank not in ranks or len(ranks) == 1:
            return False
        described = [WeightPiece(one.nbytes, checksum(one)) for one in self._pieces]
        weights = Weights(self)
        weights.pieces = (WeightPiece * len(described))(*described)
        weights.piece_count = len(described)
        weights.timeout_s = max(self._collectives.timeout_s, _STALL_S)
        try:
            return network.job.copy(ranks, weights)
        except PeerLostError:
            network.await_cause()
            raise

    def read(self, index: int, address: int) -> None:
        piece = self._pieces[index]
        host_bytes(address, piece.nbytes).copy_(as_tensor(pack([piece])))

    def write(self, index: int, address: int) -> None:
        piece = self._pieces[index]
        unpack(bytearray(host_memory(address, piece.nbytes)), [piece])

    def poll(self, done: int, total: int) -> None:
        run_deferred_handlers()
        self._collectives.network.check()
        if total > _PIECE_BYTES:
            self._meter = self._meter or _Meter(self._collectives, "the weights that differ", total)
            self._meter.add(done - self._meter.done)


def copy_weights(collectives: Collectives, tensors: Sequence[torch.Tensor]) -> bool:
    """Give each rank the tensors of its counterpart on the first site. Collective.

    Return whether any differed. Tensors that are not sharded cross each link once.
    """
    network = collectives.network
    site = network.sites[network.site]
    if any(hasattr(tensor, "device_mesh") for tensor in tensors):
        counterparts = [ranks[site.index(network.rank)] for ranks in network.sites]
        stages = [counterparts]
    else:
        counterparts = list(range(network.size))
        stages = [[ranks[0] for ranks in network.sites], site]
    tensors = [_shards.local(tensor).detach() for tensor in tensors]
    layout = _digest([(one.shape, one.dtype) for one in tensors])
    if len(set(collectives.gather("a comparison of the weights", layout, counterparts))) > 1:
        raise _different_models(collectives, tensors, counterparts)
    pieces = _Pieces(collectives, [one for one in tensors if one.numel()])
    differed = False
    for ranks in stages:  # only the ranks that transfer weights limit their waits
        own = pieces.copy(ranks)
        differed |= any(collectives.gather("the copy of the weights", own, timeout_s=math.inf))
    return differed


def _different_models(
    collectives: Collectives, tensors: Sequence[torch.Tensor], ranks: list[int]
) -> ConfigError:
    own = [f"{one.dtype} {list(one.shape)}" for one in tensors]
    first, *others = collectives.gather("a comparison of the shapes", own, ranks)
    rank, index, expected, actual = next(
        (rank, index, *pair)
        for rank, other in zip(ranks[1:], others)
        for index, pair in enumerate(itertools.zip_longest(first, other, fillvalue="missing"))
        if pair[0] != pair[1]
    )
    name = collectives.network.name
    return ConfigError(
        f"the model of {name(rank)} has other shapes or types: its tensor {index} is {actual}, but "
        f"that of {name(ranks[0])} is {expected}"
    )


def copy_files(collectives: Collectives) -> None:
    """Implement --share. Collective. Files that only another machine has are kept.

    Only the ranks that transfer a file limit their waits. If they fail, so do the others.
    """
    network = collectives.network
    leaders = [ranks[0] for ranks in network.machines]
    if network.rank in leaders:
        for path in network.settings.share:
            _copy_tree(collectives, pathlib.Path(path), leaders)
    collectives.run("the end of --share", timeout_s=math.inf)


def _copy_tree(collectives: Collectives, root: pathlib.Path, leaders: list[int]) -> None:
    rank = collectives.network.rank
    gather = functools.partial(collectives.gather, ranks=leaders, timeout_s=math.inf)
    entries = list(_describe_tree(root)) if rank == 0 else []
    own = sorted(entry for entry in entries if isinstance(entry, _File))
    if rank == 0 and not own:
        state = "is empty" if root.exists() else "does not exist"
        inform(f"--share has nothing to copy yet, because {root.absolute()} {state}")
    own_links = [entry for entry in entries if isinstance(entry, _Link)]
    listed, links = gather("the list of shared files", [own, own_links])[0]
    files = [_File(*fields) for fields in listed]
    lacking = [file.name for file in files if rank > 0 and not _has_file(file)]
    wanted = list(map(set, gather("the list of missing files", lacking)))
    files = [file for file in files if any(file.name in names for names in wanted)]
    meter = _Meter(collectives, str(root), sum(file.size for file in files))
    for file in files:
        ranks = [0, *(leader for leader, names in zip(leaders, wanted) if file.name in names)]
        if rank in ranks:
            _copy_file(collectives, file, ranks, meter)
    if rank > 0:  # last, so that a link never leads to an incomplete checkpoint
        for fields in links:
            _create_link(_Link(*fields), rank)


def _describe_tree(root: pathlib.Path) -> Iterator[_File | _Link]:
    """Keep a link to a sibling, because another machine's link may lead to an older checkpoint."""
    target = root.resolve()
    if root.is_symlink() and root.is_dir() and target.parent == root.parent.resolve():
        yield _Link(str(root), target.name)
        root = root.with_name(target.name)
    yield from _walk(root, target)


def _walk(
    path: pathlib.Path, root: pathlib.Path, parents: frozenset[pathlib.Path] = frozenset()
) -> Iterator[_File | _Link]:
    """Describe a file or directory. Follow links, except to directories within `root`."""
    if path.is_file():
        yield _describe_file(path)
    elif path.is_dir() and (target := path.resolve()) not in parents:
        directory = path.parent.resolve()
        is_internal = target.is_relative_to(root) and directory.is_relative_to(root)
        if parents and path.is_symlink() and is_internal:
            yield _Link(str(path), os.path.relpath(target, directory))
        else:
            for child in path.iterdir():
                yield from _walk(child, root, parents | {target})


def _create_link(link: _Link, rank: int) -> None:
    path = pathlib.Path(link.name)
    if path.resolve() == (path.parent / link.target).resolve():
        return
    if path.is_dir() and not path.is_symlink():
        raise ConfigError(f"--share cannot replace the directory {path} with a link; remove it")
    partial = _start_partial(path, rank)
    partial.symlink_to(link.target)
    partial.replace(path)


def _start_partial(path: pathlib.Path, rank: int) -> pathlib.Path:
    """Return an unused name from which a file can replace `path`."""
    path.parent.mkdir(parents=True, exist_ok=True)
    partial = path.with_name(f".{path.name}.{rank}.partial")
    partial.unlink(missing_ok=True)
    return partial


def _copy_file(collectives: Collectives, file: _File, ranks: list[int], meter: _Meter) -> None:
    path = pathlib.Path(file.name)
    transfer = functools.partial(collectives.run, f"the copy of {path}", ranks=ranks)
    pieces = range(0, file.size, _PIECE_BYTES)
    if collectives.network.rank == 0:
        with path.open("rb") as source:
            for _ in pieces:
                meter.add(len(transfer(source.read(_PIECE_BYTES), timeout_s=_STALL_S)))
        return
    partial = _start_partial(path, collectives.network.rank)
    with partial.open("wb") as target:
        partial.chmod(file.mode)
        for offset in pieces:  # before the first, other machines may be receiving other files
            meter.add(target.write(transfer(timeout_s=_STALL_S if offset else math.inf)))
    os.utime(partial, ns=(file.modified_ns, file.modified_ns))
    partial.replace(path)


def _describe_file(path: pathlib.Path) -> _File:
    status = path.stat()
    digest = hashlib.sha256()
    with path.open("rb") as file:
        while piece := file.read(_PIECE_BYTES):
            digest.update(piece)
    return _File(
        status.st_mtime_ns, str(path), status.st_size, status.st_mode & 0o777, digest.hexdigest()
    )


def _has_file(file: _File) -> bool:
    path = pathlib.Path(file.name)
    return path.is_file() and _describe_file(path).digest == file.digest


def _digest(value: object) -> str:
    return hashlib.sha256(repr(value).encode()).hexdigest()[:16]
