"""Makes the site's folder show what other sites have changed, while the program uses it.

Everything is prepared in the scratch folder and then renamed, so a new folder appears whole. A path
that the program is changing is left alone until the next look has seen that change.

A small change in place is made in place at a site that holds the file open. A rename would leave
the reader with the old file.
"""
from __future__ import annotations

import contextlib
import os
import shutil
import stat
import zlib
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from ..files import cached, disk, entries, modes, names, placing, union
from ..files.entries import ABSENT, DIR, FILE, GONE, LINK, LOG, ROOT, SOCKET, Entry, Listing
from ..files.ledger import Batch, Growth, Put
from . import tails, ways
from .mirror import NOTHING, Shown
from .parts import LINES_BYTES, SMALL_BYTES, Parts
from .pending import Pending


class Applier:
    def __init__(self, parts: Parts) -> None:
        self._parts, self._root, self._mirror = parts, parts.journal.root, parts.mirror
        self._ledger, self._catalog = parts.replica.ledger, parts.supply.catalog
        self.deferred: set[str] = set()
        self.pending = Pending(parts)
        self._growths: list[Growth] = []    # of deferred paths, as is the next
        self._kept: dict[str, tuple[Path, Shown]] = {}      # the files that they are to name
        self._insisted: set[str] = set()    # open logs that this site has published once more
        self._attributes: list[tuple[Entry, dict[str, Any]]] = []   # set on files, not yet noted
        self._aside = placing.Aside(self._root)     # gets the versions that have lost a dispute

    def apply(self, batch: Batch) -> None:
        if not (may_hold := self.pending.may_hold(batch, {each.path for each in self._growths})):
            self.show_pending(is_forced=True)
        sources = {put.path: put for put in batch.puts if self._has_source(put)}
        self._parts.replica.apply(batch)
        self._parts.ways.note(batch)
        self._parts.roles.add([*(put.path for put in batch.puts if put.entry.kind == LOG),
                               *(growth.path for growth in batch.growths)])
        self._growths += batch.growths
        if may_hold:
            self.pending.add(batch, sources)
        self._show_puts([put for put in batch.puts if put.path not in self.pending.changes],
                        sources, batch.times)

    def show_pending(self, is_forced: bool) -> None:
        for changes in self.pending.take(is_forced):
            # The old name may have another file by now, with the same content.
            self._show_puts([each.put for each in changes], {
                put.path: put for put, has_source, _ in changes
                if has_source and self._mirror.get(put.source).entry.equals(put.entry)
                and put.source in self._mirror.showing(put.entry.inode)
            }, changes[0].batch.times)

    def _show_puts(self, puts: list[Put], sources: Mapping[str, Put],
                   times: Mapping[str, int]) -> None:
        self._show([put.path for put in puts],
                   {put.path: put for put in puts if put.path in sources},
                   {put.path: put.entry for put in puts if put.entry.kind == GONE})
        for path, mtime_ns in times.items():
            if self._mirror.get(path).found.kind == DIR:
                placing.set_time(self._root / path, mtime_ns)

    def retry(self) -> None:
        self._show(list(self.deferred), {}, {})

    def _has_source(self, put: Put) -> bool:
        """Returns whether the file that has got a new name is here."""
        shown, versions = self._mirror.get(put.source), self._ledger.claims.get(put.source, {})
        return (put.entry.has_bytes and shown.tag in versions and shown.entry.equals(put.entry)
                and any(each.inode == put.entry.inode for each in versions.values()))

    # ---- what is to be done ----
    def _stays(self, path: str, shown: Shown, wanted: Shown) -> bool:
        if shown.entry.kind == wanted.entry.kind in (DIR, GONE):
            return True
        if shown is NOTHING or shown.tag not in wanted.known:
            return False
        # Two sites have written it side by side. If that is state, disputes.py judges it.
        return shown.entry.equals(wanted.entry) or (
            shown.entry.version == wanted.entry.version and (
                shown.entry.kind == LOG or not union.is_harmless(path, shown.entry, wanted.entry)))

    def _is_in_use(self, path: str, shown: Shown, wanted: Shown, is_renamed: bool,
                   has_moved: bool) -> bool:
        now = disk.look(self._root, path, self._parts.journal.is_shared)
        if (wanted is NOTHING or has_moved) and now.has_bytes and self._parts.roles.is_log(path):
            return now.inode != shown.found.inode
        return now.stamp != shown.found.stamp or (
            wanted is not NOTHING and not is_renamed and path in self._parts.opened
            and not self._parts.links_of_log(path))     # its writers can go on under another name

    def _meets_holder(self, path: str, shown: Shown, wanted: Shown) -> bool:
        """Deals with a change in place of a file that is open here. True: it is made."""
        parts, entry, way = self._parts, wanted.entry, self._parts.ways.of(path, wanted.tag)
        if not way & ways.IN_PLACE or path not in parts.held or shown.entry.equals(entry):
            return False
        if (entry.size_bytes <= SMALL_BYTES and self._catalog.has(entry.key)
                and path not in parts.opened and shown.tag not in wanted.known
                and self._mirror.names(shown.found.inode) == (path,)):
            with contextlib.suppress(*disk.VANISHED, PermissionError), disk.stale_as_gone(), (
                    cached.access()), open(self._root / path, "r+b") as file:
                if disk.entry_of(FILE, os.fstat(file.fileno())).stamp == shown.found.stamp:
                    file.writelines(self._catalog.read(entry.key))
                    file.truncate()
                    placing.set_attributes(self._root / path, modes.allowed(entry))
                    self._mirror.set(path, wanted._replace(
                        found=disk.entry_of(FILE, os.fstat(file.fileno())), is_young=True,
                        fingerprint=tails.of_content(entry)))
                    return True
        # After a truncation, the reader keeps the whole old file, and one disk would give it less.
        if way & ways.UPDATED and entry.kind == FILE:
            parts.conflicts[path] = ways.HELD
        return False

    def _meets_writer(self, path: str, shown: Shown, wanted: Shown) -> bool:
        """Deals with a new version of a log that a rank here has open. False: that must wait."""
        parts, entry = self._parts, wanted.entry
        if not (path in parts.opened and parts.roles.is_log(path) and not names.is_rewritten(path)
                and shown.was_open and entry.has_bytes):
            return False
        if shown.is_at_offset:
            # Its lines would be lost. So they are published again, but only once, since the other
            # site may do the same. Each site then keeps its own file until the end.
            if path not in self._insisted:
                self._insisted.add(path)
                shown = shown._replace(fingerprint="", found=shown.found._replace(mtime_ns=0))
            self._mirror.set(path, shown._replace(
                known=wanted.known, entry=shown.entry._replace(version=entry.version)))
            return True
        if not self._catalog.has(entry.key) or entry.size_bytes > LINES_BYTES:
            return False
        with contextlib.suppress(*disk.VANISHED), disk.stale_as_gone(), cached.access(), open(
                self._root / path, "r+b", 0) as file:
            if os.fstat(file.fileno()).st_ino != shown.found.inode:
                return False
            file.truncate()     # in place, as on one disk, because the rank goes on writing
            self._mirror.set_bytes(path, found=(empty := shown.found._replace(size_bytes=0)))
            self._mirror.set(path, wanted._replace(found=empty, fingerprint=disk.sha256_of([]),
                                                   was_open=True))
            is_written = tails.extend(self._root, self._mirror, Growth(
                path, entry.inode, 0, False, entry.mtime_ns,
                b"".join(self._catalog.read(entry.key))))
            now = self._mirror.get(path)    # those lines were the entry's own
            self._mirror.set(path, now._replace(has_grown=now.found.size_bytes > entry.size_bytes))
            return is_written
        return False

    def _plan(self, paths: Iterable[str], sources: Mapping[str, Put]) -> dict[str, Shown]:
        """Returns what the paths must become. A folder comes before its contents."""
        claims, asked = self._ledger.claims, set(paths)
        moved = {put.source for put in sources.values() if put.source != put.path}
        renamed = {*sources, *self._kept, *moved}
        plan: dict[str, Shown] = {}
        folders = {folder for path in asked & claims.keys() for folder in entries.ancestors(path)}
        self.deferred -= asked | folders
        for path in sorted(asked | folders, key=entries.top_down):
            shown, wanted, parent = self._mirror.get(path), NOTHING, entries.parent_of(path)
            if versions := claims.get(path):
                tag = union.winner(versions)
                wanted = Shown(versions[tag], tag=tag, known=tuple(versions))
            elif path in folders:       # this site has deleted it, but another writes into it
                wanted = Shown(Entry(DIR, mode=0o755))
            if path in folders and wanted.entry.kind != DIR:
                raise union.folder_conflict(path)
            is_in_new = parent in plan and plan[parent].entry.kind == DIR
            if self._stays(path, shown, wanted):
                if shown is not NOTHING:
                    self._mirror.set(path, shown._replace(known=wanted.known))
            elif self._meets_holder(path, shown, wanted):
                continue
            elif is_in_new or not (parent in self.deferred or self._is_in_use(
                    path, shown, wanted, path in renamed, path in moved)):
                plan[path] = wanted
                if shown.tag in wanted.known and ways.differ(shown.entry, wanted.entry):
                    with contextlib.suppress(OSError), cached.access():     # as of a placeholder
                        self._aside.take(path, shutil.copy2)
            elif path in renamed or not self._meets_writer(path, shown, wanted):
                self.deferred.add(path)
        return plan

    def _show(self, paths: Iterable[str], sources: Mapping[str, Put], gone: Listing) -> None:
        plan = self._plan(paths, sources)
        tops: dict[str, str] = {}
        made: dict[str, Path] = {}
        links = {each[1].entry.inode: each for each in self._kept.values()}
        self._keep(sources)
        members: dict[str, list[str]] = {}      # by the path whose rename gives them their names
        for path, wanted in list(plan.items()):
            if wanted is NOTHING:
                continue
            parent, put = entries.parent_of(path), sources.get(path)
            at = (made[parent] / path.rpartition("/")[2] if parent in made
                  else self._parts.supply.scratch.new_path())
            if put and put.entry == wanted.entry:
                links[wanted.entry.inode] = self._root / put.source, self._mirror.get(put.source)
            same = links.get(wanted.entry.inode) or self._other_name(path, wanted.entry)
            plan[path] = self._make(path, wanted, at, same)
            if plan[path] is NOTHING:
                continue
            if put and put.source != path and put.source in plan:
                self._move_writers(put.source, at)
            if wanted.entry.has_bytes:
                links[wanted.entry.inode] = at, plan[path]
            tops[path] = tops[parent] if parent in made else path
            made[path] = at
            members.setdefault(tops[path], []).append(path)
        for path in plan.keys() & self._parts.opened:
            if links_left := set(self._parts.links_of_log(path)) - self._parts.opened - plan.keys():
                self._move_writers(path, self._root / min(links_left))
        removed = [path for path in reversed(plan) if plan[path] is NOTHING]
        # In the order of their writing, because a program may poll for the last file.
        for top in sorted(members, key=lambda top: (plan[top].entry.kind != DIR,
                                                    plan[top].entry.mtime_ns)):
            before = self._mirror.get(top).found
            if before is not ABSENT and DIR in (before.kind, plan[top].entry.kind):
                for path in *(each for each in removed if each.startswith(f"{top}/")), top:
                    self._remove(path, gone.get(path, ABSENT))
            self._rename(made[top], {path: plan[path] for path in members[top]})
        self._note_attributes()     # the mirror has all new names only now
        self._keep(sources)
        # This site may have made a folder too that the other one has renamed or deleted since.
        doubled = {path for path, entry in gone.items() if path not in plan
                   and (own := self._mirror.get(path).entry).kind == DIR
                   and own.step < entry.step + bool(entry.content)}
        for path in sorted({*removed, *doubled}, key=entries.top_down, reverse=True):
            self._remove(path, gone.get(path, ABSENT))
        for path in self._kept.keys() - self.deferred:
            self._kept.pop(path)[0].unlink(missing_ok=True)
        growths, self._growths = self._growths, []
        for growth in growths:
            self._grow(self._ledger.follow(growth))

    def _note_attributes(self) -> None:
        """Notes under all names of a file that Viaduct has changed its mode or its time.

        Otherwise the next look would take that for the program's change, and publish the file
        again. That would bring back a name that another site has deleted.
        """
        for before, values in self._attributes:
            for path in self._mirror.names(before.inode):
                self._mirror.set(path, self._mirror.get(path).with_attributes(before, values))
            self._kept = {path: (link, shown.with_attributes(before, values))
                          for path, (link, shown) in self._kept.items()}
        self._attributes.clear()

    def _other_name(self, path: str, entry: Entry) -> tuple[Path, Shown] | None:
        """Finds an unchanged file that has this version under a name that came earlier.

        A second file in place of a hard link would miss later writes through the first name.
        """
        for name in self._mirror.showing(entry.inode):
            shown = self._mirror.get(name)
            if name == path or not shown.entry.equals(entry) or (
                    shown.has_grown and not self._parts.roles.is_log(path)):
                continue
            now = disk.look(self._root, name, self._parts.journal.is_shared)
            if now.stamp == shown.found.stamp:
                return self._root / name, shown
        return None

    def _keep(self, sources: Mapping[str, Put]) -> None:
        """Holds on to the files whose new names must wait, because the old ones go now."""
        for path in self.deferred.intersection(sources) - self._kept.keys():
            put, link = sources[path], self._parts.supply.scratch.new_path()
            with contextlib.suppress(OSError):
                os.link(self._root / put.source, link)
                self._kept[path] = link, self._mirror.get(put.source)._replace(entry=put.entry)

    # ---- new paths ----
    def _make(self, path: str, wanted: Shown, at: Path, same: tuple[Path, Shown] | None) -> Shown:
        """Prepares a path. same: a file that has its content already."""
        entry, parts = wanted.entry, self._parts
        if entry.kind == DIR:
            at.mkdir(entry.mode | 0o700)
        elif entry.kind == LINK:
            at.symlink_to(disk.target_of(self._root, path, entry))
            return wanted._replace(found=disk.look(at.parent, at.name)._replace(
                content=entry.content))
        elif same and (linked := self._link(*same, wanted, at)):
            return linked
        elif (is_made := self.pending.move_file(path, entry.key, at)) or (
                self._catalog.has(entry.key)
                and (entry.size_bytes <= SMALL_BYTES or parts.needs_whole_files)):
            if not is_made:
                placing.write(at, self._catalog.read(entry.key))
            placing.set_attributes(at, modes.allowed(entry))
            wanted = wanted._replace(fingerprint=tails.fingerprint_of(at, path, entry),
                                     is_young=True)
        elif parts.has_placeholders:
            parts.arrivals.make(path, entry, at)
        else:       # its writer has overwritten it, so a newer version follows
            return NOTHING
        return wanted._replace(found=disk.look(at.parent, at.name))

    def _link(self, source: Path, shown: Shown, wanted: Shown, at: Path) -> Shown | None:
        entry, found = wanted.entry, shown.found
        try:
            with disk.stale_as_gone():
                placing.link_or_copy(source, at)
            now = disk.look(source.parent, source.name)
            # The next look sees a write into a linked file, but none that a copy has caught.
            if now.inode != found.inode or (entry.kind == FILE and now.stamp != found.stamp
                                            and at.lstat().st_ino != found.inode):
                raise FileNotFoundError
        except disk.VANISHED:
            at.unlink(missing_ok=True)
            return None
        values: dict[str, Any] = {}
        if entry.mode != shown.entry.mode:
            values["mode"] = modes.allowed(entry).mode | 0o400
            at.chmod(values["mode"] | stat.S_ISVTX * (found.kind == SOCKET))
        # Another time would look like a write to those who still read the file.
        is_touched = entry.mtime_ns != shown.entry.mtime_ns and entry.inode == shown.entry.inode
        if at.lstat().st_ino != found.inode:
            placing.set_time(at, entry.mtime_ns)
            found, values = disk.look(at.parent, at.name), {}
        elif (is_touched and entry.kind == FILE and not self._catalog.item(entry.key).loan
              and now.stamp == found.stamp):
            placing.set_time(at, entry.mtime_ns)
            # The disk may refuse the time, or round it down. A later time is the program's write.
            if (mtime_ns := at.lstat().st_mtime_ns) != now.mtime_ns:
                values["mtime_ns"] = min(mtime_ns, entry.mtime_ns)
        if values:
            self._attributes.append((found, values))
        return shown._replace(entry=entry, found=found, tag=wanted.tag, known=wanted.known)

    def _move_writers(self, source: str, link: Path) -> None:
        """Makes a hard link the name through which the file's open descriptors write.

        The old name is about to go, and neither inotify nor /proc would show them after that.
        """
        if source not in self._parts.opened:
            return
        full, moved = self._root / source, self._parts.supply.scratch.new_path()
        with contextlib.suppress(*disk.VANISHED), disk.stale_as_gone():
            if full.samefile(link):
                full.rename(moved)
                with contextlib.suppress(FileExistsError):      # a rank has begun it again
                    os.link(moved, full)
                if moved.samefile(link):
                    link.unlink()       # a rename between two names of one file does nothing
                    moved.rename(link)
        moved.unlink(missing_ok=True)

    def _rename(self, made: Path, members: dict[str, Shown]) -> None:
        top = next(iter(members))
        if top == ROOT:
            self._root.parent.mkdir(parents=True, exist_ok=True)
        before = self._mirror.get(top).found
        if before.kind != DIR and placing.put(made, self._root / top, before):
            for path, shown in members.items():
                self._mirror.set(path, shown)
        else:
            self.deferred.update(members)
        if members[top].entry.kind == DIR:
            shutil.rmtree(made, ignore_errors=True)
        else:
            made.unlink(missing_ok=True)

    # ---- deletions ----
    def _remove(self, path: str, gone: Entry) -> None:
        shown, full = self._mirror.get(path), self._root / path
        if shown is NOTHING:
            return
        if shown.found.kind != DIR:
            with contextlib.suppress(*disk.VANISHED), disk.stale_as_gone():
                if full.lstat().st_ino == shown.found.inode:
                    # If a rank here has it open, NFS's .nfsXXXX must not keep its folder.
                    (full.rename(self._parts.supply.scratch.new_path())
                     if self._parts.is_cached else full).unlink()
            self._mirror.set(path, NOTHING)
            return
        for child, _ in disk.children(self._root, path):
            self._take_along(child, gone)
        shutil.rmtree(full / "__pycache__", ignore_errors=True)
        cached.await_accesses()
        with contextlib.suppress(OSError):      # this site has written into it meanwhile
            full.rmdir()
            # Else the next look must publish the end of what this site has written.
            if not self._mirror.children(path) and path not in self._ledger.claims:
                self._mirror.set(path, NOTHING)

    def _take_along(self, path: str, folder: Entry) -> None:
        """Treats a file that the site which has renamed or deleted its folder had not seen yet."""
        shown = self._mirror.get(path)
        if path in self.deferred or shown.entry.step > folder.step:
            return
        if self._mirror.get(folder.content).found.kind == DIR:
            self._parts.taken_along.add(path)
            placing.put(self._root / path,
                        self._root / folder.content / path.rpartition("/")[2], ABSENT)
        elif not folder.content and shown.entry.has_bytes and shown.entry.step < folder.step and (
                disk.look(self._root, path).stamp == shown.found.stamp):
            (self._root / path).unlink(missing_ok=True)

    # ---- lines ----
    def _grow(self, growth: Growth) -> None:
        path, shown = growth.path, self._mirror.get(growth.path)
        versions = self._ledger.claims.get(path, {})
        base = next((each for each in versions.values() if each.inode == growth.inode), ABSENT)
        if path in self.deferred or self.pending.changes.keys() & {path, *self._mirror.links(path)}:
            self._growths += [growth] * (base is not ABSENT)
        elif versions and not (base.has_bytes and shown.entry.has_bytes and shown.tag in versions
                               and (growth.is_append or base.equals(shown.entry))
                               and self._extend(shown, growth)):
            if base.has_bytes and disk.look(self._root, path).inode != shown.found.inode:
                self.deferred.add(path)     # the next look finds its new name
                self._growths.append(growth)
            else:
                self._parts.differing.add(path)

    def _extend(self, shown: Shown, growth: Growth) -> bool:
        if shown.found.kind != SOCKET:
            return tails.extend(self._root, self._mirror, growth)
        arrival = self._parts.arrivals.by_inode[shown.found.inode]
        if not growth.is_append and growth.offset != arrival.size_bytes:
            return False
        arrival.lines.append(growth.data)
        arrival.size_bytes += len(growth.data)
        placing.set_time(arrival.node, growth.mtime_ns)
        self._mirror.set_bytes(
            growth.path, has_grown=shown.has_grown or bool(growth.data),
            lines_crc=zlib.crc32(growth.data, shown.lines_crc),
            found=shown.found._replace(mtime_ns=os.lstat(arrival.node).st_mtime_ns))
        return True
