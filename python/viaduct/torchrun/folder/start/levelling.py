"""Makes the folders of all sites equal while no program runs: before a start, and at the end.

A new run begins with the folder of rank 0's site. Other sites set their differing files aside, and
send none. Under `torchrun`, the user empties one folder to begin again. A save that a trial has
left at another machine must not be resumed.
"""
from __future__ import annotations

import collections
import contextlib
import itertools
import os
from collections.abc import Collection, Iterable
from pathlib import Path

from ..contents.catalog import Catalog, keys_of
from ..copying.gathering import Gatherer, keys_in
from ..files import disk, entries, modes, names, placing, union
from ..files.entries import ABSENT, DIR, LINK, LOG, ROOT, Listing
from ..files.placing import Aside, Incoming
from . import hard_links

COMPARED_BYTES_MAX = 1 << 28
_NO_SITE = 15       # in the inodes of the files that a start finds


def has_all_lines(longer: Iterable[bytes], shorter: Iterable[bytes], size_bytes: int) -> bool:
    """Returns whether one site's log has all lines of another's, in whatever order."""
    if size_bytes > COMPARED_BYTES_MAX:
        return False
    whole, own = b"".join(longer), b"".join(shorter)
    return whole.startswith(own) or not (
        collections.Counter(own.splitlines()) - collections.Counter(whole.splitlines()))


def place(root: Path, catalog: Catalog, own: Listing, whole: Listing, aside: Aside) -> None:
    """Writes what the own disk lacks. A file that would be lost goes aside."""
    new = {path: entry for path, entry in whole.items()
           if not entry.equals(catalog.hashed(own.get(path, ABSENT)))}
    with Incoming(root) as incoming:
        for digest in {entry.content for entry in new.values() if entry.has_bytes}:
            incoming.add(digest, catalog.read(digest))
        for path in sorted(new.keys() & own.keys()):
            entry, found = new[path], disk.look(root, path)
            if not (entry.kind == LOG and found.has_bytes and found.size_bytes <= entry.size_bytes
                    and has_all_lines(catalog.read(entry.key),
                                      disk.read(root / path, found._replace(kind=LOG)),
                                      entry.size_bytes)):
                aside.take(path)
        incoming.place(new)
    for path, entry in whole.items():
        if entry.kind == LINK and os.readlink(root / path) != (
                target := disk.target_of(root, path, entry)) and os.path.isabs(target):
            (root / path).unlink()
            (root / path).symlink_to(target)
            placing.set_time((root / path).parent, whole[entries.parent_of(path)].mtime_ns)


def level_modes(root: Path, whole: Listing) -> None:
    """Gives the program's files equal modes, since a kill may have cut off a chmod."""
    for path, entry in whole.items():
        if (entry.step or entry.kind == LOG) and (found := disk.look(root, path)).has_bytes and (
                found.mode != entry.mode):
            with contextlib.suppress(PermissionError):
                (root / path).chmod(modes.allowed(entry).mode | 0o400)


def drop_leftovers(found: Listing, first: Listing, in_use: Collection[str],
                   aside: Aside) -> Listing:
    """Sets aside what the first site lacks at the start of a new run, and returns the rest.

    in_use: the paths that another process is writing, which stay.
    """
    spared = {each for path in in_use for each in (path, *entries.ancestors(path))}
    kept = {ROOT: found[ROOT]} if ROOT in found else {}
    for path, entry in sorted(found.items()):
        if path == ROOT or entries.parent_of(path) not in kept:
            continue
        other = first.get(path, ABSENT)
        may_be_equal = entry.kind == other.kind and (
            not entry.has_bytes or entry.size_bytes == other.size_bytes)
        if may_be_equal or path in spared or (entry.kind == DIR and names.holds_local(path)):
            kept[path] = entry
        else:
            aside.take(path)
    return kept


def _link(first: Path, other: Path) -> None:
    """Makes one file of two equal ones again, because the program may write through either name."""
    with contextlib.suppress(OSError):      # one is still on its way, or the disk has no hard links
        if not first.samefile(other):
            mtime_ns, made = other.parent.stat().st_mtime_ns, other.with_name(f"{names.OURS}link")
            made.unlink(missing_ok=True)
            os.link(first, made)
            made.replace(other)
            placing.set_time(other.parent, mtime_ns)


def level(root: Path, gatherer: Gatherer, found: Listing | None, aside: Aside,
          withheld: Collection[str], copied: Listing) -> Listing:
    """Gives all sites the union of their files, and returns it. Collective.

    found: None at a site that shares an earlier site's disk.
    withheld: paths of which this site takes another site's version, and never sends its own.
    copied: the files of the copy from which the program starts.
    """
    catalog, own = gatherer.supply.catalog, gatherer.offer(found or {})
    told = {path: entry for path, entry in own.items() if path not in withheld}
    claims = union.claims(list(map(entries.decode, gatherer.supply.sites.share(told))))
    with gatherer.holding([*keys_in(claims), *keys_of(own.values())]):
        listing = gatherer.resolve(claims)
        gatherer.fetch(catalog.undeferred(keys_of(listing.values())))
        gatherer.await_staged(keys_of(own.values()))
    whole: Listing = {}
    for number, (path, entry) in enumerate(sorted(listing.items()), 1):
        whole[path] = catalog.hashed(entry)._replace(
            version=0, inode=union.tag(_NO_SITE, number) * entry.has_bytes)
        if entry.has_bytes:
            catalog.name(whole[path].content, catalog.pieces(entry.key))
    kept = {path: entry for path, entry in (found or {}).items() if path not in withheld}
    links = hard_links.first_names(whole, itertools.chain(*gatherer.supply.sites.share(
        hard_links.groups(copied) + hard_links.groups(kept))))
    for path, first in links.items():
        whole[path] = whole[first]._replace(kind=whole[path].kind, step=whole[path].step)
    if found is not None:
        place(root, catalog, own, whole, aside)
        for path, first in links.items():
            _link(root / first, root / path)
    return whole
