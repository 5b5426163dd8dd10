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
from ..observers import Codec
from ..timeouts.limits import Limit
from . import order
from .inside import Combine, heard, mismatch, spoken
from .line import Line
from .parcels import EVERYONE, Parcels, as_type, from_bytes, new_bytes, pack, to_bytes, unpack

PIECE_ELEMS = 3 * 65536     # whole blocks of a codec; as fp32, one message
STRETCH_ELEMS = 16 * PIECE_ELEMS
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
        self._line, self._number, self._call, self._limit_s = line, number, call, limit_s
        self._members = line.members
        self._firsts = [there[0] for there in line.members.by_site]
        self._sites, self._own = range(len(self._firsts)), line.members.site
        self._others = line.members.other_sites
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
        self._subject = f"{self._number}/{number or ''}"

    def enter_slice(self, name: str, peers: Sequence[int]) -> None:
        """Exchanges the following data with `peers`, who carry that slice at each site."""
        self.speak()
        self._subject, self._peers = f"{self._number}/{name}", peers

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
            self._line.tell([self._firsts[site] for site in self._others], str(self._number), said)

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
        for site in self._others:
            if site not in self._heard:
                _, self._heard[site] = self._line.hear(self._firsts[site], str(self._number),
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

    def _expect(self, size_bytes: int) -> None:
        """Notes that at least so much comes from other sites."""
        self._expected_bytes = max(self._expected_bytes, size_bytes)
        self._look_for_bulk()

    def _look_for_bulk(self) -> None:
        """Tells the intake that much data is coming, once all sites have begun.

        Most of their data arrives while this one sends.
        """
        if self._expected_bytes <= URGENT_BYTES_MAX or self.intake.is_open or not self._is_first:
            return
        for site in self._others:
            if site not in self._heard:
                if (said := self._line.poll(self._firsts[site], str(self._number))) is None:
                    return
                self._heard[site] = said
        self.intake.note(self._expected_bytes)

    def _send(self, sites: Sequence[int], part: str, row: torch.Tensor, bulk: bool = False) -> None:
        subject = self._subject + part
        if self._unsaid and sites == self._others and not bulk and row.nbytes <= ENCLOSED_BYTES_MAX:
            self.speak(b"\0%s\0%s" % (subject.encode(), to_bytes(row)))
            return
        self.speak()
        self._look_for_bulk()
        self._line.send([self._peers[site] for site in sites], subject, row, bulk,
                        self._look_for_bulk)

    def _receive(self, site: int, part: str, dtype: torch.dtype = torch.uint8) -> torch.Tensor:
        self.agree()
        subject = self._subject + part
        if (data := self._enclosed.pop((site, subject.encode()), None)) is not None:
            return from_bytes(data, dtype)
        with link_clock.waiting():
            return as_type(
                self._line.receive(self._peers[site], subject, self._limit_s, self._expect), dtype)

    def _fill(self, site: int, part: str, row: torch.Tensor, use: int = COPY) -> None:
        """Receives data that was not enclosed into `row`."""
        self.agree()
        with link_clock.waiting():
            self._line.fill(self._peers[site], self._subject + part, self._limit_s, row, use)

    def _add_up(self, part: str, row: torch.Tensor, combine: Combine) -> torch.Tensor:
        """Replaces this site's addend by the sum over the sites."""
        # The first two addends commute. With more sites, only one makes a sum of this size.
        if (self._own < 2 and row.nbytes > URGENT_BYTES_MAX and row.dtype == torch.float32
                and combine is torch.Tensor.add_):
            for site in self._others:
                self._fill(site, part, row, ADD_FP32)
            return row
        total = fold(self._of_all(part, row), combine)
        return row if total is row else row.copy_(total)

    def _of_all(self, part: str, own: torch.Tensor) -> list[torch.Tensor]:
        return [own if site == self._own else self._receive(site, part, own.dtype)
                for site in self._sites]

    def _send_parcels(self, sites: Sequence[int], parcels: Parcels) -> None:
        large = {ends: data for ends, data in parcels.items() if data.numel() > PACKED_BYTES_MAX}
        if large:
            parcels = {**parcels, **dict.fromkeys(large, new_bytes(0)),
                       APART: from_bytes(bytes(ends in large for ends in parcels))}
        self._send(sites, "m", pack(parcels))
        for number, data in enumerate(large.values()):
            self._send(sites, f"m{number}", data)

    def _receive_parcels(self, site: int) -> Parcels:
        parcels = unpack(self._receive(site, "m"))
        flags = to_bytes(parcels.pop(APART)) if APART in parcels else b""
        for number, ends in enumerate(itertools.compress(list(parcels), flags)):
            self._expect(PACKED_BYTES_MAX)
            parcels[ends] = self._receive(site, f"m{number}")
        return parcels

    def move(self, parcels: Parcels, expected_bytes: int) -> Parcels:
        """Returns all parcels for this site. Either all are for EVERYONE, or none is."""
        self._expect(expected_bytes)
        if all(to == EVERYONE for _, to in parcels):
            self._send_parcels(self._others, parcels)
            arrived = dict(parcels)
        else:
            sorted_out: list[Parcels] = [{} for _ in self._sites]
            for ends, data in parcels.items():
                sorted_out[self._members.site_of[ends[1]]][ends] = data
            for site in self._others:
                self._send_parcels([site], sorted_out[site])
            arrived = sorted_out[self._own]
        for site in self._others:
            arrived.update(self._receive_parcels(site))
        return arrived

    def reduce_scatter(self, by_site: Sequence[torch.Tensor], combine: Combine) -> torch.Tensor:
        self._expect(by_site[self._own].nbytes)
        for site in self._others:
            self._send([site], "r", by_site[site])
        return self._add_up("r", by_site[self._own], combine)

    def reduce(self, root: int, row: torch.Tensor, combine: Combine) -> Stretch:
        """Returns the stretch that adds up `row` at the site `root`, in place."""
        def finish() -> None:
            self._add_up("r", row, combine)
        if root == self._own:
            return Stretch(row, lambda: self._expect(row.nbytes), finish)
        return Stretch(row, lambda: self._send([root], "r", row, bulk=True), lambda: None)

    def broadcast(self, root: int, row: torch.Tensor) -> Stretch:
        """Returns the stretch that overwrites `row` with that of the site `root`."""
        def finish() -> None:
            self._fill(root, "b", row)
        if root == self._own:
            return Stretch(row, lambda: self._send(self._others, "b", row, bulk=True), lambda: None)
        return Stretch(row, lambda: self._expect(row.nbytes), finish)

    def send_addend(self, row: torch.Tensor, first: int, addend: torch.Tensor) -> None:
        """Sends the other sites this site's addend for the piece of `row` at `first`."""
        self._expect(row.nbytes)
        self._send(self._others, f"a{first}", addend, row.nbytes > URGENT_BYTES_MAX)

    def addends(self, first: int, own: torch.Tensor) -> list[torch.Tensor]:
        return self._of_all(f"a{first}", own)

    def all_reduce(self, row: torch.Tensor, combine: Combine, codec: Codec | None) -> list[Stretch]:
        """Returns the stretches that add up `row` over the sites, in place.

        The caller sends all stretches, and then finishes all.
        """
        if len(self._sites) > 2 and row.nbytes > URGENT_BYTES_MAX and codec is None:
            return [self._divided(row, combine)]

        def plain(begin: int) -> Stretch:
            values = row if row.numel() <= STRETCH_ELEMS else row[begin:begin + STRETCH_ELEMS]
            return Stretch(values, lambda: self.send_addend(row, begin, values),
                           lambda: self._add_up(f"a{begin}", values, combine))
        return [self._coded(row, begin, combine, codec) if codec else plain(begin)
                for begin in range(0, max(row.numel(), 1), STRETCH_ELEMS)]

    def all_reduce_now(self, row: torch.Tensor, combine: Combine, codec: Codec | None) -> None:
        """Sends and finishes all stretches of all_reduce()."""
        if codec is None and row.nbytes <= ENCLOSED_BYTES_MAX:
            self._send(self._others, "a0", row)
            self._add_up("a0", row, combine)
            return
        stretches = self.all_reduce(row, combine, codec)
        for stretch in stretches:
            stretch.send()
        for stretch in stretches:
            stretch.finish()

    def _coded(self, row: torch.Tensor, begin: int, combine: Combine, codec: Codec) -> Stretch:
        firsts = range(begin, min(begin + STRETCH_ELEMS, len(row)), PIECE_ELEMS)
        sent: dict[int, torch.Tensor] = {}

        def send() -> None:
            for first in firsts:
                sent[first] = codec.encode(row[first:first + PIECE_ELEMS], first)
                self.send_addend(row, first, sent[first])

        def finish() -> None:
            self.agree()
            for first in firsts:
                piece, codes = row[first:first + PIECE_ELEMS], self.addends(first, sent.pop(first))
                piece.copy_(fold((codec.decode(each, piece) for each in codes), combine))
        return Stretch(row[begin:begin + STRETCH_ELEMS], send, finish)

    def _divided(self, row: torch.Tensor, combine: Combine) -> Stretch:
        """Lets each site add up some of the pieces, so its bytes hardly grow with the sites."""
        pieces = row.split(PIECE_ELEMS)
        owners = [(self._number + index) % len(self._sites) for index in range(len(pieces))]
        foreign = [index for index, owner in enumerate(owners) if owner != self._own]

        def send() -> None:
            self._expect(pieces[0].nbytes)
            for index in foreign:
                self._send([owners[index]], f"a{index}", pieces[index], bulk=True)

        def finish() -> None:
            for index, piece in enumerate(pieces):
                if owners[index] == self._own:
                    self._add_up(f"a{index}", piece, combine)
                    self._send(self._others, f"s{index}", piece, bulk=True)
            for index in foreign:
                self._fill(owners[index], f"s{index}", pieces[index])
        return Stretch(row, send, finish)
