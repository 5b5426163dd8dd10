"""Decides which names are one file when the program starts. No I/O.

A start writes each path of a copy as a file of its own. So the sites join the names that were hard
links in that copy. They also join the links of a file that stays on a disk, such as a tool's log.
"""
from __future__ import annotations

from collections.abc import Iterable

from ..files.entries import Listing


def groups(listing: Listing) -> list[list[str]]:
    """Returns the names of each file that has several."""
    names: dict[object, list[str]] = {}
    for path, entry in listing.items():
        if entry.has_bytes and entry.inode:
            names.setdefault((entry.stamp, entry.mode, entry.content), []).append(path)
    return [each for each in names.values() if len(each) > 1]


def first_names(whole: Listing, linked: Iterable[Iterable[str]]) -> dict[str, str]:
    """Maps each further name of a file to its first one. Names with other contents stay apart."""
    earlier: dict[str, str] = {}

    def first(path: str) -> str:
        while path in earlier:
            path = earlier[path]
        return path

    for group in linked:
        by_content: dict[str, set[str]] = {}
        for path in group:
            if path in whole and whole[path].has_bytes:
                by_content.setdefault(whole[path].content, set()).add(first(path))
        for same in by_content.values():
            earlier.update(dict.fromkeys(same - {least := min(same)}, least))
    return {path: first(path) for path in earlier}
