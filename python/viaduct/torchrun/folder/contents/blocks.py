"""Finds the parts of a new piece that a site has already, in other pieces. No I/O.

A block is a part of a tensor, counted from that tensor's start, so it stays the same if the tensor
moves. Its CRC only proposes a match: the SHA-256 of the assembled piece decides.

Pieces are still cut at fixed offsets, because a piece for each tensor would multiply the files of a
copy.
"""
from __future__ import annotations

import collections
import threading
import zlib
from collections.abc import Iterable, Iterator, Sequence
from typing import Callable, NamedTuple

from ..files import entries
from ..files.stored import Piece
from . import layout

BLOCKS_PER_PIECE = 128          # a block that lies in two pieces is lost, so they are many
BLOCK_BYTES_MIN, TENSORS_PER_BLOCK = 64 << 10, 4
PIECE_BLOCKS_MAX = 1 << 10
KNOWN_MAX = 1 << 17             # blocks in the pool, and as many that other sites have named
SOURCES_MAX = 8                 # that are read at once for one piece


class Block(NamedTuple):
    offset: int     # in its piece
    size_bytes: int
    crc: int


class Part(NamedTuple):
    """Says where the next bytes of a piece come from."""

    source: str     # the SHA-256 of a piece in the pool; "": the piece itself, at the other site
    offset: int
    size_bytes: int


def spans_of(size_bytes: int, piece_bytes: int, read: layout.Read) -> list[layout.Span]:
    """Returns where a file's blocks lie."""
    each = max(piece_bytes // BLOCKS_PER_PIECE, BLOCK_BYTES_MIN)
    return [(begin + at, min(each, tensor_bytes - at))
            for begin, tensor_bytes in layout.tensors(size_bytes, read, each // TENSORS_PER_BLOCK)
            for at in range(0, tensor_bytes, each)]


def described(chunks: Iterable[bytes], offset: int, spans: Sequence[layout.Span],
              found: list[Block]) -> Iterator[bytes]:
    """Passes on the chunks of a piece at that offset, and notes the blocks that lie inside it."""
    left = collections.deque((begin - offset, size) for begin, size in spans if begin >= offset)
    at = crc = 0
    for chunk in chunks:
        view, end = memoryview(chunk), at + len(chunk)
        while left and left[0][0] < end:
            begin, size = left[0]
            crc = zlib.crc32(view[max(begin - at, 0):begin + size - at], crc)
            if begin + size > end:
                break
            found.append(Block(*left.popleft(), crc))
            crc = 0
        at = end
        yield chunk


def decode_numbers(rows: object, width: int) -> list[list[int]]:
    if not (isinstance(rows, list) and len(rows) <= PIECE_BLOCKS_MAX + 1 and all(
            isinstance(row, list) and len(row) == width
            and all(type(each) is int and 0 <= each < 1 << 63 for each in row) for row in rows)):
        raise entries.Malformed("the blocks of a piece are not valid")
    return rows


class Blocks:
    """Remembers the newest blocks. Any thread may call it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._places: collections.OrderedDict[tuple[int, int], tuple[str, int]] = (
            collections.OrderedDict())      # by size and CRC: the piece, and the offset
        self._named: collections.OrderedDict[str, Sequence[Block]] = collections.OrderedDict()
        self._named_count = 0

    def enter(self, sha256: str, blocks: Iterable[Block]) -> None:
        """Notes the blocks of a piece in the pool."""
        with self._lock:
            for offset, size_bytes, crc in blocks:
                self._places[size_bytes, crc] = sha256, offset
                self._places.move_to_end((size_bytes, crc))
            while len(self._places) > KNOWN_MAX:
                self._places.popitem(last=False)

    def name(self, sha256: str, blocks: Sequence[Block]) -> None:
        """Notes the blocks of a piece at another site."""
        with self._lock:
            self._named_count += len(blocks) - len(self._named.pop(sha256, ()))
            self._named[sha256] = blocks
            while self._named_count > KNOWN_MAX:
                self._named_count -= len(self._named.popitem(last=False)[1])

    def take(self, sha256: str) -> Sequence[Block]:
        """Returns and forgets what name() has noted."""
        with self._lock:
            blocks = self._named.pop(sha256, ())
            self._named_count -= len(blocks)
        return blocks

    def plan(self, piece: Piece, has: Callable[[str], bool]) -> list[Part]:
        """Returns the parts of a piece. It reads each source only forwards, as a cipher needs."""
        parts: list[Part] = []
        ends: dict[str, int] = {}       # of the last part of each source
        done = 0
        with self._lock:
            places = [(block, self._places.get(block[1:], ("", 0)))
                      for block in self._named.get(piece.sha256, ())]
        for (offset, size_bytes, _), (source, at) in places:
            if (has(source) and done <= offset <= piece.size_bytes - size_bytes
                    and at >= ends.get(source, 0) and (source in ends or len(ends) < SOURCES_MAX)):
                parts += Part("", done, offset - done), Part(source, at, size_bytes)
                done, ends[source] = offset + size_bytes, at + size_bytes
        parts.append(Part("", done, piece.size_bytes - done))
        return [part for part in parts if part.size_bytes]


def lacking(parts: Iterable[Part]) -> list[layout.Span]:
    return [(part.offset, part.size_bytes) for part in parts if not part.source]
