"""Large parameters that stay out of the seals for as long as they have the values of the start.

A restarted script builds them again. The seal has their hashes, to refuse other values.
"""
from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping

import torch

from ...common.tensors import hashes
from ...common.tensors.local_shards import box_of, local
from . import fingerprints

SEAL_ALL_BYTES = 8 << 20        # if a rank has no more than this, copying is cheap enough
SMALL_BYTES = 16 << 10


def _boxes(parameters: Mapping[str, torch.Tensor]) -> list[tuple[torch.Tensor, hashes.Index]]:
    return [(local(p), box_of(p).first) for p in parameters.values()]


def hashes_of(parameters: Mapping[str, torch.Tensor]) -> dict[str, int]:
    return dict(zip(parameters, hashes.box_hashes(_boxes(parameters))))


class Start:
    """What a parameter was when the run first saw it."""

    def __init__(self, value: int) -> None:
        self.hash = value           # equal on all hardware
        self.fingerprint = value    # of the same values; a CPU computes this much faster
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
            self.starts.update({name: Start(value) for name, value in hashes_of(large).items()})
            self.live.update(large)

    def unchanged(self, parameters: Mapping[str, torch.Tensor]) -> dict[str, int]:
        """The hashes of those that may be left out. A change counts for good.

        It reads each of them whole, because a write through `.data` leaves no other trace.
        """
        starts = dict(self.starts)      # a checkpoint's thread may find a change meanwhile
        watched = {name: parameters[name] for name in starts if name in parameters}
        resting = {name: p for name, p in watched.items() if not p.requires_grad}
        now = dict(zip(resting, fingerprints.of(_boxes(resting))))
        # The first fingerprint on a device has none to be compared with.
        doubted = hashes_of({name: p for name, p in resting.items()
                             if now[name] != starts[name].fingerprint})
        found = {name: starts[name].hash for name in resting
                 if doubted.get(name, starts[name].hash) == starts[name].hash}
        for name in found:
            starts[name].fingerprint, self.live[name] = now[name], resting[name]
        for name in watched.keys() - found.keys():
            self.changed(name)
        return found

    def drop_copies(self) -> None:
        for start in list(self.starts.values()):
            start.copy = None

    def changed(self, name: str) -> None:
        self.starts.pop(name, None)
        self.live.pop(name, None)
