"""One call among a group's members at this site. The first of them speaks to the other sites.

Gloo's tagged messages need no order between calls, so a small call can pass a large one.
"""
from __future__ import annotations

from datetime import timedelta
from typing import Any, Callable

import torch

from .members import Members
from .parcels import Parcels, as_bytes, from_bytes, new_bytes, pack, to_bytes, unpack

TEXT_BYTES = 1024
# All members have arrived, and the first one reports when the other sites take too long.
NO_LIMIT = timedelta(days=365)

Combine = Callable[[torch.Tensor, torch.Tensor], object]       # changes its first argument


def mismatch(one: str, call: str, other: str, other_call: str) -> str:
    return f"the calls do not match: {one} calls {call}, but {other} calls {other_call}"


def _encode(text: str) -> torch.Tensor:
    return from_bytes(text.encode()[:TEXT_BYTES].ljust(TEXT_BYTES, b"\0"))


def _decode(data: torch.Tensor) -> str:
    return to_bytes(data).rstrip(b"\0").decode(errors="replace")


class Inside:
    """The members form a binomial tree."""

    def __init__(self, gloo: Any, members: Members, tag: int, limit_s: float) -> None:
        self._gloo, self._members, self._tag = gloo, members, tag
        self._limit = timedelta(seconds=limit_s)
        at, count = members.here.index(members.own), len(members.here)
        self.is_first, self._parent = at == 0, at & (at - 1)
        self._at, reach = at, at & -at or count
        self._children = [at + 2**k for k in range(count.bit_length())
                          if 2**k < min(reach, count - at)]

    def _send(self, to: int, data: torch.Tensor, limit: timedelta = NO_LIMIT) -> None:
        if data.numel():
            self._gloo.send([as_bytes(data)], to, self._tag).wait(limit)

    def _receive(self, sender: int, into: torch.Tensor,
                 limit: timedelta = NO_LIMIT) -> torch.Tensor:
        if into.numel():
            self._gloo.recv([as_bytes(into)], sender, self._tag).wait(limit)
        return into

    def _send_parcels(self, to: int, parcels: Parcels) -> None:
        packed = pack(parcels)
        self._send(to, from_bytes(packed.numel().to_bytes(8, "little")))
        self._send(to, packed)

    def _receive_parcels(self, sender: int) -> Parcels:
        size_bytes = int.from_bytes(to_bytes(self._receive(sender, new_bytes(8))), "little")
        return unpack(self._receive(sender, new_bytes(size_bytes)))

    def agree(self, call: str) -> str:
        """Waits for all members here. Returns how their calls differ, or nothing."""
        members, fault = self._members, ""
        for child in self._children:
            said = _decode(self._receive(child, new_bytes(TEXT_BYTES), self._limit))
            theirs, _, below = said.partition("\n")
            fault = fault or below
            if theirs != call:
                fault = mismatch(members.describe(members.own), call,
                                 members.describe(members.here[child]), theirs)
        if not self.is_first:
            self._send(self._parent, _encode(f"{call}\n{fault}"), self._limit)
        return self.announce(fault)

    def announce(self, text: str) -> str:
        """The first member's text."""
        return text if self._gloo is None else _decode(self.spread(_encode(text)))

    def spread(self, row: torch.Tensor) -> torch.Tensor:
        """Overwrites it with the first member's."""
        if not self.is_first:
            self._receive(self._parent, row)
        for child in reversed(self._children):
            self._send(child, row)
        return row

    def reduce(self, row: torch.Tensor, combine: Combine) -> None:
        """Leaves the site's result with the first member."""
        for child in self._children:
            combine(row, self._receive(child, torch.empty_like(row)))
        if not self.is_first:
            self._send(self._parent, row)

    def collect(self, parcels: Parcels) -> Parcels:
        """The first member gets those of all."""
        for child in self._children:
            parcels = {**parcels, **self._receive_parcels(child)}
        if not self.is_first:
            self._send_parcels(self._parent, parcels)
        return parcels

    def hand_out(self, parcels: Parcels) -> dict[int, torch.Tensor]:
        """Of the first member's parcels, those for this member, by sender."""
        if not self.is_first:
            parcels = self._receive_parcels(self._parent)
        for child in reversed(self._children):
            below = set(self._members.here[child:2 * child - self._at])
            self._send_parcels(child, {(sender, to): data for (sender, to), data in parcels.items()
                                       if to < 0 or to in below})
        return {sender: data for (sender, to), data in parcels.items()
                if to < 0 or to == self._members.own}
