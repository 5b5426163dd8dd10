"""The simulated GPU itself: each missing wait gives wrong data, and the counters count."""
import contextlib
import ctypes
import faulthandler
import mmap

import pytest
import torch
import torch._dynamo  # once, and not by the optimizer of each fork
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

import simgpu
from simgpu import DEVICE

gpu, ONES = torch.sim, [1.0] * 4


def ones():
    return torch.ones(4, device=DEVICE)


@contextlib.contextmanager
def beside():
    side = gpu.Stream()
    side.wait_stream(gpu.current_stream())
    with gpu.stream(side):
        yield side


def host_reads_early(waits):
    source = ones()
    host = source.to("cpu", non_blocking=True)
    source.zero_()
    if waits:
        gpu.current_stream().synchronize()
    return host.tolist()


def host_awaits_another_stream(waits):
    source = ones()
    with beside() as side:
        host = source.to("cpu", non_blocking=True)
    source.record_stream(side)
    (side if waits else gpu.current_stream()).synchronize()
    return host.tolist()


def host_awaits_an_earlier_event(waits):
    before = gpu.current_stream().record_event()
    host = ones().to("cpu", non_blocking=True)
    (gpu.current_stream().record_event() if waits else before).synchronize()
    return host.tolist()


def host_overwrites_the_source(waits):
    host = torch.ones(4, pin_memory=True)
    target = host.to(DEVICE, non_blocking=True)
    if waits:
        gpu.synchronize()
    host.zero_()
    return target.tolist()


def kernel_overwrites_the_source(waits):
    source = ones()
    with beside() as side:
        host = source.to("cpu", non_blocking=True)
    if waits:
        gpu.current_stream().wait_stream(side)
    source.zero_()
    side.synchronize()
    return host.tolist()


def kernel_reads_early(waits):
    target = ones() * 0
    with beside() as side:
        target.copy_(torch.ones(4).pin_memory(), non_blocking=True)
    if waits:
        side.record_event().wait()
    return (target * 1).tolist()


def source_is_freed(waits):
    source = ones()
    with beside() as side:
        host = source.to("cpu", non_blocking=True)
    if waits:
        source.record_stream(side)
    del source
    ones()
    side.synchronize()
    return host.tolist()


def sum_is_read_early(waits):
    total = ones() / 2
    work = dist.all_reduce(total, async_op=True)
    if waits:
        work.get_future().then(lambda done: done.value()[0].mul_(1)).wait()
    return total.tolist()


def part_of_a_sum_is_overwritten(waits):
    whole, total = ones().repeat(2) / 2, ones()
    work = dist.reduce_scatter_tensor(total, whole, async_op=True)
    if waits:
        work.wait()
    whole.zero_()
    work.wait()
    return total.tolist()


UNSEEN = [host_reads_early, host_awaits_another_stream, host_awaits_an_earlier_event]


@pytest.mark.parametrize("case", [
    *UNSEEN, host_overwrites_the_source, kernel_overwrites_the_source, kernel_reads_early,
    source_is_freed, sum_is_read_early, part_of_a_sum_is_overwritten])
def test_a_missing_wait_gives_wrong_data(case):
    def rank(_):
        simgpu.pretend(2)
        assert case(waits=True) == ONES
        with simgpu.switched(races=False):
            assert case(waits=False) != ONES
            gpu.synchronize()
        if case not in UNSEEN:
            with pytest.raises(simgpu.Race):
                case(waits=False)
    simgpu.ranks(1, rank)


def test_kernels_of_two_streams_race_only_on_the_same_bytes():
    table = torch.zeros(4, 4, device=DEVICE)
    with beside():
        table[:, :2].fill_(1)
    table[:, 2:].fill_(2)
    with pytest.raises(simgpu.Race, match="without waiting for fill_"):
        table[1].sum()
    gpu.synchronize()


def test_the_host_cannot_touch_the_memory():
    def rank(_):
        faulthandler.disable()
        ctypes.string_at(ones().data_ptr(), 4)
    with pytest.raises(AssertionError, match="ended with -11"):
        simgpu.ranks(1, rank)
    for other in ("cpu", "sim:1"):
        with pytest.raises(RuntimeError, match="same device"):
            ones() + ones().to(other)


def test_a_copy_resolves_lazy_views():
    conjugate = torch.tensor([1 + 2j]).to(DEVICE).conj()
    assert (conjugate.cpu().item(), conjugate.imag.cpu().item()) == (1 - 2j, -2)


def test_each_device_has_a_generator():
    torch.manual_seed(3)
    host, state = torch.get_rng_state(), gpu.get_rng_state(1)
    first, second, other = (torch.rand(4, device=f"sim:{at}").tolist() for at in (1, 1, 0))
    gpu.set_rng_state(state, 1)
    assert second != first == other == torch.rand(4, device="sim:1").tolist()
    assert torch.equal(host, torch.get_rng_state())


def test_memory_has_a_limit_and_a_peak():
    with simgpu.switched(memory_bytes=6000), gpu.device(5):
        held = torch.empty(1024, device="sim")
        with pytest.raises(torch.OutOfMemoryError):
            held.clone()
        held.untyped_storage().resize_(0)
        assert (gpu.memory_allocated(), gpu.max_memory_allocated()) == (0, 4096)


def test_registered_memory_is_pinned():
    host, driver = torch.frombuffer(mmap.mmap(-1, 8192), dtype=torch.float32), gpu.cudart()
    assert driver.cudaHostRegister(host.data_ptr(), 4096, 0) == 0
    with pytest.raises(RuntimeError, match="invalid argument"):
        host.to(DEVICE)
    assert host.is_pinned()
    assert driver.cudaHostRegister(host.data_ptr(), 8192, 0) == 712
    with pytest.raises(RuntimeError, match="left by an earlier call"):
        ones()
    host[:4].copy_(ones(), non_blocking=True)
    with pytest.raises(simgpu.Race):
        driver.cudaHostUnregister(host.data_ptr())
    with simgpu.switched(pinning=False, streams=False):
        for refused in (host.pin_memory, gpu.Stream):
            with pytest.raises(RuntimeError, match="CUDA error"):
                refused()


def test_the_counters():
    def counts(action):
        with simgpu.counted() as found:
            action()
        return {key: value for key, value in found.items() if not key.startswith(("op:", "inside"))}
    one, many, pinned = ones(), [ones() for _ in range(111)], torch.ones(4).pin_memory()
    assert counts(lambda: one.view(2, 2).t()[0].detach()) == counts(lambda: one.copy_(one[:])) == {}
    assert counts(lambda: one + one) == {"kernels": 1, "kernel_bytes": 48}
    assert counts(lambda: torch._foreach_mul_(many, 2))["kernels"] == 2
    assert counts(lambda: torch._foreach_mul_([each[::2] for each in many], 2))["kernels"] == 111
    assert counts(one[0].item) == {"waits": 1}
    assert counts(one.cpu) == {"copies": 1, "waits": 1, "to_host_pageable_bytes": 16}
    assert counts(lambda: one.copy_(pinned, True)) == {"copies": 1, "to_device_pinned_bytes": 16}


def test_collectives_give_what_gloo_gives():
    def rank(device):
        own = torch.arange(6.0, device=device) + 10 * dist.get_rank()
        out = [own.clone() for _ in range(3)] + [own.new_empty(size) for size in (18, 2)]
        dist.all_reduce(out[0])
        dist.broadcast(out[1], 1, async_op=True).wait()
        out[1].neg_()
        dist.all_to_all_single(out[2], own)
        dist.all_gather_into_tensor(out[3], own)
        dist.reduce_scatter_tensor(out[4], own, dist.ReduceOp.MAX)
        if not own.is_cpu:
            assert simgpu.counts["collectives"] == 5
            assert simgpu.counts["collective_bytes"] == 4 * 24 + 72
            with pytest.raises(RuntimeError, match="No backend type associated with device type"):
                dist.all_reduce(own.cpu())
            dist.barrier()
        dist.all_gather_object(names := [None] * 3, "x" * dist.get_rank())
        return [each.tolist() for each in out], names
    assert simgpu.ranks(3, rank) == simgpu.ranks(3, rank, gpu=False)


def parallel(kind, model, layers):
    if kind == "ddp":
        return nn.parallel.DistributedDataParallel(model)
    for layer in layers:
        fully_shard(layer)
    return fully_shard(model)


@pytest.mark.parametrize("kind", ["ddp", "fsdp"])
def test_pytorch_trains_as_on_the_cpu_and_has_no_race(kind):
    def rank(device, kind):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Embedding(9, 8), nn.LayerNorm(8), nn.GELU(), nn.Linear(8, 9))
        model = parallel(kind, model.to(device), [model[1], model[3]])
        optimizer, losses = torch.optim.AdamW(model.parameters(), 0.1), []
        words = torch.arange(4, device=device) + dist.get_rank()
        for _ in range(4):
            loss = nn.functional.cross_entropy(model(words), words)
            loss.backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
            losses.append(loss.item())
        return losses
    torch.testing.assert_close(simgpu.ranks(2, rank, kind), simgpu.ranks(2, rank, "ddp", gpu=False),
                               rtol=1e-4, atol=0)


@pytest.mark.parametrize(("kind", "size", "parameters"),
                         [("ddp", "1B", 1_235_814_400), ("fsdp", "8B", 8_030_261_248)])
def test_a_large_model_needs_no_storage(kind, size, parameters):
    def rank(_):
        simgpu.switch(stored_bytes=1 << 16)
        model = simgpu.llama.model(size, simgpu.pretend(8))
        model = parallel(kind, model, model.layers)
        optimizer = torch.optim.AdamW(model.parameters())
        with simgpu.counted() as found:
            model().backward()
            optimizer.step()
        return found, gpu.memory_allocated()
    (found, held_bytes), = simgpu.ranks(1, rank)
    moved, held = (4, 20) if kind == "ddp" else (11.5, 2)       # bytes per parameter
    assert found["collective_bytes"] == pytest.approx(moved * parameters, rel=0.01)
    assert held_bytes == pytest.approx(held * parameters, rel=0.01)
    assert found["inside_cpu_s"] > 0
