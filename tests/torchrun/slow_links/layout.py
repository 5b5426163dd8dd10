"""Has replicas of a large model, and a second dimension with little traffic of each kind.

The arguments name the dimensions of the mesh, of which the first one crosses the link.
"""
import os
import sys

import torch
import torch.distributed as dist
from torch.distributed import _functional_collectives as functional

dist.init_process_group("gloo")
mesh = dist.init_device_mesh("cpu", (2, 2), mesh_dim_names=tuple(sys.argv[1:]))
model = torch.nn.parallel.DistributedDataParallel(
    torch.nn.Sequential(*(torch.nn.Linear(250, 250, bias=False) for _ in range(8))),
    process_group=mesh.get_group("copies"), bucket_cap_mb=0.1)
optimizer, parts = torch.optim.SGD(model.parameters(), 1e-5), mesh.get_group("parts")
first, second = dist.get_process_group_ranks(parts)
compiled_sum = torch.compile(lambda values: functional.all_reduce(values, "sum", parts) + 1,
                             backend="eager", fullgraph=True, disable=not os.getenv("TEST_FULL"))
for step in range(int(os.getenv("STEPS", "12"))):
    model(torch.ones(250)).sum().backward()
    assert compiled_sum(torch.ones(1000))[0] == 3
    dist.all_gather_into_tensor(torch.empty(4000), torch.ones(2000), parts)
    dist.all_to_all_single(torch.empty(8000), torch.ones(8000), group=parts)
    if dist.get_rank() == first:
        dist.send(torch.ones(8000), second, parts)
    else:
        dist.recv(torch.empty(8000), first, parts)
    dist.all_reduce(torch.ones(1 << 20 if step == 7 else 1))        # as an evaluation would
    optimizer.step()
dist.destroy_process_group()
