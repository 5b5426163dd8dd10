"""Makes the same copy at all sites, in their folders of checkpoints. All is collective."""
from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Any, Callable, NamedTuple, cast

from ...common.checkpoint.directory import NEW, Directory, folder_name
from ...common.checkpoint.labels import Label
from ...common.messages.place import Place
from ...common.native import hdf5
from ...errors import ViaductError
from . import disk, entries, names, stored, union
from .contents.catalog import COPY, keys_of
from .entries import ABSENT, DIR, Entry, Key, Listing
from .gathering import Gatherer, Overwritten, keys_in
from .journal import Journal
from .stored import Copy
from .union import Claims


class Hooks(NamedTuple):
    """Lets the maker of a copy take part in it."""

    logs: Callable[[], Listing] = dict      # gives this disk's logs, as they are now
    staged: Callable[[], bool] = lambda: True   # the program may write again; whether to go on
    published: Callable[[], None] = lambda: None    # this site has its copy


def folder_of(site: str) -> Path:
    return Path(os.environ["VIADUCT_RUN"], "ckpt", site).absolute()


def without_logs(claims: Claims, logs: Collection[str]) -> Claims:
    """Leaves out the logs, but not a folder or a link that has got the name of one."""
    kept = {path: {tag: entry for tag, entry in versions.items() if not entry.has_bytes}
            if path in logs or names.is_log(path) else versions
            for path, versions in claims.items()}
    return {path: versions for path, versions in kept.items() if versions}


def _is_whole(listing: Listing) -> bool:
    """Returns whether each folder with .distcp files of the newest save has its .metadata.

    torch.distributed.checkpoint, which may save in other processes, writes .metadata last.
    """
    saves = entries.saves(listing)
    step = max((entry.step for entry in saves.values()), default=0)
    finished = {entries.parent_of(path) for path in listing if path.endswith(".metadata")}
    return all(entries.parent_of(path) in finished
               for path, entry in saves.items() if path.endswith(".distcp") and entry.step == step)


def _state(listing: Listing) -> dict[str, object]:
    """Returns what identifies the saves and links of a listing.

    A change of anything else is not worth a copy.
    """
    return {**{path: (entry.size_bytes, entry.mtime_ns, entry.step)
               for path, entry in entries.saves(listing).items()},
            **{path: entry.content for path, entry in listing.items()
               if entry.kind == entries.LINK}}


class Shelf:
    def __init__(self, place: Place, gatherer: Gatherer, generation: int, keep: int) -> None:
        self._place, self.gatherer, self._generation = place, gatherer, generation
        self._sites, self._catalog = gatherer.supply.sites, gatherer.supply.catalog
        self.directory = Directory(folder_of(self._sites.names[self._sites.own]), keep)
        self.newest: Copy | None = None
        self.outdated: Listing = {}     # of the copy that this site had before a newer one came
        self.round = 0      # the highest of any site's copy
        self.facts: Callable[[], dict[str, Any]] = dict     # further entries of a label

    @property
    def step(self) -> int:
        return self.newest.label["step"] if self.newest else 0

    def label(self, step: int, final: bool = False,
              cut: tuple[int, int] = (0, 0)) -> dict[str, Any]:
        """Returns the next copy's label. cut: the start and the moment at which ranks saw it."""
        self.round += 1
        return {"generation": self._generation, "round": self.round, "step": step, "final": final,
                "id": f"{self._place.start}-{self.round}", "cut": list(cut),
                "members": [[site.name, site.ranks] for site in self._place.sites],
                **self.facts()}

    def _set_newest(self, copy: Copy) -> None:
        """Makes this copy the newest one.

        Its contents stay in the pool, so that none of them travels again.
        """
        new = stored.needed(copy.entries, copy.extras)
        old = stored.needed(self.newest.entries, self.newest.extras) if self.newest else set()
        self._catalog.need(new - old, COPY, 1)
        for digest in new - old:
            self._catalog.learn(digest, copy.pieces(digest))
        self._catalog.need(old - new, COPY, -1)
        self.newest = copy

    def _hashes(self, keys: Iterable[Key]) -> list[list[str]]:
        return [[piece.sha256 for piece in self._catalog.pieces(key)] for key in keys]

    def _publish(self, listing: Listing, extras: dict[str, str], label: dict[str, Any]) -> None:
        draft = self.directory.folder / f"{NEW}{self._place.start}"
        contents = self._hashes([*keys_of(listing.values()), *extras.values()])
        try:
            with disk.naming(draft):
                draft.mkdir(parents=True)
                locations, blobs = self._catalog.pool.link_into(
                    draft, {each for hashes in contents for each in hashes})
                index = stored.Index(
                    {path: self._catalog.hashed(entry)._replace(inode=0, version=0)
                     for path, entry in listing.items()}, extras, locations,
                    {stored.digest_of(each): each for each in contents if len(each) > 1})
                stored.seal(draft, index, blobs, label)
                self.directory.publish(draft, cast(Label, label))
        finally:
            shutil.rmtree(draft, ignore_errors=True)
        self._set_newest(Copy(self.directory.folder / folder_name(cast(Label, label))))

    def spread(self, label: dict[str, Any], held: Copy | None, older: Path | None) -> None:
        """Gives all sites a copy that some hold. older: another copy of this site."""
        pool, is_published = self._catalog.pool, bool(held and held.label == label)
        if held:
            pool.adopt(held)
            self._set_newest(held)
        elif older:
            with contextlib.suppress(OSError, ViaductError):
                hdf5.verify(older)
                pool.adopt(copy := Copy(older))
                if copy.label["step"] < label["step"]:      # a later save is only set aside
                    self.outdated = copy.entries
        pool.recover()
        if all(self._sites.share(is_published)):
            return
        rows, extras = next(filter(None, self._sites.share(held and [held.entries, held.extras])))
        listing = entries.decode(rows)
        digests = stored.needed(listing, extras)
        with self.gatherer.holding(digests):
            if self.gatherer.locate(dict.fromkeys(digests, Entry(entries.FILE))):
                raise ViaductError(f"the copy of step {label['step']} is damaged")
            self.gatherer.fetch(digests)
            if not is_published:
                self._publish(listing, extras, label)

    def copy_cut(self, journal: Journal, cut: int, claims: Claims, hooks: Hooks) -> bool:
        """Copies the state at a cut. False: there is nothing new to resume from."""
        whole = {path: versions[union.winner(versions)] for path, versions in claims.items()}
        saves, before = entries.saves(whole), self.newest.entries if self.newest else {}
        if _state(whole) == _state(before) or not (saves or entries.saves(before)) or (
                not _is_whole(whole)):
            return False
        step = max([self.step, *(entry.step for entry in saves.values())])
        return self.copy(journal, claims, self.label(step, cut=(journal.start.number, cut)), hooks)

    def copy(self, journal: Journal, claims: Claims, label: dict[str, Any], hooks: Hooks) -> bool:
        gatherer, pool = self.gatherer, self._catalog.pool
        with contextlib.ExitStack() as holds:
            holds.enter_context(gatherer.holding(keys_in(claims)))
            own = self._extras(journal, label), hooks.logs()
            holds.enter_context(gatherer.holding([*(own[0] or {}).values(),
                                                  *keys_of(own[1].values())]))
            carried = self.newest.extras if self.newest and label["step"] == self.step else {}
            told = self._sites.share([carried, *own])
            if any(each[1] is None for each in told):
                raise Overwritten("the state of the local steps")
            extras = {name: digest for column in (0, 1) for each in reversed(told)
                      for name, digest in each[column].items()}
            folders = union.resolve(claims)
            logs = union.claims([{
                path: entries.decode_entry(path, row) for path, row in each[2].items()
                if path not in folders and folders.get(entries.parent_of(path), ABSENT).kind == DIR
            } for each in told])
            holds.enter_context(gatherer.holding([*extras.values(), *keys_in(logs)]))
            whole = gatherer.resolve({**claims, **logs}, extras.values())
            gatherer.await_staged(keys_of(own[1].values()))
            if not hooks.staged():
                return False
            # The small files must outlast a kill while the large ones travel.
            pool.pack({key for key in keys_in(claims) if isinstance(key, str)}, is_all=False)

            def publish() -> None:
                self._publish(whole, extras, label)
                hooks.published()
            gatherer.fetch([*keys_of(whole.values()), *extras.values()], publish)
        return True

    def copy_nothing(self, step: int) -> None:
        """Publishes an empty final copy.

        A run ends with a checkpoint, also without checkpoint.folder.
        """
        self._publish({}, {}, self.label(step, final=True))

    def _extras(self, journal: Journal, label: dict[str, Any]) -> dict[str, str] | None:
        """Takes Viaduct's own state of this save into the pool. None: it is gone."""
        found = {}
        last = float("inf") if label["final"] else label["cut"][1]
        for step, moment, name, path in journal.extras():
            if label["step"] <= step and moment <= last and name not in found:
                try:
                    found[name] = self._catalog.add(stored.read_file(path),
                                                    path.stat().st_size).sha256
                except (FileNotFoundError, ViaductError):   # pruned, or of an earlier key
                    return None
        return found
