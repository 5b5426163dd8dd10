"""One process of each site, in lockstep: all make the same calls in the same order."""
from __future__ import annotations

import contextlib
import json
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, Callable

from ...common.messages.mail import URGENT_BYTES_MAX, Mail
from . import disk, entries

PIECE_BYTES, MESSAGE_BYTES = 16 << 20, 1 << 18
# Gives bytes to the sites with these indices, and perhaps to others. Returns what each has given.
Exchange = Callable[[bytes, Collection[int]], list[bytes]]


def send(mail: Mail, to: Sequence[int], key: bytes, data: bytes) -> None:
    """Of any size. A short one does not wait behind gradients."""
    if not to:
        return
    head = URGENT_BYTES_MAX - 8
    mail.send(to, key, len(data).to_bytes(8, "little") + data[:head], True)
    for at in range(head, len(data), MESSAGE_BYTES):
        mail.send(to, key + b"+", data[at:at + MESSAGE_BYTES])


def take(mail: Mail, sender: int, key: bytes) -> bytes:
    def next_of(key: bytes) -> bytearray:
        while not (message := mail.take(sender, key, 60)):
            pass
        return message[1]

    data = next_of(key)
    size_bytes = int.from_bytes(data[:8], "little")
    if size_bytes > entries.JSON_BYTES_MAX:
        raise entries.Malformed(f"it has {size_bytes} bytes")
    while len(data) < 8 + size_bytes:
        data += next_of(key + b"+")
    return bytes(memoryview(data)[8:])


def by_mail(mail: Mail, ranks: Sequence[int], own: int) -> Exchange:
    def exchange(data: bytes, to: Collection[int]) -> list[bytes]:
        others = [site for site in range(len(ranks)) if site != own]
        send(mail, [ranks[site] for site in others if site in to], b"folder", data)
        send(mail, [ranks[site] for site in others if site not in to], b"folder", b"")
        return [data if site == own else take(mail, rank, b"folder")
                for site, rank in enumerate(ranks)]
    return exchange


class _Stream:
    """Cuts chunks anew."""

    def __init__(self, chunks: Iterator[bytes]) -> None:
        self._chunks, self._rest = chunks, memoryview(b"")

    def take(self, size_bytes: int) -> Iterator[bytes]:
        while size_bytes:
            self._rest = self._rest or memoryview(next(self._chunks, b""))
            if not self._rest:
                raise entries.Malformed("a file is shorter than announced")
            chunk, self._rest = self._rest[:size_bytes], self._rest[size_bytes:]
            size_bytes -= len(chunk)
            yield bytes(chunk)


class Sites:
    def __init__(self, names: Sequence[str], own: int, exchange: Exchange) -> None:
        self.names, self.own, self._exchange = list(names), own, exchange

    def share(self, value: object = None) -> list[Any]:
        return [entries.loads(data)
                for data in self._exchange(json.dumps(value).encode(), range(len(self.names)))]

    def transfer(self, held: Mapping[str, int], lacking: Collection[str],
                 read: Callable[[str], Iterable[bytes]],
                 write: Callable[[str, int, Iterator[bytes]], object]) -> None:
        """Brings each site the contents that it lacks, unless they change meanwhile.

        held: sizes by SHA-256, in the best order for `read`.
        """
        lacks = [set(each) for each in self.share(list(lacking))]
        wanted = set().union(*lacks)
        if not wanted:
            return
        batches: dict[tuple[int, tuple[int, ...]], dict[str, int]] = {}
        for sender, offer in enumerate(self.share({k: n for k, n in held.items() if k in wanted})):
            for sha256, size_bytes in offer.items():
                if type(size_bytes) is not int or size_bytes < 0:
                    raise entries.Malformed(f"a file has the size {size_bytes!r}")
                if sha256 in wanted:
                    wanted.remove(sha256)
                    to = tuple(site for site, each in enumerate(lacks) if sha256 in each)
                    batches.setdefault((sender, to), {})[sha256] = size_bytes
        for (sender, to), sizes in batches.items():
            pieces = self._pieces(sender, to, _Stream(_padded(sizes, read)), sum(sizes.values()))
            stream = _Stream(pieces)
            for sha256, size_bytes in sizes.items() if self.own in to else ():
                with contextlib.suppress(disk.Changed):
                    write(sha256, size_bytes,
                          disk.checked(stream.take(size_bytes), sha256, disk.Changed()))
            for _ in pieces:
                pass

    def _pieces(self, sender: int, to: Collection[int], source: _Stream,
                size_bytes: int) -> Iterator[bytes]:
        for at in range(0, size_bytes, PIECE_BYTES):
            count = min(PIECE_BYTES, size_bytes - at) if sender == self.own else 0
            yield self._exchange(b"".join(source.take(count)), to)[sender]


def _padded(sizes: Mapping[str, int], read: Callable[[str], Iterable[bytes]]) -> Iterator[bytes]:
    """Zeros stand for the rest of a file that has changed. Its hash tells the receivers."""
    for sha256, left in sizes.items():
        with contextlib.suppress(disk.Changed):
            for chunk in filter(None, read(sha256)):
                left -= len(chunk)
                yield chunk
        for at in range(0, left, disk.CHUNK_BYTES):
            yield bytes(min(disk.CHUNK_BYTES, left - at))
