"""Tests each collective of the script's NCCL group with known data, before a site first uses it.

NCCL does not notice when a link delivers wrong data. An all-to-all even opens new links, between
all pairs of GPUs, with buffers for each. So no collective is tested that is not used.
"""
from __future__ import annotations

import os
from typing import Callable

import torch

from ...common.tensors import devices
from . import nccl
from .site import Site

VARIABLE = "VIADUCT_NCCL"
MESSAGE_ELEMENTS, TOTAL_ELEMENTS = 1 << 19, 1 << 22     # NCCL has other kernels for small messages
Trial = Callable[[Site, torch.device], bool]            # whether this rank got the right data
notices = devices.fallbacks


def _pattern(site: Site, key: int) -> torch.Tensor:
    """Returns small whole numbers, whose sums are exact in any order."""
    length = min(MESSAGE_ELEMENTS, TOTAL_ELEMENTS // site.size)
    return torch.randint(1, 256, (length,), generator=torch.Generator("cpu").manual_seed(key),
                         dtype=torch.float32, device="cpu")


def _table(site: Site, first: int, step: int) -> torch.Tensor:
    return torch.cat([_pattern(site, first + peer * step) for peer in range(site.size)])


def all_reduce(site: Site, gpu: torch.device) -> bool:
    mine = _pattern(site, site.rank).to(gpu)
    nccl.begin_mean(mine).wait()
    # NCCL rounds each addend when it divides it.
    return torch.allclose(mine.cpu(), _table(site, 0, 1).view(site.size, -1).mean(0),
                          rtol=(site.size + 2) * torch.finfo(torch.float32).eps, atol=0)


def reduce_scatter(site: Site, gpu: torch.device) -> bool:
    right = _table(site, site.rank, site.size).view(site.size, -1).sum(0)
    taken = torch.zeros_like(right, device=gpu)
    nccl.reduce_scatter(taken, _table(site, site.rank * site.size, 1).to(gpu))
    return torch.equal(taken.cpu(), right)


def all_gather(site: Site, gpu: torch.device) -> bool:
    right = _table(site, 0, 1)
    taken = torch.zeros_like(right, device=gpu)
    nccl.all_gather(taken, _pattern(site, site.rank).to(gpu))
    return torch.equal(taken.cpu(), right)


def broadcast(site: Site, gpu: torch.device) -> bool:
    mine = _pattern(site, site.rank).to(gpu)
    nccl.broadcast(mine)
    return torch.equal(mine.cpu(), _pattern(site, 0))


def all_to_all(site: Site, gpu: torch.device) -> bool:
    right = _table(site, site.rank, site.size)
    taken = torch.zeros_like(right, device=gpu)
    nccl.all_to_all(taken, _table(site, site.rank * site.size, 1).to(gpu))
    return torch.equal(taken.cpu(), right)


def _is_off() -> bool:
    wish = os.environ.get(VARIABLE) or "auto"
    if wish not in ("auto", "off"):
        raise ValueError(f"{VARIABLE} is '{wish}'. Set it to auto or off.")
    return wish == "off"


class Proofs:
    """Remembers which of NCCL's collectives have passed their trial.

    After one trial has failed, the site uses NCCL no more.
    """

    def __init__(self, site: Site) -> None:
        self._site, self.is_trusted = site, True
        self._passed: set[Trial] = set()

    def passes(self, trial: Trial, gpu: torch.device) -> bool:
        """Runs a trial once, and returns whether NCCL is still trusted. It is collective."""
        if self.is_trusted and trial not in self._passed:
            self.is_trusted = not any(self._site.share(_is_off)) and self._run(trial, gpu)
            self._passed.add(trial)
        return self.is_trusted

    def _run(self, trial: Trial, gpu: torch.device) -> bool:
        if devices.is_gpu(gpu):     # NCCL may allocate now, and cannot use what PyTorch keeps
            devices.module_of(gpu).empty_cache()
        right = self._site.share(lambda: trial(self._site, gpu))
        if not all(right):
            notices.append(
                f"NCCL delivered wrong data to rank {right.index(False)} in {trial.__name__}, so "
                "the site sums in host memory, which is slower. The script's own NCCL calls may be "
                "wrong too: check the machine with `viaduct doctor`, and try NCCL_P2P_DISABLE=1.")
        return all(right)
