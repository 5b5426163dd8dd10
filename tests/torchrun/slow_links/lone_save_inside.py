"""Rank 0 saves alone, far ahead of the other site. Rank 1 waits in a group of their own site."""
import time
from datetime import timedelta

import torch
import torch.distributed as dist
from common import RANK, net, sgd, train

LIMIT_S, EVERY = 2, 6

module = net()
model, optimizers = torch.nn.parallel.DistributedDataParallel(module), [sgd(module)]
inside = dist.new_group([0, 1])
for step in range(2 * EVERY):       # before the first merge, and after it
    if RANK == 2:
        time.sleep(LIMIT_S / 2)
    elif step == 0:
        dist.distributed_c10d._set_pg_timeout(timedelta(seconds=LIMIT_S), inside)
    train(model, optimizers, [step])
    if step % EVERY == EVERY - 2 and RANK < 2:
        if RANK == 0:
            module.state_dict()
        dist.barrier(inside)
dist.barrier()
