"""Saves inside a round, dies, and goes on with the outer momentum of that save."""
import os
import signal
import sys
import time

import torch
import torch.distributed as dist
from common import RANK, diloco, net, same, sgd, train
from torch.nn.parallel import DistributedDataParallel

model = DistributedDataParallel(net())
optimizers = [sgd(model)]
if "--resume" in sys.argv:
    model.load_state_dict(torch.load("out/model.pt"))
    train(model, optimizers, range(5, 8))
    same(model.state_dict().values(), diloco(range(3), range(3, 5), range(5, 8)))
    print("resumed", flush=True)
else:
    train(model, optimizers, range(5))
    if RANK == 0:
        os.makedirs("out", exist_ok=True)
        torch.save(model.state_dict(), "out/model.pt")
    dist.barrier()
    for step in range(5, 1000):
        train(model, optimizers, [step])
        time.sleep(0.1)
        if RANK == 0 and os.path.exists(sys.argv[1]):
            os.kill(os.getpid(), signal.SIGKILL)
