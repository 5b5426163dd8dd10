"""Counts the writes to a rank's trained parameters, by the versions that PyTorch keeps anyway.

All sites run the same optimizer. So at a site with more writes, the script has changed weights. Bad
memory leaves no such trace, but neither does a write through `.data`.
"""
from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping

import torch


class Writes:
    def __init__(self, parameters: Mapping[str, torch.Tensor]) -> None:
        self._parameters = [each for each in parameters.values()
                            if each.requires_grad and not each.is_inference()]
        self._base = 0

    @property
    def count(self) -> int:
        return sum([each._version for each in self._parameters]) - self._base

    def restart(self, count: int = 0) -> None:
        self._base += self.count - count

    @contextlib.contextmanager
    def ignored(self) -> Iterator[None]:
        count = self.count
        yield
        self.restart(count)
