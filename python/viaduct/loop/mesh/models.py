"""Finds how a model is spread over a site's ranks, and refuses the ways that cannot work."""
from __future__ import annotations

import gc
import math
import sys
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import torch

from ...common.tensors.local_shards import box_of, canonical_name, is_a, is_distributed, unwrap

if TYPE_CHECKING:
    from torch.distributed.tensor import DTensor

# Libraries mark with these a plain tensor that is only a part of the tensor of that name.
PART_MARKS = ("_is_flat_param", "_fsdp_flattened", "_st_info", "ds_id", "tensor_model_parallel")
USE_DTENSOR = ("Shard the model with torch.distributed.fsdp.fully_shard (FSDP2) or "
               "parallelize_module, whose DTensors say which part a rank has.")


def check_parameter(name: str, tensor: torch.Tensor) -> None:
    """Raises ValueError for a parameter that has no values, or whose place is not known."""
    if torch.nn.parameter.is_lazy(tensor):
        raise ValueError(f"'{name}' belongs to a lazy module and has no shape yet. Run one forward "
                         "pass before viaduct.join.")
    if tensor.is_meta:
        raise ValueError(f"'{name}' is on the meta device. Call model.to_empty(device=...) and "
                         "initialize the weights before viaduct.join. A pipeline stage deletes "
                         "the layers of other stages.")
    # `is not False`: an index of 0 is a mark too.
    if is_a(tensor, "ShardedTensor") or any(getattr(tensor, mark, False) is not False
                                             for mark in PART_MARKS):
        raise ValueError(f"'{name}' is a rank's part of a larger tensor, as under FSDP1, DeepSpeed "
                         f"or Megatron. {USE_DTENSOR}")
    if tensor.layout != torch.strided:
        raise ValueError(f"'{name}' has the layout {tensor.layout}. Make the parameter dense; its "
                         "gradient may be sparse.")
    try:
        box_of(tensor)
    except ValueError as why:
        raise ValueError(f"'{name}': {why}") from None


def check_model(model: torch.nn.Module) -> None:
    if any(is_a(module, "FullyShardedDataParallel") for module in model.modules()):
        raise ValueError("FullyShardedDataParallel (FSDP1) keeps flat parameters, which differ "
                         f"with the number of ranks. {USE_DTENSOR}")
    for name, tensor in named(model):
        check_parameter(name, tensor)


def named(model: torch.nn.Module) -> Iterator[tuple[str, Any]]:
    return ((canonical_name(name), p) for name, p in unwrap(model).named_parameters())


def ignored_by_ddp(model: torch.nn.Module) -> list[str]:
    """Names the plain parameters that the script has told DDP to leave different on each rank."""
    ignored = set()
    for module in model.modules():
        names = set(getattr(module, "_ddp_params_and_buffers_to_ignore", ()))
        if names:
            ignored |= {id(p) for name, p in module.named_parameters() if name in names}
    return [name for name, p in named(model) if id(p) in ignored and not is_distributed(p)]


def peers(model: torch.nn.Module) -> list[int]:
    """Returns the ranks with which this one shares a DTensor's mesh or DDP's group."""
    meshes = {p.device_mesh for p in model.parameters() if is_distributed(p)}
    found = {rank for mesh in meshes for rank in mesh.mesh.flatten().tolist()}
    for module in model.modules():
        if isinstance(module, torch.nn.parallel.DistributedDataParallel):
            found.update(torch.distributed.get_process_group_ranks(module.process_group))
    return sorted(found)


def is_pipelined(model: torch.nn.Module) -> bool:
    """Tells whether PyTorch runs the model, or a part, as a pipeline stage beside other ranks."""
    pipelining = sys.modules.get("torch.distributed.pipelining")
    if pipelining is None:
        return False
    own = set(map(id, model.parameters()))
    return any(each.group_size > 1 and not own.isdisjoint(map(id, each.submod.parameters()))
               for each in gc.get_objects() if issubclass(type(each), pipelining.PipelineStage))


def sparse_weights(model: torch.nn.Module) -> list[torch.Tensor]:
    """Returns the parameters whose gradients may be sparse."""
    return [module.weight for module in model.modules()
            if isinstance(module, (torch.nn.Embedding, torch.nn.EmbeddingBag)) and module.sparse]


def _data_ranks(tensor: DTensor, owner: torch.nn.Module | None) -> int:
    """Returns over how many ranks FSDP2 averages this DTensor's gradient.

    Its axes are the mesh's first.
    """
    if owner is None:
        return 1
    hybrid = tensor.placements[0].is_replicate() and not is_a(owner, "ReplicateModule")
    return math.prod(tensor.device_mesh.shape[:2 if hybrid else 1])


def not_data_parallel(module: torch.nn.Module, ranks: int,
                      owner: torch.nn.Module | None = None, path: str = "") -> str:
    """Returns why some ranks may have the same samples, or an empty text if nothing says so.

    `owner` is the nearest module around this one that FSDP2 manages.
    """
    if isinstance(module, torch.nn.parallel.DistributedDataParallel):
        if module.process_group.size() != ranks:
            return f"DDP averages over {module.process_group.size()} of the {ranks} ranks"
    owner = module if is_a(module, "FSDPModule") else owner
    for name, tensor in module.named_parameters(recurse=False):
        if is_distributed(tensor) and _data_ranks(tensor, owner) != ranks:
            return (f"'{canonical_name(path + name)}' is a DTensor that FSDP2 does not average "
                    f"over all {ranks} ranks")
    found = (not_data_parallel(child, ranks, owner, f"{path}{name}.")
             for name, child in module.named_children())
    return next((why for why in found if why), "")
