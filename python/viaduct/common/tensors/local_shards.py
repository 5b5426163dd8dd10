"""Which part of a tensor a rank holds, and what the tensor is called without its wrappers."""
from __future__ import annotations

import functools
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import torch

if TYPE_CHECKING:
    from torch.distributed.tensor import DTensor
    from typing_extensions import TypeGuard

# Attributes under which torch.compile, activation checkpointing and FSDP1 keep the module.
WRAPPED = ("_orig_mod", "_checkpoint_wrapped_module", "_fsdp_wrapped_module")
# the packages that split a model, and where they leave hooks in a module
SPLITTERS = ("torch.distributed.fsdp", "torch.distributed._composable.fsdp",
             "torch.distributed.tensor", "torch.distributed._tensor")
HOOKS = ("_forward_pre_hooks", "_forward_hooks", "_state_dict_pre_hooks",
         "_load_state_dict_pre_hooks", "_load_state_dict_post_hooks")
Span = tuple[int, int]      # first index, count


class Box(NamedTuple):
    """Consecutive indices in each dimension of a whole tensor. A scalar's box is ((), ())."""

    first: tuple[int, ...]
    count: tuple[int, ...]      # type: ignore[assignment]


def whole(shape: Sequence[int]) -> Box:
    return Box((0,) * len(shape), tuple(shape))


def intersect(a: Box, b: Box) -> Box | None:
    """The elements that are in both; None if there are none."""
    first = tuple(map(max, a.first, b.first))
    count = tuple(min(i + m, j + n) - at
                  for at, i, m, j, n in zip(first, a.first, a.count, b.first, b.count))
    return Box(first, count) if all(n > 0 for n in count) else None


def cut(tensor: torch.Tensor, held: Box, part: Box) -> torch.Tensor:
    """A view of `part`, of a plain tensor that holds the box `held`."""
    for dim, (origin, first, count) in enumerate(zip(held.first, part.first, part.count)):
        if count != held.count[dim]:
            tensor = tensor.narrow(dim, first - origin, count)
    return tensor


def is_distributed(tensor: object) -> TypeGuard[DTensor]:
    """Whether it is a DTensor. Importing that class would cost a script without any a second."""
    return hasattr(tensor, "placements")


def local(tensor: torch.Tensor) -> torch.Tensor:
    """The memory that this rank has of a tensor, outside autograd. Writing to it changes it."""
    if is_distributed(tensor):
        tensor = tensor._local_tensor       # to_local() takes many times as long
        if hasattr(tensor, "trigger_wait"):     # the result of a collective that may still run
            tensor = tensor.trigger_wait()
    return tensor.detach() if tensor.requires_grad else tensor


def _share(spans: list[Span], parts: int, index: int) -> list[Span]:
    """Part `index` of the indices in `spans`, as torch.chunk divides them."""
    each = -(-sum(count for _, count in spans) // parts)
    begin, end, found = each * index, each * (index + 1), []
    for first, count in spans:
        low, high = max(begin, 0), min(end, count)
        if low < high:
            found.append((first + low, high - low))
        begin, end = begin - count, end - count
    return found


def box_of(tensor: torch.Tensor) -> Box:
    """What this rank has of a tensor. A rank outside a DTensor's mesh has a count of zeros, (0,)
    for a scalar. Raises ValueError where the part is no box."""
    if not is_distributed(tensor):
        return whole(tensor.shape)
    mesh, placements = tensor.device_mesh, tensor.placements
    at = mesh.get_coordinate()
    if at is None:
        return whole((0,) * max(tensor.dim(), 1))
    box = _box_at(tuple(at), tuple(mesh.shape), tuple(placements), tuple(map(type, placements)),
                  tuple(tensor.shape))
    has = tuple(local(tensor).shape)
    if has != box.count and (0 not in has or 0 not in box.count):
        raise ValueError(f"a rank has {has} of a tensor of shape {tuple(tensor.shape)}, and its "
                         f"placements {placements} say {box.count}. Divide it as torch.chunk "
                         "does, and give DTensor.from_local the shape and stride of the whole.")
    return box


@functools.lru_cache(maxsize=4096)
def _box_at(at: tuple[int, ...], mesh_shape: tuple[int, ...], placements: tuple[Any, ...],
            kinds: tuple[type, ...], shape: tuple[int, ...]) -> Box:
    """kinds: only for the cache, as some versions take a strided shard as equal to a plain one.
    The mesh is no key, because it would keep its process groups alive."""
    spans = [[(0, int(n))] for n in shape]
    dims = []
    for axis, placement in enumerate(placements):
        if placement.is_replicate():
            continue
        if not hasattr(placement, "dim"):
            raise ValueError(f"a tensor with the placement {placement} has no value of its own on "
                             "a rank. Redistribute it to Shard or Replicate.")
        # A strided shard takes its share of each piece that a later axis will cut off.
        pieces, dim = int(getattr(placement, "split_factor", 1)), placement.dim
        spans[dim] = [span for piece in range(pieces) for span in
                      _share(_share(spans[dim], pieces, piece), mesh_shape[axis], at[axis])]
        dims += [dim] if mesh_shape[axis] > 1 else []
    if len(set(dims)) < len(dims) and not hasattr(sys.modules[type(placement).__module__],
                                                  "_StridedShard"):
        raise ValueError("this PyTorch does not record in which order a dimension was sharded "
                         "twice. Use PyTorch 2.5 or later for FSDP2 with tensor parallelism.")
    box = Box(tuple(found[0][0] if found else n for found, n in zip(spans, shape)),
              tuple(sum(count for _, count in found) for found in spans))
    if any(found and sum(found[-1]) != first + count for found, first, count in zip(spans, *box)):
        raise ValueError(f"with the placements {placements}, a rank's part of a tensor of shape "
                         f"{shape} is not contiguous. Use one parameter for each "
                         "matrix of a fused layer, and sizes that the mesh divides.")
    return box


def canonical_name(name: str) -> str:
    """A name within unwrap(model), without the wrappers of inner modules. DDP's `module` is not
    taken out here, because a script may give that name to a module of its own."""
    return ".".join(word for word in name.split(".") if word not in WRAPPED)


def unwrap(model: torch.nn.Module) -> torch.nn.Module:
    """The module inside DDP, DataParallel, torch.compile and activation checkpointing."""
    parallel = (torch.nn.parallel.DistributedDataParallel, torch.nn.DataParallel)
    while True:
        keys = ("module",) if isinstance(model, parallel) else WRAPPED
        inner = next((model._modules[key] for key in keys if key in model._modules), None)
        if inner is None:
            return model
        model = inner


def is_a(module: object, name: str) -> bool:
    """Tells what isinstance would, without importing the class."""
    return any(kind.__name__ == name for kind in type(module).__mro__)


def reshard(model: torch.nn.Module) -> None:
    """Makes the modules of FSDP2 show this rank's shards again.

    After a forward pass without a backward pass, FSDP2 shows whole copies of parameters.
    """
    for module in model.modules():
        if is_a(module, "FSDPModule"):
            cast(Any, module).reshard()


def make_plain(model: torch.nn.Module) -> None:
    """Undoes fully_shard and parallelize_module in a world of one rank, where each part is whole.

    Neither load_state_dict nor torch.export takes such a model, and PyTorch has no call for this.
    """
    reshard(model)
    for module in [each for each in model.modules() if is_a(each, "FSDPModule")]:
        module.__class__ = type(module).__bases__[-1]       # FSDP's class is (FSDPModule, original)
    plain: dict[Any, torch.Tensor] = {}     # tied tensors stay tied
    for module in model.modules():
        for hooks in (getattr(module, name) for name in HOOKS):
            for key, hook in list(hooks.items()):
                if (getattr(hook, "__module__", None) or "").startswith(SPLITTERS):
                    del hooks[key]
        for tensors in cast(Any, (module._parameters, module._buffers)):
            for name, t in tensors.items():
                if not is_distributed(t):
                    continue
                if t not in plain:
                    plain[t] = local(t).detach()
                    if tensors is module._parameters:
                        plain[t] = torch.nn.Parameter(plain[t], t.requires_grad)
                tensors[name] = plain[t]
