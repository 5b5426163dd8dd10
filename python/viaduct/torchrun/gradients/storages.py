"""Tells whether a storage that is about to be written holds a trained parameter, or a copy."""
from __future__ import annotations

import functools
from collections import ChainMap
from collections.abc import Collection

import torch

from .rounds import Rounds, memory

HEAD_BYTES = 64


def address(tensor: torch.Tensor) -> int:
    """Returns the address of a tensor's storage, or 0 if it has none of its own."""
    held = memory(tensor)
    is_plain = type(held) is torch.Tensor and held.layout == torch.strided
    return held.untyped_storage().data_ptr() if is_plain else 0


def _bytes(storage: torch.UntypedStorage) -> torch.Tensor:
    return torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage)


def twin_in(storage: torch.UntypedStorage, models: Collection[Rounds]) -> str:
    """Names the weight that it follows at this site alone, as a moving average does, or nothing."""
    common = ChainMap(*(rounds.watch.common for rounds in models))
    return next(filter(None, (each.watch.twin_of(_bytes(storage), common) for each in models)), "")


def _stamp(rounds: Rounds) -> object:
    """Returns a value that changes with each step, and with the model's device or type."""
    return rounds.peers.position, [address(each) for each in [*rounds.parameters.values()][:1]]


class Storages:
    """Finds a model's parameters by storage. A save asks for each tensor, so answers are kept."""

    def __init__(self, rounds: Rounds) -> None:
        self._rounds = rounds
        self._stamp: object = None
        self._names: dict[int, list[str]] = {}
        self._heads: dict[tuple[int, bytes], list[str]] | None = None

    def names_at(self, wanted: int) -> list[str]:
        if self._stamp != (stamp := _stamp(self._rounds)):
            self._stamp, self._names, self._heads = stamp, {}, None
            for name, parameter in self._rounds.parameters.items():
                self._names.setdefault(address(parameter), []).append(name)
        return self._names.get(wanted, [])

    def mend_copy(self, storage: torch.UntypedStorage) -> None:
        """Gives a copy of this site's newest weights the merged values. Call names_at() first."""
        rounds, copy = self._rounds, _bytes(storage)
        if self._heads is None:
            self._heads = {}
            for name, stepped in rounds.stepped.items():
                if address(stepped):
                    self._heads.setdefault(_head(stepped.untyped_storage()), []).append(name)
        for name in self._heads.get(_head(storage), []):
            own = _bytes(rounds.stepped[name].untyped_storage())
            # An optimizer's state may be all zeros, like a bias that this site has not used.
            if torch.equal(copy, own.to(copy.device)) and own.any():
                if (merged := rounds.merged(name)) is not None:
                    copy.copy_(_bytes(merged.untyped_storage()))
                    rounds.at_hide.append(
                        functools.partial(_take_back, storage, merged, rounds.stepped[name]))
                return


def _take_back(storage: torch.UntypedStorage, merged: torch.Tensor, own: torch.Tensor) -> None:
    """Undoes mend_copy(). The program may still use its copy, as a teacher or a target network."""
    copy = _bytes(storage)
    if torch.equal(copy, _bytes(merged.untyped_storage()).to(copy.device)):
        copy.copy_(_bytes(own.untyped_storage()))


def _head(storage: torch.UntypedStorage) -> tuple[int, bytes]:
    return storage.nbytes(), bytes(_bytes(storage)[:HEAD_BYTES].tolist())
