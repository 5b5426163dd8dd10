"""Ranks on the device: of a run, forked, or pretended."""
import multiprocessing
import os
import pickle
import tempfile
from datetime import timedelta
from multiprocessing.connection import wait
from pathlib import Path

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import FakeProcessGroup

from . import module

LIMIT = timedelta(minutes=10)


def start(gpu=True, **options):
    """What a script does first under torchrun. Returns its device."""
    device = torch.device(f"sim:{os.environ['LOCAL_RANK']}" if gpu else "cpu")
    if gpu:
        module.set_device(device)
    dist.init_process_group("simnccl" if gpu else "gloo", **options)
    return device


def _become(rank, size):
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(size),
                      LOCAL_WORLD_SIZE=str(size), GLOO_SOCKET_IFNAME="lo")
    torch.set_num_threads(1)


def ranks(size, function, *arguments, gpu=True):
    """The results of function(device, *arguments) in so many forks, by rank."""
    def as_rank(rank):
        _become(rank, size)
        store = dist.FileStore(f"{folder}/store", size)
        device = start(gpu, store=store, rank=rank, world_size=size, timeout=LIMIT)
        result = function(device, *arguments)
        module.synchronize()
        Path(folder, str(rank)).write_bytes(pickle.dumps(result))
        all_done.wait()

    context = multiprocessing.get_context("fork")
    all_done = context.Barrier(size)
    with tempfile.TemporaryDirectory() as folder:
        running = {}
        try:
            for rank in range(size):
                process = context.Process(target=as_rank, args=(rank,), name=f"rank {rank}")
                process.start()
                running[process.sentinel] = process
            while running:
                ended = wait(running, LIMIT.total_seconds())
                assert ended, "the ranks hang"
                process = running.pop(ended[0])
                process.join()
                assert not process.exitcode, f"{process.name} ended with {process.exitcode}"
        finally:
            for process in running.values():
                process.kill()
                process.join()
        return [pickle.loads(Path(folder, str(rank)).read_bytes()) for rank in range(size)]


def pretend(size):
    """Makes this process rank 0 of so many. In the device's collectives, all send what it sends."""
    if dist.is_initialized():
        dist.destroy_process_group()
    _become(0, size)
    dist.Backend.register_backend("simnccl", devices=["sim"], func=lambda _store, rank, size, _:
                                  FakeProcessGroup._create_internal(rank, size))
    return start(store=dist.HashStore(), rank=0, world_size=size)
