"""A program for torchrun, which saves and resumes by itself."""
import os
import sys
import time

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh

import simgpu
from simgpu import jobs
from simgpu.jobs import OPTIONS


def check_collectives():
    """Their inputs are still on their way, on another stream than the default one."""
    with torch.sim.stream(torch.sim.Stream()):
        own = torch.full((size,), rank + 1.0).pin_memory().to(device, non_blocking=True)
        total, share, swapped = own.clone(), own.new_empty(1), torch.empty_like(own)
        dist.all_reduce(total, dist.ReduceOp.AVG, async_op=True)
        dist.reduce_scatter_tensor(share, own, dist.ReduceOp.MAX, async_op=True)
        dist.all_to_all_single(swapped, own, async_op=True)
        torch.sim.synchronize()
        torch.testing.assert_close(torch.cat([total, share, swapped]).tolist(),
                                   [(size + 1) / 2] * size + [size, *range(1, size + 1)],
                                   check_dtype=False, rtol=0, atol=1e-6)


device = simgpu.start(jobs.ON_GPU)
rank, size = dist.get_rank(), dist.get_world_size()
if not {"cpu", "switches"} & set(OPTIONS):
    check_collectives()
for dtype in torch.float32, torch.float16:      # whatever devices the other sites have
    mean = torch.full((1,), 12.0 * rank, dtype=dtype, device=device)
    dist.all_reduce(mean, dist.ReduceOp.AVG)
    assert mean.item() == 6 * (size - 1), mean
if rank in (0, size - 1):       # a site with gloo counts tags, so then all sites must
    (dist.recv if rank else dist.send)(mean, size - 1 - rank, tag=5)
model = jobs.parallel(jobs.network().to(device), lambda: init_device_mesh(
    device.type, (2, size // 2), mesh_dim_names=("replicate", "shard")))
optimizer, first, copied = torch.optim.SGD(model.parameters(), 0.1), 0, []
if "--resume" in sys.argv:
    first, weights = torch.load("out/model.pt", map_location=device)
    model.load_state_dict(weights)
for step in range(first, 8):
    words, labels = (each.to(device) for each in jobs.DATA[step * size + rank::64])
    with simgpu.counted() as counts:
        torch.nn.functional.cross_entropy(model(words).float(), labels).backward()
        optimizer.step()
        optimizer.zero_grad()
    copied.append({kind: counts[f"to_host_{kind}_bytes"] + counts[f"to_device_{kind}_bytes"]
                   for kind in ("pinned", "pageable")})
    if step == OPTIONS.get("save"):
        if rank == 0:
            os.makedirs("out", exist_ok=True)
            torch.save((step + 1, model.state_dict()), "out/model.pt")
        dist.barrier()
    while step == 6 and (jobs.FOLDER / "hold").exists():      # until the save is copied
        time.sleep(0.05)
    jobs.fault(step)
model.state_dict()      # gives the merged weights inside a round
jobs.tell(model, first=first, copied=copied)
dist.destroy_process_group()
