"""Carries out one call between sites, for the first member of a site or for a slice.

Data leaves at once, and is read only after the names of the calls were compared. So the check
costs no round trip. Every site adds in the order of the sites, and gets the same bits.
"""
from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Callable, NamedTuple

import torch

from ...common.messages.mail import URGENT_BYTES_MAX
from ..step_times import link_clock
from . import order
from .inside import Combine, mismatch
from .limits import Limit
from .line import Line
from .observers import Codec
from .parcels import EVERYONE, Parcels, as_bytes, as_type, pack, unpack

PIECE_ELEMS = 3 * 65536     # whole blocks of a codec; as fp32, one message
STRETCH_ELEMS = 4 * PIECE_ELEMS


class Stretch(NamedTuple):
    """Holds one part of a large sum.

    The link carries one while the site adds up or hands out another.
    """

    values: torch.Tensor
    send: Callable[[], None]
    finish: Callable[[], None]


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
        self._failure: Exception | None = None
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
        self._subject, self._peers = f"{self._number}/{name}", peers

    def begin(self, fault: str) -> None:
        """Tells the other sites which call this site makes.

        fault: why this site cannot make the call, or nothing.
        """
        try:
            stamp = order.stamp()
        except Exception as error:      # agree() raises it, where the site's other members listen
            self._failure, stamp, fault = error, order.NO_STAMP, fault or str(error) or repr(error)
        self._line.tell([self._firsts[site] for site in self._others], str(self._number),
                        stamp + f"{self._call}\n{fault}".encode())

    @link_clock.waiting()
    def agree(self) -> None:
        """Waits until the other sites have made the same call, and their files are in order."""
        if self._failure:
            raise self._failure
        if self._agreed:
            return
        describe = self._members.describe
        for site in self._others:
            if site not in self._heard:
                _, self._heard[site] = self._line.hear(self._firsts[site], str(self._number),
                                                       Limit(self._limit_s))
            token, said = order.split(self._heard[site])
            call, _, fault = said.decode(errors="replace").partition("\n")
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
        self._line.send([self._peers[site] for site in sites], self._subject + part,
                        as_bytes(row), bulk, self._look_for_bulk)

    @link_clock.waiting()
    def _receive(self, site: int, part: str) -> torch.Tensor:
        self.agree()
        return self._line.receive(self._peers[site], self._subject + part, self._limit_s,
                                  self._expect)

    def _of_all(self, part: str, own: torch.Tensor) -> list[torch.Tensor]:
        return [own if site == self._own else as_type(self._receive(site, part), own.dtype)
                for site in self._sites]

    def move(self, parcels: Parcels, expected_bytes: int) -> Parcels:
        """Returns all parcels for this site. Either all are for EVERYONE, or none is."""
        self._expect(expected_bytes)
        if all(to == EVERYONE for _, to in parcels):
            self._send(self._others, "m", pack(parcels))
            arrived = dict(parcels)
        else:
            sorted_out: list[Parcels] = [{} for _ in self._sites]
            for ends, data in parcels.items():
                sorted_out[self._members.site_of[ends[1]]][ends] = data
            for site in self._others:
                self._send([site], "m", pack(sorted_out[site]))
            arrived = sorted_out[self._own]
        for site in self._others:
            arrived.update(unpack(self._receive(site, "m")))
        return arrived

    def reduce_scatter(self, by_site: Sequence[torch.Tensor], combine: Combine) -> torch.Tensor:
        self._expect(by_site[self._own].nbytes)
        for site in self._others:
            self._send([site], "r", by_site[site])
        return fold(self._of_all("r", by_site[self._own]), combine)

    def reduce(self, root: int, row: torch.Tensor, combine: Combine) -> Stretch:
        """Returns the stretch that adds up `row` at the site `root`, in place."""
        def finish() -> None:
            row.copy_(fold(self._of_all("r", row), combine))
        if root == self._own:
            return Stretch(row, lambda: self._expect(row.nbytes), finish)
        return Stretch(row, lambda: self._send([root], "r", row, bulk=True), lambda: None)

    def broadcast(self, root: int, row: torch.Tensor) -> Stretch:
        """Returns the stretch that overwrites `row` with that of the site `root`."""
        def finish() -> None:
            as_bytes(row).copy_(self._receive(root, "b"))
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
        bulk = row.nbytes > URGENT_BYTES_MAX
        sent: dict[int, torch.Tensor] = {}
        if len(self._sites) > 2 and bulk and codec is None:
            return [Stretch(row, lambda: None,
                            lambda: self._divided(row.split(PIECE_ELEMS), combine))]

        def send(firsts: range) -> None:
            for first in firsts:
                piece = row[first:first + PIECE_ELEMS]
                sent[first] = codec.encode(piece, first) if codec else piece
                self.send_addend(row, first, sent[first])

        def finish(firsts: range) -> None:
            self.agree()
            for first in firsts:
                piece = row[first:first + PIECE_ELEMS]
                addends = self.addends(first, sent.pop(first))
                piece.copy_(fold((codec.decode(each, piece) if codec else each
                                  for each in addends), combine))

        def stretch(begin: int) -> Stretch:
            firsts = range(begin, min(begin + STRETCH_ELEMS, len(row)), PIECE_ELEMS)
            return Stretch(row[begin:begin + STRETCH_ELEMS], lambda: send(firsts),
                           lambda: finish(firsts))
        return [stretch(begin) for begin in range(0, max(len(row), 1), STRETCH_ELEMS)]

    def _divided(self, pieces: Sequence[torch.Tensor], combine: Combine) -> None:
        """Lets each site add up some of the pieces, so its bytes hardly grow with the sites."""
        self._expect(pieces[0].nbytes)
        owners = [(self._number + index) % len(self._sites) for index in range(len(pieces))]
        foreign = [index for index, owner in enumerate(owners) if owner != self._own]
        for index in foreign:
            self._send([owners[index]], f"a{index}", pieces[index], bulk=True)
        for index, piece in enumerate(pieces):
            if owners[index] == self._own:
                piece.copy_(fold(self._of_all(f"a{index}", piece), combine))
                self._send(self._others, f"s{index}", piece, bulk=True)
        for index in foreign:
            as_bytes(pieces[index]).copy_(self._receive(owners[index], f"s{index}"))
