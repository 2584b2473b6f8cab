"""The process group that a script gets if its ranks span several sites."""

import functools
from collections.abc import Callable, Sequence
from typing import Any, NoReturn, cast

import torch
import torch.distributed as dist
from torch import Tensor

from ..._errors import ConfigError
from ._channel import Payload
from ._collectives import Collectives, Combine, Usage, concatenate

_REDUCTIONS: dict[str, Callable[[Tensor, Tensor], Tensor]] = {
    "SUM": torch.add,
    "AVG": torch.add,
    "PRODUCT": torch.mul,
    "MIN": torch.minimum,
    "MAX": torch.maximum,
    "BAND": torch.bitwise_and,
    "BOR": torch.bitwise_or,
    "BXOR": torch.bitwise_xor,
}
_ProcessGroup: Any = dist.ProcessGroup  # its stubs differ between versions of PyTorch


class CrossSiteGroup(_ProcessGroup):  # type: ignore[misc]
    """Expresses PyTorch's collectives as a reduction or a concatenation in host memory.

    They complete before they return, even with `async_op`.
    """

    _device_types = [torch.device("cpu")]  # for objects and barriers; tensors may be anywhere

    def __init__(self, collectives: Collectives, usage: Usage, ranks: Sequence[int]) -> None:
        super().__init__(ranks.index(collectives.network.rank), len(ranks))
        self._collectives = collectives
        self._usage = usage
        self._ranks = ranks
        self._name = ""

    def allreduce(self, tensors: list[Tensor] | Tensor, opts: Any = None) -> Any:
        tensors = [tensors] if isinstance(tensors, Tensor) else tensors
        return _finish(tensors, self._reduce("all_reduce", tensors, opts))

    def reduce(self, tensors: list[Tensor], opts: Any) -> Any:
        result = self._reduce(f"reduce to {opts.rootRank}", tensors, opts)
        return _finish(tensors if self.rank() == opts.rootRank else [], result)

    def reduce_scatter(self, outputs: list[Tensor], inputs: list[list[Tensor]], opts: Any) -> Any:
        result = self._reduce("reduce_scatter", inputs[0], opts)
        return _finish(outputs, result[_size(inputs[0][: self.rank()]) :])

    def reduce_scatter_single(self, output: Tensor, input: Tensor, opts: Any = None) -> Any:
        return self.reduce_scatter([output], [self._split(input, output)], opts)

    def broadcast(self, tensors: list[Tensor], opts: Any) -> Any:
        is_source = self.rank() == opts.rootRank
        own = tensors if is_source else []
        result = self._run(f"broadcast from {opts.rootRank}", tensors, own)
        return _finish(tensors, None if is_source else result)

    def scatter(self, outputs: list[Tensor], inputs: list[list[Tensor]], opts: Any) -> Any:
        result = self._run(f"scatter from {opts.rootRank}", outputs, inputs[0] if inputs else [])
        return _finish(outputs, result[self.rank() * _size(outputs) :])

    def allgather(self, outputs: list[list[Tensor]], inputs: list[Tensor], opts: Any = None) -> Any:
        _check_match(outputs[0][self.rank()], inputs[0])
        return _finish(outputs[0], self._run("all_gather", outputs[0], inputs))

    def all_gather_single(self, output: Tensor, input: Tensor, opts: Any = None) -> Any:
        self._split(output, input)
        return _finish([output], self._run("all_gather", [output], [input]))

    def gather(self, outputs: list[list[Tensor]], inputs: list[Tensor], opts: Any) -> Any:
        result = self._run(f"gather to {opts.rootRank}", inputs, inputs)
        return _finish(outputs[0] if outputs else [], result)

    def barrier(self, opts: Any = None) -> Any:
        return _finish([], self._run("barrier", [], []))

    def monitored_barrier(self, *_: object, **__: object) -> None:
        self.barrier()

    def all_gather_single_coalesced(
        self, outputs: list[Tensor], inputs: list[Tensor], opts: Any = None
    ) -> Any:
        for output, input in zip(outputs, inputs):
            self.all_gather_single(output, input)
        return _finish(outputs, None)

    def reduce_scatter_single_coalesced(
        self, outputs: list[Tensor], inputs: list[Tensor], opts: Any = None
    ) -> Any:
        for output, input in zip(outputs, inputs):
            self.reduce_scatter_single(output, input, opts)
        return _finish(outputs, None)

    def send(self, *_: object) -> NoReturn:
        raise ConfigError(
            "send, recv and all_to_all are not supported in a process group that spans sites. "
            "Keep pipeline, expert and context parallelism within each site, in a group of its own"
        )

    recv = send
    recv_anysource = send
    alltoall = send
    all_to_all_single = send
    allreduce_coalesced = allreduce

    # The names in earlier versions of PyTorch.
    alltoall_base = send
    _allgather_base = all_gather_single
    _reduce_scatter_base = reduce_scatter_single
    allgather_into_tensor_coalesced = all_gather_single_coalesced
    reduce_scatter_tensor_coalesced = reduce_scatter_single_coalesced

    def getBackendName(self) -> str:
        return "tacit"

    def getGroupName(self) -> str:
        return self._name

    def _set_group_name(self, name: str) -> None:
        self._name = name

    group_name = property(getGroupName)

    def _split(self, whole: Tensor, part: Tensor) -> list[Tensor]:
        parts = list(whole.reshape(-1).tensor_split(self.size()))
        for one in parts:
            _check_match(one, part)
        return parts

    def _reduce(self, operation: str, tensors: list[Tensor], opts: Any) -> Payload:
        op = getattr(opts, "reduceOp", dist.ReduceOp.SUM if opts is None else opts)
        name = next((name for name in _REDUCTIONS if op == getattr(dist.ReduceOp, name)), None)
        dtype = tensors[0].dtype
        if name is None or any(one.is_sparse or one.dtype != dtype for one in tensors):
            raise ConfigError(f"{operation} between sites needs dense tensors and a plain ReduceOp")

        def combine(parts: list[Payload]) -> Payload:
            values = (_view(part).view(dtype) for part in parts)
            return pack([functools.reduce(_REDUCTIONS[name], values)])

        result = self._run(f"{operation} ({name})", tensors, tensors, combine)
        if name == "AVG":
            result = pack([(_view(result).view(dtype) / self.size()).to(dtype)])
        return result

    def _run(
        self,
        operation: str,
        compared: list[Tensor],
        own: list[Tensor],
        combine: Combine = concatenate,
    ) -> Payload:
        """Run a collective, in which all ranks must have tensors like the `compared` ones."""
        if compared:
            operation += f" of {sum(one.numel() for one in compared)} {compared[0].dtype}"
        self._usage.count(operation, _size(compared))
        return self._collectives.run(operation, pack(own), combine, self._ranks)


def pack(tensors: Sequence[Tensor]) -> bytearray:
    """Return the bytes of the tensors' elements."""
    payload = bytearray(_size(tensors))
    for tensor, part in zip(tensors, _parts(payload, tensors)):
        dense = torch.empty(tensor.numel(), dtype=tensor.dtype, device="cpu")
        dense.view(tensor.shape).copy_(tensor.detach())
        part.copy_(dense.view(torch.uint8))
    return payload


def unpack(payload: Payload, tensors: Sequence[Tensor]) -> None:
    """Invert `pack`. As with PyTorch's backends, autograd does not notice the change."""
    with torch.inference_mode():
        for tensor, part in zip(tensors, _parts(payload, tensors)):
            tensor.data.copy_(part.clone().view(tensor.dtype).view(tensor.shape))


def _parts(payload: Payload, tensors: Sequence[Tensor]) -> Sequence[Tensor]:
    return _view(payload)[: _size(tensors)].split_with_sizes([one.nbytes for one in tensors])


def _view(payload: Payload) -> Tensor:
    if not payload:
        return torch.empty(0, dtype=torch.uint8, device="cpu")
    return torch.frombuffer(payload, dtype=torch.uint8)


def _size(tensors: Sequence[Tensor]) -> int:
    return sum(tensor.nbytes for tensor in tensors)


def _check_match(one: Tensor, other: Tensor) -> None:
    if (one.dtype, one.numel()) != (other.dtype, other.numel()):
        raise ValueError("the input and the output of a collective have different types or sizes")


def _finish(outputs: list[Tensor], result: Payload | None) -> Any:
    """Store the result, if any, and return a completed `Work`."""
    if result is not None:
        unpack(result, outputs)
    future: torch.futures.Future[list[Tensor]] = torch.futures.Future()
    future.set_result(outputs)
    return cast(Any, torch._C._distributed_c10d)._create_work_from_future(future)
