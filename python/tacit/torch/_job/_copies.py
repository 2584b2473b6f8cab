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

from ..._errors import ConfigError, inform
from .._replica import _shards
from .._replica._checksums import checksum
from ._collectives import Collectives
from ._payloads import pack, unpack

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
        self._done = 0
        self._next_s = 0.0
        self._reported = ""
        self.add(0)

    def add(self, size: int) -> None:
        self._done += size
        progress = f"{self._done / 1e6:,.1f} of {self._total / 1e6:,.1f} MB"
        is_due = time.monotonic() > self._next_s or self._done == self._total
        if self._reports and is_due and progress != self._reported:
            self._next_s = time.monotonic() + _PROGRESS_S
            self._reported = progress
            inform(f"copying {self._subject} from the first machine: {progress}")


def copy_weights(collectives: Collectives, tensors: Sequence[torch.Tensor]) -> bool:
    """Give each rank the tensors of its counterpart on the first site. Collective.

    Return whether any differed.
    """
    network = collectives.network
    ranks = list(range(network.size))
    if any(hasattr(tensor, "device_mesh") for tensor in tensors):
        index = network.sites[network.site].index(network.rank)
        ranks = [site[index] for site in network.sites]
    tensors = [_shards.local(tensor).detach() for tensor in tensors]
    layout = _digest([(one.shape, one.dtype) for one in tensors])
    sums = list(map(checksum, tensors))
    states = collectives.gather("a comparison of the weights", [layout, _digest(sums)], ranks)
    if any(other_layout != layout for other_layout, _ in states):
        raise _different_models(collectives, tensors, ranks)
    if states.count(states[0]) == len(states):
        return False
    by_tensor = zip(*collectives.gather("a comparison of the tensors", sums, ranks))
    different = [tensor for tensor, values in zip(tensors, by_tensor) if len(set(values)) > 1]
    meter = _Meter(collectives, "the weights that differ", sum(one.nbytes for one in different))
    timeout_s = max(collectives.timeout_s, _STALL_S)
    transfer = functools.partial(collectives.run, ranks=ranks, timeout_s=timeout_s)
    for bucket in _buckets(different):
        payload = transfer(
            "the copy of the weights", pack(bucket if network.rank == ranks[0] else [])
        )
        unpack(payload, bucket)
        meter.add(len(payload))
    transfer("the end of the copy of the weights")  # the sender is ahead by what it has buffered
    return True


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


def _buckets(tensors: Sequence[torch.Tensor]) -> Iterator[list[torch.Tensor]]:
    """Split and group tensors into messages of a few megabytes."""
    bucket: list[torch.Tensor] = []
    for tensor in tensors:
        for rows in torch.atleast_1d(tensor).chunk(1 + tensor.nbytes // _PIECE_BYTES):
            bucket.append(rows)
            if sum(one.nbytes for one in bucket) >= _PIECE_BYTES:
                yield bucket
                bucket = []
    if bucket:
        yield bucket
