"""Carries out one call among a group's members at this site.

The first of them speaks to the other sites. Gloo's tagged messages need no order between calls, so
a small call can pass a large one.
"""
from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any, Callable

import torch

from .line import Late
from .members import Members
from .parcels import Parcels, as_bytes, from_bytes, new_bytes, pack, to_bytes, unpack
from .watchdog import Alarm

TEXT_BYTES = 1024
# An alarm ends the wait for a member, and the first one reports when other sites take too long.
NO_LIMIT = timedelta(days=365)
# Tags so far apart share a connection of gloo, with up to 16 network interfaces.
TAG_DISTANCE = 720720 * 1000

Combine = Callable[[torch.Tensor, torch.Tensor], object]       # changes its first argument


def mismatch(one: str, call: str, other: str, other_call: str) -> str:
    return f"the calls do not match: {one} calls {call}, but {other} calls {other_call}"


def _encode(text: str) -> torch.Tensor:
    return from_bytes(text.encode()[:TEXT_BYTES].ljust(TEXT_BYTES, b"\0"))


def _decode(data: torch.Tensor) -> str:
    return to_bytes(data).rstrip(b"\0").decode(errors="replace")


class Inside:
    """Passes the data of one call among a site's members, which form a binomial tree."""

    def __init__(self, gloo: Any, members: Members, tag: int, limit_s: float) -> None:
        self._gloo, self._members, self._tag = gloo, members, tag
        self._limit_s = limit_s
        at, count = members.here.index(members.own), len(members.here)
        self.is_first, self._parent = at == 0, at & (at - 1)
        self._at, reach = at, at & -at or count
        self._children = [at + 2**k for k in range(count.bit_length())
                          if 2**k < min(reach, count - at)]

    def _send(self, to: int, data: torch.Tensor) -> None:
        if data.numel():
            self._gloo.send([as_bytes(data)], to, self._tag).wait(NO_LIMIT)

    def _receive(self, sender: int, into: torch.Tensor) -> torch.Tensor:
        if into.numel():
            self._gloo.recv([as_bytes(into)], sender, self._tag).wait(NO_LIMIT)
        return into

    def _send_parcels(self, to: int, parcels: Parcels) -> None:
        packed = pack(parcels)
        self._send(to, from_bytes(packed.numel().to_bytes(8, "little")))
        self._send(to, packed)

    def _receive_parcels(self, sender: int) -> Parcels:
        size_bytes = int.from_bytes(to_bytes(self._receive(sender, new_bytes(8))), "little")
        return unpack(self._receive(sender, new_bytes(size_bytes)))

    @contextmanager
    def _awaiting(self, peer: int) -> Iterator[None]:
        def interrupt() -> None:        # one timeout ends all waits of gloo, also the peers'
            tag = self._tag + (TAG_DISTANCE if self._tag < TAG_DISTANCE else -TAG_DISTANCE)
            self._gloo.recv([new_bytes(1)], peer, tag).wait(timedelta(milliseconds=1))
        alarm = Alarm(self._limit_s, interrupt)
        try:
            yield
        finally:
            if alarm.cancel():
                raise Late(f"Timed out after {self._limit_s:g} s, waiting for "
                           f"{self._members.describe(self._members.here[peer])}")

    def agree(self, call: str) -> str:
        """Waits for all members here. Returns how their calls differ, or nothing."""
        members, fault = self._members, ""
        for child in self._children:
            with self._awaiting(child):
                said = _decode(self._receive(child, new_bytes(TEXT_BYTES)))
            theirs, _, below = said.partition("\n")
            fault = fault or below
            if theirs != call:
                fault = mismatch(members.describe(members.own), call,
                                 members.describe(members.here[child]), theirs)
        if not self.is_first:
            with self._awaiting(self._parent):
                self._send(self._parent, _encode(f"{call}\n{fault}"))
        return self.announce(fault)

    def report(self, text: str) -> str:
        """Gives the first member the first text that is not empty, once all have reported."""
        for child in self._children:
            said = _decode(self._receive(child, new_bytes(TEXT_BYTES)))
            text = text or said
        if not self.is_first:
            self._send(self._parent, _encode(text))
        return text

    def announce(self, text: str) -> str:
        """Returns the first member's text to each member."""
        return text if self._gloo is None else _decode(self.spread(_encode(text)))

    def spread(self, row: torch.Tensor) -> torch.Tensor:
        """Overwrites `row` with that of the first member."""
        if not self.is_first:
            self._receive(self._parent, row)
        for child in reversed(self._children):
            self._send(child, row)
        return row

    def reduce(self, row: torch.Tensor, combine: Combine) -> None:
        """Combines the members' rows, and leaves the site's result with the first member."""
        for child in self._children:
            combine(row, self._receive(child, torch.empty_like(row)))
        if not self.is_first:
            self._send(self._parent, row)

    def collect(self, parcels: Parcels) -> Parcels:
        """Gathers the parcels of all members at the first one."""
        for child in self._children:
            parcels = {**parcels, **self._receive_parcels(child)}
        if not self.is_first:
            self._send_parcels(self._parent, parcels)
        return parcels

    def hand_out(self, parcels: Parcels) -> dict[int, torch.Tensor]:
        """Distributes the first member's parcels, and returns those for this member, by sender."""
        if not self.is_first:
            parcels = self._receive_parcels(self._parent)
        for child in reversed(self._children):
            below = set(self._members.here[child:2 * child - self._at])
            self._send_parcels(child, {(sender, to): data for (sender, to), data in parcels.items()
                                       if to < 0 or to in below})
        return {sender: data for (sender, to), data in parcels.items()
                if to < 0 or to == self._members.own}
