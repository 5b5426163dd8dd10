"""Decides which of the files that a user has deleted stay deleted. No I/O.

A whole save stays deleted. A part of a save is damage, and an empty folder is a lost disk.

A deletion alone makes no new copy. The purge of a scratch disk looks like a deletion. A new copy
would then replace the one that can repair the loss.

A deletion at one site counts for all sites. Otherwise the other sites would fill a full disk again.
"""
from __future__ import annotations

import collections
from collections.abc import Set

from ..files import entries, names, rules
from ..files.entries import DIR, Listing
from . import resume

NAMED_MAX = 3


def has_a_save(copy: Listing, found: Set[str]) -> bool:
    return not entries.saves(copy).keys().isdisjoint(found)


def staying(copy: Listing, deleted: Set[str], may_go_back: bool) -> set[str]:
    """Returns the deleted paths that a start leaves out.

    may_go_back: the start may resume from an earlier save than the copy's newest.
    """
    saves = entries.saves(copy)
    present = {entry.step for path, entry in saves.items() if path not in deleted}
    if not present:
        return set()
    top = resume.newest({path: entry for path, entry in copy.items()
                         if not (may_go_back and path in deleted)}).step
    gone_steps = {entry.step for entry in saves.values()} - present - {top}
    inside = collections.defaultdict(list)
    for path in copy:
        for folder in entries.ancestors(path):
            inside[folder].append(path)
    found = {path for path in deleted & copy.keys()
             if copy[path].kind in (entries.FILE, entries.LINK) and copy[path].step in gone_steps}
    for folder in deleted & copy.keys():
        if copy[folder].kind == DIR and all(
                path in deleted and (path not in saves or saves[path].step != top)
                for path in inside[folder]):
            found.update([folder, *inside[folder]])
    return found


def rewritten(listing: Listing, step: int) -> set[str]:
    """Returns the state from after that step which may have replaced a part of that save.

    A file with a number in its path belongs to the save of that number.
    """
    return {path for path, entry in entries.saves(listing).items()
            if entry.step > step and not any(map(str.isdigit, path))}


def doubt(copy: Listing, step: int, unsure: str) -> str:
    """Returns a notice if files may be of another step than the save. unsure: from its label."""
    if unsure:
        return (f"the program wrote {unsure} after the save of step {step}, and no copy has an "
                "earlier version. If a resume reads such a file, stop the run, and choose a step "
                "that `viaduct ckpt ls` lists")
    saves = entries.saves(copy)
    given = {path for path in saves if rules.any_matches(path, names.given().state)
             and not names.is_marker(path)}
    last = max((saves[path].step for path in saves.keys() - given), default=0)
    if last and (later := {path for path in given if saves[path].step > last}):
        return (f"the copy has {describe(later)} from a later step than the save of step {last}. "
                "Let the program write the files of checkpoint.state only together with a save")
    return ""


def describe(paths: Set[str]) -> str:
    """Names a folder instead of its contents, and the highest numbers first."""
    tops = sorted((path for path in paths if paths.isdisjoint(entries.ancestors(path))),
                  key=lambda path: (len(path), path), reverse=True)
    more = f" and {len(tops) - NAMED_MAX} more" if len(tops) > NAMED_MAX else ""
    return ", ".join(tops[:NAMED_MAX]) + more
