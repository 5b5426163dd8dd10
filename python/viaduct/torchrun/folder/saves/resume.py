"""Finds the save of a copy that worker.resume_args name. No I/O but for resolving paths."""
from __future__ import annotations

import fnmatch
import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from ..files import entries, names
from ..files.entries import Entry, Listing

_BRACES = re.compile(r"(.*=)?\{(.+)\}")


class NoMatch(Exception):
    """The copy lacks what this argument names."""


class Save(NamedTuple):
    path: str   # a file or a folder, relative to checkpoint.folder
    step: int


def _split(argument: str, root: Path) -> tuple[str, str]:
    """Splits a path into the folder, alone or after `=`, where the folder ends."""
    for begin in (0, argument.find("=") + 1):
        for slash in re.finditer("/", argument[begin:].partition("*")[0]):
            end = begin + slash.end()
            if os.path.realpath(argument[begin:end]) == str(root):
                return argument[:end], argument[end:].rstrip("/")
    return argument, ""


def pattern_in(arguments: Sequence[str], root: Path) -> str:
    """Returns the path in the folder that these arguments name, preferably one with `*`."""
    found = [_split(braces[2] if (braces := _BRACES.fullmatch(each)) else each, root)[1]
             for each in arguments]
    return max(found, key=lambda each: ("*" in each, bool(each)), default="")


def expand(arguments: Sequence[str], root: Path, listing: Listing) -> list[str]:
    """Replaces a path into the folder with `*`, alone or after `=`, by the match saved last.

    In braces, it becomes the last number in that match.
    """
    return [_expand(argument, root, listing) for argument in arguments]


def _expand(argument: str, root: Path, listing: Listing) -> str:
    if "*" not in argument:
        return argument
    if braces := _BRACES.fullmatch(argument):
        if (path := _expand(braces[2], root, listing)) == braces[2]:
            return argument
        if not (numbers := re.findall("[0-9]+", path.removesuffix(braces[2].rpartition("*")[2]))):
            raise NoMatch(argument)
        return f"{braces[1] or ''}{int(numbers[-1])}"
    head, pattern = _split(argument, root)
    if not pattern:
        return argument
    if save := _newest_match(pattern, listing):
        return head + save.path
    raise NoMatch(argument)


def matches(name: str, pattern: str) -> bool:
    """Matches a name as a shell does: `*` skips hidden files, such as Lightning's Tuner drafts."""
    return fnmatch.fnmatchcase(name, pattern) and name.startswith(".") == pattern.startswith(".")


def _age(files: Sequence[Entry]) -> tuple[int, int]:
    """Returns the step and the time by which half of the bytes of a save were written."""
    left_bytes = sum(each.size_bytes + 1 for each in files)
    for each in sorted(files, key=lambda each: (each.step, each.mtime_ns)):
        if (left_bytes := left_bytes - 2 * (each.size_bytes + 1)) <= 0:
            break
    return each.step, each.mtime_ns


def _newest_match(pattern: str, listing: Listing) -> Save | None:
    """Returns the newest match by the files that all of them have, so that an addition to an old
    save does not make it the newest."""
    wanted, found = pattern.split("/"), dict[str, Listing]()
    for path, entry in listing.items():
        parts = path.split("/")
        if (entry.kind in (entries.FILE, entries.LINK) and entry.step and len(parts) >= len(wanted)
                and all(map(matches, parts, wanted))):
            match, name = "/".join(parts[:len(wanted)]), "/".join(parts[len(wanted):])
            found.setdefault(match, {})[name] = entry
    if not found:
        return None
    common = set.intersection(*map(set, found.values()))
    common = set(filter(names.is_save, common)) or common
    files = {match: [own[name] for name in common or own] for match, own in found.items()}
    newest = max(files, key=lambda match: (_age(files[match]), len(match), match))
    # A link keeps its step while the program overwrites the file behind it.
    return Save(newest, max(each.step * (each.kind == entries.FILE) for each in files[newest]))


def newest(listing: Listing) -> Save:
    """Returns the save from which the program would resume. Its step is 0 if there is none."""
    saves = entries.saves(listing)
    step = max((entry.step for entry in saves.values()), default=0)
    if save := _newest_match(names.given().resumed, listing):
        return Save(save.path, save.step or step)
    paths = [path for path, entry in saves.items() if entry.step == step]
    return Save((os.path.commonpath(paths) or max(paths)) if paths else "", step)
