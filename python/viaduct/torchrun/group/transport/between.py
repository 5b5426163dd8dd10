"""Carries out one call between sites, for the first member of a site or for a slice.

Data leaves at once, and is read only after the names of the calls were compared. So the check
costs no round trip. Every site adds in the order of the sites, and gets the same bits.
"""
from __future__ import annotations

import itertools
from collections.abc import Iterable, Sequence
from typing import Callable, NamedTuple

import torch

from ....common.messages.mail import ADD_FP32, COPY, URGENT_BYTES_MAX
from ...step_times import link_clock
from ..timeouts.limits import Limit
from . import order
from .inside import Combine, heard, mismatch, spoken
from .line import Line
from .parcels import EVERYONE, Parcels, as_type, from_bytes, new_bytes, pack, to_bytes, unpack

ENCLOSED_BYTES_MAX = 1 << 14        # of data that travels in the description of its call
PACKED_BYTES_MAX = 1 << 18          # a larger parcel is not copied into one message with others
APART = EVERYONE, EVERYONE          # this parcel has a flag for each other one that is so large


class Stretch(NamedTuple):
    """Holds one part of a large sum.

    The link carries one while the site adds up or hands out another.
    """

    values: torch.Tensor
    send: Callable[[], None]
    finish: Callable[[], object]


def fold(addends: Iterable[torch.Tensor], combine: Combine) -> torch.Tensor:
    others = iter(addends)      # one at a time, if they are decoded meanwhile
    total = next(others)
    for other in others:
        combine(total, other)
    return total


class Between:
    def __init__(self, line: Line, number: int, call: str, limit_s: float) -> None:
        self._line, self.number, self._call, self._limit_s = line, number, call, limit_s
        self._members = line.members
        self._firsts = [there[0] for there in line.members.by_site]
        self.sites, self.own = range(len(self._firsts)), line.members.site
        self.others = line.members.other_sites
        self.most_members = max(map(len, line.members.by_site))     # of one site
        self._heard: dict[int, bytearray] = {}      # how the other sites have begun
        self._unsaid = b""      # how this site has begun, while that waits for data to enclose
        self._enclosed: dict[tuple[int, bytes], bytes] = {}     # by site and subject
        self._failure: Exception | None = None
        self._word = ""     # of a vote, while no site has given another
        self.intake, self._expected_bytes = order.Intake(), 0
        self._is_first = line.members.own in self._firsts
        self._agreed = not self._is_first       # the others receive only once the first has agreed
        self._subject = f"{number}/"
        self._peers: Sequence[int] = self._firsts

    def enter_section(self, number: int) -> None:
        """Gives the following messages their own subjects, since a small one may pass others."""
        self._subject = f"{self.number}/{number or ''}"

    def enter_slice(self, name: str, peers: Sequence[int]) -> None:
        """Exchanges the following data with `peers`, who carry that slice at each site."""
        self.speak()
        self._subject, self._peers = f"{self.number}/{name}", peers

    def begin(self, fault: str, is_small: bool = False, word: str = "") -> None:
        """Tells the other sites which call this site makes.

        fault: why this site cannot make the call, or nothing.
        is_small: the message waits for the first data, or for speak().
        word: of the vote that all members here have given.
        """
        try:
            stamp = order.stamp()
        except Exception as error:      # agree() raises it, where the site's other members listen
            self._failure, stamp, fault = error, order.NO_STAMP, fault or str(error) or repr(error)
        self._word = word
        self._unsaid = stamp + spoken(self._call, word, fault).encode().replace(b"\0", b" ")
        if fault or not is_small:
            self.speak()

    def speak(self, enclosure: bytes = b"") -> None:
        """Sends what begin() has held back."""
        if self._unsaid:
            said, self._unsaid = self._unsaid + enclosure, b""
            self._line.tell([self._firsts[site] for site in self.others], str(self.number), said)

    def agree(self) -> None:
        """Waits until the other sites have made the same call, and their files are in order."""
        if self._failure:
            raise self._failure
        if not self._agreed:
            self.speak()
            with link_clock.waiting():
                self._compare()

    def common_word(self) -> str:
        """Returns the word of a vote if all sites have given it, and otherwise nothing."""
        self.agree()
        return self._word

    def _compare(self) -> None:
        describe = self._members.describe
        for site in self.others:
            if site not in self._heard:
                _, self._heard[site] = self._line.hear(self._firsts[site], str(self.number),
                                                       Limit(self._limit_s))
            token, said = order.split(self._heard[site])
            said, _, enclosure = said.partition(b"\0")
            subject, _, data = enclosure.partition(b"\0")
            self._enclosed[site, subject] = data
            call, word, fault = heard(said.decode(errors="replace"))
            self._word = self._word if word == self._word else ""
            if fault or call != self._call:
                raise RuntimeError(fault or mismatch(describe(self._members.own), self._call,
                                                     describe(self._firsts[site]), call))
            order.follow(token)
        self._agreed = True
        self._look_for_bulk()

    def expect(self, size_bytes: int) -> None:
        """Notes that at least so much comes from other sites."""
        self._expected_bytes = max(self._expected_bytes, size_bytes)
        self._look_for_bulk()

    def _look_for_bulk(self) -> None:
        """Tells the intake that much data is coming, once all sites have begun.

        Most of their data arrives while this one sends.
        """
        if self._expected_bytes <= URGENT_BYTES_MAX or self.intake.is_open or not self._is_first:
            return
        for site in self.others:
            if site not in self._heard:
                if (said := self._line.poll(self._firsts[site], str(self.number))) is None:
                    return
                self._heard[site] = said
        self.intake.note(self._expected_bytes)

    def send(self, sites: Sequence[int], part: str, row: torch.Tensor, bulk: bool = False) -> None:
        subject = self._subject + part
        if self._unsaid and sites == self.others and not bulk and row.nbytes <= ENCLOSED_BYTES_MAX:
            self.speak(b"\0%s\0%s" % (subject.encode(), to_bytes(row)))
            return
        self.speak()
        self._look_for_bulk()
        self._line.send([self._peers[site] for site in sites], subject, row, bulk,
                        self._look_for_bulk)

    def dialled_sites(self) -> list[int]:
        """Returns the sites whose messages pass no third site."""
        return [site for site in self.sites if self._line.is_dialled(self._firsts[site])]

    def add(self, part: str, addend: torch.Tensor, encoding: int, turn: int) -> None:
        """Gives a server this site's addend. The sum arrives as that part from site 0."""
        self.speak()
        self._look_for_bulk()
        self._line.add(self._peers, self._subject + part, addend, encoding, self.number + turn)

    def await_sum(self, part: str) -> None:
        self.agree()
        with link_clock.waiting():
            self._line.await_sum(self._peers, self._subject + part, self._limit_s)

    def receive(self, site: int, part: str, dtype: torch.dtype = torch.uint8) -> torch.Tensor:
        self.agree()
        subject = self._subject + part
        if (data := self._enclosed.pop((site, subject.encode()), None)) is not None:
            return from_bytes(data, dtype)
        with link_clock.waiting():
            return as_type(
                self._line.receive(self._peers[site], subject, self._limit_s, self.expect), dtype)

    def fill(self, site: int, part: str, row: torch.Tensor, use: int = COPY) -> None:
        """Receives data that was not enclosed into `row`."""
        self.agree()
        with link_clock.waiting():
            self._line.fill(self._peers[site], self._subject + part, self._limit_s, row, use)

    def add_up(self, part: str, row: torch.Tensor, combine: Combine) -> torch.Tensor:
        """Replaces this site's addend by the sum over the sites."""
        # The first two addends commute. With more sites, only one makes a sum of this size.
        if (self.own < 2 and row.nbytes > URGENT_BYTES_MAX and row.dtype == torch.float32
                and combine is torch.Tensor.add_):
            for site in self.others:
                self.fill(site, part, row, ADD_FP32)
            return row
        total = fold(self.of_all(part, row), combine)
        return row if total is row else row.copy_(total)

    def of_all(self, part: str, own: torch.Tensor) -> list[torch.Tensor]:
        return [own if site == self.own else self.receive(site, part, own.dtype)
                for site in self.sites]

    def _send_parcels(self, sites: Sequence[int], parcels: Parcels) -> None:
        large = {ends: data for ends, data in parcels.items() if data.numel() > PACKED_BYTES_MAX}
        if large:
            parcels = {**parcels, **dict.fromkeys(large, new_bytes(0)),
                       APART: from_bytes(bytes(ends in large for ends in parcels))}
        self.send(sites, "m", pack(parcels))
        for number, data in enumerate(large.values()):
            self.send(sites, f"m{number}", data)

    def _receive_apart(self, site: int, part: str, place: torch.Tensor | None) -> torch.Tensor:
        if place is None:
            self.expect(PACKED_BYTES_MAX)
            return self.receive(site, part)
        self.expect(max(place.nbytes, PACKED_BYTES_MAX))
        with link_clock.waiting():
            size_bytes = self._line.take(self._peers[site], self._subject + part, self._limit_s,
                                         place)
        # Only the receiver is to raise for a wrong size, so the parcel keeps that size.
        return place if size_bytes == place.nbytes else new_bytes(size_bytes)

    def _receive_parcels(self, site: int, places: Parcels) -> Parcels:
        parcels = unpack(self.receive(site, "m"))
        flags = to_bytes(parcels.pop(APART)) if APART in parcels else b""
        for number, ends in enumerate(itertools.compress(list(parcels), flags)):
            parcels[ends] = self._receive_apart(site, f"m{number}", places.get(ends))
        return parcels

    def move(self, parcels: Parcels, expected_bytes: int, places: Parcels) -> Parcels:
        """Returns all parcels for this site. Either all are for EVERYONE, or none is.

        places: the memory into which some large parcels may arrive, which saves a copy.
        """
        self.expect(expected_bytes)
        if all(to == EVERYONE for _, to in parcels):
            self._send_parcels(self.others, parcels)
            arrived = dict(parcels)
        else:
            sorted_out: list[Parcels] = [{} for _ in self.sites]
            for ends, data in parcels.items():
                sorted_out[self._members.site_of[ends[1]]][ends] = data
            for site in self.others:
                self._send_parcels([site], sorted_out[site])
            arrived = sorted_out[self.own]
        for site in self.others:
            arrived.update(self._receive_parcels(site, places))
        return arrived

    def reduce_scatter(self, by_site: Sequence[torch.Tensor], combine: Combine) -> torch.Tensor:
        self.expect(by_site[self.own].nbytes)
        for site in self.others:
            self.send([site], "r", by_site[site])
        return self.add_up("r", by_site[self.own], combine)

    def reduce(self, root: int, row: torch.Tensor, combine: Combine) -> Stretch:
        """Returns the stretch that adds up `row` at the site `root`, in place."""
        def finish() -> None:
            self.add_up("r", row, combine)
        if root == self.own:
            return Stretch(row, lambda: self.expect(row.nbytes), finish)
        return Stretch(row, lambda: self.send([root], "r", row, bulk=True), lambda: None)

    def broadcast(self, root: int, row: torch.Tensor) -> Stretch:
        """Returns the stretch that overwrites `row` with that of the site `root`."""
        def finish() -> None:
            self.fill(root, "b", row)
        if root == self.own:
            return Stretch(row, lambda: self.send(self.others, "b", row, bulk=True), lambda: None)
        return Stretch(row, lambda: self.expect(row.nbytes), finish)
