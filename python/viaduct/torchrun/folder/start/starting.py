"""Prepares the folder of each site for a start. Each site's first parent runs it, in lockstep."""
from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from ....common.messages.place import Place
from ....common.native import hdf5
from ....common.native.link import Link
from ....errors import ViaductError
from ..copying.shelf import Hooks, Shelf
from ..exchange.journal import Journal, Start, home_of
from ..exchange.neighbours import Sign
from ..files import disk, entries, names, rules
from ..files.entries import Listing
from ..files.placing import Aside, obstacle
from ..files.stored import Copy
from ..live import authors, writers
from ..live.arrivals import remove_placeholders
from ..saves import deletions, resume
from . import asked_back, levelling, restoring, returning, salvage


class Restored(NamedTuple):
    step: int
    args: list[str]     # worker.resume_args for this copy
    path: str           # of the save, as the user knows it


def check(root: Path) -> None:
    run = Path(os.environ["VIADUCT_RUN"]).resolve()
    if run.is_relative_to(root):
        raise ViaductError(f"checkpoint.folder is {root}, which holds the run directory. Let the "
                           "program save in a folder of its own, or choose another --dir.")
    if any(root.is_relative_to(run / name) for name in ("ckpt", "state")):
        raise ViaductError(f"checkpoint.folder is {root}, where Viaduct keeps its own files")
    if root.exists() and not root.is_dir():
        raise ViaductError(f"checkpoint.folder is {root}, which is no folder")


def tell_aside(link: Link, shelf: Shelf, aside: Aside, reason: str) -> None:
    if aside.paths:
        sites = shelf.gatherer.supply.sites
        link.notice("folder_set_aside", shelf.step,
                    f"site {sites.names[sites.own]} has {aside.describe()}, because {reason}")


class Starter:
    def __init__(self, folder: str, place: Place, shelf: Shelf, link: Link) -> None:
        """Resolves the folder's path. folder: as the spec names it."""
        self._folder, self._root = folder, Path(folder).resolve()
        self._place, self._shelf, self._link = place, shelf, link
        self._sites = shelf.gatherer.supply.sites
        self._deleted: set[str] = set()     # paths of the copy that the folder does not get

    def run(self, spec: Mapping[str, Any], sign: Sign,
            hindrance: str, is_relied_on: bool) -> tuple[Journal, Listing, Restored | None]:
        """Chooses a copy, and makes the site's folder equal to it, except for deferred files.

        hindrance: why this site's program might not wait at a placeholder.
        is_relied_on: no copy counts as durable until this site has it.
        Returns the new journal, the files that all sites now have, and the save among them.
        """
        place, root, shelf, sites = self._place, self._root, self._shelf, self._sites
        home, supply = home_of(sites.names[sites.own]), shelf.gatherer.supply
        check(root)
        sign.hold(supply.wires)
        shelf.left.add_unarrived(remove_placeholders(root))
        supply.scratch.clear()
        earlier = Journal.latest(home)
        resume_args = spec["resume_args"] or []
        told = sites.share([
            Journal.has_begun(home), sorted(earlier.logs() if earlier else []),
            "VIADUCT_VISITING" in os.environ,
            rules.of_spec(spec, resume.pattern_in(resume_args, root))])
        has_begun, logs = any(each[0] for each in told), {path for each in told for path in each[1]}
        self._agree_on_rules(told)
        back = restoring.went_back(sites, self._link.generation)
        asked_after, save = asked_back.request(sites, self._link.generation)
        void = max(back[0], asked_after)    # what starts up to this generation have left open
        had, deleted, doubtful = self._missing(void)
        owed = shelf.left.owed() if earlier and earlier.start.generation > void else None
        restoring.choose(shelf, sites, self._link, back)
        if save and not (shelf.newest and shelf.newest.label["generation"] > asked_after):
            asked_back.go_back(shelf, sites, self._link, root, save)
        elif not shelf.step:
            asked_back.take_origin(shelf, sites)
        asked_back.set_abandoned_aside(shelf, back, asked_after)
        self._refuse_beginning()
        supply.pool.recover()
        logs -= set(filter(names.is_given_state, logs))
        salvage.salvage(shelf, earlier if earlier and earlier.start.generation > void else None,
                        logs)
        shelf.save_steps = set()
        self._tell_newer(owed)
        self._follow_deletions(had, deleted, doubtful)
        restored = self._resumes(resume_args)
        start = Start(place.start, self._link.generation, str(root), sites.names,
                      restoring.find_disks(root, sites, place.start),
                      list(place.ranks_of(place.site)), place.sites[place.site].nodes,
                      restored.step if restored else 0, "", "", restoring.boot())
        self._check_receiving(start)
        if shelf.newest:
            logs |= {path for path, each in shelf.newest.entries.items()
                     if each.kind == entries.LOG and not names.is_given_state(path)}
        returning.fetch(shelf, self._link, logs, hindrance or (
            "all sites have one folder" if len(set(start.disks)) == 1 else
            returning.RELIED_ON if is_relied_on and shelf.owed else
            "" if shelf.can_wait else returning.UNPROVEN))
        base = self._level(Journal(home, start), logs, sign,
                           is_first=not (has_begun or shelf.newest),
                           is_late=not told[sites.own][0] and (has_begun or sites.own > 0))
        if shelf.newest:
            start = start._replace(origin=shelf.newest.label["id"],
                                   resumed=str(shelf.with_own_state()) if restored else "")
        if shelf.step and not shelf.owed:
            self._link.saved(shelf.step, False)
        sites.share()       # all have the first copy before any site counts as begun
        sign.settle()
        journal = Journal(home, start)
        journal.begin(logs)
        shelf.left.begin(root, start.generation, start.origin, self._deleted)
        shelf.left.note_unarrived(shelf.lacking_paths())
        return journal, base, restored

    def _refuse_beginning(self) -> None:
        """Fails if the only whole copy has vanished while a site was fetching it."""
        shelf, sites = self._shelf, self._sites
        if shelf.step or (shelf.newest and entries.saves(shelf.newest.entries)):    # without steps
            return
        for name, save in zip(sites.names, sites.share(shelf.left.owed())):
            if save and save[1]:
                raise ViaductError(
                    f"no site holds a copy, because site {name} was still fetching the copy of "
                    f"step {save[1]} from a site that has lost it. Bring that site back with its "
                    f"disk, and resume. Or resume with `--from "
                    f"{os.path.join(self._folder, save[0])}` if site {name} has that save; its "
                    "older saves then lack files, perhaps also the best model")

    def _tell_newer(self, owed: resume.Save | None) -> None:
        """Tells of a newer save that is set aside. owed: this site had no whole copy of it."""
        shelf = self._shelf
        if owed and owed.step > shelf.step and os.path.lexists(self._root / owed.path):
            path = os.path.join(self._folder, owed.path)
            self._link.notice(returning.NOTICE, shelf.step, (
                f"the run goes back to step {shelf.step}, because no site holds a later copy. But "
                f"site {shelf.site} has the save of step {owed.step}, {path}, and sets it aside. "
                "To keep those steps, stop the run, move that save back, and resume with "
                f"`--from {path}`. Older saves may then lack files"))

    def _agree_on_rules(self, told: list[Any]) -> None:
        """Takes the rules of a permanent site, because a joined site keeps its first spec."""
        names.use(agreed := rules.decode(min(told, key=lambda each: bool(each[2]))[3]))
        for key, patterns in ("local", agreed.local), ("logs", agreed.logs):
            if agreed.resumed and rules.any_matches(agreed.resumed, patterns):
                raise ViaductError(f"checkpoint.{key} names {agreed.resumed}, from which the "
                                   "program resumes. No restart would then find a save")

    def _missing(self, went_back: int) -> tuple[Listing, set[str], set[str]]:
        """Returns the files that this site has had, and which of them are deleted or in doubt.

        went_back: the last generation before `--from`, which restores its copy whole.
        """
        left, folder = self._shelf.left, self._shelf.directory.folder
        record, is_same = left.recall(self._root)
        for path, label in restoring.labels_in(folder).items() if record else ():
            with contextlib.suppress(OSError, ViaductError):    # choose() finds the damage
                if record and label["id"] == record.copy and record.generation > went_back:
                    had, found = Copy(path).entries, disk.scan(self._root, revalidate=True)
                    deleted, doubtful = left.missing(record, had, found)
                    if is_same and deletions.has_a_save(had, found.keys()):
                        return had, deleted, doubtful
                    return had, set(), deleted | doubtful
        return {}, set(), set()

    def _wanted(self) -> Listing:
        """Returns the files of the newest copy that the folder is to have."""
        listing = self._shelf.newest.entries if self._shelf.newest else {}
        local = set(filter(names.is_local, listing)) - {entries.ROOT}
        return {path: entry for path, entry in listing.items() if path not in self._deleted
                and not (local and local.intersection([path, *entries.ancestors(path)]))}

    def _follow_deletions(self, had: Listing, deleted: set[str], doubtful: set[str]) -> None:
        """Leaves out the saves that were deleted at any site, and names what comes back."""
        shelf, sites, wanted = self._shelf, self._sites, self._wanted()
        same = {path for path, entry in wanted.items()
                if path in had and entry.equals(had[path]) and entry.kind != entries.LOG}
        logs = {path for path, entry in wanted.items() if entry.kind == entries.LOG}
        told = sites.share([sorted(deleted & (same | logs)), sorted(doubtful & same)])
        deleted, doubtful = ({path for each in told for path in each[i]} for i in (0, 1))
        if not shelf.newest or not (deleted or doubtful):
            return
        # Only a new generation makes the later copies void.
        self._deleted = deletions.staying(wanted, deleted,
                                          shelf.newest.label["generation"] < self._link.generation)
        step, before = resume.newest(self._wanted()).step, resume.newest(wanted).step
        if back := (deleted | doubtful) - self._deleted - logs:
            self._link.notice("folder_restored", shelf.step, (
                f"checkpoint.folder has lost {deletions.describe(back)}, and gets that back from "
                f"the copy of step {shelf.step}, because it may be damage and not a deleted save. "
                "To continue from an earlier save, resume with `--from` and that save's path"))
        if step < before:
            self._link.notice("folder_deleted", step, (
                f"checkpoint.folder no longer has {deletions.describe(self._deleted)}, so the run "
                f"goes back to step {step}. If that is a mistake, stop the run now, and resume "
                f"with `--from {before}`"))
            shelf.cut_back(self._wanted(), self._own_copy(step))
            self._deleted = set()

    def _own_copy(self, step: int) -> Copy | None:
        with contextlib.suppress(OSError, ViaductError):
            hdf5.verify(path := self._shelf.directory.folder / f"step-{step:08}")
            return Copy(path)
        return None

    def _check_receiving(self, start: Start) -> None:
        """Refuses a folder that cannot take the files of other sites."""
        own = self._sites.own
        if len(set(start.disks)) == 1 or start.disks[own] != own or not (
                error := obstacle(self._root)):
            return
        text = (f"checkpoint.folder at site {start.sites[own]}, {self._root}, cannot receive files "
                f"from other sites, because a rename fails there ({error}), as on a mounted "
                "bucket. Put the folder on a disk, and name the bucket in checkpoint.to")
        if own:
            raise ViaductError(text)
        # In many programs, only rank 0 writes.
        self._link.notice("folder_waits", start.step, (
            f"{text}. Otherwise the run fails as soon as a rank of another site writes a file"))

    def _level(self, journal: Journal, logs: set[str], sign: Sign,
               is_first: bool, is_late: bool) -> Listing:
        root, shelf, found = self._root, self._shelf, None
        aside = Aside(root, sign.check_files)
        if journal.start.disks[self._sites.own] == self._sites.own:
            if shelf.newest:
                restoring.drop_outdated(root, shelf.outdated, shelf.newest.entries)
                self._spare_original(sign, aside)
            if is_late and not is_first:    # the run has not written this site's logs
                left = {path for path, entry in disk.scan(root, logs).items()
                        if entry.kind == entries.LOG}
                for path in sorted(left - writers.open_files(root, left).keys()):
                    aside.take(path)
            found = disk.scan(root) if is_first else restoring.reset(
                root, shelf.newest, self._wanted(), logs, aside, authors.strangers_of(shelf.site),
                shelf.gatherer.supply.catalog.deferred)
        first = entries.decode(self._sites.share(
            found if self._sites.own == 0 else {})[0]) if is_first else {}
        withheld = set[str]()
        if is_first and found and self._sites.own:
            logs_found = {path for path, entry in found.items() if entry.kind == entries.LOG}
            in_use = writers.open_files(root, logs_found).keys()
            found = levelling.drop_leftovers(found, first, in_use, aside)
            withheld = {path for path in found if found[path].kind != entries.DIR} - in_use
        base = levelling.level(root, shelf.gatherer, found, aside, withheld, self._wanted())
        if found is not None and not is_first:
            levelling.level_modes(root, base)
        way_back = (". If you know that a save among these files is whole, stop the run, move that "
                    "save back, and resume with `--from` and its path"
                    ) * any(map(names.is_save, aside.paths))
        tell_aside(self._link, shelf, aside,
                   f"a new run takes the folder of site {self._sites.names[0]}" if is_first else
                   f"the run goes on from the files of step {shelf.step}{way_back}" if shelf.step
                   else f"nothing shows that the program has finished a save{way_back}")
        if is_first and base.keys() - {entries.ROOT}:   # the program may overwrite these
            shelf.copy(journal, {path: {0: entry} for path, entry in base.items()}, shelf.label(0),
                       Hooks())
        return base

    def _spare_original(self, sign: Sign, aside: Aside) -> None:
        """Sets aside another run's saves that equal the copy, before a joined site's first start.

        They are those of the run from which this one was copied. The program would overwrite them.
        """
        if ("VIADUCT_VISITING" in os.environ and not Journal.has_begun(home_of(self._shelf.site))
                and sign.follows_other_run):
            wanted = self._wanted()
            for path, entry in sorted(disk.scan(self._root).items()):
                if entry.kind == entries.FILE and wanted.get(path, entries.ABSENT).step:
                    aside.take(path)

    def _resumes(self, resume_args: Sequence[str]) -> Restored | None:
        if not entries.saves(wanted := self._wanted()):
            return None
        try:
            return Restored(self._shelf.step, resume.expand(resume_args, self._root, wanted),
                            os.path.join(self._folder, resume.newest(wanted).path))
        except resume.NoMatch as argument:
            self._link.notice("folder_no_match", self._shelf.step, (
                f"nothing that the program has saved matches {argument} of worker.resume_args, so "
                f"it cannot resume. It has saved {resume.newest(wanted).path}. Write that path "
                "with `*` for its number, and with `.*` if it is hidden"))
            return None

    def paths(self) -> list[str]:
        """Returns the folder's own path, and those of other sites that are to lead to it."""
        root, sites, found = self._root, self._sites, [str(self._root)]
        needed = root, Path.cwd(), Path(os.environ["VIADUCT_RUN"]).resolve()
        for name, paths in zip(sites.names, sites.share([found[0], os.path.abspath(self._folder)])):
            for path in paths:
                if path in found or os.path.realpath(path) == found[0]:
                    continue
                if "\n" not in path and not Path(path).is_relative_to(root) and not any(
                        each.is_relative_to(path) for each in needed):
                    found.append(path)
                    continue
                self._link.notice("folder_paths", self._shelf.step, (
                    f"checkpoint.folder is {path} at site {name}, but {root} at site "
                    f"{sites.names[sites.own]}, where the first path overlaps with that folder, "
                    "the working folder or the run directory. So an "
                    "absolute path that one rank sends to another leads out of the folder. Let "
                    "the sites work in the same path"))
        return found
