"""Sets the old, unchanged files of the copies apart, so that a save costs only what it changes.

They form **parts**. The index of a part is written once, and later copies get a hard link to it.
A change of one file dissolves its part. All sites get the same calls, and so have the same parts.
"""
from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterable, Sequence

from ..contents.catalog import Catalog
from ..files import entries, modes, names, stored
from ..files.entries import LOG, Listing
from ..files.union import Claims
from ..saves import resume

FILES_MIN, FILES_MAX = 128, 4096    # of a part


def _save_of(path: str) -> str:
    """Returns the match of worker.resume_args in which a path lies, or nothing."""
    wanted, parts = names.given().resumed.split("/"), path.split("/")
    is_match = len(parts) >= len(wanted) and all(map(resume.matches, parts, wanted))
    return "/".join(parts[:len(wanted)]) if is_match else ""


def index_of(catalog: Catalog, listing: Listing, extras: dict[str, str],
             parts: Sequence[str] = ()) -> stored.Index:
    """Packs the contents of these files, which the caller holds, and lists their places."""
    keys = [*(entry.key for entry in listing.values() if entry.has_bytes), *extras.values()]
    contents = [[piece.sha256 for piece in catalog.pieces(key)] for key in keys]
    return stored.Index(
        {path: catalog.hashed(entry)._replace(version=0)
         for path, entry in listing.items()}, extras,
        catalog.pool.locate({each for hashes in (*contents, parts) for each in hashes}),
        {stored.digest_of(each): each for each in contents if len(each) > 1}, parts)


@dataclasses.dataclass(eq=False)
class Part:
    claims: Claims
    index: stored.Index     # also has the folders above its files
    sha256: str
    digests: set[str]
    blobs: set[str]
    saves: set[str]     # see _save_of()
    mode: int


class Settled:
    def __init__(self, catalog: Catalog) -> None:
        self._catalog, self._pool = catalog, catalog.pool
        self.parts: list[Part] = []
        self.entries: Listing = {}      # of all parts
        self._copied: Claims = {}       # the other files, as they went into the newest copy
        self._recent: Claims | None = None      # of the last split
        self._copy_id = ""      # of the newest copy at that time
        self._dissolved: Listing = {}       # since that copy
        self._unsplit: Claims = {}      # dissolved since that split

    def is_damaged(self) -> bool:
        if self.parts:
            self._pool.drop_damaged()
        return not self._pool.pinned <= self._pool.files.keys()

    def dissolve(self, parts: Iterable[Part]) -> None:
        for part in list(parts):
            self.parts.remove(part)
            self._unsplit.update(part.claims)
            for path in part.claims:
                self._dissolved[path] = self.entries.pop(path)
            self._pool.release([part.sha256])
            self._pool.pinned = {blob for each in self.parts for blob in each.blobs}

    def above(self, paths: Iterable[str]) -> Claims:
        """Returns the folders above these paths that lie in a part."""
        return {folder: {0: self.entries[folder]} for path in set(map(entries.parent_of, paths))
                for folder in (path, *entries.ancestors(path)) if folder in self.entries}

    def rest(self, copy: stored.Copy) -> Listing:
        """Returns the files of the newest copy that lie in no part."""
        if not self.parts:
            return copy.entries
        return {path: entry for path, entry in {**self._dissolved, **copy.recent}.items()
                if path not in self.entries}

    def split(self, claims: Claims, changed: set[str], logs: set[str], newest: stored.Copy | None,
              may_settle: bool) -> Claims:
        """Returns the files of the next copy that lie in no part, with the folders above them.

        changed: since the last call. logs: and other files that must stay out of the parts.
        may_settle: all sites have all contents of the newest copy.
        """
        if (copy_id := newest.label["id"] if newest else "") != self._copy_id:
            self._copy_id, self._copied = copy_id, dict(self._recent or {})
            self._dissolved = {path: self._dissolved[path] for path in self._unsplit}
        # The saves are compared by all their files.
        saves = {_save_of(path) for path in {*changed, *(self._recent or ())}
                 if claims.get(path) is not self._copied.get(path) and path in claims} - {""}
        self.dissolve(part for part in self.parts if part.saves & saves
                      or not part.claims.keys().isdisjoint(changed)
                      or not part.claims.keys().isdisjoint(logs))
        self._copied.update(self._unsplit)
        paths = claims if self._recent is None else {*self._recent, *changed, *self._unsplit}
        recent = {path: claims[path] for path in sorted(paths) if path in claims}
        if newest and may_settle and len(recent) >= FILES_MIN:
            self._settle({path: recent[path] for path in self._old(recent, logs, newest)
                          if _save_of(path) not in saves}, newest.entries)
            recent = {path: each for path, each in recent.items() if path not in self.entries}
        self._recent, self._unsplit = recent, {}
        return {**self.above(recent), **recent}

    def _old(self, recent: Claims, logs: Collection[str], newest: stored.Copy) -> list[str]:
        """Returns the old copied paths, but none that give the next copy its step or marker."""
        copied = {path: entry for path, versions in recent.items()
                  if versions is self._copied.get(path) and path not in logs
                  and (entry := newest.entries.get(path)) and entry.kind != LOG}
        step = max((entry.step for entry in entries.saves(
            {path: each for path, versions in recent.items() for each in versions.values()
             if path not in logs}).values()), default=0)
        save = _save_of(resume.newest(copied).path) or None
        return [path for path, entry in copied.items() if entry.step < step
                and _save_of(path) != save
                and not (entry.step >= newest.label["step"] and names.is_marker(path))]

    def _settle(self, old: Claims, copy: Listing) -> None:
        if len(old) < FILES_MIN:
            return
        # The number of parts must not grow with the number of saves.
        while self.parts and len(self.parts[-1].claims) <= min(len(old), FILES_MAX - len(old)):
            old.update(self.parts[-1].claims)
            self.dissolve(self.parts[-1:])
        paths = sorted(old, key=lambda path: (copy[path].step, path))
        for at in range(0, len(paths), FILES_MAX):
            own = {path: copy[path] for path in paths[at:at + FILES_MAX]}
            index = index_of(self._catalog, {**own, **{
                folder: copy[folder] for path in own for folder in entries.ancestors(path)}}, {})
            sha256 = self._pool.add([stored.encode_index(index)], stored.SMALL_BYTES).sha256
            blobs = {stored.LARGE + sha256, *(each.blob for each in index.locations.values())}
            self.parts.append(Part({path: old[path] for path in own}, index, sha256,
                                   stored.needed(own, {}), blobs, set(map(_save_of, own)),
                                   modes.of_copy(own)))
            self.entries.update(own)
            self._pool.pinned |= blobs
