"""saves_in_process.py COPIES [CHECKPOINT]: saves in a process, and dies once a copy matches."""
import glob
import os
import signal
import sys
import time

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict_saver import AsyncCheckpointerType


def load(path):
    state = {f"of{rank}": torch.zeros(1) for rank in range(dist.get_world_size())}
    dcp.load(state, checkpoint_id=path)
    print("loads", path, [int(each) for each in state.values()])
    return state[f"of{dist.get_rank()}"]


def step():
    dist.all_reduce(torch.ones(1))
    optimizer.step()
    time.sleep(0.05)


if __name__ == "__main__":
    dist.init_process_group("gloo")
    rank, resumes = dist.get_rank(), len(sys.argv) > 2
    value = load(sys.argv[2]) if resumes else torch.zeros(1)
    optimizer = torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))])
    for number in (2, 3) if resumes else (1,):
        step()
        saved = dcp.async_save({f"of{rank}": value.add_(rank + 1)}, checkpoint_id=f"out/s-{number}",
                               async_checkpointer_type=AsyncCheckpointerType.PROCESS)
        while dist.all_reduce(saving := torch.tensor([int(not saved.done())])) or saving:
            step()
        saved.result()
    while not resumes:
        step()
        if rank == 0 and glob.glob(sys.argv[1]):
            os.kill(os.getpid(), signal.SIGKILL)
    load("out/s-3")
