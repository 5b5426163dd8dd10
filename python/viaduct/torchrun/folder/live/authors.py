"""Tells the program's files from those of a job beside it, which make no save.

The preloaded library records each file that the program writes. A file without a record counts as
a stranger's only after the library has seen the program save, and while no tool escapes it.

Otherwise an evaluation's results would raise the step of a save, and a restart would remove them.
"""
from __future__ import annotations

from ..exchange import journal
from ..files import disk, entries, names
from ..files.entries import DIR, GONE, Listing
from .changes import RENAMED, Hints
from .nodes import Nodes
from .parts import Parts

KEY = b"folder-authors"
SEEN, STRANGERS = "saves-are-seen", "strangers"     # these files outlast a start


def strangers_of(site: str) -> set[str]:
    """Returns the files that other processes than the program's have written at that site."""
    return set(journal.load(journal.home_of(site) / STRANGERS, []))


class Authors:
    """Tracks which files are the program's. The keeper calls it under its lock."""

    def __init__(self, parts: Parts, nodes: Nodes) -> None:
        self._journal, self._wires, self._mirror = parts.journal, parts.supply.wires, parts.mirror
        self._nodes, self._home = nodes, parts.journal.folder.parent
        self.strangers = parts.strangers
        self._keepers = sorted({parts.supply.sites.ranks[disk]
                                for disk in parts.journal.start.disks})
        self._written: set[str] = set()     # with the folders above
        self._sees_saves, self._has_told = (self._home / SEEN).exists(), False
        self._stored = set(journal.load(self._home / STRANGERS, []))
        self.strangers.update(self._stored)
        self.is_unsure = False      # a process of the program may write without a record
        self._wires.listen(KEY, {"seen": self._hear})

    def _hear(self, _keeper: int) -> None:
        self._sees_saves = True
        (self._home / SEEN).touch()

    def learn(self) -> None:
        """Takes the new records of all nodes."""
        paths, may_lack = self._nodes.written()
        self.is_unsure |= may_lack
        self._journal.claim(paths)
        while paths:
            self._written.update([path := paths.pop()], entries.ancestors(path))
            self.strangers.discard(path)
            if disk.look(self._journal.root, path).kind == DIR:     # it was moved into place
                paths.update(each for each, _ in disk.children(self._journal.root, path))

    def judge(self, found: Listing, hints: Hints, step: int) -> None:
        """Sorts the files that a look has found. Their records were made before that look."""
        files = [path for path, now in found.items()
                 if now.has_bytes and now.stamp != self._mirror.get(path).found.stamp]
        if not self._written.issuperset(files):
            self.learn()
        is_save = names.is_resumed if names.given().resumed else names.holds_state
        if step and not self._has_told and any(map(is_save, self._written.intersection(files))):
            self._has_told = True
            self._wires.send(self._keepers, KEY, "seen")
        gone = {path for path, now in found.items() if now.kind == GONE}
        # The record of a rename follows the call, so the old name must show who has made it.
        are_renames_foreign = bool(gone) and self._written.isdisjoint(gone)
        inodes = {found[path].inode for path in found.keys() & self._written}
        self.strangers -= gone | {path for path in self.strangers & found.keys()
                                  if self._mirror.get(path).entry.step}
        for path in files:
            if (self._sees_saves and not self.is_unsure and found[path].inode not in inodes
                    and (are_renames_foreign or not hints.get(path, 0) & RENAMED)
                    and not (self._mirror.get(path).entry.step or names.is_given_state(path))):
                self.strangers.add(path)
            else:
                self.strangers.discard(path)
        if self.strangers != self._stored:
            self._stored = set(self.strangers)
            journal.store(self._home / STRANGERS, sorted(self.strangers))
