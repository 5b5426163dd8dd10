"""Prepares the folder of each site for a start. Each site's first parent runs it, in lockstep."""
from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from ...common.messages.place import Place
from ...common.native.link import Link
from ...errors import ViaductError
from . import disk, entries, levelling, restoring, resume, salvage
from .entries import Listing
from .journal import Journal, Start, home_of
from .live.arrivals import remove_placeholders
from .placing import Aside, obstacle
from .shelf import Hooks, Shelf


class Restored(NamedTuple):
    step: int
    args: list[str]     # worker.resume_args for this copy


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

    def run(self, resume_args: Sequence[str]) -> tuple[Journal, Listing, Restored | None]:
        """Chooses a copy, and makes the site's folder equal to it.

        Returns the new journal, the files that all sites now have, and the save among them.
        """
        place, root, shelf, sites = self._place, self._root, self._shelf, self._sites
        home, supply = home_of(sites.names[sites.own]), shelf.gatherer.supply
        check(root)
        remove_placeholders(root)
        supply.scratch.clear()
        earlier = Journal.latest(home)
        told = sites.share([Journal.has_begun(home), sorted(earlier.logs() if earlier else [])])
        has_begun, logs = any(each[0] for each in told), {path for each in told for path in each[1]}
        back = restoring.went_back(sites, self._link.generation)
        restoring.choose(shelf, sites, self._link, back)
        supply.pool.recover()
        salvage.salvage(shelf, earlier if earlier and earlier.start.generation > back[0] else None,
                        logs)
        restored = self._resumes(resume_args)
        start = Start(place.start, self._link.generation, str(root), sites.names,
                      restoring.find_disks(root, sites, place.start),
                      list(place.ranks_of(place.site)), place.sites[place.site].nodes,
                      restored.step if restored else 0, "", "", restoring.boot())
        self._check_receiving(start)
        if shelf.newest:
            logs |= {path for path, each in shelf.newest.entries.items()
                     if each.kind == entries.LOG}
        base = self._level(Journal(home, start), logs, is_first=not (has_begun or shelf.newest))
        if shelf.newest:
            start = start._replace(origin=shelf.newest.label["id"],
                                   resumed=str(shelf.newest.folder) if restored else "")
        if shelf.step:
            self._link.saved(shelf.step, False)
        sites.share()       # all have the first copy before any site counts as begun
        journal = Journal(home, start)
        journal.begin(logs)
        return journal, base, restored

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

    def _level(self, journal: Journal, logs: set[str], is_first: bool) -> Listing:
        root, shelf, aside, found = self._root, self._shelf, Aside(self._root), None
        if journal.start.disks[self._sites.own] == self._sites.own:
            if shelf.newest:
                restoring.drop_outdated(root, shelf.outdated, shelf.newest.entries)
            found = disk.scan(root) if is_first else restoring.reset(root, shelf.newest, logs,
                                                                     aside)
        base = levelling.level(root, shelf.gatherer, found, aside)
        if found is not None and not is_first:
            levelling.level_modes(root, base)
        tell_aside(self._link, shelf, aside,
                   "another site has other files of these names" if is_first else
                   f"the run goes on from the files of step {shelf.step}" if shelf.step else
                   "no save was followed by a step of all ranks, and copied")
        if is_first and found is not None and self._sites.own == 0:
            self._tell_received(sorted(path for path, entry in base.items() if entry.has_bytes
                                       and entry.kind != entries.LOG and path not in found))
        if is_first and base.keys() - {entries.ROOT}:   # the program may overwrite these
            shelf.copy(journal, {path: {0: entry} for path, entry in base.items()}, shelf.label(0),
                       Hooks())
        return base

    def _tell_received(self, paths: list[str]) -> None:
        """A user who empties the folder to start anew may forget the other machines."""
        if paths:
            self._link.notice("folder_differs", 0, (
                f"this new run begins with {len(paths)} file(s) in checkpoint.folder that only "
                f"other sites than {self._sites.names[0]} had, such as {paths[-1]}. The program "
                "may resume from them. If they are left over from an earlier run, stop this run, "
                "empty the folder at all sites, and start a new run"))

    def _resumes(self, resume_args: Sequence[str]) -> Restored | None:
        copy = self._shelf.newest
        if not copy or not entries.saves(copy.entries):
            return None
        try:
            return Restored(self._shelf.step, resume.expand(resume_args, self._root, copy.entries))
        except resume.NoMatch as argument:
            self._link.notice("folder_no_match", self._shelf.step, (
                f"nothing that the program has saved matches {argument} of worker.resume_args, so "
                f"it cannot resume. It has saved {max(entries.saves(copy.entries))}."))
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
