"""Keeps each file that Viaduct writes within the mode of its origin, and within the umask."""
from __future__ import annotations

import functools
from pathlib import Path

from .entries import LINK, ROOT, Entry, Listing

GROUP, OTHERS = 0o070, 0o007


@functools.cache
def _umask() -> int:
    """Reads the umask. os.umask() would change it briefly, while other threads create files."""
    for line in Path("/proc/self/status").read_bytes().splitlines():
        if line.startswith(b"Umask:"):
            return int(line.split()[1], 8)
    return 0o022


def allowed(entry: Entry) -> Entry:
    """Returns the entry as this site may create it."""
    return entry._replace(mode=entry.mode & ~(_umask() & (GROUP | OTHERS)))


def of_root(listing: Listing) -> int:
    """Returns the mode for a new folder that gets these files."""
    return 0o700 | (listing[ROOT].mode if ROOT in listing else 0o777)


def of_copy(listing: Listing) -> int:
    """Returns the mode of a copy's folder, which admits only those who may read all its files."""
    mode = 0o777
    for each in {entry.mode for entry in listing.values() if entry.kind != LINK}:
        for users in GROUP, OTHERS:
            if not each & users & 0o444:
                mode &= ~users
    return mode
