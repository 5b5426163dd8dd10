"""Large parameters that stay out of the seals for as long as they have the values of the start.

A restarted script builds them again. The seal has their hashes, to refuse other values.
"""
from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping

import torch

from ...common.tensors import hashes
from ...common.tensors.local_shards import box_of, local

SEAL_ALL_BYTES = 8 << 20        # if a rank has no more than this, copying is cheap enough
SMALL_BYTES = 16 << 10


def hashes_of(parameters: Mapping[str, torch.Tensor]) -> dict[str, int]:
    boxes = [(local(p), box_of(p).first) for p in parameters.values()]
    return dict(zip(parameters, hashes.box_hashes(boxes)))


def _samples_of(parameters: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    return dict(zip(parameters, hashes.samples([local(p) for p in parameters.values()])))


def _version(parameter: torch.Tensor) -> tuple[int, int]:
    return (0, 0) if parameter.is_inference() else (parameter._version, local(parameter)._version)


class Start:
    """What a parameter was when the run first saw it."""

    def __init__(self, parameter: torch.Tensor, value: int, sample: torch.Tensor) -> None:
        self.hash, self.version, self.sample = value, _version(parameter), sample.clone()
        self.doubted = False
        self.copy: Callable[[], Iterator[torch.Tensor]] | None = None   # of frozen_copies.py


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
            large = {name: parameters[name] for name in new if new[name] > SMALL_BYTES}
            samples = _samples_of(large)
            for name, value in hashes_of(large).items():
                self.starts[name] = Start(large[name], value, samples[name])
            self.live.update(large)

    def unchanged(self, parameters: Mapping[str, torch.Tensor], thorough: bool) -> dict[str, int]:
        """The hashes of those that may be left out. A change counts for good."""
        starts = dict(self.starts)      # a checkpoint's thread may find a change meanwhile
        watched = {name: parameters[name] for name in starts if name in parameters}
        found, to_hash = {}, {}
        for name, sample in _samples_of(watched).items():
            start, parameter = starts[name], watched[name]
            if parameter.requires_grad or not torch.equal(sample, start.sample):
                continue
            version = _version(parameter)
            if version != start.version or parameter is not self.live.get(name):
                # Copying equal values in, as at a join, is no change. Once is let pass.
                if not start.doubted:
                    to_hash[name] = parameter
                start.version, start.doubted, self.live[name] = version, True, parameter
            elif thorough:
                to_hash[name] = parameter
            else:
                found[name] = start.hash
        found.update({name: value for name, value in hashes_of(to_hash).items()
                      if value == starts[name].hash})
        for name in watched.keys() - found.keys():
            self.changed(name)
        return found

    def restored(self, parameters: Mapping[str, torch.Tensor]) -> None:
        for name, parameter in parameters.items():
            start = self.starts.get(name)
            if start is not None:
                start.version, self.live[name] = _version(parameter), parameter
        self.unchanged(parameters, True)

    def drop_copies(self) -> None:
        for start in list(self.starts.values()):
            start.copy = None

    def changed(self, name: str) -> None:
        self.starts.pop(name, None)
        self.live.pop(name, None)
