"""Large parameters that stay out of the seals for as long as they have the values of the start.

A restarted script builds them again. The seal has their hashes, to refuse other values.
"""
from __future__ import annotations

from collections.abc import Mapping

import torch

from ..tensors import hashes
from ..tensors.local_shards import box_of, local

SEAL_ALL_BYTES = 8 << 20        # if a rank has no more than this, copying is cheap enough
SMALL_BYTES = 16 << 10


def hash_of(parameter: torch.Tensor) -> int:
    return hashes.box_hash(local(parameter), box_of(parameter).first)


def _version(parameter: torch.Tensor) -> tuple[int, int]:
    return (0, 0) if parameter.is_inference() else (parameter._version, local(parameter)._version)


class Start:
    """What a parameter was when the run first saw it."""

    def __init__(self, parameter: torch.Tensor) -> None:
        self.hash, self.version = hash_of(parameter), _version(parameter)
        self.sample = hashes.sample(local(parameter)).clone()
        self.doubted = False


class Frozen:
    def __init__(self) -> None:
        self.starts: dict[str, Start] = {}      # of those that have not changed
        self.live: dict[str, torch.Tensor] = {}
        self._seen: set[str] = set()

    def watch(self, parameters: Mapping[str, torch.Tensor]) -> None:
        new = {name: local(p).nbytes for name, p in parameters.items()
               if name not in self._seen and not p.requires_grad}
        self._seen.update(parameters)
        if sum(new.values()) > SEAL_ALL_BYTES:
            for name in (name for name in new if new[name] > SMALL_BYTES):
                self.starts[name], self.live[name] = Start(parameters[name]), parameters[name]

    def unchanged(self, name: str, parameter: torch.Tensor, thorough: bool) -> int | None:
        """The hash, if the parameter may be left out. A change counts for good."""
        start = self.starts.get(name)
        if start is None:
            return None
        same = not parameter.requires_grad and torch.equal(hashes.sample(local(parameter)),
                                                           start.sample)
        version = _version(parameter)
        if same and (version != start.version or parameter is not self.live[name]):
            # Copying equal values in, as at a join, is no change. Once is let pass.
            same, thorough = not start.doubted, True
            start.version, start.doubted, self.live[name] = version, True, parameter
        if same and (not thorough or hash_of(parameter) == start.hash):
            return start.hash
        self.changed(name)
        return None

    def restored(self, name: str, parameter: torch.Tensor) -> None:
        start = self.starts.get(name)
        if start is not None:
            start.version, self.live[name] = _version(parameter), parameter
            self.unchanged(name, parameter, True)

    def changed(self, name: str) -> None:
        self.starts.pop(name, None)
        self.live.pop(name, None)
