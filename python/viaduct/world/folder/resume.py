"""worker.resume_args for a copy. No I/O but for resolving paths."""
from __future__ import annotations

import fnmatch
import os
import re
from collections.abc import Sequence
from pathlib import Path

from . import entries
from .entries import Listing


class NoMatch(Exception):
    """The copy lacks what this argument names."""


def expand(arguments: Sequence[str], root: Path, listing: Listing) -> list[str]:
    """A path into the folder with `*`, alone or after `=`, becomes the match saved last.

    In braces, it becomes the last number in that match.
    """
    return [_expand(argument, root, listing) for argument in arguments]


def _expand(argument: str, root: Path, listing: Listing) -> str:
    if "*" not in argument:
        return argument
    if braces := re.fullmatch(r"(.*=)?\{(.+)\}", argument):
        if (path := _expand(braces[2], root, listing)) == braces[2]:
            return argument
        if not (numbers := re.findall("[0-9]+", path.removesuffix(braces[2].rpartition("*")[2]))):
            raise NoMatch(argument)
        return f"{braces[1] or ''}{int(numbers[-1])}"
    for begin in (0, argument.find("=") + 1):
        for slash in re.finditer("/", argument[begin:].partition("*")[0]):
            end = begin + slash.end()
            if os.path.realpath(argument[begin:end]) == str(root):
                if newest := _newest(argument[end:].rstrip("/").split("/"), listing):
                    return argument[:end] + newest
                raise NoMatch(argument)
    return argument


def matches(name: str, pattern: str) -> bool:
    """As in a shell, `*` leaves out hidden files. They are drafts, as of Lightning's Tuner."""
    return fnmatch.fnmatchcase(name, pattern) and name.startswith(".") == pattern.startswith(".")


def _newest(pattern: list[str], listing: Listing) -> str:
    found = []
    for path, entry in listing.items():
        parts = path.split("/")[:len(pattern)]
        if (entry.kind in (entries.FILE, entries.LINK) and entry.step and len(parts) == len(pattern)
                and all(map(matches, parts, pattern))):
            match = "/".join(parts)
            found.append((entry.step, entry.mtime_ns, len(match), match))
    return max(found)[-1] if found else ""
