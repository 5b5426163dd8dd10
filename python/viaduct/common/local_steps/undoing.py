"""Finds a weight whose merges do not last, whatever puts it back.

The first step after such a merge is an ordinary step minus the merge. The second step shows what an
ordinary one is. A clamp or a large rate can also reverse a merge. But only with a second copy of
the weights do the sites drift apart, so that the merges get longer. Only then is a finding sure.
"""
from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import NamedTuple

import torch

from ..tensors.likeness import is_real
from ..tensors.local_shards import local

FIRST_ROUNDS, EVERY_ROUNDS = 64, 7      # the merges that it follows
LARGEST, ELEMENTS = 16, 96              # the weights that it follows, and how much of each
TOLERANCE = 0.3         # of the share of a merge that is taken back
LEFT = 0.1              # of a merge, if the round has no second step
LEAST_MERGES, MOST = 4, 0.8
DRIFT = 1.5             # the newest undone merge is so much longer than the first


class Finding(NamedTuple):
    name: str
    is_sure: bool       # a clamp or a large rate does not explain it


class _Tally:
    """Counts by weight how many merges the next step has reversed."""

    def __init__(self) -> None:
        self._judged: Counter[str] = Counter()
        self._undone: Counter[str] = Counter()

    def add(self, names: list[str], samples: torch.Tensor, jump: torch.Tensor) -> dict[str, float]:
        """Returns the length of this merge for each weight in which it is undone."""
        before, merged, first, *second = samples
        counts = (jump != 0).sum(1) >= ELEMENTS // 8        # a few may return by rounding
        if second:
            share = ((second[0] - 2 * first + merged) * jump).sum(1) / jump.square().sum(1)
            undone = counts & ((share - 1).abs() < TOLERANCE)
        else:
            undone = counts = counts & ((first - before).norm(dim=1) < LEFT * jump.norm(dim=1))
        self._judged.update(dict(zip(names, counts.tolist())))
        self._undone.update(dict(zip(names, undone.tolist())))
        return {name: length for name, is_undone, length
                in zip(names, undone.tolist(), jump.norm(dim=1).tolist()) if is_undone}

    def is_usual(self, name: str) -> bool:
        return self._undone[name] >= max(LEAST_MERGES, MOST * self._judged[name])


def _is_held(samples: torch.Tensor, is_coarse: torch.Tensor) -> torch.Tensor:
    """Marks the elements that a bound or a mask may hold."""
    before, merged, first, *second = samples
    # Such an element returns to just its value, or stays where the first step has left it.
    rests = (first == before) | (first == (second or [merged])[0])
    # With 16 bits, so does each element whose step is lost in the rounding.
    is_at_edge = (first == 0) | (first == first.amax(1, True)) | (first == first.amin(1, True))
    return rests & (is_at_edge | ~is_coarse[:, None])


class Undoing:
    """Only verdict() waits for a GPU."""

    def __init__(self) -> None:
        self.step = -1      # of the newest merge that it follows
        self._rounds = 0
        self._followed: Mapping[str, torch.Tensor] = {}
        self._samples: list[torch.Tensor] = []      # before, merged, and after each step
        self._ready: tuple[Mapping[str, torch.Tensor], list[torch.Tensor]] | None = None
        self._all, self._free = _Tally(), _Tally()      # of all elements; of those not held
        self._first_length: dict[str, float] = {}

    def before_merge(self, weights: Mapping[str, torch.Tensor], step: int) -> None:
        self._finish()
        self._rounds += 1
        if self._rounds <= FIRST_ROUNDS or self._rounds % EVERY_ROUNDS == 0:
            names = sorted((name for name in weights if local(weights[name]).numel() > 1),
                           key=lambda name: -weights[name].numel())[:LARGEST]
            self._followed = {name: weights[name] for name in names if is_real(weights[name])
                              and local(weights[name]).numel() >= ELEMENTS}
            self.step = step
            if self._followed:
                self._sample()

    def after_merge(self) -> None:
        if self._samples:
            self._sample()

    def end_step(self, step: int) -> None:
        if len(self._samples) > 1 and step == self.step + len(self._samples) - 1:
            self._sample()
        if len(self._samples) == 4:
            self._finish()

    def _sample(self) -> None:
        parts = [local(each).reshape(-1) for each in self._followed.values()]
        self._samples.append(torch.cat([
            each[::(len(each) // ELEMENTS - 1) | 1][:ELEMENTS].to(parts[0].device)
            for each in parts]))

    def _finish(self) -> None:
        if len(self._samples) > 2:
            self._ready = self._followed, self._samples
        self._samples = []

    def verdict(self) -> Finding | None:
        if not self._ready:
            return None
        (weights, parts), self._ready = self._ready, None
        names = list(weights)
        samples = torch.stack(
            [each.to(parts[0]) for each in parts]).cpu().float().unflatten(1, (-1, ELEMENTS))
        jump = samples[1] - samples[0]
        is_coarse = torch.tensor([each.element_size() < 4 for each in weights.values()],
                                 device="cpu")
        self._all.add(names, samples, jump)
        free_jump = jump * ~_is_held(samples, is_coarse)
        for name, length in self._free.add(names, samples, free_jump).items():
            if (length >= DRIFT * self._first_length.setdefault(name, length)
                    and self._free.is_usual(name)):
                return Finding(name, True)
        return next((Finding(name, False) for name in names if self._all.is_usual(name)), None)
