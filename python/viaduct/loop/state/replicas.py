"""Which tensors the ranks of a site have in common, so that only one of them stores each.

No optimizer's class says that. The ranks compare hashes in their first steps, and rarely after.
A tensor is shared once it has changed alike on all its holders, until it first differs.
In each step they compare a few bytes of each shared tensor, and all of it if those differ.
"""
from __future__ import annotations

import json
from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

from ..mesh.site import Site
from ..tensors import hashes
from .tensor_file import ELSEWHERE, STATE, Item

COMPARE_AT = (1, 2, 3, 4, 16, 64)
COMPARE_EVERY = 256
Place = tuple[str, tuple[int, ...], tuple[int, ...]]    # a tensor's key, and a box of it


class Duty(NamedTuple):
    seals: bool     # for this rank's node
    keeps: bool     # for a checkpoint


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
        self._site, self._captures = site, 0
        self._hashes: dict[Place, Any] = {}
        self._moved: set[Place] = set()
        self._differ: set[Place] = set()
        self._lowest: dict[Place, int] = {}
        self._duties: dict[Place, Duty] = {}
        self._holders: dict[Place, str] = {}      # a name for the set of ranks that share it

    def assign(self, trained: Sequence[Item], resting: Sequence[Item],
               known: dict[str, int], private: Collection[str], thorough: bool = False) -> None:
        """Sets the items' duties; collective. `trained`: parameters and optimizer state.
        `resting`: parameters without gradients, `known` the hashes of some. `private`: keys."""
        if self._site.size == 1:
            return
        self._captures += 1
        places = [_place(item) for item in trained]
        if (thorough or self._captures in COMPARE_AT or self._captures % COMPARE_EVERY == 0
                or self._has_parted(trained, places)):
            self._compare([item for item in trained if item.key not in private], resting, known)
        for item, place in zip(trained, places):
            duty = self._duties.get(place)
            if duty is not None:
                item.sealed, item.role = duty.seals, item.role if duty.keeps else ELSEWHERE
            elif place in self._differ or item.key in private:
                item.role = STATE
        for item in resting:
            place = _place(item)
            if place in self._differ:
                item.role = STATE
            elif self._lowest.get(place, self._site.rank) != self._site.rank:
                item.role = ELSEWHERE

    def _has_parted(self, trained: Sequence[Item], places: Sequence[Place]) -> bool:
        shared: dict[str, list[Any]] = {holders: [] for holders in self._holders.values()}
        for item, place in zip(trained, places):
            if place in self._holders:
                shared[self._holders[place]].append(item.tensor)
        mine = {holders: hashes.glance(tensors) for holders, tensors in shared.items()}
        first: dict[str, int] = {}
        return any(first.setdefault(holders, value) != value
                   for data in self._site.gather(json.dumps(mine).encode())
                   for holders, value in json.loads(data).items())

    def _compare(self, trained: Sequence[Item], resting: Sequence[Item],
                 known: dict[str, int]) -> None:
        site = self._site
        rows = [[*_place(item), item.tensor.nbytes, True, hashes.quick_hash(item.tensor)]
                for item in trained]
        rows += [[*_place(item), item.tensor.nbytes, False,
                  known[item.key] if item.key in known
                  else hashes.box_hash(item.tensor, item.first)] for item in resting]
        mine = json.dumps([site.rank - site.local_rank, rows]).encode()
        found = [json.loads(data) for data in site.gather(mine)]
        holders: dict[Place, list[int]] = {}
        size_bytes: dict[Place, int] = {}
        now: dict[Place, tuple[bool, int]] = {}
        for rank, (_, theirs) in enumerate(found):
            for key, first, extent, size, trains, value in theirs:
                place = key, tuple(first), tuple(extent)
                holders.setdefault(place, []).append(rank)
                size_bytes[place] = size
                if now.setdefault(place, (trains, value)) != (trains, value):
                    self._differ.add(place)
        self._moved |= {place for place in now if self._hashes.get(place, now[place]) != now[place]}
        self._hashes = now
        self._lowest = {place: ranks[0] for place, ranks in holders.items()}
        shared = {place: ranks for place, ranks in holders.items()
                  if place in self._moved and place not in self._differ and now[place][0]}
        self._duties = deal(shared, size_bytes, [node for node, _ in found], site.rank)
        names = {ranks: str(i) for i, ranks in enumerate(sorted({*map(tuple, shared.values())}))}
        self._holders = {place: names[tuple(shared[place])] for place in self._duties
                         if len(shared[place]) > 1}
