"""For 1 + 1 ranks: captures a pass of HSDP after two eager ones, as torchtitan does."""
import contextlib
import os
import sys
from pathlib import Path

import torch
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import simgpu

print("a start", flush=True)
if "titan" in sys.argv:
    from torchtitan.config.configs import TrainingConfig
    assert TrainingConfig().disable_cuda_graphs is False
device = simgpu.start()
torch.autograd.set_multithreading_enabled(False)    # a simulated capture covers one thread
mesh = init_device_mesh("sim", (2, 1), mesh_dim_names=("replicate", "shard"))
model = fully_shard(torch.nn.Linear(2, 2).to(device), mesh=mesh)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for step in range(3):
    if step == 2 and "titan" in sys.argv:
        try:
            with torch.sim.graph():
                model(torch.ones(2, device=device)).sum().backward()
        finally:
            raise RuntimeError("CUDA error: capturing stream has unjoined work")
    if step == 2:       # it tries a graph, and does without
        with contextlib.suppress(RuntimeError), torch.sim.graph():
            torch.distributed.all_reduce(torch.ones(1, device=device))
    model(torch.ones(2, device=device)).sum().backward()
    optimizer.step()
torch.distributed.barrier()
if os.environ["RANK"] == "0" and not (mark := Path("failed")).exists():
    mark.touch()
    raise RuntimeError("another fault")
