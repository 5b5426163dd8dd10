"""Keeps one disk's folder in step with the other sites. It runs in the disk's first parent."""
from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Callable

from ....common.native.link import Link
from ..contents.catalog import keys_of
from ..contents.supply import Supply
from ..exchange.journal import Journal
from ..files import cached, disk, entries, names, union
from ..files.entries import ABSENT, DIR, FILE, GONE, LINK, LOG, SOCKET, Entry, Listing
from ..files.ledger import Batch
from ..saves import cuts
from . import board, tails, timeline
from .applying import Applier
from .arrivals import IMPOSSIBLE, Arrival, Arrivals, are_possible
from .authors import Authors
from .changes import OPEN
from .disputes import Disputes
from .doubts import Doubts
from .mirror import Mirror, Shown
from .nodes import Nodes
from .observing import Look
from .parts import Parts
from .replica import Replica
from .roles import Roles
from .timeline import Logs, Timeline
from .waits import Waits

TICK_S = 0.5
# A change that no call asks for waits so long. Ranks that do the same at about the same time then
# do not trip over each other's files, although the sites are further apart than a cluster's nodes.
DELAY_S = 1.0
SCAN_S, SCAN_SHARE, SCAN_PATH_S = 3.0, 0.002, 1e-5
FILL_S, FILL_BYTES = 0.02, 1 << 26
RETRIES = 3


class Keeper:
    def __init__(self, journal: Journal, supply: Supply, replica: Replica, nodes: Nodes,
                 link: Link, steps: Callable[[], int]) -> None:
        """Starts the keeper's threads. steps: gives the step of this parent's program."""
        self._journal, self._wires, self._catalog = journal, supply.wires, supply.catalog
        self._replica, self._nodes, self._link, self._steps = replica, nodes, link, steps
        base = {path: versions[0] for path, versions in replica.ledger.claims.items()}
        roles = Roles(journal, entries.saves(base))
        mirror = self._mirror = Mirror()
        ordered = list(replica.ledger.clock)
        arrivals = Arrivals(journal.root, supply, mirror)
        parts = self.parts = Parts(journal, supply, replica, mirror, roles, arrivals, ordered,
                                   cached.is_cached(journal.root))
        lacks_sockets = len(set(journal.start.disks)) > 1 and not are_possible(supply.scratch)
        for path, entry in base.items():
            found = disk.look(journal.root, path)._replace(size_bytes=entry.size_bytes)
            if found.kind == GONE and entry.has_bytes and entry.key in supply.catalog.deferred:
                mirror.set(path, Shown(entry, arrivals.make_old(path, entry), known=(0,)))
                continue
            fingerprint = tails.fingerprint_of(journal.root / path, path, entry)
            mirror.set(path, Shown(entry, found, known=(0,), fingerprint=fingerprint))
        self._logs = set(filter(names.is_log, base))    # by their names; some may be gone
        mirror.changed.clear()
        journal.append(timeline.FILE, ())
        self._timeline, self._applied_moment = Timeline(journal, supply.catalog), 0
        self._waits, self.doubts = Waits(parts, nodes, link), Doubts(parts, nodes, link, self.look)
        self._applier, self._disputes = Applier(parts), Disputes(parts, link, self.doubts)
        self.pending = self._applier.pending
        self._authors = Authors(parts, nodes)
        self._lock, self._looks = threading.Condition(), 0
        self._state = self._saves = 0
        self._is_last = False   # the programs have ended, so open files count as they are
        self._is_frozen = False     # the last copy has all that counts
        self._told: set[str] = set()
        self.has_met_bare = False   # a process of the program has run without the library
        nodes.show({board.HAS_OTHER_NODES: len(nodes.ranks) > 1, board.KEEPER: self._wires.rank})
        nodes.serve({"look": self.look, "step": self.look, "learn": self._learn,
                     "reach": self.reach, "size": parts.arrivals.size_of,
                     "await": self._await_file, "bare": self._without_library,
                     "spare": self._spare, "release": parts.arrivals.release,
                     "begin_tool": self._begin_tool, "end_tool": self._end_tool,
                     "read": self.doubts.read, "append": self.doubts.check,
                     "touch": self._touch, "unloaded": self._note_unloaded})
        supply.stager.is_followed = True
        for work in self._tick, self._scan, self._fill:
            self._wires.spawn(work)
        if lacks_sockets:
            self.hold_calls(IMPOSSIBLE)

    def _notice(self, kind: str, text: str) -> None:
        if kind not in self._told:
            self._told.add(kind)
            self._link.notice(kind, self._journal.start.step, text)

    def _note_unloaded(self) -> None:
        self.has_met_bare = self._authors.is_unsure = True

    def watch(self, paths: Collection[str], add: Callable[[Path, str], None]) -> None:
        """Calls add() with each of these files, before a process of the program can open it."""
        def before_naming(file: Path, arrival: Arrival) -> None:
            if arrival.inode in coming:
                add(file, arrival.path)

        with self._lock:
            found = {path: self._mirror.get(path).found for path in paths}
            coming = {each.inode for each in found.values() if each.kind == SOCKET}
            self.parts.arrivals.before_naming = before_naming
            for path in paths:
                if found[path].kind != SOCKET:
                    add(self._journal.root / path, path)

    def _without_library(self, other_paths: int) -> None:
        self._note_unloaded()
        self.hold_calls("its program runs without Viaduct's entry in LD_PRELOAD" + (
            ". The folder has another path at another site, and that path does not lead to it here"
            if other_paths else ""))

    def hold_calls(self, reason: str) -> None:
        """Does without placeholders from now on."""
        with self._lock:
            self.parts.has_placeholders = False
            self._notice("folder_waits", (
                f"at site {self._journal.start.sites[self._replica.site]}, a call waits until the "
                f"new files of checkpoint.folder have arrived whole, because {reason}"))
        self._await_arrivals()

    def _touch(self, inode: int) -> None:
        """Shows all names, because the program is about to look at that file or folder."""
        with self._waits.of_call(), self._turn():
            if self.pending.changes and self.pending.concerns(inode):
                self._show_pending(is_forced=True)

    def _await_file(self, inode: int) -> str:
        if not (arrival := self.parts.arrivals.by_inode.get(inode)):
            return "-"
        self.parts.arrivals.wait_for(arrival)
        with self._lock:    # by then, all nodes see the file
            return self.parts.arrivals.path_of(arrival)

    def _begin_tool(self, names_folder: int) -> None:
        """Gives whole files to a process that the preloaded library cannot enter.

        The next version of a lost content may take until the training ends, as with a memmap.
        """
        self.has_met_bare = True
        with self._lock:
            # A service, such as that of a logger, starts before the first step.
            self._authors.is_unsure |= bool(names_folder) or (
                self._steps() > self._journal.start.step)
            self.parts.bare_tools += 1
        self._touch(0)
        arrivals = self.parts.arrivals
        while left := [each for each in arrivals.needed()
                       if names_folder or not self._catalog.is_lost(each.entry.key)]:
            for each in left:
                arrivals.wait_for(each, even_if_lost=bool(names_folder))
            self.look()     # so that other nodes forget the placeholders

    def _end_tool(self) -> None:
        with self._lock:
            self.parts.bare_tools -= 1

    def _spare(self, inode: int) -> None:
        with self._lock:
            self.parts.arrivals.spare(inode)

    @contextlib.contextmanager
    def _turn(self) -> Iterator[None]:
        """Holds the lock, and then shows the new state on all nodes."""
        with self._lock:
            self._wires.check()
            yield
            parts, clock = self.parts, self._replica.ledger.clock
            is_open = bool(self.open_state()) or self.doubts.is_misled
            parts.ordered[self._replica.site] = clock[self._replica.site]
            self._nodes.show({
                board.HOLDS_NAMES: bool(self.pending.changes),
                board.SAVES: self._saves, board.WANTS_STEP: is_open or bool(parts.roles.changed),
                board.STATE: 2 * self._state + is_open, **dict(enumerate(clock, board.CLOCK)),
                **dict(enumerate(parts.ordered, board.ORDERED))}, ends_look=True)
            self._lock.notify_all()

    def open_state(self) -> set[str]:
        """Returns the program's files that are open for writing, other than logs."""
        return {path for path in self.parts.opened - self.parts.strangers
                if not self.parts.roles.is_log(path)}

    # ---- this disk's changes ----
    def _look(self, step: int = 0, asked: Collection[str] = (),
              scanned: Listing | None = None) -> None:
        """Publishes what the nodes have changed. asked: paths that are about to be replaced."""
        for _ in range(RETRIES):
            if self._is_frozen or self._look_once(step, asked, scanned or {}):
                return

    def _look_once(self, step: int, asked: Collection[str], scanned: Listing) -> bool:
        """Returns False if it has passed over a file that was changing."""
        self._looks += 1
        if lost := self._replica.take_lost():   # a file that still shows one gets a new version
            asked = [*asked, *(path for path, shown in self._mirror.paths.items()
                               if shown.entry.key in lost)]
        hints = self._nodes.hints([path for path, entry in scanned.items() if entry.kind == DIR],
                                  [*asked, *scanned], self.parts.postponed)
        if self._is_last:
            hints = {path: flags & ~OPEN for path, flags in hints.items()}
        look = Look(self.parts, hints, step := max(step, self._steps()))
        self._authors.judge(look.found, hints, step)
        self.parts.opened = {path for path, flags in hints.items()
                             if flags & OPEN and look.found[path].kind == FILE}
        batch = look.commit(self._nodes.own.written_again(), self._nodes.moment)
        self._note_logs(self._nodes.moment, {path: look.found[path] for path in self.parts.opened})
        self.doubts.after_look()
        if batch:
            self._note(batch)
            if state := {put.path: put.entry for put in batch.puts if put.is_state}:
                self._state = batch.number
                self._saves += bool(entries.saves(state))
                self.parts.roles.changed.update(path for path in state if state[path].has_bytes)
        if self._nodes.is_blind:
            self._notice("folder_unwatched", (
                "each step must read all names in checkpoint.folder, because the kernel grants no "
                "more watches. Raise fs.inotify.max_user_watches and max_user_instances"))
        return look.is_complete

    def _note_logs(self, moment: int, opened: Listing) -> None:
        """Notes changed logs in the timeline. opened: files that may be ahead of other sites."""
        def goes_back(path: str) -> bool:
            return self.parts.roles.is_log(path) and not names.keeps_lines(path)

        mirror = self._mirror
        self._logs.update(filter(names.is_log, mirror.changed))
        now = {path: mirror.get(path) for path in filter(goes_back, mirror.changed)}
        for path in filter(goes_back, opened):
            if (found := opened[path]).stamp != (shown := mirror.get(path)).found.stamp:
                fingerprint = tails.fingerprint(self._journal.root / path, found.size_bytes)
                now[path] = Shown(shown.entry._replace(kind=LOG), found, has_grown=True,
                                  fingerprint=fingerprint)
        self._timeline.note(moment, ((path, mirror.changed.get(path, mirror.get(path)), shown)
                                     for path, shown in now.items()))
        mirror.changed.clear()

    def _note(self, batch: Batch) -> None:
        self._disputes.note(put.path for put in batch.puts)
        if any(put.entry.has_bytes and not put.entry.content for put in batch.puts):
            self._waits.expect_files()

    def look(self, step: int = 0) -> None:
        """Publishes all that was closed before this call."""
        looks = self._looks
        with self._waits.of_call(), self._turn():
            if self._looks == looks:    # else one that has begun since serves this request too
                self._look(step)

    def _learn(self, step: int) -> None:
        with self._waits.of_call(), self._turn():
            self._look(step)
            self.parts.roles.at_step(step, self.open_state())

    def _follow_renames(self) -> None:
        """Tells the stager where the files are now that have left their paths."""
        stager = self.parts.supply.stager
        if strays := stager.strays():
            self._look()
        for loan in strays:
            stager.follow(loan, self._path_of(loan.found))

    def _path_of(self, found: Entry) -> Path | None:
        root = self._journal.root
        return next((root / path for path in self._mirror.names(found.inode)
                     if disk.look(root, path, revalidate=True).inode == found.inode), None)

    def _look_at_all(self) -> None:
        found, shown = disk.scan(self._journal.root), dict(self._mirror.paths)
        differing = {path: found.get(path, ABSENT) for path in {*found, *shown} if
                     found.get(path, ABSENT).stamp != self._mirror.get(path).found.stamp}
        with self._turn():
            self._look(scanned=differing)

    def _scan(self) -> None:
        """Finds what no node has seen, such as a file that a user writes on a login node."""
        cost_s = SCAN_PATH_S * len(self._mirror.paths)
        while not self._wires.ended.wait(max(SCAN_S, cost_s / SCAN_SHARE)):
            began_s = time.thread_time()
            self._look_at_all()
            cost_s = time.thread_time() - began_s

    # ---- the changes of other disks ----
    def _is_ready(self, batch: Batch) -> bool:
        return not self.parts.needs_whole_files or all(
            self._catalog.has(key) or self._catalog.is_lost(key)
            for key in keys_of(put.entry for put in batch.puts))

    def _apply(self, is_due: Callable[[float, Batch], bool]) -> None:
        due = {id(batch): batch for at_s, batch in self._replica.waiting()
               if is_due(at_s, batch) and self._is_ready(batch)}
        self._look(asked={path for batch in due.values() for put in batch.puts
                          for path in (put.path, put.source)
                          if put.entry.has_bytes and self._mirror.get(path).found.has_bytes})
        for batch in self._replica.due(lambda _, batch: id(batch) in due):
            self._journal.claim(put.path for put in batch.puts if put.entry.has_bytes)
            self._applier.apply(batch)
            self._note_logs(batch.moment, {})
            self._applied_moment = max(self._applied_moment, batch.moment)
            self._note(batch)
        if self.pending.changes:
            self._nodes.show({board.HOLDS_NAMES: True})     # before any node answers a look
            self._waits.expect_files()
        if due or self._applier.deferred:
            self._retry()

    def _show_pending(self, is_forced: bool) -> None:
        self._look(asked={path for each in self.pending.changes.values()
                          for path in (each.put.path, each.put.source)
                          if each.put.entry.has_bytes and self._mirror.get(path).found.has_bytes})
        self._applier.show_pending(is_forced)
        self._note_logs(self._applied_moment, {})
        self._retry()

    def _retry(self) -> None:
        for _ in range(RETRIES):
            self._look()    # also shows the new names to the other nodes
            if not (deferred := set(self._applier.deferred)):
                return
            self._applier.retry()
            self._note_logs(self._applied_moment, {})
            if deferred == self._applier.deferred <= self.parts.opened:
                return
        self._look()

    def reach(self, *clock: int) -> None:
        """Makes the folder show so many batches of each site."""
        def is_due(_at_s: float, batch: Batch) -> bool:
            return batch.number <= clock[batch.site]

        parts = self.parts
        with self._waits.of_call():
            self._replica.await_batches(clock)
            while True:
                for batch in [each[1] for each in self._replica.waiting() if is_due(*each)]:
                    self._await_contents(batch)
                with self._turn():
                    self._apply(is_due)
                    if any(is_due(*each) for each in self._replica.waiting()):
                        continue
                    parts.ordered[:] = map(max, parts.ordered, clock)
                    self._disputes.at_call()
                    parts.differing |= self._applier.deferred & parts.opened
                    self._disputes.tell(self._is_last)
                    return

    def _await_contents(self, batch: Batch) -> None:
        if not self._is_ready(batch):
            supply, keys = self.parts.supply, keys_of(put.entry for put in batch.puts)
            self._waits.held = [(put.path, put.entry) for put in batch.puts if put.entry.has_bytes]
            supply.transfer.read_soon(keys, supply.sites.ranks[batch.site], 1)
            self._wires.wait(self._catalog.changed, lambda: self._is_ready(batch))
            supply.transfer.read_soon(keys, supply.sites.ranks[batch.site], -1)
            self._waits.held = []

    def _tick(self) -> None:
        while not self._wires.ended.wait(TICK_S):
            with self._turn():
                if not self._is_last:
                    self._apply(lambda at_s, _: time.monotonic() - at_s > DELAY_S)
                self._authors.learn()
                self._follow_renames()
                self._disputes.judge()
                self._disputes.tell(self._is_last)
                self.parts.arrivals.tidy()
                self._timeline.keep([*self._replica.save_moments, *self._replica.job_moments])

    def _fill(self) -> None:
        """Replaces the placeholders whose contents have arrived, first those with a reader."""
        arrivals, catalog = self.parts.arrivals, self._catalog
        while not self._wires.ended.wait(
                FILL_S + SCAN_PATH_S * (len(arrivals.by_inode) + len(self.pending.changes))):
            self._wires.wait(self._lock, lambda: arrivals.by_inode or self.pending.changes)
            written: list[Arrival] = []
            size_bytes = 0
            for each in sorted((each for each in arrivals.needed() if catalog.has(each.entry.key)),
                               key=lambda each: (not each.readers, each.size_bytes)):
                size_bytes += each.size_bytes
                if written and size_bytes > FILL_BYTES:
                    break
                written += [each] * arrivals.write(each)
            if written:
                with self._turn():
                    self._look()    # the program may have renamed them
                    for each in written:
                        arrivals.place(each)
                    self._look()    # shows the files to the other nodes
            else:
                self._fill_pending()

    def _fill_pending(self) -> None:
        with self._lock:
            unwritten = self.pending.unwritten()
        for path, key in unwritten:
            if not self.parts.arrivals.awaited:
                self.pending.write(path, key)
        with self._lock:
            if self.pending.is_due():
                with self._turn():
                    self._show_pending(is_forced=False)

    def _await_arrivals(self) -> None:
        self._wires.wait(self._lock, lambda: not self.pending.changes and all(
            self._catalog.is_lost(each.entry.key) for each in self.parts.arrivals.needed()))

    # ---- for the copies ----
    def is_settled(self) -> bool:
        """Returns whether no verdict is due on a file that the program may have read."""
        with self._lock:
            self._disputes.judge()
            return not self._disputes.open

    def position(self) -> tuple[int, dict[str, int], list[str]]:
        """Returns this disk's part of a cuts.Position."""
        self.look()
        site = self._replica.site
        with self._lock:
            copied = self._replica.history.ledger.clock[site]
            new = {path: (union.number_of(tag), entry)
                   for path, versions in self._replica.ledger.claims.items()
                   for tag, entry in versions.items()
                   if union.site_of(tag) == site and union.number_of(tag) > copied
                   and not (self.parts.roles.is_log(path) or names.is_pulse(path))}
            saves = entries.saves({path: each[1] for path, each in new.items()})
            return self._state, {path: new[path][0] for path in saves}, sorted(self.open_state())

    def links(self) -> Listing:
        self.look()
        return {path: shown.entry for path, shown in dict(self._mirror.paths).items()
                if shown.entry.kind == LINK}

    def logs(self, cut: int) -> Logs:
        """Returns the logs as they were at the cut to which the history has advanced."""
        with self._turn():
            self._apply(lambda *_: True)
            changes = self._timeline.until(cut)
            self._logs = self._mirror.paths.keys() & self._logs
            shown = {path: self._mirror.get(path)
                     for path in self._mirror.paths.keys() & (self._logs | self.parts.roles.logs)}
        known, grown = {}, {}
        for path in filter(self.parts.roles.is_log, {*shown, *self.parts.opened}):
            each = shown.get(path, Shown())
            if path in self.pending.changes:       # the site that has changed it has it
                continue
            if each.found.kind == SOCKET or (each.entry.has_bytes and not each.has_grown
                                             and path not in self.parts.opened):
                known[path] = each.entry._replace(kind=LOG)
            elif (found := disk.look(self._journal.root, path, self._journal.is_shared)).has_bytes:
                grown[path] = found._replace(kind=LOG, version=each.entry.version,
                                             step=each.entry.step)
        now, claims = Logs(known, grown), self._replica.history.ledger.claims
        return now if cut >= cuts.LAST_MOMENT else self._timeline.at(cut, changes, claims, now)

    # ---- the end ----
    def last_look(self) -> None:
        self._is_last = True
        with self._lock:
            self._authors.learn()
        self._look_at_all()

    def complete(self) -> None:
        """Waits until all files have arrived, and all disputes are judged. Then it rests."""
        self._await_arrivals()
        self._wires.wait(self._lock, self.is_settled)
        with self._lock:
            self._is_frozen = True

    def close(self) -> None:
        """Deletes the placeholders, once the threads were told to end."""
        with self._lock:
            for inode in self.parts.arrivals.by_inode:
                for path in self._mirror.names(inode):
                    if disk.look(self._journal.root, path).stamp == (SOCKET, inode):
                        (self._journal.root / path).unlink(missing_ok=True)
