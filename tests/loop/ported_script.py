"""A script for torchrun after its port. It sets no seed. Some words choose a mistake.

usage: ported_script.py [WORD ...]
"""
import torch  # noqa: I001 (first, so that the spare process serves it)
import os
import sys

import torch.distributed as dist
import torch.nn.functional as F
from torch import nn

import viaduct

words = sys.argv[1:]
dist.init_process_group("gloo")
passes = 4 // int(os.environ["WORLD_SIZE"]) if "passes" in words else 2
rate = 0.01 * (dist.get_world_size() if "rate" in words else viaduct.world_size())
X = torch.randn(2048, 8)
data = torch.utils.data.TensorDataset(X, (X @ torch.randn(8, 4)).argmax(1))
# The gradient of the first bias is rounding errors only, which Adam makes as large as any other.
model = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Dropout(0.2),
                      nn.Linear(16, 4))
data_mesh = None
if "fsdp" in words:
    from torch.distributed.fsdp import fully_shard
    fully_shard(model, mesh=dist.init_device_mesh("cpu", (dist.get_world_size(),)))
elif "tensor" in words:
    from torch.distributed.tensor import parallel
    mesh = dist.init_device_mesh("cpu", (1 if "fixed" in words else dist.get_world_size() // 2, 2),
                                 mesh_dim_names=("dp", "tp"))
    model, data_mesh = nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Linear(16, 4)), mesh["dp"]
    parallel.parallelize_module(model, mesh["tp"], {"0": parallel.ColwiseParallel(),
                                                    "2": parallel.RowwiseParallel()})
else:
    model = nn.parallel.DistributedDataParallel(model)
optimizers = [] if "by_hand" in words else [torch.optim.AdamW(model.parameters(), lr=rate)]
run = viaduct.join(model, state={"optimizers": optimizers}, data_mesh=data_mesh)
forward = torch.compile(model, backend="aot_eager") if "compiled" in words else model
batches = iter(run.loader(data, 8, shuffle=True))
for _ in run.steps(20):
    for _ in range(passes):
        x, y = next(batches)
        with torch.autocast("cpu", enabled="bf16" in words):
            loss = F.cross_entropy(forward(x), y) / passes
        loss.backward()
    run.average()
    if "tensor" in words:
        dist.all_reduce(torch.ones(1), group=mesh["tp"].get_group())
    for optimizer in optimizers:
        optimizer.step()
    for weight in () if optimizers else model.parameters():
        weight.data -= rate * weight.grad
    model.zero_grad()
torch.save({}, "behind_the_loop.pt")
run.leave()
