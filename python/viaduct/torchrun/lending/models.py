"""Says whether any rank can compute any micro-batch of a model."""
from __future__ import annotations

import sys
from typing import Any

import torch
import torch.distributed as dist

from ...common.messages.place import Place
from ...common.tensors.local_shards import is_distributed
from ..gradients.mesh import advice
from .wishes import Obstacle

_BATCH_NORM = torch.nn.modules.batchnorm._NormBase


def sharded_parts(model: torch.nn.Module) -> list[Any]:
    kind = getattr(sys.modules.get("torch.distributed.fsdp"), "FSDPModule", ())
    return [each for each in model.modules() if isinstance(each, kind)]


def _shards(model: torch.nn.Module) -> list[Any]:
    """Returns FSDP2's own parameters, as the modules hold whole weights after an evaluation."""
    states = [part._get_fsdp_state() for part in sharded_parts(model)]
    return [each for state in states
            for group in getattr(state, "_fsdp_param_groups", None) or [state._fsdp_param_group]
            if group for each in group.fsdp_params]


def _meshes(model: torch.nn.Module) -> set[tuple[Any, tuple[Any, ...]]]:
    weights = [*(each.sharded_param for each in _shards(model)), *model.parameters()]
    return {(each.device_mesh, each.placements) for each in weights if is_distributed(each)}


def shard_groups(model: torch.nn.Module) -> list[dist.ProcessGroup]:
    return [mesh.get_group(mesh.ndim - 1) for mesh, _ in _meshes(model)]


def _obstacle_of_shards(model: torch.nn.Module, place: Place) -> Obstacle | None:
    for group in shard_groups(model):
        if len(set(map(place.site_of, dist.get_process_group_ranks(group)))) > 1:
            return Obstacle("FSDP shards the model across sites", advice(place))
    meshes = _meshes(model)
    if not meshes or any(mesh.ndim != 2 or mesh.size() != place.size or not places[0].is_replicate()
                         for mesh, places in meshes):
        return Obstacle("its mesh has other dimensions than replicas and shards")
    held = {id(getattr(each._module_info.module, each._module_info.param_name))
            for each in _shards(model)}
    for name, each in model.named_parameters():
        if each.requires_grad and id(each) not in held:
            return Obstacle(f"FSDP does not sum the gradients of `{name}`", "Shard the whole model")
    return None


def obstacle(model: torch.nn.Module, place: Place, trust: frozenset[str]) -> Obstacle | None:
    for name, each in model.named_modules():
        if (isinstance(each, _BATCH_NORM) and each.training and each.track_running_stats
                and "running_mean" not in trust):
            return Obstacle(f"each forward pass updates the running statistics of `{name}`, which "
                            "would follow other samples", "Use a norm without such buffers")
    copies = [each for each in model.modules()
              if isinstance(each, torch.nn.parallel.DistributedDataParallel)]
    if sharded_parts(model) and not copies:
        return _obstacle_of_shards(model, place)
    if len(copies) != 1 or copies[0].process_group.size() != place.size or _meshes(model):
        return Obstacle("it does not train one model on all ranks with DDP or FSDP2")
    return None
