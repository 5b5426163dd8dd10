"""For 2 + 2 ranks, of which site b may have only CPUs: all sites make the same groups of a mesh."""
import os
import sys

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh

import simgpu

is_mixed = "mixed" in sys.argv
device = simgpu.start(not (is_mixed and os.environ["VIADUCT_SITE"] == "b"))
rank, mesh = dist.get_rank(), init_device_mesh(device.type, (2, 2))
assert is_mixed or dist.group.WORLD.bound_device_id == device
dist.all_gather_object(names := [None] * 4, mesh.get_group(0).group_name)
assert names[:2] == names[2:], names
for dimension, total in enumerate([2 + rank % 2 * 2, 1 + rank // 2 * 4]):
    dist.all_reduce(value := torch.full((1,), float(rank), device=device),
                    group=mesh.get_group(dimension))
    assert value.item() == total
dist.all_reduce(value, group=dist.new_group())
assert value.item() == 12
dist.new_group([0, 2], backend="fake")      # as torchtitan makes them for unused dimensions
dist.destroy_process_group()
