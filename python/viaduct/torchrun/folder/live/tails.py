"""Finds out whether a log has only grown, and adds another site's lines to it."""
from __future__ import annotations

import contextlib
import os
import zlib
from pathlib import Path

from ..files import cached, disk, names, placing
from ..files.entries import FILE, LOG, Entry
from ..files.ledger import Growth
from .mirror import Mirror

SAMPLE_BYTES, TEXT_BYTES, CRC_BYTES = 1 << 18, 4096, 1 << 22


@cached.access()
def read(path: Path, offset: int, size_bytes: int) -> bytes:
    """Returns fewer bytes if the file has shrunk or is gone."""
    with contextlib.suppress(*disk.VANISHED, IsADirectoryError), disk.stale_as_gone():
        with open(path, "rb", buffering=0) as file:
            return os.pread(file.fileno(), size_bytes, offset)
    return b""


def is_text(path: Path) -> bool:
    return b"\0" not in read(path, 0, TEXT_BYTES)


def fingerprint(path: Path, size_bytes: int) -> str:
    """Hashes a file's first bytes. Of more than SAMPLE_BYTES, it takes the two ends."""
    head_bytes = min(size_bytes, SAMPLE_BYTES // 2)
    tail_at = max(head_bytes, size_bytes - SAMPLE_BYTES // 2)
    return disk.sha256_of([read(path, 0, head_bytes), read(path, tail_at, size_bytes - tail_at)])


def crc_of(path: Path, begin: int, end: int, crc: int = 0) -> int:
    """Continues a CRC-32 with these bytes of a file."""
    for offset in range(begin, end, CRC_BYTES):
        crc = zlib.crc32(read(path, offset, min(CRC_BYTES, end - offset)), crc)
    return crc


def of_content(entry: Entry) -> str:
    """Returns the fingerprint of a small file, which is its hash."""
    return entry.content if entry.has_bytes and entry.size_bytes <= SAMPLE_BYTES else ""


def fingerprint_of(file_path: Path, name: str, entry: Entry) -> str:
    """Returns the fingerprint of a file with that entry, if it may become a log."""
    if known := of_content(entry):
        return known
    may_be_log = entry.kind == LOG or (
        entry.size_bytes > SAMPLE_BYTES and not names.holds_state(name) and is_text(file_path))
    return fingerprint(file_path, entry.size_bytes) if may_be_log else ""


def _further(path: Path, size_bytes: int, growth: Growth) -> bytes | None:
    """Returns what this site's file lacks. None: it has other bytes in that place."""
    if not growth.is_append:
        there = read(path, growth.offset, len(growth.data))
        fits = growth.offset <= size_bytes and growth.data.startswith(there)
        return growth.data[len(there):] if fits else None
    header = growth.data[:growth.data.find(b"\n") + 1]
    # Each site has found no table, and begun one.
    if not growth.offset and path.suffix in (".csv", ".tsv") and header != growth.data and (
            read(path, 0, len(header)) == header):
        return growth.data[len(header):]
    return growth.data


@cached.access()
def extend(root: Path, mirror: Mirror, growth: Growth) -> bool:
    """Adds lines while the site's own ranks may append too. False: they do not fit."""
    with contextlib.suppress(*disk.VANISHED, IsADirectoryError), disk.stale_as_gone():
        return _extend(root, mirror, growth)
    return False


def _extend(root: Path, mirror: Mirror, growth: Growth) -> bool:
    path, shown = root / growth.path, mirror.get(growth.path)
    known_bytes = shown.found.size_bytes
    fd = os.open(path, os.O_RDWR | os.O_APPEND | os.O_NOFOLLOW)
    with open(fd, "r+b", buffering=0) as file:
        before = os.fstat(fd)
        if before.st_ino != shown.found.inode or shown.fingerprint not in (
                "", fingerprint(path, known_bytes)):
            return False
        if not (data := _further(path, before.st_size, growth)):
            return data is not None
        while data:
            with disk.naming(path):
                count = file.write(data)
            begin, data = file.tell() - count, data[count:]
            if own := os.pread(fd, max(begin - known_bytes, 0), known_bytes):
                mirror.unsent.append(growth._replace(inode=shown.entry.inode, offset=begin,
                                                     is_append=True, data=own))
            known_bytes = begin + count
        placing.set_time(path, growth.mtime_ns)
        found = disk.entry_of(FILE, os.fstat(fd))._replace(size_bytes=known_bytes,
                                                           mode=shown.found.mode)
    begin = max(shown.found.size_bytes, shown.entry.size_bytes)
    mirror.set_bytes(
        growth.path, found=found, has_grown=True, is_appended=growth.is_append,
        lines_crc=crc_of(path, begin, known_bytes, shown.lines_crc),
        fingerprint=fingerprint(path, known_bytes))
    return True
