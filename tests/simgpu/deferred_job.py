"""For 2 + 2 ranks: FSDP2's backward pass goes on before the other site has begun its own."""
import gc
import itertools
from datetime import timedelta

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

import simgpu
from viaduct.torchrun.group.running import deferred


def gradients(reduce_dtype, has_hooks):
    """Accumulates two passes. A hook sees each gradient at once, so nothing is deferred then."""
    torch.manual_seed(0)
    model, seen = nn.Sequential(*(nn.Linear(5, 5) for _ in range(3))).to(device), {}
    for module in *model, model:
        fully_shard(module, mesh=mesh, mp_policy=MixedPrecisionPolicy(None, reduce_dtype))
    for each in model.parameters() if has_hooks else ():
        each.register_post_accumulate_grad_hook(
            lambda own: seen.update({own: own.grad.to_local().cpu()}))
    inner = []
    model[0].register_forward_hook(lambda *given: inner.append(given[-1]))
    for batch in torch.randn(2, 4, 3, 5):
        loss, key = model(batch[rank].to(device)).square().sum(), f"{next(passes)}/{rank % 2}"
        if rank < 2:
            inner[-1].register_hook(lambda _, key=key: store.set(key, ""))
        elif not has_hooks:
            store.wait([key], timedelta(minutes=2))
        loss.backward()
    return [seen[each] if has_hooks else each.grad.to_local().cpu() for each in model.parameters()]


def accumulated_casts_are_bounded():
    peaks = []
    for deferred.SPARE_BYTES_MAX in 1 << 30, 0:
        model = nn.Sequential(*(nn.Linear(64, 64) for _ in range(8))).to(device)
        for module in *model, model:
            fully_shard(module, mesh=mesh, mp_policy=MixedPrecisionPolicy(None, torch.bfloat16))
        for _ in range(2):
            gc.collect()
            torch.sim.reset_peak_memory_stats()
            before_bytes = torch.sim.memory_allocated()
            model(torch.ones(64, device=device)).sum().backward()
        peaks.append(torch.sim.max_memory_allocated() - before_bytes)
    assert peaks[1] <= peaks[0] - 2 * model[0].weight.to_local().nbytes, peaks


def an_unknown_operator_waits():
    total = torch.ones(3, device=device)
    with deferred.Deferred(dist.all_reduce(total, async_op=True), total):
        found = total.div_(2).double()[1:].neg()
    assert found.tolist() == [-2, -2]


device = simgpu.start()
rank, store, passes = dist.get_rank(), dist.distributed_c10d._get_default_store(), itertools.count()
mesh = init_device_mesh("sim", (2, 2), mesh_dim_names=("replicate", "shard"))
for dtype in torch.float32, torch.float16:      # the second is divided and cast after its sum
    torch.testing.assert_close(gradients(dtype, False), gradients(dtype, True), rtol=0, atol=0)
accumulated_casts_are_bounded()
an_unknown_operator_waits()
dist.barrier()
