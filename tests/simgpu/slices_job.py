"""For 3 + 1 ranks: each carries a slice of a large call, and NCCL does what needs no link."""
import os
import threading
from unittest import mock

import pytest
import torch
import torch.distributed as dist

import simgpu
from viaduct.torchrun.gradients import marks
from viaduct.torchrun.gradients.codec import rounding
from viaduct.torchrun.group.observers import Order, Treatment, observe
from viaduct.torchrun.group.sums import sections, slices
from viaduct.torchrun.group.sums.nccl import Nccl
from viaduct.torchrun.group.transport.inside import Inside

sections.SECTION_BYTES = slices.SMALL_BYTES_MAX = 1 << 18
ELEMENTS = 300_004
VALUES = torch.randint(99, (ELEMENTS,), generator=torch.Generator().manual_seed(1)).float()


def each_rank_brings_its_slice_to_the_host():
    for is_first in True, False:
        whole = (VALUES * rank).to(device)
        with simgpu.counted() as counts:
            dist.all_reduce(whole)
        assert torch.equal(whole.cpu(), 6 * VALUES)
        assert counts["to_host_pinned_bytes"] == pytest.approx(whole.nbytes / here, rel=0.02)
        assert counts["to_device_pinned_bytes"] == whole.nbytes
        assert bool(counts["registered_bytes"]) == (is_first and here > 1)


def a_site_of_cpus_gets_the_same_bits():
    for name in "none", "int4":
        found = []
        for there in device, device if rank < 3 else "cpu", "cpu":
            whole = (VALUES * rank).to(there)
            with marks.treated(Treatment(rounding(name, [100_001, 3, 200_000]))):
                dist.all_reduce(whole, dist.ReduceOp.AVG)
            found.append(whole.cpu())
        of_all = torch.empty(4, ELEMENTS, device=device)
        dist.all_gather_into_tensor(of_all, found[0].to(device))
        assert all(torch.equal(each, found[0]) for each in (*found, *of_all.cpu()))
        torch.testing.assert_close(found[0], 1.5 * VALUES, rtol=0, atol=15)


def the_host_does_not_wait_for_a_local_sum():
    one, two, three = torch.full((3, 8), 3.0, device=device)
    with simgpu.counted() as counts, marks.treated(marks.INSIDE):
        dist.all_reduce(one)
        one += 1
        dist.all_reduce(two, async_op=True).get_future().then(
            lambda done: done.value()[0].add_(1)).wait()
        dist.all_reduce(three, async_op=True)
    assert not counts["waits"]
    dist.all_reduce(three)      # it follows the local one without a wait
    assert torch.stack([one, two, three])[:, 0].tolist() == [13, 13, 48]


def the_last_bucket_of_a_local_step_is_compared():
    buckets, group = torch.full((3, 8), float(rank), device=device), dist.new_group()
    with simgpu.counted() as counts:
        for future in [group.average_bucket(each, at == 2) for at, each in enumerate(buckets)]:
            future.wait()
    assert not counts["waits"] and not counts["kernels"]
    assert buckets.tolist() == [[1 if rank < 3 else 3] * 8] * 3
    if rank < 3:
        with pytest.raises(RuntimeError, match="do not match"), marks.treated(marks.INSIDE):
            (group.average_bucket(buckets[0], True) if rank else group.allreduce(buckets[0])).wait()


def ring(group):
    """All send first, which needs a batch. Returns how often NCCL was called."""
    grid = torch.arange(6.0).view(2, 3)
    own, got = (torch.empty(3, 2, device=device).T.copy_(grid + rank) for _ in range(2))
    with simgpu.counted() as counts:
        for step in 1, -1:
            for work in dist.batch_isend_irecv([
                    dist.P2POp(dist.isend, own, (rank + step) % 4, group),
                    dist.P2POp(dist.irecv, got, (rank - step) % 4, group)]):
                work.wait()
            assert torch.equal(got.cpu(), grid + (rank - step) % 4)
    return counts["op:send"] + counts["op:recv"]


def neighbours_use_nccl():
    assert dist.batch_isend_irecv is dist.distributed_c10d.batch_isend_irecv
    group = dist.new_group()
    with mock.patch.object(Nccl, "is_eager", lambda _: False):      # as in an older PyTorch
        assert ring(group) == (2, 4, 2, 0)[rank]
        dist.barrier(used := dist.new_group())
        assert not ring(used)   # after a collective, a batch may lack ranks that must connect
    own, got = torch.full((2, 5), float(rank), device=device)
    with dist._coalescing_manager(group, device):
        dist.isend(own, rank ^ 1, group)
        dist.irecv(got, rank ^ 1, group)
    assert got.tolist() == [rank ^ 1] * 5
    assert ring(None) == (2, 4, 2, 0)[rank]
    with simgpu.counted() as counts:
        if rank:
            dist.recv(own, rank - 1)
        if rank < 3:
            dist.send(own + 10, rank + 1)
    assert own.tolist() == [10 * rank] * 5
    assert rank > 1 or not (counts["waits"] or counts["copies"])


def the_copy_of_a_send_outlasts_its_transfer():
    grid, group = torch.arange(6.0).view(2, 3), dist.new_group([0, 1, 3])
    if rank < 2:
        own, got = (torch.empty(3, 2, device=device).T.copy_(grid + rank) for _ in range(2))
        works = dist.batch_isend_irecv([dist.P2POp(dist.isend, own, 1 - rank, group),
                                        dist.P2POp(dist.irecv, got, 1 - rank, group)])
        torch.zeros(6, device=device)       # it may get the memory of a copy that was freed
        for work in works:
            work.wait()
        assert torch.equal(got.cpu(), grid + 1 - rank)


def no_limit_runs_before_the_neighbour_has_made_its_call():
    """It may still wait for the link. Here only its word is late, as simnccl blocks the host."""
    def late(*given):
        may_hear.wait()
        return hear(*given)
    hear, may_hear, is_guarded = Inside.hear, threading.Event(), threading.Event()
    if rank == 0:
        dist.send(torch.ones(2, device=device), 1)
    if rank == 1:
        with mock.patch.object(Inside, "hear", late), \
                mock.patch.object(Nccl, "guard", lambda *_: is_guarded.set()):
            work = dist.irecv(torch.ones(2, device=device), 0)
            was_early = is_guarded.is_set()
            may_hear.set()
            work.wait()
            assert not was_early and is_guarded.wait(120)


def a_switch_keeps_all_calls_from_nccl():
    with mock.patch.dict(os.environ, VIADUCT_NCCL="off"):
        group = dist.new_group()
    large, small, local = (VALUES * rank).to(device), *torch.ones(2, 3, device=device)
    with simgpu.counted() as counts:
        ring(group)
        dist.all_reduce(large, group=group)
        dist.all_reduce(small, group=group)
        assert group.average_bucket(local, True) is None
        with marks.treated(marks.INSIDE):
            dist.all_reduce(local.mul_(3), group=group)
        if rank < 2:        # NCCL has no recv from any source
            dist.recv(small, group=group) if rank else dist.send(small + 1, 1, group)
    assert not counts["collectives"] and torch.equal(large.cpu(), 6 * VALUES)
    assert (small.tolist(), local.tolist()) == ([4 + (rank == 1)] * 3, [12] * 3)


def neighbours_check_their_calls():
    if rank == 0:
        dist.send(torch.ones(2, device=device), 1)
    if rank == 1:
        with pytest.raises(RuntimeError, match="sent 8 bytes for a tensor of 12"):
            dist.recv(torch.ones(3, device=device), 0)
        with pytest.raises(RuntimeError, match="no recv from any source"):
            dist.recv(torch.ones(3, device=device))


device = simgpu.start()
observe(Order.MARKS, marks.Marks())
rank = dist.get_rank()
here = 3 if rank < 3 else 1
for case in (each_rank_brings_its_slice_to_the_host, a_site_of_cpus_gets_the_same_bits,
             the_host_does_not_wait_for_a_local_sum, the_last_bucket_of_a_local_step_is_compared,
             neighbours_use_nccl, the_copy_of_a_send_outlasts_its_transfer,
             no_limit_runs_before_the_neighbour_has_made_its_call,
             a_switch_keeps_all_calls_from_nccl, neighbours_check_their_calls):
    print(case.__name__, flush=True)
    case()
dist.barrier()
dist.destroy_process_group()
torch.sim.synchronize()
assert not simgpu.counts["spins"]
