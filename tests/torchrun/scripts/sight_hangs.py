"""One rank stands still until the test opens a named pipe. Arguments: the pipe, the rank, how."""
import ctypes
import os
import sys

import torch
import torch.distributed as dist

gate, late, how = sys.argv[1], int(sys.argv[2]), sys.argv[3]
rank = int(os.environ["RANK"])


def stand_still():
    if rank == late:
        (ctypes.PyDLL if how == "gil" else ctypes.CDLL)(None).open(gate.encode(), os.O_RDONLY)


if how == "start":
    stand_still()
dist.init_process_group("gloo")
if how != "start":
    stand_still()
if how == "recv" and rank == late:
    dist.send(torch.ones(1), 0)
if how == "recv" and rank == 0:
    dist.recv(torch.ones(1), late)
dist.all_reduce(torch.ones(1))
dist.destroy_process_group()
