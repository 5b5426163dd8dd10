"""The mesh with the sites as its outer dimension."""
from __future__ import annotations

import json
import os

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh

from ...common.messages.place import VARIABLE, Place, from_environment
from ...common.settings import is_torchrun


def _shape(place: Place) -> tuple[int, int] | None:
    sizes = {site.ranks for site in place.sites}
    return (len(place.sites), sizes.pop()) if len(sizes) == 1 else None


def advice(place: Place) -> str:
    """Returns how to keep a model's shards inside the sites, as a sentence without its stop."""
    shape = _shape(place)
    if not shape:
        return "Use DDP, or equal sites and FSDP2 with one replica per site"
    return (f"Use DDP, or FSDP2 on a mesh of {shape[0]} replicas by {shape[1]} shards "
            "(viaduct.mesh(), or your framework's replicate and shard sizes)")


def _shape_of_world() -> tuple[int, int]:
    if not is_torchrun():
        return 1, dist.get_world_size() if dist.is_initialized() else int(os.environ["WORLD_SIZE"])
    if VARIABLE not in os.environ:      # a rehearsal runs the program under plain torchrun
        ranks = json.loads(os.environ["VIADUCT_LOOP"])["ranks"]
        return len(ranks), ranks[0]
    place = from_environment()
    shape = _shape(place)
    if not shape:
        sizes = ", ".join(f"{site.name} has {site.ranks}" for site in place.sites)
        raise ValueError(f"viaduct.mesh() needs sites with equally many ranks, but {sizes}.")
    return shape


def over_sites() -> DeviceMesh:
    """Makes the mesh of viaduct.mesh(). All ranks call it together."""
    if "WORLD_SIZE" not in os.environ and not dist.is_initialized():      # started by hand
        dist.init_process_group(store=dist.HashStore(), rank=0, world_size=1)
    shape = _shape_of_world()
    on_cpu = not torch.cuda.is_available() or (dist.is_initialized()
                                               and dist.get_backend() == "gloo")
    return init_device_mesh("cpu" if on_cpu else "cuda", shape,
                            mesh_dim_names=("replicate", "shard"))
