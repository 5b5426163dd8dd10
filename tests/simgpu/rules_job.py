"""For 2 + 1 ranks: what a program may expect of NCCL holds in a group over two sites."""
import functools
import os
import time
from unittest import mock

import pytest
import torch
import torch.distributed as dist

import simgpu
from viaduct.torchrun.group.sums import sections, slices

SECTION_BYTES = sections.SECTION_BYTES = slices.SMALL_BYTES_MAX = 1 << 16
sections.COPIED_BYTES_MAX = 2 * SECTION_BYTES
ELEMENTS = 3 * SECTION_BYTES        # 12 sections


def no_other_gpu_is_opened():
    """The current one is still GPU 0."""
    dist.barrier()
    assert not simgpu.opened()
    total = torch.ones(1, device=device)
    dist.all_reduce(total)
    for options in {}, {"device_ids": [device.index]}:
        landed = torch.zeros(1).pin_memory().copy_(total, non_blocking=True)
        dist.barrier(**options)
        assert landed == 3
    host = dist.new_group(backend="gloo")
    with simgpu.counted() as counts:
        dist.barrier(host)
    assert not counts["waits"] and simgpu.opened() == {device.index}
    torch.sim.set_device(device)


def large_calls_copy_little():
    """As Megatron makes them: in place, and either in one call or in many open ones."""
    values = torch.arange(float(ELEMENTS))
    for count in 1, 16:
        whole = (values * rank).to(device)
        buckets = [(each, each.chunk(3)[rank]) for each in whole.chunk(count)]
        with simgpu.switched(memory_bytes=torch.sim.memory_allocated() + 5 * SECTION_BYTES):
            for bucket, own in buckets:
                dist.reduce_scatter_tensor(own, bucket, async_op=True)
            for bucket, own in buckets:
                dist.all_gather_into_tensor(bucket, own)
            dist.all_reduce(whole)
            dist.all_reduce_coalesced(list(whole.chunk(2)))
        assert torch.equal(whole.cpu(), 27 * values)


def tags_do_not_count():
    value = torch.full((1,), float(rank), device=device)
    if rank:
        (dist.send if rank == 2 else dist.recv)(value, 3 - rank, tag=rank)
        assert value.item() == 2


def a_graph_is_refused():
    value = torch.ones(1, device=device)
    for call in dist.all_reduce, lambda own: dist.isend(own, rank ^ 1 if rank < 2 else 0):
        with torch.sim.graph(), pytest.raises(RuntimeError, match="CUDA graph cannot capture"):
            call(value)


def _as_inductor(begun):
    """The path of torch.compile(mode="reduce-overhead"), down to the calls of the driver."""
    from torch._inductor.graph_tree_backend import CUDAGraphTreeGraphInterface
    graph = mock.Mock(spec=torch.cuda.CUDAGraph, _tracker=None, _capture_start_hooks={})
    graph.capture_begin = functools.partial(torch.cuda.CUDAGraph.capture_begin, graph)
    names = ("synchronize", "current_device", "stream")
    with mock.patch.multiple(torch.cuda, **{name: getattr(torch.sim, name) for name in names}), \
            mock.patch.object(torch._C, "_host_emptyCache"), \
            mock.patch.object(torch._C._CUDAGraph, "capture_begin", begun):
        interface, stream = CUDAGraphTreeGraphInterface(), torch.sim.current_stream()
        with interface.capture(graph, stream=stream, pool=(0, 1), mode=None):
            pass


def _as_accelerator(begun):
    graph = mock.Mock(spec=torch.accelerator.Graph, graph_pool=None, capture_error_mode="default")
    with mock.patch.object(torch._C._acceleratorGraph, "capture_begin", begun):
        torch.accelerator.Graph.capture_begin(graph)


def a_capture_waits_for_futures():
    """Also for a call that a callback makes, and for one without a future."""
    def again(_):
        time.sleep(0.1)     # a capture that waited only for the call would begin now
        dist.all_reduce(value, async_op=True).get_future().then(last)

    def last(_):
        time.sleep(0.1)
        events.append("called back")

    for capture in _as_inductor, _as_accelerator:
        value, events = torch.ones(1, device=device), []
        capture(mock.Mock())        # its imports take time
        if rank == 2:
            time.sleep(0.2)
        dist.all_reduce(value, async_op=True).get_future().then(again)
        capture(lambda *_, events=events, **__: events.append("begun"))
        assert events == ["called back", "begun"]
        work = dist.all_reduce(torch.ones(1, device=device), async_op=True)
        capture(lambda *_, work=work, events=events, **__: events.append(work.is_completed()))
        assert events[-1] is True


def a_callback_keeps_the_order():
    site, value = dist.new_subgroups_by_enumeration([[0, 1], [2]])[0], torch.ones(1, device=device)
    for call in lambda _: dist.all_reduce(value, group=site), lambda _: dist.irecv(value):
        with pytest.raises(RuntimeError, match="could be swapped"):
            dist.all_reduce(value, async_op=True).get_future().then(call).wait()


def a_sum_that_fails_halfway_ends():
    whole = torch.ones(ELEMENTS + 3 * (rank == 2), device=device)
    with pytest.raises(RuntimeError, match="do not match"):
        dist.reduce_scatter_tensor(whole.chunk(3)[rank], whole)
    with pytest.raises(RuntimeError, match="failed halfway"):
        dist.all_reduce(whole)


torch.sim.is_bf16_supported()       # as nanoGPT does, before it chooses its GPU
dist.init_process_group("simnccl")
rank, device = dist.get_rank(), torch.device("sim", int(os.environ["LOCAL_RANK"]))
for case in (no_other_gpu_is_opened, large_calls_copy_little, tags_do_not_count, a_graph_is_refused,
             a_capture_waits_for_futures, a_callback_keeps_the_order,
             a_sum_that_fails_halfway_ends):
    print(case.__name__, flush=True)
    case()
assert not simgpu.counts["spins"]
