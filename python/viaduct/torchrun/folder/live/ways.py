"""Finds the changes that only one shared disk could have ordered. No I/O.

The preloaded library notes the way in which the program has opened each file for writing. A way
has three flags, and above them a hash of the path that the writer had locked or created.

A lock alone stops nothing, because libraries lock their caches at each rank. Two exclusive
creations stop the run only if both files still exist at a call, because a library may use such a
file as its lock. They count only in Python, since `cp`, `tar` and `filelock` create all their files
in that way.

Without a lock, different versions of a result stop only their reader. One disk would keep one
version too, and most such files are never read.
"""
from __future__ import annotations

import itertools

from ..files import names, union
from ..files.entries import Entry
from ..files.ledger import Batch
from ..files.union import Versions

UPDATED = 1     # the writer has kept the file's bytes, and has not appended
CREATED = 2     # with O_EXCL
IN_PLACE = 4    # the keeper adds it: the file is the same as before
_FLAG_BITS = 3

CLAIMED = ("ranks at two sites have both created {path} in checkpoint.folder exclusively, which "
           "one disk allows only once. Let one fixed rank create that file, or put the rank into "
           "its name")
LOCKED = ("ranks at two sites have changed {path} in checkpoint.folder under one lock, but a lock "
          "holds only inside a site, so one change is lost. Put the rank into the file's name, or "
          "let the ranks take turns with barrier()")
HELD = ("another site has changed {path} in checkpoint.folder, but a process at this site has it "
        "open, and would keep reading the old content. Close the file before the change, and open "
        "it again after a collective")


def differ(one: Entry, other: Entry) -> bool:
    """Returns whether two files are known to differ, although a large one has no hash yet."""
    return one.has_bytes and other.has_bytes and (one.size_bytes != other.size_bytes or bool(
        one.content and other.content and one.content != other.content))


class Ways:
    """Keeps the ways of the versions that no other version has replaced."""

    def __init__(self) -> None:
        self._ways: dict[tuple[str, int], int] = {}     # by path and tag
        self._later: set[tuple[str, int]] = set()       # their site has not made the file itself

    def note(self, batch: Batch) -> None:
        own = union.tag(batch.site, batch.number)
        for put in batch.puts if self._ways or batch.ways else ():
            replaced = {(put.path, tag) for tag in put.replaces}
            if way := batch.ways.get(put.path):
                self._ways[put.path, own] = way
                if replaced & self._later or any(not tag or union.site_of(tag) != batch.site
                                                 for tag in put.replaces):
                    self._later.add((put.path, own))
            self._later -= replaced
            for each in replaced:
                self._ways.pop(each, None)

    def of(self, path: str, tag: int) -> int:
        return self._ways.get((path, tag), 0)

    def conflict(self, path: str, versions: Versions) -> str:
        """Returns the text of a stop, if two of these versions were written under one name.

        Equal new files are what a cache has on one disk. An equal change is a counter's lost step.
        """
        for pair in itertools.combinations(versions, 2):
            (one, other), (first, second) = ([versions[tag] for tag in pair],
                                             [self.of(path, tag) for tag in pair])
            if not first >> _FLAG_BITS or first >> _FLAG_BITS != second >> _FLAG_BITS:
                continue
            if first & second & CREATED:
                return CLAIMED
            if one.size_bytes and other.size_bytes and not names.is_diagnostic(path) and (
                    differ(one, other) or any((path, tag) in self._later for tag in pair)):
                return LOCKED
        return ""
