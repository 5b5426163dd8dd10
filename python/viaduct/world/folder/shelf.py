"""Makes the same copy at all sites, in their folders of checkpoints. All is collective."""
from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Callable, cast

from ...common.checkpoint.directory import NEW, Directory, folder_name
from ...common.checkpoint.labels import Label
from ...common.messages.place import Place
from ...errors import ViaductError
from . import disk, entries, stored, union
from .entries import ABSENT, DIR, LOG, Listing
from .journal import Journal
from .sites import Sites
from .stored import Copy, Draft


class Overwritten(Exception):
    """The program has changed a file of the save before it was copied. All sites raise it."""


def folder_of(site: str) -> Path:
    return Path(os.environ["VIADUCT_RUN"], "ckpt", site).absolute()


def _is_whole(listing: Listing) -> bool:
    """torch.distributed.checkpoint, which may save in other processes, writes .metadata last."""
    saves = entries.saves(listing)
    step = max((entry.step for entry in saves.values()), default=0)
    finished = {entries.parent_of(path) for path in listing if path.endswith(".metadata")}
    return all(entries.parent_of(path) in finished
               for path, entry in saves.items() if path.endswith(".distcp") and entry.step == step)


class Shelf:
    def __init__(self, place: Place, sites: Sites, generation: int, keep: int) -> None:
        self._place, self._sites, self._generation = place, sites, generation
        self.directory = Directory(folder_of(sites.names[sites.own]), keep)
        self.newest: Copy | None = None
        self.round = 0      # the highest of any site's copy
        self._hashes: dict[tuple[object, ...], str] = {}    # by stamp

    @property
    def step(self) -> int:
        return self.newest.label["step"] if self.newest else 0

    @contextlib.contextmanager
    def _draft(self) -> Iterator[Draft]:
        folder = self.directory.folder / f"{NEW}{self._place.start}"
        try:
            yield Draft(folder)
        finally:
            shutil.rmtree(folder, ignore_errors=True)

    def _publish(self, draft: Draft, listing: Listing, extras: dict[str, str],
                 label: dict[str, Any]) -> None:
        if stored.needed(listing, extras) - draft.locations.keys():
            raise ViaductError(f"a file of step {label['step']} was damaged on its way here")
        draft.seal(listing, extras, label)
        self.directory.publish(draft.folder, cast(Label, label))
        self.newest = Copy(self.directory.folder / folder_name(cast(Label, label)))

    def label(self, step: int, final: bool = False,
              cut: tuple[int, int] = (0, 0)) -> dict[str, Any]:
        """Of the next copy. cut: the start and the moment at which the ranks saw it."""
        self.round += 1
        return {"generation": self._generation, "round": self.round, "step": step, "final": final,
                "id": f"{self._place.start}-{self.round}", "cut": list(cut),
                "members": [[site.name, site.ranks] for site in self._place.sites]}

    def _complete(self, draft: Draft, source: stored.Blobs, wanted: set[str]) -> None:
        self._sites.transfer(
            {each: source.locations[each].size_bytes for each in source.ordered(source.locations)},
            wanted - draft.locations.keys(), source.read,
            lambda _, size_bytes, chunks: draft.add(chunks, size_bytes))

    def spread(self, label: dict[str, Any], held: Copy | None, older: Copy | None) -> None:
        """Gives all sites a copy that some hold."""
        is_published = bool(held and held.label == label)
        self.newest = held
        if all(self._sites.share(is_published)):
            return
        offers = self._sites.share(held and [held.entries, held.extras, held.locations])
        index = stored.decode_index(next(filter(None, offers)))
        wanted = set() if is_published else stored.needed(index.entries, index.extras)
        with self._draft() as draft:
            if older:
                draft.reuse(older, wanted)
            if held:
                for sha256 in held.ordered(wanted):
                    draft.add(held.read(sha256), held.locations[sha256].size_bytes)
            self._complete(draft, held or stored.Blobs(draft.folder), wanted)
            if not is_published:
                self._publish(draft, index.entries, index.extras, label)

    def copy_cut(self, journal: Journal, cut: int, staged: Callable[[], bool]) -> bool:
        """False: there is nothing new to resume from. staged: see copy()."""
        seen = journal.listing_at(cut)
        if seen is not None:    # logs are taken as they are now
            now = union.advance(seen, journal.base().listing, journal.scan(),
                                max((entry.step for entry in seen.values()), default=0))
            seen = {path: entry for path, entry in seen.items() if entry.kind != LOG}
            seen.update({path: entry for path, entry in now.items() if entry.kind == LOG
                         and seen.get(entries.parent_of(path), ABSENT).kind == DIR})
        listings = self._sites.share(seen)
        if None in listings:
            raise Overwritten("the folder")
        claims = union.claims(list(map(entries.decode, listings)))
        whole = {path: by_site[min(by_site)] for path, by_site in claims.items()}
        saves, before = entries.saves(whole), self.newest.entries if self.newest else {}
        is_same = entries.digest(_state(whole)) == entries.digest(_state(before))
        if is_same or not (saves or entries.saves(before)) or not _is_whole(entries.present(whole)):
            return False
        step = max([self.step, *(entry.step for entry in saves.values())])
        return self.copy(journal, claims, self.label(step, cut=(journal.start.number, cut)), staged)

    def copy(self, journal: Journal, claims: union.Claims, label: dict[str, Any],
             staged: Callable[[], bool] = lambda: True) -> bool:
        """staged: is called when the program may write again, and returns whether to go on."""
        sites = self._sites
        with self._draft() as draft:
            try:
                own = {"files": self._stage(draft, journal, claims),
                       "extras": self._stage_extras(draft, journal, label)}
            except disk.Changed as changed:
                own = {"changed": {"path": str(changed)}}
            answers = sites.share(own)
            for answer in answers:
                if "changed" in answer:
                    raise Overwritten(answer["changed"]["path"])
            if not staged():
                return False
            hashed = {path: {site: entry._replace(content=answers[site]["files"][path])
                             if entry.has_bytes else entry for site, entry in by_site.items()
                             if not entry.has_bytes or path in answers[site]["files"]}
                      for path, by_site in claims.items()}
            whole = entries.present(union.resolve({k: v for k, v in hashed.items() if v},
                                                  sites.names))
            extras = dict(self.newest.extras) if self.newest and label["step"] == self.step else {}
            for answer in reversed(answers):
                extras.update(answer["extras"])
            if self.newest:
                draft.reuse(self.newest, stored.needed(whole, extras))
            draft.flush()
            self._complete(draft, draft, stored.needed(whole, extras))
            self._publish(draft, whole, extras, label)
        return True

    def copy_nothing(self, step: int) -> None:
        """A run ends with a checkpoint, also without checkpoint.folder."""
        with self._draft() as draft:
            self._publish(draft, {}, {}, self.label(step, final=True))

    def _stage(self, draft: Draft, journal: Journal, claims: union.Claims) -> dict[str, str]:
        """Takes this site's files out of the program's reach. Returns their hashes."""
        own = {path: entry for path, by_site in claims.items()
               if (entry := by_site.get(self._sites.own, ABSENT)).has_bytes}
        paths = {entry.stamp: path for path, entry in journal.scan().items()}  # follows renames
        hashes = {entry.stamp: entry.content or self._hashes.get(entry.stamp, "")
                  for entry in own.values()}

        def read_unless_in(blobs: stored.Blobs) -> None:
            for path, entry in list(own.items()):
                if hashes[entry.stamp] in blobs.locations or hashes[entry.stamp] in draft.locations:
                    continue
                is_report = (entry.kind == LOG and path.endswith(".json")
                             and entry.size_bytes < stored.SMALL_BYTES)
                data = disk.whole_json(journal.root, path) if is_report else None
                try:
                    hashes[entry.stamp] = draft.add([data] if data else disk.read(
                        journal.root, paths.get(entry.stamp, path), entry), entry.size_bytes)
                except disk.Changed:
                    if entry.kind != LOG:
                        raise
                    del own[path]

        if self.newest:     # new files first, because the next save may overwrite them
            read_unless_in(self.newest)
            draft.reuse(self.newest, hashes.values())
        read_unless_in(draft)
        self._hashes = hashes
        return {path: hashes[entry.stamp] for path, entry in own.items()}

    def _stage_extras(self, draft: Draft, journal: Journal,
                      label: dict[str, Any]) -> dict[str, str]:
        found, listed = {}, journal.extras()
        last = float("inf") if label["final"] else label["cut"][1]
        for step, moment, name, path in listed:
            if label["step"] <= step and moment <= last and name not in found:
                try:
                    found[name] = draft.add(stored.read_file(path), path.stat().st_size)
                except (FileNotFoundError, ViaductError):   # pruned, or of an earlier key
                    raise disk.Changed(name) from None
        return found


def _state(listing: Listing) -> Listing:
    """A change of anything else is not worth a copy."""
    return {**entries.saves(listing),
            **{path: entry for path, entry in listing.items() if entry.kind == entries.LINK}}
