"""Updates its weights without an optimizer. With the argument ddp, DDP sums the gradients."""
import sys

import torch
import torch.distributed as dist
from common import loss, net

model = torch.nn.parallel.DistributedDataParallel(net()) if "ddp" in sys.argv else net()
for step in range(4):
    loss(model, step).backward()
    for each in model.parameters():
        dist.all_reduce(torch.ones_like(each) if "ddp" in sys.argv else each.grad)
        each.data -= 0.1 * each.grad
dist.destroy_process_group()
