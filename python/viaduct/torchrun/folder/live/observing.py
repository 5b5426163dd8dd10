"""Looks at the paths that the nodes have reported, and makes a batch of what has changed.

A file with a writable shared mapping counts as open. If its size and time are unchanged at its
close, its hashes decide. To send it anyway would bring it back at a site that has deleted it.

After the rename of a log, further lines go to the new name, also those that other sites write
through open descriptors. One rank may rotate a log while others append to it.
"""
from __future__ import annotations

import time
import zlib
from collections.abc import Collection

from ..contents.catalog import READER
from ..files import disk, entries, names, union
from ..files.entries import ABSENT, DIR, FILE, GONE, LOG, ROOT, SOCKET, Entry, Listing
from ..files.ledger import Batch, Growth, Put
from . import tails, ways
from .changes import APPENDED, CLOSED, EDITED, FOLDER, HELD, OPEN, RENAMED, WAY_BIT, WRITTEN, Hints
from .mirror import NOTHING, Shown
from .parts import LINES_BYTES, SMALL_BYTES, SMALL_FILES_BYTES, Parts

YOUNG_NS = 2 * 10 ** 9


class Look:
    """Finds what has changed at the reported paths.

    It compares with the mirror as it was before, and changes it in commit().
    """

    def __init__(self, parts: Parts, hints: Hints, step: int) -> None:
        self._parts, self._hints, self._step = parts, hints, step
        self._root, self._mirror = parts.journal.root, parts.mirror
        self._is_alone = len(set(parts.journal.start.disks)) == 1
        self.found: Listing = {}
        self.is_complete = True     # no file has changed while it was read
        self._names: dict[int, list[str]] = {}      # by inode
        self._next = [*parts.postponed, *hints]
        self._puts: dict[str, tuple[Shown, str]] = {}       # with the source
        self._updates: dict[str, Shown] = {}
        self._growths: dict[str, Growth] = {}
        self._fresh: dict[int, Shown] = {}      # by inode
        self._unchanged: dict[int, bool] = {}   # by inode
        self._small: dict[str, bytes] = {}
        self._small_bytes = self._lines_bytes = 0
        self._lent: list[tuple[int, int]] = []
        while self._next:
            self._see(self._next.pop())
        # If a writer has lost its name since the report, only the next one shows its other names.
        self._in_doubt = parts.postponed if any(
            hints.get(path, 0) & OPEN and self.found[path].kind == GONE
            for path in parts.postponed) else set()
        for path, now in self.found.items():
            if now.kind in (FILE, SOCKET):
                try:
                    self._file(path, now)
                except disk.Changed:    # a further hint is on its way
                    self.is_complete = False
            elif now.stamp != (shown := self._mirror.get(path)).found.stamp:
                self._puts[path] = Shown(now._replace(inode=0), now), ""
            elif now.kind != GONE:
                self._updates[path] = shown._replace(found=now)
        # If one name of a file needs a new version, all get it. Else other sites would part them.
        for inode in self._fresh:
            paths = [path for path in self._names[inode] if self.found[path].kind in (FILE, SOCKET)]
            for path in paths if len(paths) > 1 else ():
                self._file(path, self.found[path])

    def _see(self, path: str) -> Entry:
        if path in self.found:
            return self.found[path]
        now, before = ABSENT, self._mirror.get(path).found
        if path == ROOT or self._see(entries.parent_of(path)).kind == DIR:      # and not a link
            now = disk.look(self._root, path, self._parts.journal.is_shared)
        if now.kind == SOCKET and self._parts.arrivals.place_late_link(path, now):
            now = disk.look(self._root, path)
        if now.kind == SOCKET and now.inode not in self._parts.arrivals.by_inode:
            now = ABSENT
        if (now.kind, now.inode) != (DIR, before.inode) or self._hints.get(path, 0) & FOLDER:
            self._next += self._mirror.children(path)
        self._next += [*self._mirror.names(now.inode), *self._mirror.names(before.inode)]
        self._names.setdefault(now.inode, []).append(path)
        if (first := self.found.get(self._names[now.inode][0], now)).kind == now.kind == FILE:
            now = first     # the names of one file must get the same version
        self.found[path] = now
        return now

    # ---- files ----
    def _flags(self, inode: int) -> int:
        """Joins the hints of a file's names. A close of one ends no writing through another."""
        flags, is_in_write = 0, False
        for name in self._names[inode]:
            flags |= (own := self._hints.get(name, 0) | OPEN * (name in self._in_doubt))
            is_in_write |= own & (OPEN | WRITTEN | CLOSED) == OPEN | WRITTEN
        return flags & ~CLOSED if is_in_write else flags

    def _file(self, path: str, now: Entry) -> None:
        flags, earlier = self._flags(now.inode), self._mirror.names(now.inode)
        source = path if path in earlier else (*earlier, "")[0]
        old = self._mirror.get(source)
        if now.kind == SOCKET and not source:
            old = Shown(self._parts.arrivals.by_inode[now.inode].entry, now)
        if old.entry.kind == LOG and path.startswith(f"{source}.") and not names.holds_state(path):
            self._parts.roles.add([path])   # it was rotated, and ranks may go on appending to it
        kind = LOG if self._is_log(path, now, flags) else FILE
        # A file that was closed and opened again counts until its next write.
        if flags & (OPEN | CLOSED) == OPEN and (kind == FILE or names.is_rewritten(path)):
            if (shown := self._mirror.get(path)).found.kind == SOCKET:
                self._updates[path] = shown._replace(found=Entry(FILE))     # it needs no content
            return
        if now.kind == FILE and source and self._parts.supply.catalog.is_lost(old.entry.key):
            old = NOTHING
        # Only logs may have more bytes than their entry, and a file's names share that entry.
        needs_entry = now.inode in self._fresh or (old.has_grown and not all(
            map(self._parts.roles.is_log, self._names[now.inode]))) or (
            kind == LOG and self._is_edited(path, now, old, flags))
        if not needs_entry and self._is_same(path, now, old, flags):
            new, is_touched = old, now.mtime_ns != old.found.mtime_ns
        elif kind == LOG and not needs_entry and self._has_grown(path, now, old, flags):
            new, is_touched = self._grow(path, now, old, flags), False
        elif flags & (OPEN | CLOSED) == OPEN and not self._fits(now.size_bytes):
            return
        else:
            if now.inode not in self._fresh:
                self._fresh[now.inode] = self._joined(now, old) if now.kind == SOCKET else (
                    self._new(path, now._replace(kind=kind), old, flags))
            way = flags >> WAY_BIT | ways.IN_PLACE * (source == path and not flags & RENAMED)
            new, source, is_touched = self._fresh[now.inode]._replace(way=way), "", True
        is_at_offset = flags & (OPEN | APPENDED) == OPEN and (
            old.is_at_offset or (now.size_bytes > 0 and now.stamp != old.found.stamp))
        new = new._replace(found=now, was_open=bool(flags & OPEN), is_at_offset=is_at_offset,
                           may_be_edited=bool(flags & OPEN and (
                               is_at_offset or flags & EDITED or old.may_be_edited)),
                           is_young=time.time_ns() - now.mtime_ns < YOUNG_NS)
        if source == path and not is_touched and now.mode == old.found.mode:
            self._updates[path] = new
        else:
            entry = new.entry._replace(kind=kind, mode=now.mode, mtime_ns=now.mtime_ns)
            self._puts[path] = new._replace(entry=entry, has_own_lines=not source and (
                flags & (APPENDED | WRITTEN | RENAMED) == APPENDED | WRITTEN)), source

    def _is_log(self, path: str, now: Entry, flags: int) -> bool:
        """Returns whether a file is a log, and remembers a new one.

        Text that is appended, or that gets further lines, is a log from now on.
        """
        roles, old, full = self._parts.roles, self._mirror.get(path), self._root / path
        if roles.is_log(path) or now.kind == SOCKET or names.holds_state(path):
            return roles.is_log(path)
        had_bytes = old.found.size_bytes
        end = now.size_bytes if flags & APPENDED else had_bytes if (
            old.fingerprint and had_bytes < now.size_bytes) else 0
        if end and tails.read(full, end - 1, 1) == b"\n" and tails.is_text(full) and (
                flags & APPENDED or tails.fingerprint(full, end) == old.fingerprint):
            roles.add([path])
        return roles.is_log(path)

    def _is_same(self, path: str, now: Entry, old: Shown, flags: int) -> bool:
        if now.stamp != old.found.stamp or now.kind == SOCKET:
            return now.stamp == old.found.stamp
        # A write through a mapping may leave no trace.
        is_doubted = old.entry.kind == FILE and (
            flags & CLOSED or (old.was_open and not flags & OPEN))
        can_tell = old.fingerprint and (
            old.has_grown or old.entry.kind == LOG or now.size_bytes <= tails.SAMPLE_BYTES)
        if can_tell and (flags & WRITTEN or old.is_young or is_doubted):
            return tails.fingerprint(self._root / path, now.size_bytes) == old.fingerprint
        if flags & WRITTEN or not is_doubted:
            return not flags & WRITTEN
        if now.inode not in self._unchanged:
            self._unchanged[now.inode] = self._has_content(path, old)
        return self._unchanged[now.inode]

    def _has_content(self, path: str, old: Shown) -> bool:
        """Compares a file with the pieces of its version. Without any, its stamp must do."""
        supply, key = self._parts.supply, old.entry.key
        item = supply.catalog.item(key)
        if old.was_open:    # else this may be the late close of a save, for which nobody must wait
            supply.catalog.need([key], READER, 1)
            supply.wires.wait(supply.catalog.changed, lambda: not item.loan or item.loan.is_astray)
            supply.catalog.need([key], READER, -1)
            if item.loan:
                return False
        return not supply.catalog.is_lost(key) and disk.begins_with(self._root / path, item.pieces)

    def _is_edited(self, path: str, now: Entry, old: Shown, flags: int) -> bool:
        """Returns whether known bytes of a large log have changed, which a fingerprint may miss.

        That takes a read of the whole file. So it is done only when a writer that does not append
        has opened or closed the log, or after a write that has added nothing.
        """
        full, entry, known_bytes = self._root / path, old.entry, old.found.size_bytes
        is_growing = now.size_bytes > known_bytes and (
            flags & APPENDED or flags & (OPEN | CLOSED) == OPEN)
        is_due = flags & EDITED or (old.may_be_edited and not flags & OPEN) or (
            now.stamp != old.found.stamp and not is_growing)
        if self._is_alone or known_bytes <= tails.SAMPLE_BYTES or now.kind == SOCKET or not is_due:
            return False
        has_entry = (tails.fingerprint(full, entry.size_bytes) == entry.content
                     if tails.of_content(entry) else self._has_content(path, old))
        return not has_entry or tails.crc_of(full, entry.size_bytes, known_bytes) != old.lines_crc

    def _fits(self, size_bytes: int) -> bool:
        return self._is_alone or self._lines_bytes + size_bytes <= LINES_BYTES

    def _is_unread(self, path: str) -> bool:
        """Returns whether no site needs a log's lines. A copy reads them from the disk."""
        return self._is_alone and names.keeps_lines(path)

    def _has_grown(self, path: str, now: Entry, old: Shown, flags: int) -> bool:
        more_bytes = now.size_bytes - old.found.size_bytes
        if self._is_unread(path):
            return old.entry.kind == LOG
        if not (more_bytes or old.has_grown or now.stamp == old.found.stamp or flags & APPENDED
                or now.size_bytes <= tails.SAMPLE_BYTES):
            return False        # a write in its middle leaves the fingerprint as it was
        if any(self.found[name].kind != GONE and not self._parts.roles.is_log(name)
               and self._mirror.get(name).entry.inode == old.entry.inode    # inodes come again
               for name in self._mirror.names(now.inode)):
            return False        # other sites keep that name on this file until its new one is whole
        return bool(
            (flags & (APPENDED | OPEN) or old.was_open or (old.is_appended and more_bytes))
            and (old.may_grow or self._parts.supply.catalog.has(old.entry.key))
            and more_bytes >= 0
            and self._fits(more_bytes) and len(self._names[now.inode]) == 1
            and tails.fingerprint(self._root / path, old.found.size_bytes) == old.fingerprint)

    def _grow(self, path: str, now: Entry, old: Shown, flags: int) -> Shown:
        full, offset = self._root / path, old.found.size_bytes
        if self._is_alone:
            return old._replace(has_grown=True, is_appended=bool(flags & APPENDED), fingerprint=(
                "" if self._is_unread(path) else tails.fingerprint(full, now.size_bytes)))
        data = b"".join(disk.read(full, Entry(LOG), offset, now.size_bytes - offset))
        self._lines_bytes += len(data)
        # A rank may have appended just after its node's report.
        is_append = bool(flags & APPENDED) or old.is_appended
        self._growths[path] = Growth(path, old.entry.inode, offset, is_append, now.mtime_ns, data)
        # Without new bytes, the other sites still take the file for its entry, and so must this.
        return old._replace(has_grown=old.has_grown or bool(data), is_appended=is_append,
                            lines_crc=zlib.crc32(data, old.lines_crc),
                            fingerprint=tails.fingerprint(full, now.size_bytes))

    def _new(self, path: str, now: Entry, old: Shown, flags: int) -> Shown:
        full, had_bytes = self._root / path, old.found.size_bytes
        has_old_lines = now.kind == LOG and 0 < had_bytes <= now.size_bytes and (
            old.fingerprint in ("", tails.fingerprint(full, had_bytes)))
        is_growing = flags & (APPENDED | OPEN) and self._fits(now.size_bytes) and not has_old_lines
        if now.kind == LOG and len(self._names[now.inode]) == 1 and (
                is_growing or self._is_unread(path)):
            # It begins empty, so that sites which begin it side by side have the same file.
            return self._grow(path, now, self._inline(now, b""), flags)
        if now.size_bytes <= min(SMALL_BYTES, SMALL_FILES_BYTES - self._small_bytes):
            return self._inline(now, b"".join(disk.read(full, now)))
        disk.await_tick([now])
        entry = self._parts.supply.stager.lend(full, now, is_announced=True)
        self._lent.append((entry.inode, now.inode))
        # A log that was renamed meanwhile waits for the next look, which finds its new name.
        if now.kind == LOG and disk.look(self._root, path).inode != now.inode:
            raise disk.Changed(path)
        return Shown(entry, fingerprint=tails.fingerprint_of(full, path, entry),
                     may_grow=now.kind == LOG)

    def _joined(self, placeholder: Entry, old: Shown) -> Shown:
        entry = self._parts.arrivals.with_lines(placeholder.inode)
        return Shown(entry) if entry else old._replace(has_grown=False)

    def _inline(self, now: Entry, data: bytes) -> Shown:
        supply = self._parts.supply
        sha256 = supply.catalog.add([data], len(data)).sha256
        self._small_bytes += 0 if sha256 in self._small else len(data)
        self._small[sha256] = data
        return Shown(now._replace(size_bytes=len(data), content=sha256,
                                  inode=supply.stager.new_inode()), fingerprint=sha256)

    # ---- the batch ----
    def _moved_folders(self) -> dict[str, str]:
        """Finds the new path of each renamed folder by a file in it, since inodes come again."""
        moved = {}
        for path, (_, source) in self._puts.items():
            for new, old in zip(entries.ancestors(path), entries.ancestors(source or ROOT)):
                if new != old and self.found[new].inode == self._mirror.get(old).found.inode:
                    moved[old] = new
        return moved

    def _is_rival(self, path: str, tag: int, other: Entry) -> bool:
        """Returns whether another site has saved this in the same step, with no call in between."""
        site = union.site_of(tag)
        return (other.kind == FILE and other.step == self._step and names.holds_state(path)
                and site != self._parts.replica.site
                and union.number_of(tag) > self._parts.ordered[site])

    def _put(self, path: str, new: Shown, source: str, own: int) -> Put:
        old, versions = self._mirror.get(path), self._parts.replica.ledger.claims.get(path, {})
        known = [tag for tag in old.known if tag in versions]
        rivals = [tag for tag in known if new.entry.kind == FILE and not old.has_grown
                  and self._is_rival(path, tag, versions[tag])]
        is_old = (source == path or source in self._parts.taken_along
                  or path in self._parts.strangers)
        entry = new.entry._replace(
            version=1 + max((versions[tag].version for tag in known), default=0),
            step=self._mirror.get(source).entry.step if is_old else self._step)
        is_state = any(each.kind != GONE and not (each.has_bytes and self._parts.roles.is_log(path))
                       for each in (old.entry, entry))
        self._updates[path] = NOTHING if entry.kind == GONE else new._replace(
            entry=entry, tag=own, known=(*rivals, own))
        return Put(path, entry, [tag for tag in known if tag not in rivals], source, is_state)

    def commit(self, written_again: Collection[str], moment: int) -> Batch | None:
        """Publishes the changes, except those of files whose writer has begun again."""
        replica, moved = self._parts.replica, self._moved_folders()
        clock = list(replica.ledger.clock)
        clock[replica.site] += 1
        puts = []
        begun = {self.found[path].inode for path in written_again if path in self.found}
        for path, (new, source) in self._puts.items():
            if new.entry.kind == GONE:
                new = Shown(Entry(GONE, content=moved.get(path, "")))
            elif new.found.inode in begun and not (
                    source or new.has_grown or path in self._growths
                    or all(map(names.is_log, self._names[new.found.inode]))):
                continue
            puts.append(self._put(path, new, source, union.tag(replica.site, clock[replica.site])))
        # The close will report only the name that the writer has used.
        self._parts.postponed = {
            name for path, now in self.found.items() if now.kind != GONE
            and path not in self._updates
            and (len(self._names[now.inode]) > 1 or path in self._in_doubt)
            for name in self._names[now.inode] if self.found[name].kind != GONE}
        self._parts.held = {path for path, flags in self._hints.items() if flags & HELD}
        growths = [*self._mirror.unsent, *self._growths.values()]
        self._mirror.unsent.clear()
        self._parts.taken_along.clear()
        for path, shown in self._updates.items():
            self._mirror.set(path, shown)
        entries.check_count(len(self._mirror.paths))
        for inode in {each[0] for each in self._lent} - {put.entry.inode for put in puts}:
            self._parts.supply.catalog.end_loan(self._parts.supply.catalog.item(inode))
        if not puts and not growths:
            return None
        times = {path: self.found[path].mtime_ns for put in puts
                 for path in (put.path, entries.parent_of(put.path))
                 if self.found[path].kind == DIR}
        how = {put.path: way & ~ways.IN_PLACE if put.source else way
               for put in puts if (way := self._mirror.get(put.path).way)}
        batch = Batch(replica.site, clock, puts, growths, times, list(self._small.values()),
                      moment, how)
        self._parts.ways.note(batch)
        replica.publish(batch, self._lent)
        return batch
