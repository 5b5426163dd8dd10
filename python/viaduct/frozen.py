"""Frozen parameters that a run does not hold: each process loads them itself.

Only a fingerprint of each goes along. So a process whose base model is another one is told before
it trains.
"""
from __future__ import annotations

import math
from typing import Any, Dict, List, Tuple

import torch

from . import parallel
from .tensors import FROZEN, Held

NAME = "viaduct.frozen"         # (parameters, 8): bytes of the fingerprints, in the model's order
AT_ONCE = 2**22                 # elements; a fingerprint needs 16 bytes for each
WORTH_A_HINT = 10               # times as many frozen elements as trained ones

Named = List[Tuple[str, torch.Tensor]]


def find(model: torch.nn.Module, groups: List[Dict[str, Any]]) -> Named:
    """Parameters that the optimizer does not train, with elements, each under its first name."""
    trained = {id(p) for g in groups for p in g["params"] if p.requires_grad}
    return [(name.replace("_orig_mod.", ""), p) for name, p in model.named_parameters()
            if id(p) not in trained and p.numel()]


def is_large(held: List[Held]) -> bool:
    """Whether a run that holds all of this holds frozen parameters for the most part."""
    # A parameter that requires a gradient may belong to another optimizer.
    sizes = [(h.flags, math.prod(h.dims)) for h in held if not h.alias
             and not (h.flags == FROZEN and h.tensor.requires_grad)]
    return (sum(n for flags, n in sizes if flags == FROZEN)
            > WORTH_A_HINT * sum(n for flags, n in sizes if not flags))


def _sum_of_part(part: torch.Tensor, region: parallel.Region, shape: Tuple[int, ...]) -> int:
    """Each element's bits times an odd number that says where it is, modulo 2^64. So sums over the
    parts of a tensor add up to the whole tensor's."""
    width = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}[part.element_size()]
    places = torch.zeros((), dtype=torch.int64, device=part.device)
    for dim, (first, count) in enumerate(region):
        own = torch.arange(first, first + count, device=part.device)
        places = places.unsqueeze(-1) * shape[dim] + own
    return int((part.view(width).long() * (2 * places + 1)).sum())


def fingerprint(tensor: torch.Tensor) -> int:
    """Of the part that this rank gives: between -2^63 and 2^63."""
    place = parallel.place_of(tensor)
    if not (place.gives if place else parallel.first_of_model()):
        return 0
    part = parallel.local(tensor).detach()
    part = part.reshape(1) if not part.dim() else part
    region = place.region if place else tuple((0, n) for n in part.shape)
    shape = tuple(tensor.shape) or (1,)
    rows = max(1, AT_ONCE // max(1, part[:1].numel()))
    total = sum(_sum_of_part(part[at:at + rows],
                             ((region[0][0] + at, len(part[at:at + rows])), *region[1:]), shape)
                for at in range(0, len(part), rows))
    return (total + 2**63) % 2**64 - 2**63


def fingerprints(params: Named) -> torch.Tensor:
    """fp32, shape (parameters, 8): bytes, the same on all ranks that hold one model together."""
    sums = torch.tensor([fingerprint(p) for _, p in params], dtype=torch.int64, device="cpu")
    if parallel.model_ranks() > 1:
        import torch.distributed as dist
        mesh = parallel.mesh()
        there = sums.to(mesh.device_type)
        dist.all_reduce(there)
        sums = there.cpu()
    return sums.view(torch.uint8).view(-1, 8).float()


def check(params: Named, own: torch.Tensor, of_run: torch.Tensor) -> None:
    """own, of_run: fingerprints()."""
    differ = (own != of_run.cpu()).any(1).nonzero().flatten().tolist()
    if differ:
        raise RuntimeError(
            f"{len(differ)} of {len(params)} frozen parameters differ from those that the run "
            f"began with, first '{params[differ[0]][0]}'. With ignore_frozen_params=True every "
            "process must load the same pretrained model, in the same dtype.")
