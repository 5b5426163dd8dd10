"""For 2 + 2 ranks: makes a mesh after init_process_group("nccl", device_id=...), without a GPU.

PyTorch then splits the default group, in another way in each version. Gloo stands in for NCCL.
"""
from unittest import mock

import torch
import torch.distributed as dist

c10d = dist.distributed_c10d


class Lenient(type):
    def __instancecheck__(cls, backend):
        return isinstance(backend, dist.ProcessGroupGloo)


class StandIn(metaclass=Lenient):
    Options = dist.ProcessGroupNCCL.Options

    def __new__(cls, store, rank, size, *_):
        return dist.ProcessGroupGloo(store, rank, size)


c10d.ProcessGroupNCCL = c10d.ProcessGroupNCCL2 = StandIn
c10d._nccl2_device = lambda _: None
dist.init_process_group("cpu:gloo,cuda:nccl")
if dist.group.WORLD.supports_splitting:
    dist.group.WORLD.bound_device_id = torch.device("cuda", 0)
with mock.patch("torch.cuda.is_available", lambda: True), \
        mock.patch("torch.accelerator.is_available" if hasattr(torch, "accelerator")
                   else "torch.cuda.is_available", lambda: True):
    mesh = dist.device_mesh.init_device_mesh("cpu", (2, 2))
rank = dist.get_rank()
for dimension, total in enumerate([2 + rank % 2 * 2, 1 + rank // 2 * 4]):
    dist.all_reduce(value := torch.tensor(rank), group=mesh.get_group(dimension))
    assert value == total
dist.barrier(mesh.get_group(0))
