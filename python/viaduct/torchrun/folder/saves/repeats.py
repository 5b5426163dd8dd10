"""Decides whether a save that no step has followed is whole. No I/O.

It is if it has the files of an earlier whole save, apart from their numbers, and none is smaller.

The next step replaces the copy of such a save. Until then it prunes no other copy, and never counts
as the last one without NaN. The check for NaN comes only then, and the evaluation may have added
lines.
"""
from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from typing import Any

from ..files import entries
from ..files.entries import LINK, Listing
from ..files.ledger import History

SIZE_SHARE_MIN = 0.99       # a pickled number may get shorter


def resting(sites: Sequence[Any], disks: Sequence[int]) -> tuple[int, list[int]] | None:
    """Returns the moment of the ranks' last step, and the batches that they have outlived.

    sites: for each rank of each site, its moment and the batch of its disk; or None.
    """
    notes = {(disks[site], *(note or (-1, -1))) for site, own in enumerate(sites) for note in own}
    moments = {moment for _, moment, _ in notes}
    if len(notes) != len(set(disks)) or len(moments) != 1 or min(moments) < 0:
        return None
    batches = {disk: batch for disk, _, batch in notes}
    return min(moments), [batches.get(site, 0) for site in range(len(disks))]


def _saved(listing: Listing) -> Listing:
    return {**entries.saves(listing),
            **{path: entry for path, entry in listing.items() if entry.kind == LINK}}


def written(history: History, clock: Sequence[int], logs: Collection[str]) -> Listing:
    """Returns what the batches since the last cut have saved, up to that clock."""
    batches = sorted((batch for own, last in zip(history.later, clock) for batch in list(own)
                      if batch.number <= last), key=lambda batch: (sum(batch.clock), batch.site))
    return _saved({put.path: put.entry for batch in batches for put in batch.puts
                   if put.path not in logs})


def _shape(save: Listing) -> tuple[tuple[str, ...], list[int]]:
    rows = sorted((re.sub(r"\d+", "*", path), each.size_bytes * each.has_bytes)
                  for path, each in save.items())
    return tuple(name for name, _ in rows), [size_bytes for _, size_bytes in rows]


class Patterns:
    """Remembers which files the whole saves of a program have had."""

    def __init__(self) -> None:
        self._sizes: dict[tuple[str, ...], list[int]] = {}
        self._newest_ns = 0

    def add(self, copy: Listing, doubtful: Collection[str]) -> None:
        """Remembers the files of a copy's newest save."""
        step = max((entry.step for entry in entries.saves(copy).values()), default=0)
        save = {path: entry for path, entry in _saved(copy).items() if entry.step == step}
        if step and save.keys().isdisjoint(doubtful):
            names, self._sizes[names] = _shape(save)
            self._newest_ns = max(entry.mtime_ns for entry in save.values())

    def has(self, save: Listing) -> bool:
        """Returns whether a save is like a whole one, and newer, as a rotation renames old ones."""
        names, sizes = _shape(save)
        return (names in self._sizes and len({entry.step for entry in save.values()}) == 1
                and max(entry.mtime_ns for entry in save.values()) > self._newest_ns
                and all(new >= SIZE_SHARE_MIN * old for new, old in zip(sizes, self._sizes[names])))
