"""Trains for some steps in the way that its arguments name."""
import contextlib
import sys

import torch
import torch.distributed as dist
from common import loss, net, sgd
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer

model = fully_shard(net()) if "fsdp" in sys.argv else net()
if "tensor" in sys.argv:
    from torch.distributed.tensor.parallel import ColwiseParallel, parallelize_module
    model = parallelize_module(torch.nn.Sequential(torch.nn.Linear(8, 4), torch.nn.Linear(4, 3)),
                               dist.init_device_mesh("cpu", (2,)),
                               {"0": ColwiseParallel(output_layouts=dist.tensor.Replicate())})
if "wide" in sys.argv:      # its activations are far smaller than its weights
    model.extend(torch.nn.Linear(*sizes) for sizes in [(3, 800), (800, 800), (800, 3)])
if "scatter" in sys.argv:
    dist.reduce_scatter(torch.zeros(1 << 18), [torch.ones(1 << 18)] * 2)
if "ddp" in sys.argv:
    model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = (ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, lr=0.1)
             if "zero" in sys.argv else sgd(model))
with model.join() if "join" in sys.argv else contextlib.nullcontext():
    for step in range(6):
        loss(model, step).backward()
        for each in model.parameters() if "own" in sys.argv else ():
            dist.all_reduce(each.grad)
        if "wide" in sys.argv:      # else it diverges
            optimizer.param_groups[0]["lr"] = 1e-4
        optimizer.step()
        print("stepped", flush=True)
dist.destroy_process_group()
