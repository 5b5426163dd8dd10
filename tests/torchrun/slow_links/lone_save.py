"""Each rank of a site saves alone in turn, and waits for the other site beyond the timeout."""
import contextlib
import time
from datetime import timedelta

import torch
import torch.distributed as dist
from common import RANK, net, sgd, train

LIMIT_S = 4


def set_timeout(seconds):
    dist.distributed_c10d._set_pg_timeout(timedelta(seconds=seconds))


module = net()
model, optimizers = torch.nn.parallel.DistributedDataParallel(module), [sgd(module)]
train(model, optimizers, range(3))
last = dist.new_group()
for saver in 0, 1:
    dist.barrier()
    if RANK == 2:
        time.sleep(2 * LIMIT_S)
    train(model, optimizers, range(1))
    if RANK == saver:
        module.state_dict()
    set_timeout(LIMIT_S)
    train(model, optimizers, range(1))
    set_timeout(300)

# Once the save is over, a neighbour that does not come is late again.
dist.barrier()
if RANK == 0:
    set_timeout(1)
    with contextlib.suppress(dist.DistBackendError):
        dist.barrier()
        raise AssertionError("the barrier has not timed out")
dist.barrier(last)
