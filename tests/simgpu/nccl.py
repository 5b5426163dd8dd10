"""The backend "simnccl": collectives of the device, on a stream of their own.

The ranks exchange their inputs through gloo during the call. The results land late.
"""
import functools
import os
import pickle
import threading
import warnings

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import _create_work_from_future

from . import backend, memory, module, order
from .meter import count, switches, timed
from .operators import tensors_in

OP = dist.ReduceOp.RedOpType
COMBINE = {OP.SUM: torch.add, OP.AVG: torch.add, OP.PRODUCT: torch.mul, OP.MIN: torch.minimum,
           OP.MAX: torch.maximum}
UNKNOWN_TYPES = (torch.int16, torch.uint16, torch.uint32, torch.uint64)
Gloo = dist.ProcessGroupGloo
_library = torch.library.Library("c10d", "IMPL")
_batches = {}       # the transfers since _start_coalescing, by the name of the group


def _gather(group, value):
    gloo = group._get_backend(torch.device("sim"))
    if gloo.size() == 1 or not isinstance(gloo, Gloo):      # see pretend()
        return [value] * group.size()

    def each(data):
        found = [bytearray(len(data)) for _ in range(gloo.size())]
        own, *others = (torch.frombuffer(one, dtype=torch.uint8)
                        for one in (bytearray(data), *found))
        gloo.allgather([others], [own]).wait()
        return found
    data = pickle.dumps(value)
    longest = max(int.from_bytes(one, "little") for one in each(len(data).to_bytes(8, "little")))
    return [pickle.loads(one) for one in each(data.ljust(longest))]


@functools.cache
def _stream(_group_name, device):
    return torch.Stream(device)


def _bytes(twins):
    return [memory.content(each).numpy().tobytes() for each in twins]


@order.inside
def _begin(name, stream, inputs, outputs, is_kept=True):
    """The inputs' bytes, or None if they have none."""
    tensors = inputs + outputs
    if threading.current_thread().name == "viaduct-group":
        order.race(f"{name} is called when the link answers, so its order differs between ranks")
    if len({each.device for each in tensors}) > 1:
        raise ValueError("Tensors must be CUDA and dense, and on one device")
    if any(memory.span(each).layout for each in tensors):
        raise ValueError("Tensors must be contiguous")
    if any(each.dtype in UNKNOWN_TYPES for each in tensors):
        raise TypeError("Input tensor data type is not supported for NCCL process group")
    order.merge(order.clocks[stream], order.clocks[backend.current_stream(tensors[0].get_device())])
    order.need(stream, order.queue(name, stream, inputs, outputs))
    count(stream, collectives=1, **{f"op:{name}": 1},
          collective_bytes=max(sum(each.nbytes for each in side) for side in (inputs, outputs)))
    for each in filter(torch.numel, tensors if is_kept else ()):
        memory.block_of(each).kept_for.add(stream)
    return None if any(map(memory.is_hollow, tensors)) else _bytes(map(memory.twin, inputs))


@order.inside
def _end(stream, inputs, outputs, given, everyone, compute):
    if None in everyone:
        for each in outputs:
            if not memory.is_hollow(each):
                memory.twin(each).zero_()
        return
    sources, targets = ([memory.twin(each) for each in side] for side in (inputs, outputs))
    results = compute([[torch.frombuffer(bytearray(data + b"\0"), dtype=torch.uint8)[:-1].view(
        (inputs + outputs)[0].dtype) for data in of_rank] for of_rank in everyone])
    results = [result.view(each.shape) for result, each in zip(results, targets, strict=True)]

    def land():
        is_spoiled = _bytes(sources) != given
        for target, result in zip(targets, results):
            target.copy_(-1 - result if is_spoiled else result)
    order.later(stream, [memory.span(each) for each in inputs + outputs], land)


def _call(name, group, inputs, outputs, compute, is_async, detail=None):
    """compute(each rank's flat inputs) gives this rank's outputs."""
    inputs, outputs = tensors_in(inputs), tensors_in(outputs)
    device = (inputs + outputs)[0].device
    own = _stream(group.group_name, device) if is_async else module.current_stream(device)
    given = _begin(name, module.number(own), inputs, outputs)
    # No rank has storage for such a sum. Like a real host, this one goes on with warm caches.
    is_counted = name == "all_reduce" and inputs[0].nbytes > switches.stored_bytes
    mine = name, given, detail
    names, everyone, details = zip(*([mine] if is_counted else _gather(group, mine)))
    assert len(set(names)) == 1, f"NCCL would hang: the ranks call {names}"
    _end(module.number(own), inputs, outputs, given, everyone,
         compute if detail is None else functools.partial(compute, details))
    return _work(own, outputs or inputs).boxed()


def _work(stream, tensors):
    future = torch.futures.Future(devices=[stream.device])
    with module.device(stream.device), module.stream(stream):
        future.set_result(tensors)      # without a tensor, it records no event
    return _create_work_from_future(future)


class _Batch(dist.Work):
    """Keeps the tensors of a batch only until any stream waits for it, as NCCL's work does."""

    def __init__(self, stream, tensors):
        super().__init__()
        self._device, self._event, self._tensors = stream.device, stream.record_event(), tensors

    def wait(self, timeout=None):
        module.current_stream(self._device).wait_event(self._event)
        self._tensors = []
        return True

    def is_completed(self):
        return self._event.query()


def _transfer_all(group, transfers, is_batch):
    """Blocks until the peers have made theirs. As in NCCL, a batch matches only a batch."""
    gloo, tensors = group._get_backend(torch.device("sim")), [each for _, each, _ in transfers]
    own = _stream(group.group_name if is_batch else (group.group_name, transfers[0][2]),
                  tensors[0].device)
    ends = []
    for name, tensor, peer in transfers:
        sides = ([tensor], []) if name == "send" else ([], [tensor])
        given = _begin(name, module.number(own), *sides, is_kept=not is_batch)
        data = bytearray(given[0] if given else tensor.nbytes) + b"\0"
        ends.append((sides, given, data, getattr(gloo, name)(
            [torch.frombuffer(data, dtype=torch.uint8)], peer, int(is_batch))))
    for sides, given, data, work in ends:
        work.wait()
        _end(module.number(own), *sides, given, [[data[:-1]] * len(sides[1])], lambda got: got[0])
    return _Batch(own, tensors) if is_batch else _work(own, tensors)


def _transfer(name, tensors, group, dst=None, src=None, **_):
    transfer = name, tensors[0], src if dst is None else dst
    if group.group_name not in _batches:
        return _transfer_all(group, [transfer], False).boxed()
    _batches[group.group_name].append(transfer)
    return _work(module.current_stream(tensors[0].device), []).boxed()


def _start_coalescing(group, _device):
    _batches[group.group_name] = []


def _end_coalescing(group, _device):
    return _transfer_all(group, _batches.pop(group.group_name), True)


def _reduced(boxed_op, everyone):
    """As in a ring, an element's position decides the order of its sum."""
    op, size = OP(boxed_op.op()), len(everyone)
    if op == OP.PREMUL_SUM:
        factor = dist.ReduceOp.unbox(boxed_op).__getstate__()[1]
        op, everyone = OP.SUM, [[each * factor for each in given] for given in everyone]
    if op not in COMBINE:
        raise ValueError(f"Cannot use {op} with NCCL")
    results = []
    for rows in zip(*everyone, strict=True):
        parts = torch.stack(rows).tensor_split(size, dim=1)
        total = torch.cat([functools.reduce(COMBINE[op], part.roll(-at - 1, 0).unbind())
                           for at, part in enumerate(parts)])
        results.append(total / size if op == OP.AVG else total)
    return results


def _all_reduce(tensors, group, reduce_op, async_op, **_):
    return _call("all_reduce", group, tensors, tensors, lambda got: _reduced(reduce_op, got),
                 async_op)


def _reduce(tensors, group, reduce_op, root_rank, async_op, **_):
    return _call("reduce", group, tensors, tensors, lambda got: _reduced(reduce_op, got)
                 if group.rank() == root_rank else got[group.rank()], async_op)


def _broadcast(tensors, group, root_rank, async_op, **_):
    if group.rank() == root_rank:
        return _call("broadcast", group, tensors, [], lambda _: [], async_op)
    return _call("broadcast", group, tensors, tensors, lambda got: got[root_rank], async_op)


def _gather_list(outputs, inputs, group, async_op, **_):
    return _call("all_gather", group, inputs, outputs,
                 lambda got: tensors_in(got) if tensors_in(outputs) else [], async_op)


def _all_gather(outputs, inputs, group, async_op, **_):
    return _call("all_gather", group, inputs, outputs,
                 lambda got: [torch.cat(rows) for rows in zip(*got)], async_op)


def _reduce_scatter(outputs, inputs, group, reduce_op, async_op, **_):
    return _call("reduce_scatter", group, inputs, outputs, lambda got: [
        each.view(group.size(), -1)[group.rank()] for each in _reduced(reduce_op, got)], async_op)


def _reduce_scatter_list(outputs, inputs, group, reduce_op, async_op, **_):
    return _call("reduce_scatter", group, inputs, outputs,
                 lambda got: [_reduced(reduce_op, got)[group.rank()]], async_op)


def _scatter(outputs, inputs, group, root_rank, async_op, **_):
    return _call("scatter", group, inputs, outputs, lambda got: [got[root_rank][group.rank()]],
                 async_op)


def _all_to_all_list(outputs, inputs, group, async_op, **_):
    return _call("all_to_all", group, inputs, outputs,
                 lambda got: [each[group.rank()] for each in got], async_op)


def _all_to_all(output, whole, group, input_split_sizes, async_op, **_):
    rows = input_split_sizes or [len(whole) // group.size()] * group.size()
    return _call("all_to_all", group, whole, output, lambda splits, got: [torch.cat(
        [each[0].split(split)[group.rank()] for split, each in zip(splits, got)])], async_op,
        [each * whole.shape[1:].numel() for each in rows])


def _barrier(tensor, group, **_):
    work = _call("barrier", group, tensor, [], lambda _: [], False)
    module.current_stream().synchronize()
    return work


@timed
def _operator(schema, function, /, *arguments):
    with torch._C.DisableTorchFunction():
        names = [each.name for each in schema.arguments]
        at = names.index("process_group")
        work = function(*arguments[:at], dist.ProcessGroup.unbox(arguments[at]),
                        **{"async_op": True, **dict(zip(names[at + 1:], arguments[at + 1:]))})
        return work if len(schema.returns) == 1 else (arguments[0], work)


def _create(options, _):
    """As PyTorch's NCCL does, it binds the group to a device, so a mesh takes split_group."""
    group, ranks, at = options.process_group, options.global_ranks_in_group, options.group_rank
    if group.bound_device_id is None:
        rank = os.environ.get("LOCAL_RANK", ranks[at] if ranks else at)
        group.bound_device_id = torch.device("sim", int(rank) % module.device_count())
    return Gloo(options.store, at, options.group_size, options.timeout)


def install():
    dist.Backend.register_backend("simnccl", _create, extended_api=True, devices=["sim"])
    for name in "gloo", "fake":     # their groups inherit the bound device, and they take "cuda"
        dist.Backend._ensure_backend_registered(name)
        dist.Backend.backend_capability[name].append("sim")
    Gloo.perform_nocolor_split = lambda *_: None    # of a rank that is not in a new group
    dist.ProcessGroup._start_coalescing = _start_coalescing
    dist.ProcessGroup._end_coalescing = _end_coalescing
    for name, function in {
            "send": functools.partial(_transfer, "send"),
            "recv_": functools.partial(_transfer, "recv"),
            "allreduce_": _all_reduce, "allreduce_coalesced_": _all_reduce, "reduce_": _reduce,
            "broadcast_": _broadcast, "allgather_": _gather_list, "gather_": _gather_list,
            "_allgather_base_": _all_gather, "allgather_into_tensor_coalesced_": _all_gather,
            "_reduce_scatter_base_": _reduce_scatter, "reduce_scatter_": _reduce_scatter_list,
            "reduce_scatter_tensor_coalesced_": _reduce_scatter, "scatter_": _scatter,
            "alltoall_": _all_to_all_list, "alltoall_base_": _all_to_all,
            "barrier": _barrier}.items():
        schema = getattr(torch.ops.c10d, name).default._schema
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")     # that it replaces PyTorch's kernel
            _library.impl(name, functools.partial(_operator, schema, function), "PrivateUse1")
