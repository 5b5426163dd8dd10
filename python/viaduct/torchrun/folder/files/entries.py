"""The listing of a folder, and its decoder. No I/O."""
from __future__ import annotations

import hashlib
import json
import os
import re
from collections.abc import Iterator
from typing import Any, NamedTuple, Union

from ....errors import ViaductError
from . import names

FILE, LOG, DIR, LINK, GONE = KINDS = "file", "log", "dir", "link", "gone"
SOCKET = "socket"       # only on a disk, where it stands for a file that is on its way
ROOT = "."
ENTRIES_MAX, JSON_BYTES_MAX = 1_000_000, 1 << 29
PATH_BYTES_MAX, NAME_BYTES_MAX = 4095, 255
SHA256 = re.compile(r"[0-9a-f]{64}")


class Entry(NamedTuple):
    kind: str
    size_bytes: int = 0
    mtime_ns: int = 0
    mode: int = 0
    inode: int = 0      # between sites: a number that is unique in the run
    content: str = ""   # a SHA-256, once it is known; a link's target; a gone folder's new path
    version: int = 0    # one more than that of the entry which it replaces
    step: int = 0       # that the program had made when it wrote this

    @property
    def has_bytes(self) -> bool:
        return self.kind in (FILE, LOG)

    @property
    def stamp(self) -> tuple[object, ...]:
        """Returns a value that changes with the contents, but not by a rename or a hard link."""
        if self.has_bytes:
            return self.size_bytes, self.mtime_ns, self.inode
        if self.kind == SOCKET:
            return self.kind, self.inode
        return self.kind, self.content if self.kind == LINK else ""

    @property
    def key(self) -> Key:
        """Names the content, also before it is hashed."""
        return self.content or self.inode

    def equals(self, other: Entry) -> bool:
        if self.has_bytes and other.has_bytes:
            return bool(self.key) and self.key == other.key
        return self.stamp == other.stamp


Key = Union[str, int]
Listing = dict[str, Entry]
ABSENT = Entry(GONE)
_TYPES = list(map(type, ABSENT))


class Malformed(ViaductError):
    def __init__(self, what: str) -> None:
        super().__init__(f"a listing of checkpoint.folder is damaged: {what[:200]}")


def check_count(count: int) -> None:
    if count > ENTRIES_MAX:
        raise ViaductError(f"checkpoint.folder has more than {ENTRIES_MAX:,} files. Keep data sets "
                           "and caches outside it, or name a subfolder that holds only the saves")


def below(folder: str, name: str) -> str:
    return name if folder == ROOT else f"{folder}/{name}"


def top_down(path: str) -> tuple[bool, str]:
    """Returns a key that sorts a folder before its contents."""
    return path != ROOT, path


def parent_of(path: str) -> str:
    return path.rpartition("/")[0] or ROOT


def ancestors(path: str) -> Iterator[str]:
    """Yields the folders above a path, the nearest first."""
    while path != ROOT:
        path = parent_of(path)
        yield path


def present(listing: Listing) -> Listing:
    return {path: entry for path, entry in listing.items() if entry.kind != GONE}


def saves(listing: Listing) -> Listing:
    """Returns the files from which the program may resume."""
    found = {path: entry for path, entry in listing.items()
             if entry.kind == FILE and entry.step and not names.is_description(path)}
    return {path: entry for path, entry in found.items() if not names.is_pulse(path)} or found


def hash_of(value: object) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:24]


def loads(data: bytes | bytearray) -> Any:
    if len(data) > JSON_BYTES_MAX:
        raise Malformed(f"it has {len(data)} bytes")
    try:
        return json.loads(data)
    except (ValueError, RecursionError):
        raise Malformed("it is no JSON") from None


def _is_text(text: str) -> bool:
    try:
        return 0 < len(os.fsencode(text)) <= PATH_BYTES_MAX and "\0" not in text
    except UnicodeError:
        return False


def is_path(path: object) -> bool:
    return path == ROOT or (isinstance(path, str) and _is_text(path) and all(
        name not in ("", ".", "..") and len(os.fsencode(name)) <= NAME_BYTES_MAX
        and not names.is_ignored(name) for name in path.split("/")))


def _is_valid(entry: Entry) -> bool:
    if entry.kind not in KINDS or not 0 <= entry.mode <= 0o777 or not all(
            0 <= n < 1 << 63 for n in (entry.size_bytes, abs(entry.mtime_ns), entry.version,
                                       entry.step)):
        return False
    if entry.kind == LINK:
        return _is_text(entry.content)
    return not entry.content or bool(
        is_path(entry.content) if entry.kind == GONE else SHA256.fullmatch(entry.content))


def decode_entry(path: object, row: object) -> Entry:
    if not (is_path(path) and isinstance(row, list) and list(map(type, row)) == _TYPES
            and _is_valid(Entry(*row))):
        raise Malformed(f"the entry {path!r} is not valid")
    return Entry(*row)


def decode(rows: object) -> Listing:
    """Decodes a listing. None of its paths leaves the folder, not even through one of its links."""
    if not isinstance(rows, dict) or len(rows) > ENTRIES_MAX:
        raise Malformed(f"it is no table of at most {ENTRIES_MAX} files")
    listing = {path: decode_entry(path, row) for path, row in rows.items()}
    check_folders(listing)
    return listing


def check_folders(listing: Listing) -> None:
    for path in present(listing):
        if listing.get(parent_of(path), ABSENT).kind != DIR:
            raise Malformed(f"{path!r} is not inside a folder")
