"""Tests the script's NCCL group with known data before a site sums over it.

DDP only all-reduces. An all-to-all opens other links, between all pairs of GPUs,
and NCCL does not notice when one of them delivers wrong data.
"""
from __future__ import annotations

import os
from typing import Callable

import torch
import torch.distributed as dist

from ..tensors import devices
from .site import Site

VARIABLE = "VIADUCT_NCCL"
MESSAGE_BYTES, TOTAL_BYTES = 1 << 21, 1 << 24       # NCCL has other kernels for small messages
CPU = torch.device("cpu")
AllToAll = Callable[[torch.Tensor, torch.Tensor], object]
notices = devices.fallbacks
_chosen: dict[torch.device, torch.device] = {}


def _pattern(source: int, target: int, length: int) -> torch.Tensor:
    keys = torch.arange(length, dtype=torch.int64) + (source * 4099 + target + 1) * 104729
    return (keys * 48271 % 2147483647 % 255 + 1).to(torch.uint8)


def fault(site: Site, device: torch.device, all_to_all: AllToAll) -> str:
    """Collective. What went wrong on the first rank that found something, or ""."""
    length = min(MESSAGE_BYTES, TOTAL_BYTES // site.size)
    sent = torch.cat([_pattern(site.rank, peer, length) for peer in range(site.size)]).to(device)
    taken = torch.zeros_like(sent)
    all_to_all(taken, sent)
    wrong = [peer for peer, got in enumerate(taken.cpu().split(length))
             if not torch.equal(got, _pattern(peer, site.rank, length))]
    found = site.share(lambda: wrong[:1])
    return next((f"NCCL delivered wrong data from rank {peers[0]} to rank {rank}"
                 for rank, peers in enumerate(found) if peers), "")


def _is_off() -> bool:
    wish = os.environ.get(VARIABLE) or "auto"
    if wish not in ("auto", "off"):
        raise ValueError(f"{VARIABLE} is '{wish}'. Set it to auto or off.")
    return wish == "off"


def choose(site: Site, gpu: torch.device, all_to_all: AllToAll) -> torch.device:
    """Collective. Where the site sums: on this GPU, or on the CPU."""
    if any(site.share(_is_off)):
        return CPU
    # NCCL allocates buffers for each peer now, and cannot use what PyTorch's allocator keeps.
    torch.cuda.empty_cache()
    why = fault(site, gpu, all_to_all)
    if not why:
        return gpu
    notices.append(f"{why}, so the site sums in host memory, which is slower. The script's own "
                   "NCCL calls may be wrong too: check the machine with `viaduct doctor`, and try "
                   "NCCL_P2P_DISABLE=1.")
    return CPU


def proven(site: Site, gpu: torch.device) -> torch.device:
    """choose(), once per process."""
    if gpu not in _chosen:
        _chosen[gpu] = choose(site, gpu, dist.all_to_all_single)
    return _chosen[gpu]
