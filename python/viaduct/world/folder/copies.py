"""The folder as a parent sees it. Only each site's first parent works; the others wait for it."""
from __future__ import annotations

import contextlib
import json
import os
import threading
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Callable, NamedTuple, cast

from ...common.messages.mail import Mail, WorldLost
from ...common.messages.place import Place
from ...common.native.link import Link, Stopped
from ...errors import ViaductError
from . import delivery, disk, elsewhere, entries, missing, restoring, resume, sites, union
from .copier import Copier
from .journal import Base, Journal, Start, home_of
from .opens import Opens
from .placing import Aside
from .shelf import Overwritten, Shelf, folder_of

PROGRESS_S = 1.0
SIGNAL_S = 120.0


class Restored(NamedTuple):
    step: int
    args: list[str]     # worker.resume_args for this copy


def newest_key(site: str) -> tuple[int, int, int]:
    """Generation, round and step of the newest copy on the site's disk."""
    return max(map(restoring.key_of, [None, *restoring.labels_in(folder_of(site)).values()]))


def _check(root: Path) -> None:
    run = Path(os.environ["VIADUCT_RUN"]).resolve()
    if run.is_relative_to(root):
        raise ViaductError(f"checkpoint.folder is {root}, which holds the run directory. Let the "
                           "program save in a folder of its own, or choose another --dir.")
    if any(root.is_relative_to(run / name) for name in ("ckpt", "state")):
        raise ViaductError(f"checkpoint.folder is {root}, where Viaduct keeps its own files")
    if root.exists() and not root.is_dir():
        raise ViaductError(f"checkpoint.folder is {root}, which is no folder")


class Copies:
    def __init__(self, place: Place, link: Link, mail: Mail | None,
                 settings: Mapping[str, Any]) -> None:
        """settings: those of VIADUCT_LOOP."""
        post = cast(Mail, mail)     # a single rank has none, and nobody to write to
        self._place, self._link, self._post = place, link, post
        folder = settings["torchrun"]["folder"]
        self._root = Path(folder).resolve() if folder else None
        self._resume_args = settings["torchrun"]["resume_args"] or []
        self._name = place.sites[place.site].name
        firsts = [place.ranks_of(site)[0] for site in range(len(place.sites))]
        self._sites = sites.Sites([site.name for site in place.sites], place.site,
                                  sites.by_mail(post, firsts, place.site))
        self._shelf = Shelf(place, self._sites, link.generation,
                            settings["checkpoint"]["keep"] or 0)
        self._running: tuple[Journal, Copier, threading.Thread] | None = None
        self._error: Exception | None = None
        self._opens: tuple[Opens, int] | None = None      # with the step of the save
        self.handlers: dict[str, Callable[..., Any]] = {"missing": self.cause_of_missing,
                                                        "first_step": self._check_resume}

    def cause_of_missing(self, paths: list[str]) -> str:
        return missing.cause(self._place, self._post, str(self._root or ""), paths)

    @property
    def step(self) -> int:
        """Of the newest copy, in a site's first parent."""
        return self._shelf.step

    def restore(self) -> Restored | None:
        """Collective. None: there is no save to resume from."""
        if self._root and self._place.sites[self._place.site].nodes > 1:
            restoring.check_nodes(self._root, self._place, self._post)
        found = self._by_first_parent(self._restore)
        if found and self._root and self._place.rank == 0 and self._shelf.newest:
            self._opens = Opens(self._root, entries.saves(self._shelf.newest.entries)), self.step
        is_first = self._place.rank == self._place.ranks_of(self._place.site)[0]
        if self._root and is_first and (journal := Journal.latest(home_of(self._name))):
            self._start_copier(journal)
        return Restored(*found) if found else None

    def _check_resume(self) -> None:
        if self._opens and not self._opens[0].close():
            self._link.notice("not_resumed", self._opens[1], (
                "the program trains without having opened its save, so it seems to start from the "
                "beginning, and may overwrite that save. Check worker.resume_args; a shell script "
                'must pass them on with "$@"'))

    def finish(self, step: int) -> int:
        """Collective, when all programs have ended. Returns the step of the last copy."""
        return int(self._by_first_parent(lambda: self._finish(step)))

    def close(self) -> None:
        if self._opens:
            self._opens[0].close()
        if self._running:
            self._running[1].ending.set()

    def _by_first_parent(self, work: Callable[[], Any]) -> Any:
        first, *others = self._place.ranks_of(self._place.site)
        if self._place.rank != first:
            return entries.loads(sites.take(self._post, first, b"folder-done"))
        try:
            with self._showing_progress():
                result = work()
                self._sites.share()     # a site may share its folder with one that is slower
        except (disk.Changed, Overwritten) as what:
            raise ViaductError(f"{what} in checkpoint.folder has changed while the program was not "
                               "running. End the process that writes it, and resume.") from None
        sites.send(self._post, others, b"folder-done", json.dumps(result).encode())
        return result

    @contextlib.contextmanager
    def _showing_progress(self) -> Iterator[None]:
        done = threading.Event()

        def show() -> None:
            while not done.wait(PROGRESS_S):
                self._link.progress()

        threading.Thread(target=show, name="viaduct-folder-progress", daemon=True).start()
        try:
            yield
        finally:
            done.set()

    def _restore(self) -> Restored | None:
        place, root, shelf, home = self._place, self._root, self._shelf, home_of(self._name)
        if len(place.sites) > 1:
            threading.Thread(target=missing.serve, args=(self._post,), daemon=True).start()
        shelf.directory.tidy(str(place.start))
        if not root:
            return None
        _check(root)
        earlier = Journal.latest(home)
        told = self._sites.share([Journal.has_begun(home),
                                  sorted(earlier.logs() if earlier else [])])
        has_begun, logs = any(each[0] for each in told), {path for each in told for path in each[1]}
        back = restoring.went_back(self._sites, self._link.generation)
        restoring.choose(shelf, self._sites, self._link, back)
        restoring.salvage(shelf, self._sites,
                          earlier if earlier and earlier.start.generation > back[0] else None)
        restored = self._resumes(root)
        start = Start(place.start, self._link.generation, str(root), self._sites.names,
                      restoring.find_disks(root, self._sites, place.start),
                      list(place.ranks_of(place.site)), place.sites[place.site].nodes,
                      restored.step if restored else 0, "", "", restoring.boot())
        if shelf.newest:
            logs |= {path for path, each in shelf.newest.entries.items()
                     if each.kind == entries.LOG}
        if shelf.newest and earlier and start.disks[self._sites.own] == self._sites.own:
            restoring.drop_replaced(root, shelf.newest, earlier)
        base = self._prepare(Journal(home, start), logs, is_first=not (has_begun or shelf.newest))
        if shelf.newest:
            start = start._replace(origin=shelf.newest.label["id"],
                                   resumed=str(shelf.newest.folder) if restored else "")
        if shelf.step:
            self._link.saved(shelf.step, False)
        self._sites.share()     # all have the first copy before any site counts as begun
        Journal(home, start).begin(base, logs)
        return restored

    def _prepare(self, journal: Journal, logs: set[str], is_first: bool) -> Base:
        root, disks, aside = journal.root, journal.start.disks, Aside(journal.root)
        listing: entries.Listing = {}
        if disks[self._sites.own] == self._sites.own:
            listing = (disk.scan(root) if is_first else
                       restoring.reset(root, self._shelf.newest, logs, aside))
        base = restoring.level(root, self._sites, disks, listing, aside)
        self._tell(aside, "another site has other files of these names" if is_first else
                   f"the run goes on from the files of step {self.step}" if self.step else
                   "no save was followed by a step of all ranks, and copied")
        if is_first and base.listing.keys() - {entries.ROOT}:   # the program may overwrite these
            self._copy_whole(journal, base.listing, self._shelf.label(0))
        return base

    def _resumes(self, root: Path) -> Restored | None:
        copy = self._shelf.newest
        if not copy or not entries.saves(copy.entries):
            return None
        try:
            return Restored(self.step, resume.expand(self._resume_args, root, copy.entries))
        except resume.NoMatch as argument:
            self._link.notice("folder_no_match", self.step, (
                f"nothing that the program has saved matches {argument} of worker.resume_args, so "
                f"it cannot resume. It has saved {max(entries.saves(copy.entries))}."))
            return None

    def _start_copier(self, journal: Journal) -> None:
        copier = Copier(journal, self._shelf, self._sites, self._link)

        def run() -> None:
            try:
                copier.run()
            except (WorldLost, Stopped) as error:
                self._error = WorldLost(str(error))
            except Exception as error:
                self._error = error
                # A scheduler's signal to all processes also ends the program: that is no failure.
                if not copier.ending.wait(SIGNAL_S if isinstance(error, InterruptedError) else 0):
                    self._link.fail(f"site {self._name} cannot copy checkpoint.folder: {error}")
            finally:
                journal.end_hold()

        self._running = journal, copier, threading.Thread(target=run, name="viaduct-folder",
                                                          daemon=True)
        self._running[2].start()

    def _finish(self, step: int) -> int:
        if not self._running:
            self._shelf.copy_nothing(max(self._sites.share(step)))
            return self.step
        journal, copier, thread = self._running
        copier.ending.set()
        thread.join()
        if self._error:
            raise self._error
        step = max(self.step, *self._sites.share(step))
        base, aside = journal.base(), Aside(journal.root)
        listing = delivery.current(journal, base, max(step, 1))
        if len(set(journal.start.disks)) > 1:
            listing = delivery.Delivery(journal.root, self._sites, journal.start.disks, base,
                                        aside).run(listing).listing
        self._tell(aside, "another site has written other files of these names")
        if self._place.rank == 0 and step and not entries.saves(listing):
            self._link.notice(elsewhere.NOTICE, step, (
                f"the program has saved no state in checkpoint.folder, which is {journal.root}, so "
                "the run's checkpoint has none. Name the folder in which the program saves"))
        self._copy_whole(journal, listing, self._shelf.label(step, final=True))
        for *_, path in journal.extras():     # a change of the key would not reach them
            path.unlink()
        return step

    def _copy_whole(self, journal: Journal, listing: entries.Listing,
                    label: dict[str, Any]) -> None:
        listings = self._sites.share(entries.present(listing))
        self._shelf.copy(journal, union.claims(list(map(entries.decode, listings))), label)

    def _tell(self, aside: Aside, reason: str) -> None:
        if aside.paths:
            self._link.notice("folder_set_aside", self.step,
                              f"site {self._name} has {aside.describe()}, because {reason}")
