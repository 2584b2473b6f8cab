"""Collectives between sites, which notice when the ranks' scripts disagree."""

import contextlib
import dataclasses
import itertools
import json
import math
import os
import sys
import threading
import time
import traceback
import types
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch

from ..._errors import ConfigError, Error, PeerLostError, TimeoutError, inform
from ._channel import MessageChannel, Payload, wait_for_bytes
from ._network import JobNetwork
from ._survivors import Members, Survivors

type Combine = Callable[[list[Payload]], Payload]
concatenate: Combine = bytearray().join
_PROGRESS_S = 10
_LAST_MESSAGES_S = 2  # by this much, the report of a failure may overtake a rank's last messages
SKIPPED_SCHEDULER = "a step after one without scheduler.step()"
SKIPPED_SCHEDULER_ERROR = (
    "one site has skipped a step because its gradients were not finite, and has also skipped "
    "scheduler.step(), so the sites' learning rates would differ. Step the scheduler in every "
    "iteration, or all-reduce the decision to skip"
)
END_OF_PROBE = "the end of the optimizer's probe"
_PROBE_ADVICE = (
    "In the probe, tacit steps a copy of the optimizer, which has no access to the model. If "
    "step() reads the model on only some ranks, as for logging, move that code out of step()"
)
_MISMATCH_ADVICE = (
    "Losses and gradients differ between sites, so all-reduce or broadcast any value that decides "
    "whether to stop, skip a step or save. All machines also need the same arguments, data and "
    "checkpoint"
)
_MAIN_THREAD = "collectives"
_OWN_CODE = os.path.dirname(torch.__file__), os.path.dirname(os.path.dirname(__file__))


class MismatchError(Error):
    """The ranks' scripts have made different collective calls."""


class CallHeader(NamedTuple):
    """The header of a collective's messages."""

    operation: str  # the collective's name, with its types and sizes
    group: int  # a hash of the ranks that take part
    sync_points: int  # the sender's `Collectives.sync_points`
    location: str  # the line of the script that has made the call
    pending_steps: int = 0  # steps that the script may have skipped, and tacit must complete
    generation: int = 0  # in a result, the generation whose members have computed it

    def is_at_step_of(self, other: CallHeader) -> bool:
        earlier, later = sorted([self, other], key=lambda call: call.sync_points)
        steps = later.sync_points - earlier.sync_points
        return steps in (0, earlier.pending_steps - later.pending_steps)


@dataclasses.dataclass
class WaitTimes:
    """The seconds for which training has waited for rounds, and for the script's collectives."""

    rounds_s: float = 0
    collectives_s: float = 0

    @property
    def total_s(self) -> float:
        return self.rounds_s + self.collectives_s


class _TransferContext(NamedTuple):
    """The header, the timeout and the members that apply to a collective's transfers."""

    call: CallHeader
    timeout_s: float
    members: Members | None = None  # set only during an attempt between sites


class _ThreadChannels:
    """The channels that one thread uses for its collectives.

    The channels between sites are replaced in each generation, so that no message of an abandoned
    attempt remains in them.
    """

    def __init__(self, network: JobNetwork, name: str) -> None:
        self.channels: dict[int, MessageChannel] = {}
        self._network = network
        self._name = name
        self._generation = 1

    def connect(self, peer: int) -> MessageChannel:
        if peer not in self.channels:
            generation = self._generation if self._is_remote(peer) else 0
            self.channels[peer] = self._network.connect(peer, f"{self._name} {generation}")
        return self.channels[peer]

    def follow(self, members: Members) -> None:
        if members.generation == self._generation:
            return
        self._generation = members.generation
        for peer in list(filter(self._is_remote, self.channels)):
            self.channels.pop(peer).socket.close()
            if peer in members.ranks:
                self.connect(peer)

    def _is_remote(self, peer: int) -> bool:
        return self._network.site_of(peer) != self._network.site


class _RecordedGenerations(threading.local):
    generations: set[int] | None = None


class Collectives:
    """Runs collectives on the calling thread, on other connections than the rounds.

    Attributes:
        network: The job's network.
        survivors: Follows which ranks of the job have not been lost.
        calls: The number of collectives so far, apart from the collectives of background threads.
        sync_points: Counts the points at which DDP would have synchronized all ranks. Ranks compare
            the count to detect collectives that they have called in different steps.
        count_pending_steps: Returns this rank's value of `CallHeader.pending_steps`.
        timeout_s: The time without progress after which a wait in training fails.
        waits: The time that this rank's training has waited for other ranks.
    """

    def __init__(self, network: JobNetwork) -> None:
        self.network = network
        self.survivors = Survivors(network)
        self.calls = 0
        self.sync_points = 0
        self.count_pending_steps: Callable[[], int] = lambda: 0
        self.timeout_s = 1800.0
        self.waits = WaitTimes()
        self._channels_by_thread: dict[str, _ThreadChannels] = {}
        self._recording = _RecordedGenerations()
        self.run("the start")

    def run(
        self,
        operation: str,
        own_payload: Payload = b"",
        combine: Combine = concatenate,
        ranks: Sequence[int] | None = None,
        timeout_s: float | None = None,
        required: Sequence[int] = (),
    ) -> Payload:
        """Combine the payloads of `ranks`, or of all ranks, in rank order. Each gets the result.

        The first rank of each site combines that site's payloads, so that a link carries them only
        once. The payloads of the last remaining site stand in for any lost ranks that are not
        `required`.
        """
        network = self.network
        network.check()
        begin_s = time.monotonic()
        ranks = sorted(ranks or range(network.size))
        sites = {site: list(members) for site, members in itertools.groupby(ranks, network.site_of)}
        head, *followers = sites[network.site]
        sync_points, pending = (
            (self.sync_points, self.count_pending_steps()) if is_main_thread() else (0, 0)
        )
        call = CallHeader(
            operation, zlib.crc32(repr(ranks).encode()), sync_points, script_location(), pending
        )
        context = _TransferContext(call, timeout_s or self.timeout_s)
        if network.rank == head:
            payloads = [
                own_payload,
                *(payload for _, payload in self._exchange(context, b"", [], followers)),
            ]
            sizes = {members[0]: len(members) for members in sites.values()}

            def attempt(members: Members) -> tuple[CallHeader, Payload]:
                self.survivors.require(required, members, _describe(call))
                parts = self._exchange_parts(
                    context._replace(members=members), payloads, combine, sizes
                )
                return call._replace(generation=members.generation), combine(parts)

            name = f"{_thread_name_of(call)} {call.group}"
            call, result = self.survivors.run_until_committed(
                name, list(sizes), attempt, context.timeout_s
            )
            self._exchange(context._replace(call=call), result, followers, [])
        else:
            timeout_s = self.survivors.timeout_within_site(context.timeout_s)
            context = context._replace(timeout_s=timeout_s)
            [(call, result)] = self._exchange(context, own_payload, [head], [head])
        if self._recording.generations is not None:
            self._recording.generations.add(call.generation)
        self.count_call(time.monotonic() - begin_s)
        return result

    def count_call(self, waited_s: float = 0) -> None:
        """Note a collective between sites, which may have used the script's own backend."""
        if is_main_thread() or is_in_backward_pass():
            self.calls += 1
            self.waits.collectives_s += waited_s

    @contextlib.contextmanager
    def recording_generations(self) -> Iterator[set[int]]:
        """Yield a set that collects the generation of each collective of this thread.

        All ranks of those collectives get the same set.
        """
        self._recording.generations = set()
        try:
            yield self._recording.generations
        finally:
            self._recording.generations = None

    def gather(
        self,
        purpose: str,
        value: object,
        ranks: Sequence[int] | None = None,
        timeout_s: float | None = None,
    ) -> list[Any]:
        """Return the ranks' values, which JSON must be able to represent."""
        own_payload = json.dumps(value).encode() + b"\n"
        lines = self.run(purpose, own_payload, ranks=ranks, timeout_s=timeout_s)
        return list(map(json.loads, lines.splitlines()))

    def check(self, is_stalled: bool = False) -> None:
        """Raise an error if the job has failed, or a rank waits in a call that this one skipped.

        If this rank `is_stalled` in a round, it cannot wait for that rank's pending steps.
        """
        thread_channels = self._channels_by_thread[_MAIN_THREAD]
        thread_channels.follow(self.survivors.latest())
        wait_for_bytes(thread_channels.channels.values(), 0)
        for peer, channel in thread_channels.channels.items():
            if channel.header is None:
                continue
            call = CallHeader(*channel.header)
            if call.sync_points + call.pending_steps < self.sync_points:
                raise self._mismatch(peer, call, "has continued to train")
            if is_stalled and call.sync_points < self.sync_points:
                raise Error(
                    f"{self.network.name(peer)} has reached {_describe(call)} without the step "
                    "that this site has taken. If the script skips a step, let it call "
                    "zero_grad() right away, or all-reduce the decision to skip"
                )

    def _exchange_parts(
        self,
        context: _TransferContext,
        payloads: list[Payload],
        combine: Combine,
        sizes: dict[int, int],
    ) -> list[Payload]:
        """Return the combined payloads of each site.

        `sizes` maps each site's first rank in the collective to the site's number of ranks in it.
        """
        assert context.members is not None
        rank = self.network.rank
        heads = [head for head in sizes if head in context.members.ranks]
        peers = [head for head in heads if head != rank]
        parts = {rank: combine(payloads)}
        received = self._exchange(context, parts[rank], peers, peers)
        parts.update(zip(peers, (payload for _, payload in received)))
        for lost in sorted(sizes.keys() - heads):
            if rank == heads[-1]:
                parts[lost] = combine(
                    list(itertools.islice(itertools.cycle(payloads), sizes[lost]))
                )
                self._exchange(context, parts[lost], peers, [])
            else:
                [(_, parts[lost])] = self._exchange(context, b"", [], heads[-1:])
        return [parts[head] for head in sizes]

    def _exchange(
        self, context: _TransferContext, payload: Payload, targets: list[int], sources: list[int]
    ) -> list[tuple[CallHeader, Payload]]:
        """Send a payload to the targets, and return a message from each source."""
        name = _thread_name_of(context.call)
        if name not in self._channels_by_thread:
            self._channels_by_thread[name] = _ThreadChannels(self.network, name)
        thread_channels = self._channels_by_thread[name]
        if context.members is not None:
            thread_channels.follow(context.members)
        channels = {peer: thread_channels.connect(peer) for peer in targets + sources}
        for peer in targets:
            channels[peer].post(context.call, payload)
        self._complete(context, channels, sources)
        messages = (channels[peer].take() for peer in sources)
        return [(CallHeader(*header), received) for header, received in messages]

    def _complete(
        self, context: _TransferContext, channels: Mapping[int, MessageChannel], sources: list[int]
    ) -> None:
        """Wait until all messages have been sent, and those of the sources have arrived.

        A rank may have completed the collective before it failed. The other ranks then complete it
        too, as with DDP, because their scripts may be about to save.
        """
        progress = _TransferProgress(context.call, channels.values())
        failed_s = math.inf
        while True:
            for peer in sources:
                self._compare(context.call, peer, channels[peer].header)
            pending = {
                peer: channel
                for peer, channel in channels.items()
                if channel.is_sending or (peer in sources and not channel.has_message)
            }
            if not pending:
                return
            try:
                self.survivors.check(context.members)
            except PeerLostError:
                failed_s = min(failed_s, time.monotonic())
                if time.monotonic() > failed_s + _LAST_MESSAGES_S:
                    raise
            idle_s = progress.update()
            for peer, channel in pending.items():
                if channel.is_closed:
                    self.survivors.report_lost_peer(context.members, peer)
                if idle_s > context.timeout_s:
                    timeout = TimeoutError(
                        f"{self.network.name(peer)} has not reached {_describe(context.call)} "
                        f"within {context.timeout_s:g} s, the timeout of the call or its process "
                        "group"
                    )
                    self.survivors.report_lost_peer(context.members, peer, timeout)
            wait_for_bytes(pending.values())

    def _compare(self, own_call: CallHeader, peer: int, header: list[Any] | None) -> None:
        peer_call = own_call if header is None else CallHeader(*header)
        if (peer_call.operation, peer_call.group) != (
            own_call.operation,
            own_call.group,
        ) or not own_call.is_at_step_of(peer_call):
            steps = "" if own_call.is_at_step_of(peer_call) else " after another number of steps"
            raise self._mismatch(peer, peer_call, f"has reached {_describe(own_call)}{steps}")

    def _mismatch(self, peer: int, peer_call: CallHeader, own_action: str) -> Error:
        if SKIPPED_SCHEDULER in (peer_call.operation + own_action):
            return Error(SKIPPED_SCHEDULER_ERROR)
        calls = (
            f"{self.network.name(peer)} has reached {_describe(peer_call)}, but "
            f"{self.network.name(self.network.rank)} {own_action}. All ranks must make such calls "
            "together"
        )
        if END_OF_PROBE in (peer_call.operation + own_action):
            return ConfigError(f"{calls}. {_PROBE_ADVICE}")
        return MismatchError(f"{calls}. {_MISMATCH_ADVICE}")


class _TransferProgress:
    """Watches a wait, and explains a long transfer."""

    def __init__(self, call: CallHeader, channels: Iterable[MessageChannel]) -> None:
        self._call = call
        self._channels = list(channels)
        self._transferred = 0
        self._active_s = time.monotonic()
        self._reported_s = self._active_s

    def update(self) -> float:
        """Return the seconds since any bytes have been transferred."""
        now_s = time.monotonic()
        transferred = sum(channel.transferred for channel in self._channels)
        if transferred > self._transferred:
            self._transferred = transferred
            self._active_s = now_s
            left_mb = sum(channel.pending_bytes for channel in self._channels) / 1e6
            if left_mb > 1 and now_s > self._reported_s + _PROGRESS_S:
                self._reported_s = now_s
                inform(f"{_describe(self._call)} has {left_mb:,.0f} MB left to transfer")
        return now_s - self._active_s


def script_location(innermost: types.FrameType | None = None) -> str:
    """Return the `innermost_line` of a thread's stack, by default this thread's."""
    return innermost_line(traceback.walk_stack(innermost or sys._getframe()))


def innermost_line(frames: Iterable[tuple[types.FrameType, int]]) -> str:
    """Return the first line of the script, or else of a library other than PyTorch."""
    fallback = ""
    for frame, line in frames:
        path = frame.f_code.co_filename
        if frame.f_globals.get("__name__") == "runpy":
            break
        if not path.startswith(_OWN_CODE) and frame.f_globals.get("__package__") != "tacit":
            if "-packages" not in path and not path.startswith(os.path.dirname(os.__file__)):
                return f"{os.path.basename(path)}:{line}"
            fallback = fallback or f"{path.rpartition('-packages/')[2]}:{line}"
    return fallback


def _describe(call: CallHeader) -> str:
    return f"{call.operation} at {call.location}" if call.location else call.operation


def _thread_name_of(call: CallHeader) -> str:
    """Return the name of the channels that the calling thread uses for a collective.

    A thread with its own group, as for asynchronous checkpoints, has its own order of calls. So it
    needs its own channels.
    """
    return _MAIN_THREAD if is_main_thread() else f"group {call.group}"


def is_in_backward_pass() -> bool:
    """Return whether this thread runs a backward pass.

    On a GPU, autograd runs that pass on a thread of its own, for which the main thread waits.
    """
    return bool(torch._C._current_graph_task_id() >= 0)


def is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()
