"""Gives each site's folder what the others have written: at a barrier, a start and the end."""
from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path

from . import disk, entries, joining, names, union, writers
from .entries import ABSENT, DIR, GONE, LOG, ROOT, Entry, Listing
from .journal import Base, Journal
from .placing import Aside, Incoming
from .sites import Sites


def current(journal: Journal, base: Base, step: int) -> Listing:
    return union.advance(journal.listing_at(float("inf")) or {}, base.listing, journal.scan(), step)


def at_barrier(journal: Journal, sites: Sites, disks: Sequence[int], step: int) -> list[str]:
    """Without a change it costs a reading of the folder's names, and one short message.

    Returns the paths that several sites have written, and of which a site now sees only one.
    """
    base = journal.base()
    listing = current(journal, base, step)
    changed = {path for path, entry in listing.items()
               if entry.version != base.listing.get(path, ABSENT).version}
    # Nobody reads these during the run, and each barrier would send them again.
    busy = {path for path in changed if listing[path].kind == LOG and names.is_diagnostic(path)}
    if changed - busy:
        busy |= writers.open_files(journal.root, writers.everyone())
    if all(each == [base.id, False] for each in sites.share([base.id, bool(changed - busy)])):
        return []
    if not changed - busy:
        busy |= writers.open_files(journal.root, writers.everyone())
    disk.await_tick(listing[path] for path in changed - busy)
    after = Delivery(journal.root, sites, disks, base).run(listing, busy)
    journal.set_base(after)
    return [path for path in after.contested
            if path not in base.contested and not names.is_diagnostic(path)]


class Delivery:
    def __init__(self, root: Path, sites: Sites, disks: Sequence[int], base: Base,
                 aside: Aside | None = None) -> None:
        """aside: no program runs, and a file that loses against another site's goes there."""
        self._root, self._sites, self._disks = root, sites, list(disks)
        self._base, self._aside = base, aside
        self._own: Listing = {}
        self._paths: dict[str, str] = {}    # by SHA-256

    def run(self, listing: Listing, busy: Collection[str] = ()) -> Base:
        """Collective. busy: paths that are neither given nor replaced."""
        sites = self._sites
        writer = self._disks.index(self._disks[sites.own])     # one for each disk
        if writer == sites.own:
            self._hash({path: entry for path, entry in listing.items() if path not in busy})
        claims = self._claims()
        if self._base.id and (logs := joining.candidates(claims)):      # no id: before a start
            self._join({path: sorted(claims[path]) for path in logs})
            claims = self._claims()
        whole = union.resolve(claims, sites.names)
        contested = {path for path, by_site in claims.items()
                     if not all(map(whole[path].equals, by_site.values()))}
        contested.update(self._base.contested)
        stays = {*busy, *(path for path in contested if not self._aside
                          and whole.get(path, ABSENT).kind == LOG and path in self._own)}
        differing = {path: entry for path, entry in whole.items() if writer == sites.own
                     and path not in stays and not entry.equals(self._own.get(path, ABSENT))}
        placed = self._bring(differing, contested)
        after = dict(self._base.listing)
        for path, entry in whole.items():
            if path in placed:
                found = disk.look(self._root, path)
                after[path] = entry._replace(mtime_ns=found.mtime_ns, inode=found.inode)
            elif path not in differing and path not in busy:
                after[path] = self._own.get(path, entry)._replace(version=entry.version)
        base = Base(entries.hash_of([whole, sorted(differing.keys() - placed)]), after,
                    sorted(contested))
        # Also keeps the sites of one disk in the barrier until their files are there.
        is_shared = self._disks.count(self._disks[sites.own]) > 1
        told = sites.share(base if is_shared and writer == sites.own else None)[writer]
        if writer == sites.own:
            return base
        return Base(told[0], {path: Entry(*row) for path, row in told[1].items()}, told[2])

    def _claims(self) -> union.Claims:
        return union.claims(list(map(entries.decode, self._sites.share(self._own))))

    def _join(self, writers: dict[str, list[int]]) -> None:
        """The first writer of each log gets all lines, which makes its file the newest."""
        own = self._sites.own
        offers = self._sites.share({
            path: joining.offer(self._root, path, self._own[path],
                                self._base.listing.get(path, ABSENT),
                                joining.BYTES_MAX // len(writers))
            for path, sites in writers.items() if own in sites})
        for path, sites in writers.items():
            lines = joining.further_lines(path, [offers[site][path] for site in sites])
            if sites[0] == own and lines is not None:
                with open(self._root / path, "ab") as log:
                    log.write(lines)
                old, now = self._own[path], disk.look(self._root, path)
                disk.await_tick([now])
                self._hash({path: now._replace(kind=old.kind, version=old.version + 1,
                                               step=old.step)})

    def _hash(self, listing: Listing) -> None:
        known = {entry.stamp: entry.content for entry in self._base.listing.values()}
        for path, entry in listing.items():
            with contextlib.suppress(disk.Changed):
                if entry.has_bytes:
                    sha256 = known[entry.stamp] = (
                        entry.content or known.get(entry.stamp)
                        or disk.sha256_of(disk.read(self._root, path, entry)))
                    self._paths[sha256] = path
                self._own[path] = entry._replace(content=sha256) if entry.has_bytes else entry

    def _read(self, sha256: str) -> Iterator[bytes]:
        return disk.read(self._root, self._paths[sha256], self._own[self._paths[sha256]])

    def _bring(self, differing: Listing, contested: Collection[str]) -> Listing:
        wanted = {entry.content for entry in differing.values() if entry.has_bytes}
        with Incoming(self._root) as incoming:
            for sha256 in wanted & self._paths.keys():      # as after a rename
                with contextlib.suppress(disk.Changed):
                    incoming.add(sha256, disk.checked(self._read(sha256), sha256, disk.Changed()))
            self._sites.transfer(
                {sha256: self._own[path].size_bytes for sha256, path in self._paths.items()},
                wanted - self._paths.keys(), self._read,
                lambda sha256, _, chunks: incoming.add(sha256, chunks))
            ready = {}
            for path in sorted(differing, key=lambda path: (path != ROOT, path), reverse=True):
                entry = differing[path]
                if (not entry.has_bytes or entry.content in incoming.held) and self._clear(
                        path, entry, path in contested):
                    ready[path] = entry
            failed = differing.keys() - ready.keys()
            ready = {path: entry for path, entry in ready.items()
                     if entry.kind == GONE or failed.isdisjoint(entries.ancestors(path))}
            incoming.place(entries.present(ready))
        return ready

    def _clear(self, path: str, new: Entry, is_contested: bool) -> bool:
        """Makes room for `new`. False: something at this site has changed it meanwhile."""
        old = self._own.get(path, ABSENT)
        if old.kind == GONE and (new.kind == DIR or self._own.get(
                entries.parent_of(path), ABSENT).kind != DIR):
            return True
        if disk.look(self._root, path).stamp != old.stamp:
            return False
        if old.kind == DIR:
            try:
                (self._root / path).rmdir()
            except OSError:
                return False
        elif self._aside and is_contested:
            self._aside.take(path)
        elif old.kind != GONE and not new.has_bytes:
            (self._root / path).unlink()
        return True
