"""Implements a group over several sites, with the methods that PyTorch 2.4 and newer call."""
# PyTorch's types list the overloads of one version.
# mypy: disable-error-code="override, assignment"
from __future__ import annotations

import functools
from collections.abc import Sequence
from datetime import timedelta
from types import ModuleType, SimpleNamespace
from typing import Any, Callable

import torch
import torch.distributed as dist
from torch import Tensor

from ...common.messages.mail import ANYONE
from ...imports import after_import
from .observers import OBSERVERS
from .operations.collectives import Collectives, Tensors, sized
from .operations.neighbours import Neighbours
from .operations.pairs import Pairs
from .running import callbacks, deferred, profiler
from .running.calls import TAGS, Calls
from .running.tensors import await_streams, is_on_device, plain
from .running.work import Work, together
from .sums.nccl import Nccl
from .sums.site_sums import SiteSums
from .timeouts import native_limits
from .timeouts.limits import Limit
from .transport.inside import Inside
from .transport.line import SLICE_S, Line

Options = Any       # of that call; or nothing; or, in the short forms, its one value
Method = Callable[..., Work]
_CALLS: list[str] = []


def _one(tensors: Any) -> Tensor:
    if isinstance(tensors, Tensor):
        return tensors
    if len(tensors) != 1:
        raise RuntimeError(f"viaduct: this call takes one tensor per rank, not {len(tensors)}")
    return _one(tensors[0])


def _op(opts: Options, op: Any = None) -> Any:
    given = op if opts is None else getattr(opts, "reduceOp", opts)
    return dist.ReduceOp.SUM if given is None else given


def _is_meta(value: object) -> bool:
    if isinstance(value, (list, tuple)):
        return any(map(_is_meta, value[:1]))
    return isinstance(value, Tensor) and value.is_meta


def _call(title: str, inputs: int = 0) -> Callable[[Method], Method]:
    """Makes a decorator that checks, counts and profiles a call of the group.

    The profiler gets `title`, and the argument at the index `inputs`.
    """
    def wrap(method: Method) -> Method:
        _CALLS.append(method.__name__)

        @functools.wraps(method)
        def call(self: SitesGroup, *arguments: Any, **keywords: Any) -> Work:
            if any(map(_is_meta, arguments)):       # it has no values
                return together([])
            return callbacks.in_turn(self._calls, lambda: begin(self, arguments, keywords),
                                     arguments)

        def begin(self: SitesGroup, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> Work:
            if title != "all_reduce":       # which does so unless it is local too
                self._sums.follow_local()
            self._is_fresh &= title in ("send", "recv")
            start = functools.partial(method, self, *arguments, **keywords)
            work = (profiler.record(f"{self.name()}:{title}", arguments[inputs:inputs + 1], start)
                    if profiler.is_recording() else start())
            self._count += 1
            for observer in OBSERVERS:
                observer.started(self, work)
            if self._coalesced is not None:
                self._coalesced.append(work)
            return deferred.offer(self, work) if method.__name__ == "allreduce" else work
        return call
    return wrap


class SitesGroup(dist.ProcessGroup):
    def __init__(self, line: Line, native: Any, gloo: Any, store: dist.Store, timeout: timedelta,
                 split: Callable[..., Any], gpu_type: str = "") -> None:
        """Builds the group from a line between the sites, and two groups inside this one.

        native and gloo: groups of the members at this site, with the program's backend and for the
        host. Neither is registered as a backend: a call that is missing here must fail.
        gpu_type: the type of device for which that backend is NCCL, if there is one.
        """
        super().__init__(line.members.own, len(line.members))
        self._line, self._members, self._native = line, line.members, native
        self._store, self._split, self._gpu_type = store, split, gpu_type
        self.ignores_tags = False
        self._calls = Calls(line, gloo)
        self._nccl = Nccl(native, gpu_type)
        self._sums = SiteSums(line.members, self._calls, self._nccl)
        inside = Inside(gloo, line.members, 2 * TAGS, timeout.total_seconds())      # no call's tag
        self._all = Collectives(line.members, self._calls, self._sums, inside)
        self._pairs = Pairs(line, self._calls)
        self.neighbours = Neighbours(line.members, self._calls, self._pairs, self._nccl, inside)
        self._is_fresh = True       # the program has made no collective
        self.begun_calls, self.awaited_senders = self._calls.begun, self._pairs.awaited_senders
        self._coalesced: list[Work] | None = None
        self._count = 0
        self._timeout = timeout

    # ---- arguments ----
    def _limit_s(self, opts: Options = None) -> float:
        own_s = getattr(opts, "timeout", timedelta()).total_seconds()
        return float(own_s if own_s > 0 else self._timeout.total_seconds())

    def _root(self, opts: Options, root: int) -> int:
        given: Any = root if opts is None else getattr(opts, "rootRank", opts)
        member = int(given)
        self._members.check(member, "root")
        return member

    def _tag(self, tensors: Tensors, tag: int) -> int:
        """Returns the tag that counts. NCCL matches a send and a recv only by their order."""
        if not (self.ignores_tags and is_on_device(_one(tensors))):
            return int(tag)
        callbacks.refuse_inside("a send or a recv")
        return 0

    def _is_neighbour(self, tensor: Tensor, peer: int) -> bool:
        return self.ignores_tags and self.neighbours.takes(tensor, peer, self._is_fresh)

    def _each(self, tensors: Any, like: Tensor | None = None) -> dict[int, Tensor]:
        """Returns the tensors by member, from a list or a list in a list."""
        if len(tensors) == 1 and not isinstance(tensors[0], Tensor):
            tensors = tensors[0]
        if len(tensors) != self.size():
            raise RuntimeError(f"viaduct: this call takes a list of {self.size()} tensors, one for "
                               f"each rank, not {len(tensors)}")
        if like is not None and any(each.dtype != like.dtype for each in tensors):
            raise RuntimeError("viaduct: invalid tensor type: input and output must have the same")
        return dict(enumerate(tensors))

    def _parts(self, whole: Tensor, like: Tensor, rows: Sequence[int] = ()) -> dict[int, Tensor]:
        """Splits a tensor into a view for each member: equal ones, or with so many rows."""
        whole = plain(whole)
        if len(rows):       # they may be an array
            return self._each(whole.split([int(count) for count in rows]), like)
        if whole.is_contiguous():
            whole = whole.view(-1)
        if len(whole) % self.size():
            raise RuntimeError(f"viaduct: a tensor of the shape {list(whole.shape)} does not "
                               f"divide equally among {self.size()} ranks")
        return self._each(whole.tensor_split(self.size()), like)

    # ---- sums ----
    @_call("all_reduce")
    def allreduce(self, tensors: Tensors, opts: Options = None, op: Any = None) -> Work:
        tensor = _one(tensors)
        if tensor.is_sparse:
            return self._all.all_reduce_sparse(tensor, _op(opts, op), self._limit_s(opts))
        return self._all.all_reduce([tensor], _op(opts, op), self._limit_s(opts))

    @_call("all_reduce")
    def allreduce_coalesced(self, tensors: Tensors, opts: Options = None) -> Work:
        kinds = dict.fromkeys(tensor.dtype for tensor in tensors)
        return together([self._all.all_reduce([each for each in tensors if each.dtype == dtype],
                                              _op(opts), self._limit_s(opts)) for dtype in kinds])

    def average_bucket(self, bucket: Tensor, is_last: bool) -> Any:
        """Averages a bucket of DDP in a local step, as SiteSums.average_bucket describes."""
        self._is_fresh = False
        return self._all.average_bucket(bucket, is_last, self._limit_s())

    @_call("reduce")
    def reduce(self, tensors: Tensors, opts: Options = None, op: Any = None, root: int = 0) -> Work:
        tensor, root = _one(tensors), self._root(opts, root)
        return self._all.reduce(tensor, root, _op(getattr(opts, "reduceOp", op)),
                                self._limit_s(opts))

    @_call("reduce_scatter", 1)
    def reduce_scatter(self, outputs: Tensors, inputs: Sequence[Tensors], opts: Options = None,
                       op: Any = None) -> Work:
        output = _one(outputs)
        return self._all.reduce_scatter("reduce_scatter", self._each(inputs, output), output,
                                        _op(opts, op), self._limit_s(opts))

    @_call("reduce_scatter", 1)
    def reduce_scatter_single(self, output: Tensor, whole: Tensor, opts: Options = None) -> Work:
        return self._all.reduce_scatter("reduce_scatter", self._parts(whole, output), output,
                                        _op(opts), self._limit_s(opts))

    @_call("reduce_scatter", 1)
    def reduce_scatter_single_coalesced(self, outputs: Tensors, inputs: Tensors,
                                        opts: Options = None) -> Work:
        return together([self.reduce_scatter_single(*pair, opts) for pair in zip(outputs, inputs)])

    # ---- moves ----
    @_call("broadcast")
    def broadcast(self, tensors: Tensors, opts: Options = None, root: int = 0) -> Work:
        return self._all.broadcast(_one(tensors), self._root(opts, root), self._limit_s(opts))

    @_call("all_gather", 1)
    def allgather(self, outputs: Sequence[Tensors], inputs: Tensors, opts: Options = None) -> Work:
        each = self._each(outputs, _one(inputs))
        return self._all.all_gather(each, _one(inputs), list(each.values()), self._limit_s(opts))

    @_call("all_gather", 1)
    def all_gather_single(self, whole: Tensor, own: Tensor, opts: Options = None) -> Work:
        return self._all.all_gather(self._parts(whole, own), own, [whole], self._limit_s(opts))

    @_call("all_gather", 1)
    def allgather_coalesced(self, outputs: Sequence[Tensors], inputs: Tensors,
                            opts: Options = None) -> Work:
        return together([self.allgather([of_rank[index] for of_rank in outputs], own, opts)
                         for index, own in enumerate(inputs)])

    @_call("all_gather", 1)
    def all_gather_single_coalesced(self, outputs: Tensors, inputs: Tensors,
                                    opts: Options = None) -> Work:
        return together([self.all_gather_single(*pair, opts) for pair in zip(outputs, inputs)])

    @_call("gather", 1)
    def gather(self, outputs: Sequence[Tensors], inputs: Tensors, opts: Options = None,
               root: int = 0) -> Work:
        own, root = _one(inputs), self._root(opts, root)
        each = self._each(outputs, own) if root == self.rank() else {}
        return self._all.gather(each, own, root, self._limit_s(opts))

    @_call("gather", 1)
    def gather_single(self, whole: Tensor, own: Tensor, opts: Options = None) -> Work:
        parts = self._parts(whole, own) if self._root(opts, 0) == self.rank() else {}
        return self.gather(list(parts.values()), own, opts)

    @_call("scatter", 1)
    def scatter(self, outputs: Tensors, inputs: Sequence[Tensors], opts: Options = None,
                root: int = 0) -> Work:
        own, root = _one(outputs), self._root(opts, root)
        each = self._each(inputs, own) if root == self.rank() else {}
        return self._all.move(f"scatter from {root} of {sized([own])}", each, {root: own}, [own],
                              self._limit_s(opts), own.nbytes * self.size())

    @_call("all_to_all", 1)
    def alltoall(self, outputs: Tensors, inputs: Tensors, opts: Options = None) -> Work:
        return self._all.move(f"all_to_all of {inputs[0].dtype}", self._each(inputs),
                              self._each(outputs, inputs[0]), outputs, self._limit_s(opts))

    @_call("all_to_all", 1)
    def all_to_all_single(self, output: Tensor, whole: Tensor, output_rows: Sequence[int],
                          input_rows: Sequence[int], opts: Options = None) -> Work:
        return self._all.move(f"all_to_all of {whole.dtype}", self._parts(whole, whole, input_rows),
                              self._parts(output, whole, output_rows), [output],
                              self._limit_s(opts))

    @_call("send")
    def send(self, tensors: Tensors, to: int, tag: int = 0) -> Work:
        tensor, to, tag = _one(tensors), int(to), self._tag(tensors, tag)
        if self._is_neighbour(tensor, to):
            return self.neighbours.send(tensor, to, self._line.with_lag_s(self._limit_s()))
        return self._pairs.send(tensor, to, tag, self._limit_s())

    def _receive(self, tensors: Tensors, sender: int, tag: int) -> Work:
        tensor, tag = _one(tensors), self._tag(tensors, tag)
        if self._is_neighbour(tensor, sender):
            return self.neighbours.receive(tensor, sender, self._line.with_lag_s(self._limit_s()))
        return self._pairs.receive(tensor, sender, tag, self._limit_s())

    @_call("recv")
    def recv(self, tensors: Tensors, sender: int, tag: int = 0) -> Work:
        return self._receive(tensors, int(sender), tag)

    @_call("recvAnySource")
    def recv_anysource(self, tensors: Tensors, tag: int = 0) -> Work:
        return self._receive(tensors, ANYONE, tag)

    # ---- barriers ----
    @_call("barrier")
    def barrier(self, opts: Options = None) -> Work:
        if self._gpu_type:      # as NCCL's does
            bound = self._native.bound_device_id
            await_streams(self._gpu_type,
                          getattr(opts, "device_ids", []) or ([bound.index] if bound else []))
        return self._all.barrier(self._limit_s(opts))

    def meet(self) -> None:
        """Waits for all members, and touches no GPU: the program may not have chosen its own."""
        self._all.barrier(self._limit_s()).wait()

    def monitored_barrier(self, timeout: timedelta | None = None,
                          wait_all_ranks: bool = False) -> None:
        limit_s = self._limit_s() if timeout is None else timeout.total_seconds()
        self._pairs.roll_call(limit_s, wait_all_ranks, self._limit_s())
        self.barrier().wait()

    def _start_coalescing(self, device: torch.device) -> None:
        self._coalesced = []
        self.neighbours.begin_batch()

    def _end_coalescing(self, device: torch.device) -> Work:
        works, self._coalesced = self._coalesced or [], None
        self.neighbours.end_batch()
        return together(works)

    # ---- the group itself ----
    def split_group(self, members: Sequence[int], timeout: timedelta | None = None,
                    opts: Options = None, group_name: str = "", group_desc: str | None = None,
                    device_types: object = None) -> Any:
        if self.rank() not in members:
            return None
        if isinstance(opts, SimpleNamespace):       # before 2.14, PyTorch passes on self.options
            opts = None
        return self._split([self._members.ranks[member] for member in members], group_name,
                           timeout=timeout or self._timeout, backend_options=opts,
                           group_desc=group_desc)

    def close(self, limit_s: float) -> None:
        """Closes the group after a wait of `limit_s` for calls that nobody has waited for.

        Those that remain fail.
        """
        if Limit(limit_s).wait(self._calls.drain):
            Limit(limit_s).wait(lambda left_s: self._pairs.drain(left_s, "send"))
        self._line.aborted = True
        self._calls.drain(4 * SLICE_S)
        self._pairs.drain(4 * SLICE_S, "send", "recv")
        self._all.close()

    def shutdown(self) -> None:
        self.close(self._line.with_lag_s(self._limit_s()))
        self._native.shutdown()
        self._nccl.close()

    def abort(self) -> None:
        self.close(0)
        self._native.abort()
        self._nccl.close()

    def set_timeout(self, timeout: timedelta) -> None:
        self._timeout = timeout
        native_limits.yield_to_alarms(self._native, timeout, bool(self._gpu_type))

    def getBackendName(self) -> str:        # noqa: N802
        return "viaduct"        # for the program's word, DDP's logger would cast to its C++ class

    def name(self) -> str:
        return str(self._native.name())

    def getGroupName(self) -> str:      # noqa: N802
        return str(self._native.group_name)

    def getGroupDesc(self) -> str:      # noqa: N802
        return str(self._native.group_desc)

    def get_group_store(self) -> dist.Store:
        return self._store

    def _get_backend(self, device: torch.device) -> SitesGroup:
        self._native._get_backend(device)       # refuses a device that the backend lacks
        return self

    def _get_sequence_number_for_group(self) -> int:
        return self._count

    def _set_sequence_number_for_group(self) -> None:
        """Does nothing, because all members count from 0."""

    def _has_hooks(self) -> bool:
        return False

    def supports_tensor_alloc(self, device: torch.device) -> bool:
        return False

    group_name, group_desc = property(getGroupName), property(getGroupDesc)
    options = property(lambda self: SimpleNamespace(_timeout=self._timeout))
    _device_types = property(lambda self: self._native._device_types)
    _get_backend_name, _set_default_timeout, get_backend = name, set_timeout, _get_backend
    start_coalescing, end_coalescing = _start_coalescing, _end_coalescing
    supports_splitting = hasattr(dist.ProcessGroup, "split_group")
    supports_coalescing = supports_shrinking = False
    supports_time_estimate = _supports_time_estimate = False


_OTHER_NAMES = {
    "_allgather_base": "all_gather_single",
    "allgather_into_tensor_coalesced": "all_gather_single_coalesced",
    "_reduce_scatter_base": "reduce_scatter_single",
    "reduce_scatter_tensor_coalesced": "reduce_scatter_single_coalesced",
    "alltoall_base": "all_to_all_single",
    "recvAnysource": "recv_anysource",
}
for _other, _name in _OTHER_NAMES.items():
    setattr(SitesGroup, _other, getattr(SitesGroup, _name))


def _hide_from_compiler(dynamo: ModuleType) -> None:
    for name in (*_CALLS, *_OTHER_NAMES, "monitored_barrier"):
        setattr(SitesGroup, name, dynamo.disable(getattr(SitesGroup, name)))
    for name in ("wait", "get_future"):
        setattr(Work, name, dynamo.disable(getattr(Work, name)))


after_import("torch._dynamo", _hide_from_compiler)
