"""Adds up a row over the sites, in place: who adds which piece, and what crosses for that.

Two sites exchange their whole addends, which takes half a round trip. With more sites, each piece
is added up in one place, so the bytes of a site hardly grow with their number.

- A server adds only in fp32, so the sites share other operations, and plain sums of other types.
  Gradients are fp32 or have a codec in most runs, and the result must not depend on who adds.
- An addend holds no credit at a server. A site instead leaves at most 32 MiB of each section
  unanswered. Sites send their open calls in different orders, so each could wait for credit with
  the addend that another needs.
"""
from __future__ import annotations

import collections

import torch

from ....common.messages.mail import URGENT_BYTES_MAX
from ..observers import Codec
from .between import ENCLOSED_BYTES_MAX, Between, Stretch, fold
from .inside import Combine

PIECE_ELEMS = 3 * 65536     # whole blocks of a codec; as fp32, one message
PIECE_ELEMS_MIN, ALIGN_ELEMS = 32768, 128
STRETCH_PIECES = 16
UNANSWERED_BYTES_MAX = 32 << 20     # of one site's addends for a section, at the servers
FP32 = 0                            # enum encoding


class Whole:
    """Gives each site the addends of all."""

    def __init__(self, between: Between, row: torch.Tensor) -> None:
        self._between, self._size_bytes = between, row.nbytes
        self._own: dict[int, torch.Tensor] = {}
        self.firsts = range(0, len(row), PIECE_ELEMS)       # of the pieces

    def send(self, first: int, addend: torch.Tensor) -> None:
        between, self._own[first] = self._between, addend
        between.expect(self._size_bytes)
        between.send(between.others, f"a{first}", addend, self._size_bytes > URGENT_BYTES_MAX)

    def codes(self, first: int) -> list[torch.Tensor]:
        """Returns codes whose values add up to that piece's sum. All pieces have been sent."""
        return self._between.of_all(f"a{first}", self._own.pop(first))


def _even_pieces(elements: int, sites: int) -> range:
    """Returns where the pieces begin, with equally many for each site.

    They do not depend on who adds, so neither do a codec's bits.
    """
    count = sites * -(-elements // (sites * PIECE_ELEMS))
    each = ALIGN_ELEMS * -(-elements // (count * ALIGN_ELEMS))
    return range(0, elements, max(each, PIECE_ELEMS_MIN))


class AtSites:
    """Lets these sites take turns to add up a piece, and to send its sum to all."""

    def __init__(self, between: Between, row: torch.Tensor, combine: Combine, codec: Codec | None,
                 adders: list[int]) -> None:
        self._between, self._row, self._combine, self._codec = between, row, combine, codec
        self.firsts = _even_pieces(len(row), len(between.sites))
        self._adders = {first: adders[(between.number + index) % len(adders)]
                        for index, first in enumerate(self.firsts)}
        self._addends: dict[int, torch.Tensor] = {}     # of the pieces that this site adds up
        self._sums: dict[int, torch.Tensor] = {}

    def send(self, first: int, addend: torch.Tensor) -> None:
        self._between.expect(self._row.nbytes)
        if self._adders[first] == self._between.own:
            self._addends[first] = addend
        else:
            self._between.send([self._adders[first]], f"a{first}", addend, bulk=True)

    def _add_own(self) -> None:
        """Adds up and sends this site's pieces before any wait for a sum, as others await them."""
        between, codec = self._between, self._codec
        for first in list(self._addends):
            own, piece = self._addends.pop(first), self._row[first:first + self.firsts.step]
            if codec:
                own = codec.encode(fold((codec.decode(each, piece) for each in between.of_all(
                    f"a{first}", own)), self._combine), first)
            else:
                between.add_up(f"a{first}", own, self._combine)
            between.send(between.others, f"s{first}", own, bulk=True)
            self._sums[first] = own

    def codes(self, first: int) -> list[torch.Tensor]:
        self._add_own()
        if first in self._sums:
            return [self._sums.pop(first)]
        return [self._between.receive(self._adders[first], f"s{first}")]

    def fill(self, first: int, piece: torch.Tensor) -> None:
        """Without a codec, overwrites the addend with the sum."""
        self._add_own()
        if first not in self._sums:
            self._between.fill(self._adders[first], f"s{first}", piece)


class AtServers:
    """Lets the parameter servers add up the pieces, if all messages pass them anyway.

    A server holds each addend until the slowest site's has come, so only some leave ahead.
    """

    def __init__(self, between: Between, row: torch.Tensor, encoding: int) -> None:
        self._between, self._encoding, self._size_bytes = between, encoding, row.nbytes
        self.firsts = _even_pieces(len(row), len(between.sites))
        self._unsent: collections.deque[tuple[int, torch.Tensor]] = collections.deque()
        self._unanswered_bytes: dict[int, int] = {}
        self._room_bytes = max(UNANSWERED_BYTES_MAX // between.most_members, 1)      # of a lane

    def _send_more(self) -> None:
        while self._unsent and self._room_bytes > 0:
            first, addend = self._unsent.popleft()
            self._between.add(f"s{first}", addend, self._encoding, first // self.firsts.step)
            self._unanswered_bytes[first] = addend.nbytes
            self._room_bytes -= addend.nbytes

    def _note_answer(self, first: int) -> None:
        self._room_bytes += self._unanswered_bytes.pop(first)
        self._send_more()

    def send(self, first: int, addend: torch.Tensor) -> None:
        self._between.expect(self._size_bytes)
        self._unsent.append((first, addend))
        self._send_more()

    def codes(self, first: int) -> list[torch.Tensor]:
        self._between.await_sum(f"s{first}")
        code = self._between.receive(0, f"s{first}")
        self._note_answer(first)
        return [code]

    def fill(self, first: int, piece: torch.Tensor) -> None:
        self._between.await_sum(f"s{first}")
        self._between.fill(0, f"s{first}", piece)
        self._note_answer(first)


def _server_encoding(row: torch.Tensor, combine: Combine, codec: Codec | None) -> int | None:
    """Returns the encoding for a server's sum, or None: a server only adds, and only in fp32."""
    if combine is not torch.Tensor.add_:
        return None
    if codec:
        return codec.encoding if row.is_floating_point() and row.element_size() <= 4 else None
    return FP32 if row.dtype == torch.float32 else None


def exchange(between: Between, row: torch.Tensor, combine: Combine,
             codec: Codec | None) -> Whole | AtSites | AtServers:
    """Chooses the way with the fewest bytes at the busiest site. All sites choose alike."""
    if len(between.sites) <= 2 or row.nbytes <= URGENT_BYTES_MAX:
        return Whole(between, row)
    adders = between.dialled_sites()
    if not adders and (encoding := _server_encoding(row, combine, codec)) is not None:
        return AtServers(between, row, encoding)
    return AtSites(between, row, combine, codec, adders or list(between.sites))


def stretches(between: Between, row: torch.Tensor, combine: Combine,
              codec: Codec | None) -> list[Stretch]:
    """Returns the stretches of the sum. The caller sends all of them, and then finishes all."""
    way = exchange(between, row, combine, codec)
    step = way.firsts.step

    def whole(begin: int) -> Stretch:
        values = row[begin:begin + STRETCH_PIECES * step]
        return Stretch(values, lambda: way.send(begin, values),
                       lambda: between.add_up(f"a{begin}", values, combine))

    def in_pieces(begin: int) -> Stretch:
        values = row[begin:begin + STRETCH_PIECES * step]
        pieces = dict(zip(range(begin, len(row), step), values.split(step)))

        def send() -> None:
            for first, piece in pieces.items():
                way.send(first, codec.encode(piece, first) if codec else piece)

        def finish() -> None:
            between.agree()
            for first, piece in pieces.items():
                if codec:
                    piece.copy_(fold((codec.decode(each, piece) for each in way.codes(first)),
                                     combine))
                elif not isinstance(way, Whole):
                    way.fill(first, piece)
        return Stretch(values, send, finish)

    make = whole if isinstance(way, Whole) and not codec else in_pieces
    return [make(begin) for begin in range(0, max(len(row), 1), STRETCH_PIECES * step)]


def at_once(between: Between, row: torch.Tensor, combine: Combine, codec: Codec | None) -> None:
    """Sends and finishes all stretches."""
    if codec is None and row.nbytes <= ENCLOSED_BYTES_MAX:
        between.send(between.others, "a0", row)
        between.add_up("a0", row, combine)
        return
    found = stretches(between, row, combine, codec)
    for stretch in found:
        stretch.send()
    for stretch in found:
        stretch.finish()
