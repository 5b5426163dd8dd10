"""Restores, keeps and copies the folder for a parent.

Each site's first parent works, and each node's first watches.
"""
from __future__ import annotations

import contextlib
import errno
import json
import os
import shutil
import threading
import traceback
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Callable

from ...common.checkpoint.directory import POOL
from ...common.messages.mail import Mail, WorldLost
from ...common.messages.place import Place
from ...common.native.link import Link, Stopped
from ...errors import ViaductError
from .contents.supply import Supply
from .copying.copier import Copier
from .copying.gathering import Gatherer, Overwritten
from .copying.shelf import Hooks, Shelf, folder_of, without_logs
from .discovery import elsewhere, unread
from .exchange import sites
from .exchange.journal import Journal, claimed, home_of
from .exchange.neighbours import Sign
from .exchange.wires import Wires
from .files import disk, entries, names, rules, union
from .files.placing import Aside
from .live import board, doubts
from .live.keeper import Keeper
from .live.node import Node
from .live.nodes import Nodes
from .live.replica import Replica
from .program import missing, writes
from .saves import cuts, deletions, doubtful, markers
from .start import levelling, restoring, returning
from .start.starting import Restored, Starter, tell_aside

PROGRESS_S = 1.0
SIGNAL_S = 120.0
LAST_ROUNDS = 3
FULL_BYTES = 1 << 16
OTHER_INODES = "its nodes number the folder's files differently"


def newest_key(site: str) -> tuple[int, int, int]:
    """Returns the generation, round and step of the newest copy on the site's disk."""
    return max(map(restoring.key_of, [None, *restoring.labels_in(folder_of(site)).values()]))


class Copies:
    def __init__(self, place: Place, link: Link, mail: Mail | None, settings: Mapping[str, Any],
                 steps: Callable[[], int], batch: Callable[[], Sequence[int]] = tuple) -> None:
        """Prepares this parent's part in the copies.

        settings: those of VIADUCT_LOOP. steps, batch: give those of this parent's program.
        """
        self._place, self._link, self._steps = place, link, steps
        self._wires = Wires(mail, place.rank, self._failed)
        self._post, self._spec = self._wires.mail, settings["torchrun"]
        self._root = Path(self._spec["folder"]).resolve() if self._spec["folder"] else None
        self._name = place.sites[place.site].name
        self._sites = sites.Sites([site.name for site in place.sites], place.site, self._post,
                                  [place.ranks_of(site)[0] for site in range(len(place.sites))])
        # As relied_on() in coordinator/core/core_private.h. A hub is a first site without ranks.
        self._is_relied_on = settings.get("ranks", [1])[0] > 0 and (
            "VIADUCT_VISITING" not in os.environ)
        self._is_first = place.rank in self._sites.ranks
        if self._is_first:
            home = folder_of(self._name)
            self._supply = Supply(home / POOL, self._root or home, self._sites, self._wires)
            self._shelf = Shelf(place, Gatherer(self._root or home, self._supply), link.generation,
                                settings["checkpoint"]["keep"] or 0)
            self._shelf.facts = lambda: {"batch": list(batch()), "by_handler": self.was_by_handler}
        self.on_uncopied: Callable[[str], None] = lambda cause: None    # "": copies work again
        self.on_backlog: Callable[[str], None] = lambda text: None      # "": all sites have a copy
        self._sign: Sign | None = None
        self.label: dict[str, Any] = {}     # of the copy from which this start resumes
        # Returns only if the program may train on.
        self.on_unread: Callable[[str, str], None] = lambda kind, text: link.notice(kind, 0, text)
        self.was_by_handler = False         # the program has once saved because of a signal
        self.command = 0        # for the last copy: names the program that has run to its end
        self._live: tuple[Journal, Replica] | None = None
        self._keeper: Keeper | None = None
        self._running: tuple[Copier, threading.Thread] | None = None
        self._closed = threading.Event()
        self._readers: list[writes.Reader] = []
        self._unread: unread.Unread | None = None
        self.is_warming_up = False      # rank 0 makes steps, and may yet open its save
        self._first_step = 0            # below the copy's step if the program was not told of it
        self._weight_count = self._checksum = 0     # of the weights that rank 0 is about to step
        self.environment: dict[str, str] = {}       # for the program, after restore()
        self.handlers: dict[str, Callable[..., Any]] = {"missing": self.cause_of_missing,
                                                        "working_folder": os.getcwd,
                                                        "rates": self._exchange_rates,
                                                        "first_step": self._check_resume,
                                                        "has_saved": self.end_warm_up}

    def cause_of_missing(self, paths: list[str]) -> str:
        return missing.cause(self._place, self._post, str(self._root or ""), paths)

    def _exchange_rates(self, now: dict[str, Any] | None = None) -> dict[str, Any]:
        """Notes the rates of saving/rate_hooks.py at rank 0, and returns the restored copy's."""
        self._shelf.rates = now or self._shelf.rates
        return self.label.get("rates") or {}

    def is_full(self) -> bool:
        """Returns whether the folder's disk is full, which PyTorch's error does not say."""
        with contextlib.suppress(OSError):
            if self._root and (usage := shutil.disk_usage(self._root)).total:
                return usage.free < FULL_BYTES
        return False

    @property
    def step(self) -> int:
        """Returns the step of the newest copy, in a site's first parent."""
        return self._shelf.step

    def restore(self, node: str, scratch: str, is_preloaded: bool = True) -> Restored | None:
        """Prepares the folder, and begins to keep it. Collective. None: there is no save.

        node: names this parent's node inside its site. scratch: a private folder on that node.
        is_preloaded: the first process of this parent's program will load the preloaded library.
        """
        has_inodes = not self._root or self._place.sites[self._place.site].nodes == 1 or (
            restoring.check_nodes(self._root, self._place, self._post))
        told = self._collect(self._place.ranks_of(self._place.site), [node, scratch, is_preloaded])
        homes = {name: [each[1] for each in told if each[0] == name] for name, *_ in told}
        hindrance = (returning.UNLOADED if not all(each[2] for each in told) else
                     "" if has_inodes else f"at site {self._name}, {OTHER_INODES}")
        found, disks, paths, homes, self.label, agreed = self._by_first_parent(lambda: [
            *self._restore(hindrance), homes,
            self._shelf.newest.label if self._shelf.newest else {},
            names.given()])
        names.use(rules.Rules(*agreed))
        self.was_by_handler = bool(self.label.get("by_handler"))
        if self._root:
            home = homes[node][0] if os.path.isdir(homes[node][0]) else scratch
            self.environment[board.VARIABLE] = os.path.join(home, "folder")
            self.environment[rules.VARIABLE] = json.dumps(agreed)
            self.environment[board.PATHS] = (
                "\n".join(paths) if len(set(disks)) > 1 else str(self._root))
            with self._naming_site():
                self._keep(self._root, disks, home == scratch, has_inodes,
                           filter(os.path.isdir, homes[node]))
        if self._root and self._place.rank == 0 and self._keeper:
            self._unread = unread.Unread(
                self._root, self._shelf.newest.entries if self._shelf.newest else {},
                home_of(self._name), self._keeper.watch, self.label.get("first_save_step", 0))
        return Restored(*found) if found else None

    def _restore(self, hindrance: str) -> tuple[Restored | None, list[int], list[str]]:
        if len(self._place.sites) > 1:
            threading.Thread(target=missing.serve, args=(self._post,), daemon=True).start()
        self._shelf.directory.tidy(str(self._place.start))
        if not self._root:
            return None, [], []
        starter = Starter(self._spec["folder"], self._place, self._shelf, self._link)
        self._sign = Sign(self._root, self._name)
        journal, base, restored = starter.run(self._spec, self._sign, hindrance, self._is_relied_on)
        if restored and self._place.rank == 0 and (copy := self._shelf.newest) and (
                doubt := deletions.doubt(copy.entries, self.step, copy.label.get("unsure", ""))):
            self._link.notice("state_of_other_step", self.step, doubt)
        self._shelf.begin()
        self._live = journal, Replica(self._supply, journal, base)
        self._supply.keep_tidy()
        return restored, journal.start.disks, starter.paths()

    def _keep(self, root: Path, disks: list[int], watches: bool, has_inodes: bool,
              parents: Iterable[str]) -> None:
        """Starts the watchers of a disk's nodes, its keeper, and the site's copier.

        parents: the private folders of this node's parents.
        """
        place = self._place
        ranks = [rank for site, its in enumerate(disks) if its == disks[place.site]
                 for rank in place.ranks_of(site)]
        folder = self.environment[board.VARIABLE]
        self._readers = [writes.Reader(each, False) for each in parents if watches]
        node = Node(root, folder, self._wires, ranks[0], lambda: (
            write.path for each in self._readers for write in each.take())) if watches else None
        told = self._collect(ranks, [watches, has_inodes])
        if told and node and self._live:
            nodes = Nodes(self._wires, [rank for rank, each in zip(ranks, told) if each[0]], node)
            self._keeper = Keeper(self._live[0], self._supply, self._live[1], nodes, self._link,
                                  self._steps)
            self._keeper.doubts.is_accepted = doubts.NOTICE not in self._spec.get("stops", ())
            if copy := self._shelf.newest:
                self._keeper.doubts.begin(self._shelf.doubts, doubtful.late_logs(
                    copy.entries, bool(copy.label.get("savers"))))
            if not all(each[1] for each in told):   # the keeper cannot tell which file is read
                self._wires.spawn(self._keeper.doubts.read, 0)
            if len(set(disks)) > 1 and not all(each[1] for each in told):
                self._keeper.hold_calls(OTHER_INODES)
            sites.send(self._post, ranks[1:], b"folder-kept", b"")
        else:
            sites.take(self._post, ranks[0], b"folder-kept")
        if node and self._live:
            self._supply.transfer.is_link_busy = lambda: bool(node.words[board.RECEIVES])
            copier = Copier(self._live[0], self._shelf, self._live[1], self._keeper, self._link)
            copier.on_uncopied = lambda cause: self.on_uncopied(cause)
            copier.on_backlog = lambda text: self.on_backlog(text)
            self._running = copier, self._wires.spawn(copier.run)

    def _failed(self, error: Exception) -> None:
        if self._live:
            self._live[0].end_hold()
        # A scheduler's signal to all processes also ends the program: that is no failure.
        if not isinstance(error, (WorldLost, Stopped)) and not self._closed.wait(
                SIGNAL_S if isinstance(error, InterruptedError) else 0):
            if not isinstance(error, (OSError, ViaductError)):
                traceback.print_exception(type(error), error, error.__traceback__)
            self._link.fail(self._describe(error))

    def _describe(self, error: Exception) -> str:
        run = Path(os.environ["VIADUCT_RUN"]).absolute()
        if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT) and (
                Path(str(error.filename)).is_relative_to(run)):
            return (f"site {self._name} has no room for a copy of checkpoint.folder in the run "
                    f"directory, {run}: {error.strerror}. Make room on that disk, and resume")
        return f"site {self._name} cannot keep checkpoint.folder: {error}"

    def _check_resume(self, weight_count: int = 0, checksum: int = 0) -> bool:
        """Judges the resume before a step of rank 0, or returns True: it must ask again."""
        self._weight_count, self._checksum = weight_count, checksum
        if not self.is_warming_up:
            self._first_step = self._steps()
        if self._unread and self._unread.may_warm_up(self._steps() - self._first_step):
            self.is_warming_up = True
        else:
            self._judge_resume()
        return self.is_warming_up

    def end_warm_up(self) -> None:
        """Judges the resume now, because the program has saved or ended."""
        if self.is_warming_up and self._steps() > self._first_step:
            self._judge_resume()

    def _judge_resume(self) -> None:
        if self._unread:
            has_opened = self._unread.has_opened()
            if text := self._unread.close(self._weight_count):
                # Until the next step begins, no copy can take what the program has overwritten.
                self.on_unread(unread.NOTICE, text)
            if self._unread.largest and not has_opened:
                self._keep_unused(f"the program has opened neither {self._unread.largest} nor "
                                  "another saved file, so it trains from the beginning")
            elif self._unread.has_first_weights(self._checksum):
                self._keep_unused("the program has opened its save, but trains with the same "
                                  "weights as at the beginning")
        self.is_warming_up = False

    def _keep_unused(self, evidence: str) -> None:
        """Protects the restored copy at all sites, because the program may overwrite its files."""
        self._shelf.unused_step = step = self.label["step"]
        self._link.notice("restarted", step, (
            f"{evidence}. The copy of step {step} is kept from pruning. If the program should "
            "have resumed, correct it, and go back to that copy with `--resume --from`"))

    def has_ignored_save(self) -> bool:
        """Returns whether a program that has ended without a step has left its save unread."""
        return bool(self._unread and self._unread.close())

    def position(self) -> cuts.Position | None:
        """Returns how far the folder has come, in a site's first parent."""
        if not self._live:
            return None
        journal = self._live[0]
        batch, saves, opened = self._keeper.position() if self._keeper else (0, {}, [])
        return cuts.Position(journal.start.disks[self._place.site], journal.spans(), batch, saves,
                             opened)

    def copy_last(self, clock: Sequence[int] | None, by_handler: bool) -> None:
        """Copies the last finished save, after the programs were ended.

        It is collective. clock: by site, the batch of a whole save.
        """
        if not self._running or not self._live:
            return
        journal, (copier, thread) = self._live[0], self._running
        self.was_by_handler |= by_handler
        if clock:
            self.end_warm_up()
        with self._naming_site(), self._showing_progress():
            if clock:
                journal.mark_end(clock[journal.start.disks[self._place.site]])
            copier.last_cut.set()
            thread.join()
            self._wires.check()

    def hand_over(self, is_leaving: bool) -> None:
        """Waits for the older saves if all sites that have them are leaving. Collective.

        It follows copy_last(). is_leaving: the others train on without this site.
        """
        if self._running and self._running[0].may_be_owed:
            with self._naming_site(), self._showing_progress():
                returning.hand_over(self._shelf, self._link, is_leaving)

    def finish(self, step: int) -> int:
        """Makes the last copy when all programs have ended, and returns its step.

        It is collective.
        """
        return int(self._by_first_parent(lambda: self._finish(step)))

    def close(self) -> None:
        if self._unread:
            self._unread.close()
        self._closed.set()
        self._wires.ended.set()
        for reader in self._readers:
            reader.close()
        with contextlib.suppress(OSError):      # the next start removes what is left
            if self._keeper:
                self._keeper.close()
        if self._is_first:
            self._supply.catalog.end_loans()
            self._supply.scratch.close()
            if newest := self._shelf.newest:
                self._shelf.left.close(newest.label["id"], newest.entries)
            if self._live:
                self._shelf.left.note_unarrived({*self._live[1].uncopied_of_others(),
                                                 *self._shelf.lacking_paths()})
            self._shelf.close()

    def _collect(self, ranks: Sequence[int], value: object) -> list[Any]:
        """Gives the first of these ranks the values of all."""
        if self._place.rank != ranks[0]:
            sites.send(self._post, ranks[:1], b"folder-collect", json.dumps(value).encode())
            return []
        return [value, *(entries.loads(sites.take(self._post, rank, b"folder-collect"))
                         for rank in ranks[1:])]

    def _by_first_parent(self, work: Callable[[], Any]) -> Any:
        first, *others = self._place.ranks_of(self._place.site)
        if self._place.rank != first:
            return entries.loads(sites.take(self._post, first, b"folder-done"))
        with self._naming_site(), self._showing_progress():
            result = work()
            self._sites.share()     # a site may share its folder with one that is slower
        sites.send(self._post, others, b"folder-done", json.dumps(result).encode())
        return result

    @contextlib.contextmanager
    def _naming_site(self) -> Iterator[None]:
        try:
            yield
        except (disk.Changed, Overwritten) as what:
            raise ViaductError(f"{what} in checkpoint.folder has changed while the program was not "
                               "running. End the process that writes it, and resume.") from None
        except OSError as error:
            raise ViaductError(self._describe(error)) from None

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

    def _converge(self, replica: Replica) -> union.Claims:
        """Applies all batches at all sites, which may make further ones. Returns the result."""
        keeper = self._keeper
        if keeper:
            keeper.last_look()
        for _ in range(LAST_ROUNDS):    # a process that is left may never stop to write its log
            replica.await_batches(clock := self._sites.share(replica.received[replica.site]))
            if keeper:
                keeper.reach(*clock)
        replica.history.advance(clock)
        return replica.history.ledger.claims

    def _tell_unmatched(self, root: Path, step: int, has_saves: bool) -> None:
        """Tells of patterns that no file has matched, which only the end shows. Collective."""
        def paths() -> Iterator[str]:
            yield from claimed()    # also deleted ones
            for folder, subfolders, files in os.walk(root):
                yield from (os.path.relpath(os.path.join(folder, name), root)
                            for name in (*subfolders, *files))

        first, *others = self._sites.share(rules.unmatched(names.given(), paths()))
        idle = [f"{pattern} of checkpoint.{key}" for key, pattern in first
                if all([key, pattern] in each for each in others)]
        if idle and has_saves and self._sites.own == 0:
            self._link.notice("pattern_unused", step, (
                f"no file of checkpoint.folder has matched {', or '.join(idle)}, so that has had "
                "no effect. Write a name such as *.txt, or a path inside the folder such as "
                "eval/*.txt"))

    def _finish(self, step: int) -> int:
        if not self._running or not self._live:
            self._shelf.copy_nothing(max(self._sites.share(step)))
            return self.step
        (journal, replica), (copier, thread), shelf = self._live, self._running, self._shelf
        copier.ending.set()
        while thread.is_alive():
            thread.join(PROGRESS_S)
            self._wires.check()
        copier.ending.clear()
        step = max(self._sites.share(max(step, self.step)))
        claims = self._converge(replica)
        copier.poll()
        claims = markers.by_save(without_logs(claims, copier.logs), sorted(shelf.save_steps),
                                 shelf.savers.files(cuts.LAST_MOMENT)[1])
        shelf.gatherer.resolve(claims)      # raises if a file can never arrive
        if self._keeper:
            self._keeper.complete()
        if not step:    # what a program without steps writes is its save
            claims = {path: {tag: entry._replace(step=1) if tag else entry
                             for tag, entry in versions.items()}
                      for path, versions in claims.items()}
        has_saves = bool(entries.saves(union.resolve(claims)))
        self._tell_unmatched(journal.root, step, has_saves)
        if self._place.rank == 0 and step and not has_saves:
            self._link.notice(elsewhere.NOTICE, step, (
                f"the program has saved no state in checkpoint.folder, which is {journal.root}, so "
                "the run's checkpoint has none. Name the folder in which the program saves"))
        logs, aside = copier.own_logs(), Aside(journal.root)
        with shelf.gatherer.holding(entry.key for entry in logs.values()):
            shelf.copy(journal, claims, {**shelf.label(step, final=True), "command": self.command},
                       Hooks(lambda _: logs))
            if self._keeper and shelf.newest:
                levelling.place(journal.root, self._supply.catalog, logs,
                                {path: entry for path, entry in shelf.newest.entries.items()
                                 if entry.kind == entries.LOG}, aside)
        tell_aside(self._link, shelf, aside, "another site has written other files of these names")
        # A change of the key would not reach them.
        for path in *(row[-1] for row in journal.extras()), *journal.records():
            path.unlink()
        self.close()
        if self._sign:
            self._sign.remove()
        shutil.rmtree(self._supply.pool.folder, ignore_errors=True)
        return step
