"""overlap_resumes.py ddp|fsdp GATE [--resume]: saves in one overlap, and dies in the next."""
import os
import signal
import sys
import time

import torch
import torch.distributed as dist
from common import RANK, SIZE, flat, net, same, sgd, train
from delayed import Sites

import viaduct


def weights():
    return flat(each.full_tensor() if KIND == "fsdp" else each
                for each in model.state_dict().values())


KIND, GATE, *RESUMES = sys.argv[1:]
model, wanted = net(), Sites().until(22)
if RESUMES:
    torch.nn.utils.vector_to_parameters(torch.load("out/model.pt"), model.parameters())
if KIND == "fsdp":
    from torch.distributed.fsdp import fully_shard
    mesh = viaduct.mesh()
    for module in model[0], model:
        fully_shard(module, mesh=mesh)
else:
    model = torch.nn.parallel.DistributedDataParallel(model)
optimizers = [sgd(model)]
if RESUMES:
    train(model, optimizers, range(22, 44))
    same([weights()], wanted.restarted().until(44).saved())
    dist.destroy_process_group()
    print("resumed", flush=True)
else:
    train(model, optimizers, range(22))
    same([saved := weights()], wanted.saved())
    if RANK == 0:
        os.makedirs("out", exist_ok=True)
        torch.save(saved, "out/model.pt")
    dist.barrier()
    train(model, optimizers, range(22, 32))
    while RANK < SIZE - 1 or not os.path.exists(GATE):
        time.sleep(0.05)
    os.kill(os.getpid(), signal.SIGKILL)
