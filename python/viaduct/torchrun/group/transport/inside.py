"""Carries out one call among a group's members at this site.

Gloo's tagged messages need no order between calls, so a small call can pass a large one.
"""
from __future__ import annotations

import copy
import functools
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import timedelta
from typing import Any, Callable

import torch

from ..timeouts.watchdog import NO_LIMIT, Alarm
from .line import Late
from .members import Members
from .parcels import EVERYONE, Parcels, as_bytes, from_bytes, new_bytes, pack, to_bytes, unpack

TEXT_BYTES = 1024
# Tags so far apart share a connection of gloo, with up to 16 network interfaces.
TAG_DISTANCE = 720720 * 1000

Combine = Callable[[torch.Tensor, torch.Tensor], object]       # changes its first argument


def mismatch(one: str, call: str, other: str, other_call: str) -> str:
    return f"the calls do not match: {one} calls {call}, but {other} calls {other_call}"


def spoken(call: str, word: str, fault: str) -> str:
    """Returns the text with which a member begins a call."""
    return f"{call}\t{word}\n{fault}" if word else f"{call}\n{fault}"


def heard(text: str) -> tuple[str, str, str]:
    """Returns the arguments of spoken()."""
    head, _, fault = text.partition("\n")
    call, _, word = head.partition("\t")
    return call, word, fault


def _encode(text: str) -> torch.Tensor:
    return from_bytes(text.encode()[:TEXT_BYTES].ljust(TEXT_BYTES, b"\0"))


def _decode(data: torch.Tensor) -> str:
    return to_bytes(data).rstrip(b"\0").decode(errors="replace")


@functools.lru_cache(256)
def _place_in_tree(at: int, ats: Sequence[int]) -> tuple[bool, int, tuple[int, ...]]:
    """Returns whether a member is the first of these, its parent, and its children."""
    own, count = ats.index(at), len(ats)
    children = tuple(ats[own + 2**k] for k in range(count.bit_length())
                     if 2**k < min(own & -own or count, count - own))
    return own == 0, ats[own & (own - 1)], children


class Inside:
    """Passes the data of one call among a site's members, which form a binomial tree."""

    def __init__(self, gloo: Any, members: Members, tag: int, limit_s: float) -> None:
        self._gloo, self._members, self._tag = gloo, members, tag
        self._limit_s = limit_s
        self.at = members.at
        self._form_tree(range(len(members.here)))

    def _form_tree(self, ats: range | tuple[int, ...]) -> None:
        self.is_first, self._parent, self._children = _place_in_tree(self.at, ats)

    def among(self, ats: Sequence[int]) -> Inside:
        """Returns the tree of only some members, for report(), announce() and spread()."""
        some = copy.copy(self)
        some._form_tree(tuple(ats))
        return some

    def _send(self, to: int, data: torch.Tensor) -> None:
        if data.numel():
            self._gloo.send([as_bytes(data)], to, self._tag).wait(NO_LIMIT)

    def _receive(self, sender: int, into: torch.Tensor) -> torch.Tensor:
        if into.numel():
            self._gloo.recv([as_bytes(into)], sender, self._tag).wait(NO_LIMIT)
        return into

    def tell(self, to: int, text: str) -> None:
        self._send(to, _encode(text))

    def hear(self, sender: int) -> str:
        return _decode(self._receive(sender, new_bytes(TEXT_BYTES)))

    def swap(self, sent: Mapping[int, torch.Tensor], received: Mapping[int, torch.Tensor]) -> None:
        """Sends rows to some members, and fills rows from some, all at once."""
        works = [start([as_bytes(row)], peer, self._tag)
                 for start, rows in ((self._gloo.recv, received), (self._gloo.send, sent))
                 for peer, row in rows.items() if len(row)]
        for work in works:
            work.wait(NO_LIMIT)

    def share(self, text: str) -> list[str]:
        """Returns the texts of all members to each."""
        said = self.hand_out(self.collect({(self.at, EVERYONE): _encode(text)}))
        return [_decode(said[at]) for at in sorted(said)]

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

    def agree(self, call: str, word: str = "") -> tuple[str, str]:
        """Waits for all members here.

        Returns how their calls differ, or nothing, and the word of a vote if all have given it.
        """
        members, fault = self._members, ""
        for child in self._children:
            with self._awaiting(child):
                said = self.hear(child)
            theirs, their_word, below = heard(said)
            fault, word = fault or below, word if their_word == word else ""
            if theirs != call:
                fault = mismatch(members.describe(members.own), call,
                                 members.describe(members.here[child]), theirs)
        if not self.is_first:
            with self._awaiting(self._parent):
                self.tell(self._parent, spoken(call, word, fault))
        _, word, fault = heard(self.announce(spoken("", word, fault)))
        return fault, word

    def report(self, text: str) -> str:
        """Gives the first member the first text that is not empty, once all have reported."""
        for child in self._children:
            said = self.hear(child)
            text = text or said
        if not self.is_first:
            self.tell(self._parent, text)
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

    def reduce_scatter(self, row: torch.Tensor, widths: Sequence[int],
                       combine: Combine) -> torch.Tensor:
        """Combines the members' rows, and returns this member's slice of the result."""
        if len(widths) == 1:
            return row
        if widths[0] == len(row):
            self.reduce(row, combine)
            return row if self.is_first else row[:0]
        slices = dict(enumerate(row.split(list(widths))))
        own = slices.pop(self.at)
        addends = {at: torch.empty_like(own) for at in slices}
        self.swap(slices, addends)
        rows = [addends.get(at, own) for at in range(len(widths))]
        while len(rows) > 1:        # in pairs, which gives the bits of reduce()
            for total, other in zip(rows[::2], rows[1::2]):
                combine(total, other)
            rows = rows[::2]
        return rows[0]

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
            below = set(self._members.here[child:2 * child - self.at])
            self._send_parcels(child, {(sender, to): data for (sender, to), data in parcels.items()
                                       if to < 0 or to in below})
        return {sender: data for (sender, to), data in parcels.items()
                if to < 0 or to == self._members.own}
