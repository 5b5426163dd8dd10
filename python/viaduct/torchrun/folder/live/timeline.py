"""Remembers what each log held before each step, so that a copy has it as it was at its save.

A change has the moment of the first step that can follow it (see saves/cuts.py). So the changes
up to a cut are those whose moment is not above it.

A program may read any log at a resume, such as a list of the used data. With these notes, a wrong
guess of a file's kind changes no result. A change belongs to the last step that any rank of its
node has begun, because a rank may be ahead of the keeper's own.
"""
from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterable, Mapping, Sequence
from typing import Callable, NamedTuple

from ..contents.catalog import COPY, Catalog, keys_of
from ..exchange.journal import Journal
from ..files import disk, entries, names, stored, union
from ..files.entries import ABSENT, LOG, SOCKET, Entry, Key, Listing
from ..files.union import Claims
from ..saves import doubtful
from . import tails
from .mirror import Shown

FILE = "timeline"       # in the journal
RECENT = 1024           # so many changes of a log are kept, and of older ones those at a save
FORGOTTEN = "-"         # as the fingerprint of the first of some changes that were dropped


class Change(NamedTuple):
    moment: int
    entry: Entry        # with the size that the log had then
    has_grown: bool     # it has more than its entry's content
    begin: int          # of the bytes that are new
    fingerprint: str    # of the file on this disk


class Logs(NamedTuple):
    known: Listing      # the sites know these contents
    found: Listing      # these are the first bytes of files on this disk


def _last(changes: Sequence[Change], moment: int) -> int:
    return next((at for at in reversed(range(len(changes))) if changes[at].moment <= moment), -1)


def _spans(changes: Sequence[Change], last: Change, cut: int) -> list[tuple[int, int]]:
    """Returns offsets and sizes. A site that was ahead may have put later lines in between."""
    spans, offset = [], 0
    for each in changes:
        if each.moment > cut and each.entry.inode == last.entry.inode and offset <= each.begin:
            spans.append((offset, each.begin - offset))
            offset = each.entry.size_bytes
    return [*spans, (offset, last.entry.size_bytes - offset)]


class Timeline:
    def __init__(self, journal: Journal, catalog: Catalog) -> None:
        """Continues with what the journal has."""
        self._journal, self._catalog = journal, catalog
        self._changes: dict[str, list[Change]] = {}
        self._held: set[Key] = set()
        for path, moment, entry, *rest in journal.rows(FILE):
            self._changes.setdefault(path, []).append(
                Change(moment, entries.decode_entry(path, entry), *rest))

    def note(self, moment: int, changed: Iterable[tuple[str, Shown, Shown]]) -> None:
        """Records the changes of logs. changed: each as it was shown before, and as it is now."""
        rows = []
        for path, before, now in changed:
            entry = now.entry._replace(kind=LOG) if now.entry.has_bytes else ABSENT
            if has_grown := now.has_grown and now.found.kind != SOCKET:
                entry = now.found._replace(kind=LOG, inode=entry.inode, version=entry.version)
            begin = before.found.size_bytes * (before.entry.inode == entry.inode)
            changes = self._changes.setdefault(path, [])
            if not changes or changes[-1].entry != entry:
                changes.append(Change(moment, entry, has_grown, begin, now.fingerprint))
                rows.append([path, *changes[-1]])
        if rows:
            self._journal.append(FILE, rows)

    def keep(self, saves: Iterable[int]) -> None:
        """Holds the contents that the logs had at these moments, and forgets other old changes."""
        held, is_long, moments = set[Key](), False, set(saves)
        for changes in (each for each in self._changes.values() if len(each) > 1):
            kept = {_last(changes, moment) for moment in moments} - {-1}
            held.update(keys_of(changes[at].entry for at in kept if not changes[at].has_grown))
            if len(changes) > 2 * RECENT:
                kept.update(range(len(changes) - RECENT, len(changes)))
                is_long, changes[:] = True, [
                    each if at in kept else each._replace(has_grown=True, fingerprint=FORGOTTEN)
                    for at, each in enumerate(changes) if not at or kept & {at - 1, at}]
        self._catalog.need(held - self._held, COPY, 1)
        self._catalog.need(self._held - held, COPY, -1)
        self._held = held
        if is_long:
            self._journal.replace(FILE, ([path, *each] for path, changes in self._changes.items()
                                         for each in changes))

    def until(self, cut: int) -> dict[str, list[Change]]:
        return {path: changes[:_last(changes, cut) + 1] for path, changes in self._changes.items()}

    def at(self, cut: int, changes: Mapping[str, Sequence[Change]], claims: Claims,
           now: Logs) -> Logs:
        """Returns this disk's logs at a cut. Those of known tools stay as they are now.

        changes: until that cut. claims: the state there, for a log that had not changed yet.
        """
        logs = Logs(*({path: entry for path, entry in each.items() if names.keeps_lines(path)}
                      for each in now))
        has = functools.cache(self._catalog.has)    # the names of one file must get one entry
        for path in {*changes, *now.known, *now.found} - {*logs.known, *logs.found}:
            if own := changes.get(path):
                is_there = self._add(logs, path, own, cut, has)
            else:
                entry = claims[path][union.winner(claims[path])] if path in claims else ABSENT
                is_there = not entry.has_bytes or self._add(logs, path, [Change(
                    0, entry._replace(kind=LOG), False, 0, tails.of_content(entry))], cut, has)
            for listing, present in () if is_there else zip(logs, now):
                if path in present:     # with the lowest version, because another site may have it
                    listing[path] = present[path]._replace(version=0, step=doubtful.AHEAD)
        return logs

    def _add(self, logs: Logs, path: str, changes: Sequence[Change], cut: int,
             has: Callable[[Key], bool]) -> bool:
        """Adds a log as it was at the cut. False: the program has overwritten that version."""
        last, file = changes[-1], self._journal.root / path
        if not last.has_grown and (not last.fingerprint or has(last.entry.key)):
            logs.known.update({path: last.entry} if last.entry.has_bytes else {})
            return True
        if tails.fingerprint(file, last.entry.size_bytes) != last.fingerprint:
            return False
        spans = _spans(changes, last, cut)
        entry = last.entry._replace(content="", inode=disk.look(self._journal.root, path).inode)
        if len(spans) == 1 and entry.size_bytes >= stored.SMALL_BYTES:
            logs.found[path] = entry
            return True
        with contextlib.suppress(disk.Changed):
            chunks = (chunk for span in spans for chunk in disk.read(file, entry, *span))
            piece = self._catalog.add(chunks, sum(size_bytes for _, size_bytes in spans))
            logs.known[path] = entry._replace(content=piece.sha256, size_bytes=piece.size_bytes)
        return path in logs.known
