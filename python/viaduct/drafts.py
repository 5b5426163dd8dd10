"""Drafts of a rank's last lane, which the library sums and stages during the backward pass.

A draft is a guess of what optimizer.step() will make of .grad. The library compares it with the
lane's real sums and corrects it. So nothing here can change a result: a wrong guess costs time.
"""
from __future__ import annotations

import collections
import functools
from typing import Any, Callable, Counter, Dict, List

import torch

from .sums import Indexed

CHUNKS = 64     # as many as the library has buckets; smaller drafts would only wait there


def chunks_of(runs: List[List[int]], sizes: Dict[int, int]) -> List[List[int]]:
    """Cuts runs of neighbours into drafts. A large tensor, which may come late, stays alone."""
    most = sum(sizes.values()) / CHUNKS
    chunks: List[List[int]] = []
    for run in runs:
        room = 0.0
        for i in run:
            if sizes[i] > room:
                chunks.append([])
                room = most
            chunks[-1].append(i)
            room -= sizes[i]
    return chunks


class Hooks:
    """Reports each chunk once, when its gradients have been accumulated as often as the last time.
    That count covers unused parameters and several backward passes."""

    def __init__(self, trained: Indexed, runs: List[List[int]]) -> None:
        self._params = dict(trained)
        self._chunks = chunks_of(runs, {i: p.numel() for i, p in trained})
        self._seen: Counter[int] = collections.Counter(dict(enumerate(map(len, self._chunks))))
        self._expected = self._seen
        self._unused: List[int] = []
        self._handles: List[Any] = []

    def install(self, ready: Callable[[List[int]], None]) -> None:
        """ready(chunk) runs on autograd's thread, while the script waits in backward()."""
        self.remove()
        self._expected, self._seen = self._seen, collections.Counter()
        self._unused = [c for c in range(len(self._chunks)) if not self._expected[c]]
        for c, chunk in enumerate(self._chunks):
            hook = functools.partial(self._accumulated, ready, c)
            self._handles += [self._params[i].register_post_accumulate_grad_hook(hook)
                              for i in chunk if self._params[i].requires_grad]

    def remove(self) -> None:
        while self._handles:
            self._handles.pop().remove()

    def _accumulated(self, ready: Callable[[List[int]], None], c: int, _param: Any) -> None:
        if torch.compiler.is_compiling():       # compiled autograd cannot trace the library
            return
        self._seen[c] += 1
        while self._unused:
            ready(self._chunks[self._unused.pop()])
        if self._seen[c] == self._expected[c]:
            ready(self._chunks[c])
