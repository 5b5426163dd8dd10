"""Rank 1 ends without its exit handlers, as a child of multiprocessing does, right after a send."""
import os

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
values = torch.full((3_000_000,), float(dist.get_rank()))
if dist.get_rank() == 1:
    dist.send(values, 0)
    os._exit(0)
dist.recv(values, 1)
print("received", values.sum().item())
