"""Which tensors the ranks of a site have in common, so that only one of them stores each.

No optimizer's class says that. So the ranks compare hashes at each seal, and share a tensor until
it first differs.

A hash covers all bytes, because a sample can never prove equality. The ranks search for further
equal tensors in steps 1 to 4, 16 and 64, and in every 256th step.
"""
from __future__ import annotations

import hashlib
import json
from collections.abc import Sequence
from typing import NamedTuple

from ..mesh.site import Site
from . import fingerprints
from .tensor_file import ELSEWHERE, STATE, Item

HASHED, FROZEN = range(2)       # a rank has just hashed a tensor, or frozen.py has
Place = tuple[str, tuple[int, ...], tuple[int, ...]]    # a tensor's key, and a box of it


class Duty(NamedTuple):
    seals: bool     # for this rank's node
    keeps: bool     # for a checkpoint


class Candidates(NamedTuple):
    """The tensors of one seal that other ranks may have too."""

    hashed: list[Item]
    frozen: list[tuple[Item, int]]      # with its hash; only a checkpoint has it


def deal(holders: dict[Place, list[int]], size_bytes: dict[Place, int], node_of: Sequence[int],
         rank: int) -> dict[Place, Duty]:
    """On each node the holder with the least to copy seals a tensor. The first node keeps it."""
    load = [0] * len(node_of)
    duties = {}
    for place in sorted(holders, key=lambda place: (-size_bytes[place], place)):
        chosen: dict[int, int] = {}
        for holder in sorted(holders[place], key=lambda holder: (load[holder], holder)):
            chosen.setdefault(node_of[holder], holder)
        for holder in chosen.values():
            load[holder] += size_bytes[place]
        if rank in holders[place]:
            duties[place] = Duty(chosen[node_of[rank]] == rank, chosen[min(chosen)] == rank)
    return duties


def _place(item: Item) -> Place:
    return item.key, item.first, tuple(item.tensor.shape)


class Replicas:
    def __init__(self, site: Site) -> None:
        self._site = site
        self._differ: set[Place] = set()
        self._apart: set[Place] = set()         # those that differ, or have had only one holder
        self._duties: dict[Place, Duty] = {}
        self._holders: dict[Place, str] = {}    # a name for the set of ranks that share it
        self._places: list[list[Place]] = []    # hashed and frozen, at the last seal

    def assign(self, candidates: Candidates) -> None:
        """Sets the items' duties; collective."""
        hashed = {_place(item): item for item in candidates.hashed}
        frozen = {_place(item): item for item, _ in candidates.frozen}
        unknown = {place: item for place, item in hashed.items() if place not in self._apart}
        found = fingerprints.of([(item.tensor, item.first) for item in unknown.values()])
        values = {place: f"{item.tensor.dtype}{item.shape}{value}"
                  for (place, item), value in zip(unknown.items(), found)}
        before, self._places = self._places, [list(hashed), list(frozen)]
        if self._has_parted(values, before != self._places):
            self._compare([*((item, HASHED, values.get(place)) for place, item in hashed.items()),
                           *((item, FROZEN, value) for item, value in candidates.frozen)])
        for place, item in (*hashed.items(), *frozen.items()):
            duty = self._duties.get(place)
            if duty is not None:
                item.sealed = item.sealed and duty.seals
                item.role = item.role if duty.keeps else ELSEWHERE
            elif place in self._differ:
                item.role = STATE

    def _has_parted(self, values: dict[Place, str], has_others: bool) -> bool:
        """has_others: this rank's tensors are not those of its last seal."""
        texts: dict[str, list[str]] = {}
        for place, holders in self._holders.items():
            texts.setdefault(holders, []).append(values.get(place, ""))
        mine = {holders: hashlib.sha256(" ".join(some).encode()).hexdigest()[:16]
                for holders, some in texts.items()}
        data = json.dumps(None if has_others else mine).encode()
        found = [json.loads(each) for each in self._site.gather(data)]
        first: dict[str, object] = {}
        return None in found or any(first.setdefault(holders, value) != value
                                    for theirs in found for holders, value in theirs.items())

    def _compare(self, items: Sequence[tuple[Item, int, object]]) -> None:
        """Each item with its kind and its hash. A hash of None is equal to no other."""
        site = self._site
        rows = [[*_place(item), item.tensor.nbytes, kind, value] for item, kind, value in items]
        mine = json.dumps([site.rank - site.local_rank, rows]).encode()
        found = [json.loads(data) for data in site.gather(mine)]
        holders: dict[Place, list[int]] = {}
        size_bytes: dict[Place, int] = {}
        now: dict[Place, tuple[int, object]] = {}
        for rank, (_, theirs) in enumerate(found):
            for key, first, extent, size, kind, value in theirs:
                place = key, tuple(first), tuple(extent)
                holders.setdefault(place, []).append(rank)
                size_bytes[place] = size
                if place in now and (value is None or now[place] != (kind, value)):
                    self._differ.add(place)
                now[place] = kind, value
        self._apart |= self._differ | {place for place in now if len(holders[place]) == 1}
        equal = {place: kind for place, (kind, _) in now.items() if place not in self._differ}
        shared = {place: holders[place] for place, kind in equal.items() if kind == HASHED}
        node_of = [node for node, _ in found]
        self._duties = deal(shared, size_bytes, node_of, site.rank)
        names = {ranks: str(i) for i, ranks in enumerate(sorted({*map(tuple, shared.values())}))}
        self._holders = {place: names[tuple(shared[place])] for place in self._duties
                         if len(shared[place]) > 1}
        frozen = {place: holders[place] for place, kind in equal.items() if kind == FROZEN}
        self._duties.update(deal(frozen, size_bytes, node_of, site.rank))
