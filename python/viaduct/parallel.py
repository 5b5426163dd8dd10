"""Ranks that hold one model together (`parallel:` in the spec), as a DeviceMesh.

    mesh = viaduct.mesh()
    fully_shard(model, mesh=mesh["shard"])
    run = viaduct.join(model, optimizer, samples=len(data))

Each group of shard * tensor ranks of a site is a torch.distributed world of its own; between the
groups the run is data parallel, which no script sees. A rank gets and gives its own part of each
tensor, so nobody gathers a whole model.
"""
from __future__ import annotations

import math
import os
from typing import Any, Dict, List, NamedTuple, Optional, Tuple

import torch

from . import hosts
from .loop.mesh.site import LOST

DIMS = ("shard", "tensor")
Region = Tuple[Tuple[int, int], ...]

_made: Optional[Any] = None


def sizes(text: Optional[str] = None) -> Dict[str, int]:
    """How many ranks share a model, by dimension: {"shard": 4, "tensor": 2}; 1 without a spec."""
    text = os.environ.get("VIADUCT_PARALLEL", "") if text is None else text
    given = dict(pair.split("=") for pair in text.split(",") if pair)
    return {name: int(given.get(name, 1)) for name in DIMS}


def model_ranks() -> int:
    together = 1
    for size in sizes().values():
        together *= size
    return together


def check_gpus(store: Any, rank: int, together: int, gpu: str) -> None:
    """NCCL needs a GPU for each rank, and says so late and in words of its own. Where no ranks hold
    a model together, several may compute on one."""
    store.set(f"gpu-{rank}", gpu)
    found: Dict[str, int] = {}
    for other in range(together):
        its = store.get(f"gpu-{other}").decode()
        if its in found:
            raise RuntimeError(
                f"viaduct.mesh: ranks {found[its]} and {other} of those that hold a model together "
                "compute on the same GPU, and NCCL needs one for each. Give the site at most as "
                "many ranks as its hosts have GPUs, or let them compute on CPUs: worker: {env: "
                "{CUDA_VISIBLE_DEVICES: ''}}. Where a rank sees several GPUs, it takes the one of "
                "torch.cuda.set_device(...).")
        found[its] = other


def mesh() -> Any:
    """The DeviceMesh of the ranks that hold this rank's model: dimensions "shard" and "tensor".

    Starts torch.distributed (NCCL on GPUs, gloo elsewhere). Alone, and without `parallel` in the
    spec, both dimensions have size 1, so the same script runs everywhere.
    """
    global _made
    if _made is not None:
        return _made
    import torch.distributed as dist
    from torch.distributed.device_mesh import init_device_mesh
    shape, together = sizes(), model_ranks()
    rank = int(os.environ.get("VIADUCT_RANK", 0))
    device = "cuda" if torch.cuda.is_available() else "cpu"
    if not dist.is_initialized() and together > 1 and os.environ.get("VIADUCT_PHASE") == "probe":
        # `viaduct plan` measures one rank. Its collectives return at once, with wrong values.
        from torch.testing._internal.distributed.fake_pg import FakeStore
        dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=together)
    if not dist.is_initialized():
        hosts.choose_interface()
        store = hosts.meet(rank, together)
        if device == "cuda":
            own = torch.cuda.current_device()
            torch.cuda.set_device(own)          # else the mesh chooses one
            check_gpus(store, rank % together, together,
                       str(getattr(torch.cuda.get_device_properties(own), "uuid", rank)))
        dist.init_process_group("nccl" if device == "cuda" else "gloo", store=store,
                                rank=rank % together, world_size=together)
    if dist.get_world_size() != together:
        raise RuntimeError(f"torch.distributed has {dist.get_world_size()} processes, and "
                           f"`parallel` of the spec lets {together} ranks hold one model: leave "
                           "init_process_group to viaduct.mesh().")
    _made = init_device_mesh(device, tuple(shape.values()), mesh_dim_names=DIMS)
    return _made


def _coordinates() -> Dict[str, int]:
    """Where this rank is in mesh(), by dimension."""
    rank = int(os.environ.get("VIADUCT_RANK", 0)) % model_ranks()
    return {"shard": rank // sizes()["tensor"], "tensor": rank % sizes()["tensor"]}


def lost_rank(why: Optional[BaseException]) -> bool:
    """Whether this exception only says that another rank of the model is gone. The site's ranks are
    then started again together."""
    import torch.distributed as dist
    if model_ranks() == 1:
        return False
    return isinstance(why, getattr(dist, "DistError", ())) or (
        isinstance(why, RuntimeError) and any(word in str(why) for word in LOST))


class Place(NamedTuple):
    """What this rank has of a tensor."""

    region: Region      # (first, count) by dimension of the whole tensor
    gives: bool         # another rank has the same part and gives it, when false


def _ranks_of(tensor: Any) -> List[int]:
    """The ranks of this model that hold the tensor together with this one."""
    if hasattr(tensor, "placements"):
        return tensor.device_mesh.mesh.flatten().tolist()
    return [int(os.environ.get("VIADUCT_RANK", 0)) % model_ranks()]


def place_of(tensor: Any) -> Optional[Place]:
    """None: the whole tensor. Parts are DTensors: fully_shard and parallelize_module make them."""
    placements = getattr(tensor, "placements", None)
    if placements is None:
        return None
    at = tensor.device_mesh.get_coordinate()
    region: List[Tuple[int, int]] = [(0, n) for n in tensor.shape]
    # A mesh of only some ranks exists several times, and each copy holds the whole tensor.
    gives = 0 in _ranks_of(tensor)
    by_dim = list(enumerate(placements))
    # fully_shard after parallelize_module cuts what tensor parallelism has left: _StridedShard.
    strided = [p for p in by_dim if "Strided" in type(p[1]).__name__]
    for dim, placement in [p for p in by_dim if p not in strided] + strided:
        size = tensor.device_mesh.size(dim)
        if placement.is_replicate():
            gives = gives and at[dim] == 0
            continue
        if not hasattr(placement, "dim"):
            raise TypeError(f"viaduct.join: a parameter with the placement {placement} is not "
                            "supported; shard or replicate it.")
        later = math.prod(tensor.device_mesh.size(d) for d, p in by_dim[dim + 1:]
                          if getattr(p, "dim", None) == placement.dim)
        if getattr(placement, "split_factor", later) != later:
            raise TypeError(f"viaduct.join: a parameter with the placements {placements} is not "
                            "supported, because a rank's part is not contiguous. Use one parameter "
                            "for each matrix of a fused layer.")
        first, count = region[placement.dim]
        chunk = -(-count // size)       # as torch.chunk
        lo, hi = min(chunk * at[dim], count), min(chunk * (at[dim] + 1), count)
        region[placement.dim] = first + lo, hi - lo
    return Place(tuple(region), gives)


def first_of_model() -> bool:
    """Whether this rank speaks for those that hold its model together."""
    return int(os.environ.get("VIADUCT_RANK", 0)) % model_ranks() == 0


def share() -> Tuple[int, int]:
    """(i, n): this is rank i of n that have different samples of one lane: those that shard."""
    return _coordinates()["shard"], sizes()["shard"]


def check(name: str, tensor: torch.Tensor, trained: bool) -> None:
    """Refuses a model that is cut otherwise than the spec says."""
    ranks, shape = _ranks_of(tensor), sizes()
    if len(ranks) > model_ranks():
        raise ValueError(f"viaduct.join: '{name}' is spread over {len(ranks)} processes, and the "
                         f"spec lets {model_ranks()} hold one model. Set parallel: {{shard: "
                         f"{len(ranks)}}} in the spec and take the mesh from viaduct.mesh().")
    # The shards have different samples, and only FSDP takes the mean of their gradients.
    if trained and len({rank // shape["tensor"] for rank in ranks}) < shape["shard"]:
        raise ValueError(f"viaduct.join: the spec shards the model over {shape['shard']} ranks, "
                         f"but '{name}' is not sharded over them. Before viaduct.join: "
                         'fully_shard(model, mesh=viaduct.mesh()["shard"]).')


def fsdp_modules(*models: Optional[torch.nn.Module]) -> List[Any]:
    return [m for model in models if model is not None for m in model.modules()
            if any(kind.__name__ == "FSDPModule" for kind in type(m).__mro__)]


def reshard(modules: List[Any]) -> None:
    """After a forward pass without a backward pass, FSDP keeps whole copies of some parameters. The
    next forward pass would use them instead of the parts."""
    for module in modules:
        module.reshard()


def local(tensor: torch.Tensor) -> torch.Tensor:
    """The memory that this rank has of a tensor; writing to it changes the tensor."""
    return tensor.to_local() if hasattr(tensor, "placements") else tensor


def local_gradient(param: torch.Tensor) -> torch.Tensor:
    """This rank's part of .grad, which must not be None."""
    grad: Any = param.grad
    if not hasattr(grad, "placements"):
        return grad
    if grad.placements != param.placements:     # a partial sum, for instance
        grad = grad.redistribute(placements=param.placements)
    return grad.to_local()


def cut(whole: torch.Tensor, place: Optional[Place]) -> torch.Tensor:
    """A view of what this rank has of the tensor."""
    for dim, (first, count) in enumerate(place.region if place else ()):
        whole = whole.narrow(dim, first, count)
    return whole


def mean_of(value: torch.Tensor) -> torch.Tensor:
    """The mean over the ranks that shard this model."""
    if sizes()["shard"] == 1:
        return value
    import torch.distributed as dist
    dims = mesh()
    total = value.to(dims.device_type, copy=True)
    dist.all_reduce(total, group=dims["shard"].get_group())
    return (total / sizes()["shard"]).to(value.device)


def clip_(params: List[Tuple[torch.Tensor, bool]], max_norm: float) -> torch.Tensor:
    """torch.nn.utils.clip_grad_norm_ over all ranks that hold this model; torch's own refuses
    parameters of several meshes. With each parameter: whether this rank gives its part."""
    if model_ranks() == 1:
        return torch.nn.utils.clip_grad_norm_([p for p, _ in params], max_norm)
    import torch.distributed as dist
    found = [(p, local_gradient(p), gives) for p, gives in params if p.grad is not None]
    total = torch.zeros((), device=mesh().device_type)
    for _, grad, gives in found:
        if gives:
            total += torch.linalg.vector_norm(grad, dtype=torch.float32).to(total.device) ** 2
    dist.all_reduce(total)
    norm = total.sqrt()
    factor = (max_norm / (norm + 1e-6)).clamp(max=1.0)
    for param, _, _ in found:
        local(param.grad).mul_(factor.to(param.device))     # type: ignore[arg-type]
    return norm


def mean(value: float) -> float:
    return value if sizes()["shard"] == 1 else float(mean_of(torch.tensor(value,
                                                                          dtype=torch.float64)))


def minimum(value: int) -> int:
    """Over all ranks that hold this model."""
    if model_ranks() == 1:
        return int(value)
    import torch.distributed as dist
    least = torch.tensor(int(value), device=mesh().device_type)
    dist.all_reduce(least, op=dist.ReduceOp.MIN)
    return int(least)


def first_weights(whole: Dict[int, torch.Tensor]) -> Dict[int, torch.Tensor]:
    """Tensors as this process made them, by index, as whole fp32 tensors that last.

    Ranks that hold one model together share a host's memory: each writes its part of it.
    """
    if model_ranks() == 1:
        return {i: local(t).detach().cpu().clone() for i, t in whole.items()}
    mesh()
    shared = hosts.Shared(sum(t.numel() for t in whole.values()), mesh().device_type)
    found, at = {}, 0
    for i, t in whole.items():
        found[i] = shared.flat[at:at + t.numel()].view(t.shape)
        at += t.numel()
        place = place_of(t)
        if place.gives if place else first_of_model():
            cut(found[i], place).copy_(local(t).detach())
    shared.whole()
    return found
