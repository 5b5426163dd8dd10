"""children.py WAY...: each rank starts a child for each way, one after the other."""
import multiprocessing
import os
import sys
from datetime import timedelta

import torch
import torch.distributed as dist


def child(way, rank, size, host, port):
    os.environ.update(MASTER_ADDR=host, MASTER_PORT=port)
    if way == "smaller":
        os.environ.update(RANK="0", WORLD_SIZE="1")
    if way == "store":
        store = dist.TCPStore(host, int(port))
        dist.init_process_group("gloo", store=dist.PrefixStore("c", store), rank=rank,
                                world_size=size)
    else:
        dist.init_process_group("gloo", timeout=timedelta(seconds=0.1 if way == "alone" else 300))
    if way == "trains":
        torch.ones(1, requires_grad=True).backward()
    count = dist.distributed_c10d._get_default_store().add("count", 1)
    dist.all_reduce(total := torch.tensor([count]))
    print(way, "has", int(total))


def start(context, pipe):
    while arguments := pipe.recv():
        process = context.Process(target=child, args=arguments)
        process.start()
        process.join()
        pipe.send(process.exitcode)


# Forks from before the rank's group save the import of PyTorch.
context = multiprocessing.get_context("fork")
ours, theirs = context.Pipe()
starter = context.Process(target=start, args=(context, theirs))
starter.start()
dist.init_process_group("gloo")
dist.distributed_c10d._get_default_store().add("count", 1)
dist.broadcast_object_list(address := [os.environ["MASTER_ADDR"], os.environ["MASTER_PORT"]])
for way in sys.argv[1:]:
    if way != "alone" or dist.get_rank():
        ours.send((way, dist.get_rank(), dist.get_world_size(), *address))
        assert ours.recv() == 0
    dist.barrier()
ours.send(None)
starter.join()
