"""Makes the same copy at all sites, in their folders of checkpoints. All is collective."""
from __future__ import annotations

import contextlib
import functools
import operator
import os
import shutil
import time
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path
from typing import Any, Callable, NamedTuple, cast

from ....common.checkpoint.directory import KEPT, NEW, Directory, folder_name, label_of
from ....common.checkpoint.labels import Label
from ....common.messages.place import Place
from ....common.native import hdf5
from ....errors import ViaductError
from ..contents.catalog import COPY, keys_of
from ..exchange.journal import Journal
from ..exchange.left import Left
from ..files import disk, entries, modes, names, stored, union
from ..files.entries import ABSENT, DIR, Entry, Key, Listing
from ..files.ledger import History
from ..files.stored import Copy
from ..files.union import Claims
from ..saves import cuts, deletions, doubtful, markers, repeats, resume, savers
from ..saves.doubtful import Causes
from . import later
from .gathering import DAMAGED, Gatherer, Overwritten, keys_in
from .owed import Owed
from .settled import Part, Settled, index_of

CHECK_WAIT_S = 10.0     # for a GPU's check of the saved weights, which the next step reads
OWED_COPIES = 4         # after so many in a row, each further copy also waits for older files


class Unfinished(Exception):
    """Reports why the files of a cut are no whole save. All sites raise it."""


class Hooks(NamedTuple):
    """Lets the maker of a copy take part in it."""

    logs: Callable[[int], Listing] = lambda moment: {}      # gives this disk's logs at that time
    staged: Callable[[], bool] = lambda: True   # the program may write again; whether to go on
    published: Callable[[], None] = lambda: None    # this site has its copy, or owes it
    is_split: bool = False      # the files are those of Shelf.split()


def folder_of(site: str) -> Path:
    return Path(os.environ["VIADUCT_RUN"], "ckpt", site).absolute()


def without_logs(claims: Claims, logs: Collection[str]) -> Claims:
    """Returns the claims without logs. A folder or a link that has got the name of one stays."""
    kept = {path: {tag: entry for tag, entry in versions.items() if not entry.has_bytes}
            if path in logs or names.is_log(path) else versions
            for path, versions in claims.items()}
    return {path: versions for path, versions in kept.items() if versions}


def _state(listing: Listing) -> dict[str, object]:
    """Returns what identifies the saves and links of a listing.

    A change of anything else is not worth a copy.
    """
    return {**{path: (entry.size_bytes, entry.mtime_ns, entry.step)
               for path, entry in entries.saves(listing).items()},
            **{path: entry.content for path, entry in listing.items()
               if entry.kind == entries.LINK}}


def _records(extras: dict[str, str]) -> dict[str, str]:
    return {name: digest for name, digest in extras.items() if name.startswith(stored.RECORD)}


class Shelf:
    def __init__(self, place: Place, gatherer: Gatherer, generation: int, keep: int) -> None:
        self._place, self.gatherer, self._generation = place, gatherer, generation
        self._sites, self._catalog = gatherer.supply.sites, gatherer.supply.catalog
        self.site = self._sites.names[self._sites.own]
        self.directory = Directory(folder_of(self.site), keep)
        self.newest: Copy | None = None     # the same at all sites, and published at one at least
        self.left, self._settled = Left(self.site), Settled(self._catalog)
        self._held: dict[Part | None, set[str]] = {}    # the contents of the newest copy
        self._own_state = self.directory.folder / f"{NEW}{place.start}-state"
        self.can_wait = False   # all processes of the program were seen to wait at placeholders
        self._owed_copies = 0   # of this start, since the site has last published one
        self.outdated: Listing = {}     # of the copy that this site had before a newer one came
        self.save_steps: set[int] = set()   # of this start; see markers.by_save()
        self.savers, self._patterns = savers.Savers(), repeats.Patterns()
        self.doubts: Causes = {}        # of the newest copy
        self._restored: tuple[Causes, Listing] = {}, {}     # of the copy from before this start
        self.round = 0      # the highest of any site's copy
        self.facts: Callable[[], dict[str, Any]] = dict     # further entries of a label
        self.rates: dict[str, Any] = {}     # the learning rates in effect, at the site of rank 0
        self.unused_step = self._kept_step = 0      # of the copy that rank 0 has not resumed from

    @property
    def step(self) -> int:
        return self.newest.label["step"] if self.newest else 0

    @property
    def owed(self) -> Owed | None:
        """Returns the newest copy, if this site has not published it yet."""
        return self.newest if isinstance(self.newest, Owed) else None

    def begin(self) -> None:
        """Takes from the newest copy what the copies of a start must know of earlier saves."""
        copy, own = self.newest, {}
        if copy and not self.owed and doubtful.EXTRA in copy.extras:
            own = doubtful.decode(b"".join(copy.read(copy.extras[doubtful.EXTRA])))
        self.doubts = max(self._sites.share(own), key=len)
        if copy and copy.label.get("has_later_logs"):
            self.doubts |= {path: doubtful.AHEAD_CAUSE for path, entry in copy.entries.items()
                            if entry.kind == entries.LOG}
        self._restored = self.doubts, {path: copy.entries[path] for path in self.doubts
                                       if copy and path in copy.entries}
        self.save_steps, self.savers = set(), savers.Savers(
            copy.label.get("savers", ()) if copy else ())

    def progress(self, digests: Collection[Key]) -> tuple[int, int]:
        """Returns how many bytes of these contents have arrived, and how many they have."""
        return (sum(map(self.gatherer.supply.transfer.arrived_bytes, digests)),
                sum(piece.size_bytes for each in digests for piece in self._catalog.pieces(each)))

    def backlog(self) -> tuple[int, int] | None:
        """Returns the progress of the older files for which this site owes the newest copy."""
        if not (copy := self.owed):
            return None
        return self.progress(stored.needed(copy.entries, {}).intersection(self._catalog.deferred))

    def lacking_paths(self) -> list[str]:
        lacking = set(self.owed.lacking() if self.owed else ())
        return [path for path, entry in (self.owed.entries if self.owed else {}).items()
                if entry.has_bytes and entry.content in lacking]

    def label(self, step: int, final: bool = False,
              cut: tuple[int, int] = (0, 0)) -> dict[str, Any]:
        """Returns the next copy's label. cut: the start and the moment at which ranks saw it."""
        self.round += 1
        first = self.newest.label.get("first_save_step", 0) if self.newest and self.step else step
        return {"generation": self._generation, "round": self.round, "step": step, "final": final,
                "id": f"{self._place.start}-{self.round}", "cut": list(cut),
                "members": [[site.name, site.ranks] for site in self._place.sites],
                "rates": self.rates or (self.newest.label.get("rates", {}) if self.newest else {}),
                "savers": [*self.savers.functions][-savers.FUNCTIONS_MAX:],
                "can_wait": self.can_wait, "first_save_step": first, **self.facts()}

    def _set_newest(self, copy: Copy, parts: Sequence[Part] = ()) -> None:
        """Makes this copy the newest one.

        Its contents stay in the pool, so that none of them travels again.
        """
        before, self._held = self._held, {part: part.digests for part in parts}
        self._held[None] = stored.needed(copy.recent if parts else copy.entries, copy.extras)
        for part in self._held.keys() - before.keys() | {None}:
            self._catalog.need(new := self._held[part] - before.get(part, set()), COPY, 1)
            for digest in () if part else new:
                self._catalog.name(digest, copy.pieces(digest))
        for part in before.keys() - self._held.keys() | before.keys() & {None}:
            self._catalog.need(before[part] - self._held.get(part, set()), COPY, -1)
        is_other = not self.newest or self.newest.label["id"] != copy.label["id"]
        self.newest = copy
        if is_other:
            self.left.note_copy(copy.label)

    def split(self, claims: Claims, changed: set[str], logs: Collection[str]) -> Claims:
        """Returns the files of a cut without the old ones, which its copy takes over."""
        told = self._sites.share([self._settled.is_damaged(), bool(self.owed)])
        if is_damaged := any(each[0] for each in told):
            self._settled.dissolve(self._settled.parts)
        return self._settled.split(claims, changed, {*logs, *self.doubts}, self.newest,
                                   not (is_damaged or any(each[1] for each in told)))

    def _seal(self, draft: Path, listing: Listing, extras: dict[str, str], label: dict[str, Any],
              parts: Sequence[Part] = ()) -> None:
        if parts and self._settled.is_damaged():
            raise ViaductError(f"a file in {self._catalog.pool.folder} was changed or deleted")
        index = index_of(self._catalog, listing, extras, [part.sha256 for part in parts])
        draft.mkdir(functools.reduce(operator.and_, (part.mode for part in parts),
                                     modes.of_copy(listing)), parents=True)
        blobs = {each.blob for each in index.locations.values()}.union(
            *(part.blobs for part in parts))
        stored.seal(draft, index, self._catalog.pool.link_into(draft, blobs), label)

    def _publish(self, listing: Listing, extras: dict[str, str], label: dict[str, Any],
                 parts: Sequence[Part] = ()) -> None:
        draft = self.directory.folder / f"{NEW}{self._place.start}"
        try:
            with disk.naming(draft):
                self._seal(draft, listing, extras, label, parts)
                if "nan_step" in label:
                    self._keep_finite(label["nan_step"])
                # An early copy may turn out to have NaN, so the one before must stay.
                self.directory.publish(draft, cast(Label, label), not label.get("is_early"))
        finally:
            shutil.rmtree(draft, ignore_errors=True)
        self._set_newest(Copy(self.directory.folder / folder_name(cast(Label, label)),
                              {part.sha256: part.index for part in parts}), parts)
        self._catalog.defer(())
        self._owed_copies = 0
        self.left.note_owed(None)
        self.left.note_unarrived(())

    def _owe(self, listing: Listing, extras: dict[str, str], label: dict[str, Any]) -> None:
        self._set_newest(copy := Owed(self._catalog, listing, extras, label))
        self.left.note_owed(resume.newest(copy.entries))
        self.left.note_unarrived(self.lacking_paths())

    def _hasten(self, listing: Listing, step: int) -> None:
        """Stops deferring as many bytes as that step has saved, if the site has owed for long.

        Frequent saves leave the link no time for them. All at once would outlast a stop's grace.
        """
        self._owed_copies += 1
        if self._owed_copies <= OWED_COPIES or not self._catalog.deferred:
            return
        sizes = {entry.key: entry.size_bytes for entry in listing.values() if entry.has_bytes}
        due_bytes = sum(entry.size_bytes for entry in listing.values()
                        if entry.has_bytes and entry.step == step)
        due: set[Key] = set()
        for key in self._catalog.deferred:
            if key in sizes and not self._catalog.has(key):
                if (due_bytes := due_bytes - sizes[key]) < 0 and due:
                    break
                due.add(key)
        self._catalog.defer([key for key in self._catalog.deferred if key not in due])

    def catch_up(self) -> None:
        """Publishes the copy that this site owes, if its files have arrived. Not collective."""
        if not (copy := self.owed):
            return
        if any(map(self._catalog.is_lost, lacking := copy.lacking())):
            raise ViaductError(DAMAGED)
        if not lacking:
            self._publish(copy.entries, copy.extras, copy.label)

    def complete(self) -> None:
        """Waits until all sites have published the newest copy."""
        self.gatherer.fetch(self.owed.lacking() if self.owed else ())
        self.catch_up()

    def with_own_state(self) -> Path:
        """Returns a copy from which the ranks can read the extra state of the newest one."""
        assert self.newest
        if not self.owed:
            return self.newest.folder
        with disk.naming(self._own_state):
            self._seal(self._own_state, {}, self.newest.extras, self.newest.label)
        return self._own_state

    def close(self) -> None:
        shutil.rmtree(self._own_state, ignore_errors=True)

    def _keep_finite(self, nan_step: int) -> None:
        """Protects the last copy without NaN from the pruning, as `viaduct ckpt keep` would."""
        finite = {(label["generation"], label["round"]): path
                  for path in self.directory.folder.glob("step-*")
                  if (label := label_of(path)) and "finite_step" not in label   # NaN, or early
                  and 0 < label["step"] < nan_step}
        if finite:
            (finite[max(finite)] / KEPT).touch()

    def _nan_facts(self, journal: Journal, step: int, listing: Listing,
                   is_early: bool) -> dict[str, int]:
        """Returns what a label says of NaN in the weights of that step."""
        until_s = time.monotonic() + CHECK_WAIT_S * (journal.start.number == self._place.start)
        while (found := journal.checks(step))[1] and time.monotonic() < until_s:
            time.sleep(0.05)
        before = self.newest.label if self.newest else {}
        steps = [each for each in self._sites.share(found[0]) if each is not None]
        if "nan_step" in before and (step <= journal.start.step or (
                steps and min(steps) <= journal.start.step)):       # as the start has found them
            steps.append(before["nan_step"])
        finite_step = before.get("finite_step", before.get("step", 0))
        if not steps:
            return {"finite_step": finite_step} if is_early else {}
        finite = [each.step for each in entries.saves(listing).values() if each.step < min(steps)]
        return {"nan_step": min(steps), "finite_step": max([finite_step, *finite])}

    def cut_back(self, listing: Listing, older: Copy | None) -> None:
        """Publishes the newest copy without its later saves. older: the copy of the save left.

        That copy gives the files that later saves have replaced.
        """
        assert self.newest
        self.locate()
        before, step = self.newest.label, resume.newest(listing).step
        label = {**self.label(step), "has_later_logs": True}
        label.update({key: before[key] for key in ("batch", "members") if key in before})
        label["rates"] = (older.label if older else before).get("rates", {})
        if before.get("nan_step", step + 1) <= step:
            label.update(nan_step=before["nan_step"], finite_step=before["finite_step"])
        held, files = self._take(older, listing, step) if older else ({}, {})
        with self.gatherer.holding(stored.needed(files, held)):
            told = next(filter(None, self._sites.share(older and [held, files])), None)
            extras, rows = told or ({}, {})
            files = {path: entries.decode_entry(path, row) for path, row in rows.items()}
            if not told and (newer := deletions.rewritten(listing, step)):
                label["unsure"] = deletions.describe(newer)[:stored.UNSURE_CHARS_MAX]
            with self.gatherer.holding(digests := stored.needed(files, extras)):
                self.gatherer.resolve({}, digests)
                self._catalog.defer(())
                self.gatherer.fetch(digests | stored.needed(listing, {}))
                self._publish({**listing, **files}, extras, label)

    def _take(self, older: Copy, listing: Listing, step: int) -> tuple[dict[str, str], Listing]:
        """Adds to the pool an older copy's extra state and its versions of files changed later."""
        def add(digest: str, size_bytes: int = 0) -> str:
            return self._catalog.add(older.read(digest), size_bytes).sha256

        return {name: add(digest) for name, digest in older.extras.items()}, {
            path: entry._replace(content=add(entry.content, entry.size_bytes))
            if entry.has_bytes else entry for path, entry in older.entries.items()
            if {entry.kind, listing.get(path, ABSENT).kind} <= {entries.FILE, entries.LINK}
            and listing[path].step > step}

    def spread(self, label: dict[str, Any], held: Copy | None) -> None:
        """Lets all sites publish the files of a copy that some hold, under this label."""
        self.share(label, held, None)
        self._catalog.defer(())
        self.complete()

    def share(self, label: dict[str, Any], held: Copy | None, older: Path | None) -> None:
        """Makes a copy that some sites hold the newest. The others owe it, and begin to fetch it.

        older: another copy of this site.
        """
        pool, is_published = self._catalog.pool, bool(held and held.label == label)
        self.can_wait = label.get("can_wait") is True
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
        if is_published:
            self.left.note_owed(None)
        if all(self._sites.share(is_published)):
            return
        rows, extras = next(filter(None, self._sites.share(held and [held.entries, held.extras])))
        listing = entries.decode(rows)
        self._catalog.defer(() if held else later.contents(listing, extras))
        with self.gatherer.holding(digests := stored.needed(listing, extras)):
            self._locate(digests, label["step"])
            if not is_published:
                self._owe(listing, extras, label)

    def _locate(self, digests: Iterable[str], step: int) -> None:
        if self.gatherer.locate(dict.fromkeys(digests, Entry(entries.FILE))):
            raise ViaductError(f"the copy of step {step} is damaged")

    def locate(self) -> None:
        """Finds a site for each content of the newest copy."""
        assert self.newest
        self._locate(stored.needed(self.newest.entries, self.newest.extras), self.step)

    def repeats_a_save(self, history: History, clock: list[int], logs: Collection[str]) -> bool:
        """Returns whether the changes up to that clock are a whole save, even without a step.

        The ranks write Viaduct's own state only at their next step.
        """
        if not (copy := self.newest) or (
                copy.extras.keys() - {doubtful.EXTRA, *_records(copy.extras)}) or not (
                save := repeats.written(history, clock, logs)):
            return False
        self._patterns.add(copy.entries, self.doubts)
        return self._patterns.has(save)

    def copy_cut(self, journal: Journal, cut: int, claims: Claims, hooks: Hooks,
                 is_early: bool = False) -> bool:
        """Copies the state at a cut, if it has anything new to resume from. Raises Unfinished.

        is_early: it is the state after the step of that moment, and no step has followed.
        False: the cut has turned out not to count.
        """
        paths, jobs = self.savers.files(cut + is_early)
        as_written, claims = claims, markers.by_save(claims, sorted(self.save_steps), jobs)
        whole = {path: versions[union.winner(versions)] for path, versions in claims.items()}
        failed = self.savers.failed_steps(cut + is_early)
        paths |= {path for path, entry in whole.items() if entry.step in failed}
        before = self._settled.rest(self.newest) if self.newest else {}
        doubts = {**doubtful.remaining(*self._restored, whole, self.savers.writers),
                  **dict.fromkeys(markers.unmarked(as_written, paths), doubtful.CAUSE)}
        # An early copy lacks the check for NaN, and the lines that its evaluation has added.
        old = self.newest.label if self.newest else {}
        is_outdated = (old.get("is_early") and old["cut"][0] == journal.start.number) or any(
            cause == doubtful.CAUSE and path in whole and path not in doubts
            for path, cause in self.doubts.items())
        if not entries.saves(whole) or (
                not is_outdated and _state(whole).items() <= _state(before).items()):
            # A deletion must not replace the copy, which may be the only one of those files.
            self.left.note_deleted(path for path, entry in before.items()
                                   if path not in whole and entry.kind != entries.LOG)
            return True
        if reason := markers.doubt(as_written):
            raise Unfinished(reason)
        label = self.label(max(self.step, resume.newest(whole).step),
                           cut=(journal.start.number, cut))
        logs = self._logs_of_save(whole, cut + is_early, hooks)
        return self.copy(journal, claims, {**label, "is_early": is_early},
                         hooks._replace(logs=lambda _: logs), doubts)

    def _logs_of_save(self, listing: Listing, cut: int, hooks: Hooks) -> Listing:
        """Returns the logs as of the newest save. In the background, that is when its job began."""
        step, saves = resume.newest(listing).step, entries.saves(listing)
        moment, own = self.savers.moment_of(sorted(
            (path for path in saves if saves[path].step == step),
            key=lambda path: (-saves[path].size_bytes, path)), step, cut)
        if moment == savers.UNKNOWN:
            return {path: entry._replace(step=doubtful.AHEAD)
                    for path, entry in hooks.logs(cut).items()}
        of_jobs = hooks.logs(cut) if own - listing.keys() else {}
        return hooks.logs(moment) | {path: of_jobs[path] for path in own & of_jobs.keys()}

    def copy(self, journal: Journal, claims: Claims, label: dict[str, Any], hooks: Hooks,
             doubts: Causes | None = None) -> bool:
        gatherer, pool = self.gatherer, self._catalog.pool
        with contextlib.ExitStack() as holds:
            holds.enter_context(gatherer.holding(keys_in(claims)))
            own = self._extras(journal, label), hooks.logs(cuts.LAST_MOMENT)
            holds.enter_context(gatherer.holding([*(own[0] or {}).values(),
                                                  *keys_of(own[1].values())]))
            before = self.newest.extras if self.newest else {}
            carried = before if label["step"] == self.step else _records(before)
            told = self._sites.share([carried, *own, label.get("rates", {}), doubts or {},
                                      self.unused_step])
            label["rates"] = told[0][3]
            if (unused_step := told[0][5]) != self._kept_step:
                self.directory.keep_unused(unused_step)     # before this copy prunes it
                self._kept_step = unused_step
            if 0 < unused_step == label["step"] and not label["final"]:
                label["step"] += 1      # the program counts anew, and must not replace that copy
            if any(each[1] is None for each in told):
                raise Overwritten("the state of the local steps")
            extras = {name: digest for column in (0, 1) for each in reversed(told)
                      for name, digest in each[column].items() if name != doubtful.EXTRA}
            if new := {name for each in told for name in _records(each[1])}:
                for name in _records(extras).keys() - new:      # an earlier start had other ranks
                    del extras[name]
            parts = self._settled.parts * hooks.is_split
            if parts:
                claims = self._settled.above(path for each in told for path in each[2]) | claims
            folders = union.resolve(claims)
            logs = union.claims([{
                path: entries.decode_entry(path, row) for path, row in each[2].items()
                if path not in folders and folders.get(entries.parent_of(path), ABSENT).kind == DIR
            } for each in told])
            doubts = {path: cause for each in told for path, cause in each[4].items()}
            for path, versions in logs.items():
                for site, entry in versions.items():
                    if entry.step == doubtful.AHEAD:
                        versions[site] = entry._replace(step=0)
                        if doubtful.may_mislead(path, entry):
                            doubts[path] = doubtful.AHEAD_CAUSE
            if doubts:
                data = doubtful.encode(doubts)
                extras[doubtful.EXTRA] = self._catalog.add([data], len(data)).sha256
            holds.enter_context(gatherer.holding([*extras.values(), *keys_in(logs)]))
            whole = gatherer.resolve({**claims, **logs}, extras.values())
            gatherer.await_staged(keys_of(own[1].values()))
            if not hooks.staged():
                return False
            is_early = bool(label.get("is_early"))
            label.update(self._nan_facts(journal, label["step"], whole, is_early))
            # The small files must outlast a kill while the large ones travel.
            pool.pack({key for key in keys_in(claims) if isinstance(key, str)}, is_all=False)

            keys = [*keys_of(whole.values()), *extras.values()]

            def publish() -> None:
                is_whole = all(map(self._catalog.has, keys))
                if is_whole:
                    self._publish(whole, extras, label, parts)
                else:
                    self._owe({**self._settled.entries, **whole} if parts else whole, extras, label)
                self.doubts = doubts
                hooks.published()
            self._hasten(whole, label["step"])
            # The sites that have the older saves go on making copies while another fetches those.
            gatherer.fetch(keys if label["final"] else self._catalog.undeferred(keys), publish)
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
        for path in journal.records():
            with contextlib.suppress(OSError, ViaductError):    # no copy waits for a record
                data = b"".join(stored.read_file(path))
                found[path.name.partition(".")[0]] = self._catalog.add([data], len(data)).sha256
        return found
