"""Copies finished saves while the program trains. A thread of each site's first parent.

Only one save is copied at a time, and the newest comes next. A program that saves faster than the
link carries keeps training.

Of several cuts with the same saves, the oldest gets the copy. The files of a later cut would be
ahead of the save.
"""
from __future__ import annotations

import contextlib
import threading
import time
from typing import Callable

from ....common.native.link import Link
from ...export import first_save
from ..exchange.journal import OPEN, Journal
from ..files import disk, entries, ledger, names, rules, union
from ..files.entries import Listing
from ..live import waits
from ..live.keeper import Keeper
from ..live.replica import SAVES_KEPT, Replica
from ..saves import cuts, doubtful, links, markers, repeats
from .gathering import Ending, Overwritten
from .shelf import Hooks, Shelf, Unfinished, without_logs

POLL_S = 0.2
HOLD_POLLS = 5          # then ranks that wait at different steps try again
STARVED_S = 300.0
LINK_POLLS = 300
SHOW_S = 1.0
REST_POLLS = 15     # a shorter pause after a save gets no early copy, unless the start ends in it


class Copier:
    def __init__(self, journal: Journal, shelf: Shelf, replica: Replica, keeper: Keeper | None,
                 link: Link) -> None:
        """Prepares the site's copier. keeper: None at a site that shares an earlier site's disk."""
        self._journal, self._shelf, self._link = journal, shelf, link
        self._replica, self._keeper, self._sites = replica, keeper, shelf.gatherer.supply.sites
        self.ending = shelf.gatherer.ending
        self.last_cut = threading.Event()   # no further one will come
        self._has_all_cuts = False
        self.logs = journal.logs()      # the same at all sites
        self._tried = -1    # a cut
        self._overwritten = self._refusal = ""      # why the last cuts have got no copy
        self._saves: list[int] = []     # by site: how many it had finished at the last poll
        self._saves_before = [0] * len(self._sites.names)   # when nothing stood in a copy's way
        self._doubt = self._cause = ""
        self.on_uncopied: Callable[[str], None] = lambda cause: None
        self.on_backlog: Callable[[str], None] = lambda text: None
        self._backlog, self._backlog_s = "", 0.0
        self.may_be_owed = False    # the same at all sites: one of them may owe the newest copy
        self._polls = 0
        self._spans: list[list[cuts.Span]] = []     # by site, of the last poll
        self._rest: tuple[int, list[int]] | None = None     # see repeats.resting()
        self._rest_polls = 0
        self._checked_s = time.monotonic()
        self._was_behind = self._has_told = self._has_told_link = self._has_told_doubt = False
        self._export = first_save.Look(
            lambda text: link.notice("export_will_fail", shelf.step, text))
        self._began_ns = time.clock_gettime_ns(disk.CLOCK_OF_FILES)

    def run(self) -> None:
        """Copies new cuts until any site is ending, or all have copied their last cut."""
        while True:
            self.ending.wait(POLL_S)
            found, is_ending = self.poll()
            has_all_cuts = self._has_all_cuts
            if is_ending or self._polls % LINK_POLLS == LINK_POLLS - 1:
                self._check_links()
            if is_ending:
                self._journal.end_hold()
                return
            if found and found[0] > self._tried:
                clocks = self._clocks(found)
                self._shelf.save_steps |= markers.save_steps(self._replica.history, clocks)
                newer = len(clocks) - 1 - self._replica.history.first_with_saves(clocks)
                has_all_cuts = has_all_cuts and not newer
                with contextlib.suppress(Ending):
                    self._copy(found[newer])
            with contextlib.suppress(Ending):
                self._copy_early(has_all_cuts)
            self._count_uncopied()
            self._catch_up()
            if has_all_cuts:
                return
            self._polls += 1
            if self._overwritten and (self._polls % HOLD_POLLS == 0 or not self._journal.hold()):
                self._journal.renew_hold()
            if time.monotonic() - self._checked_s > STARVED_S and not self._has_told:
                self._check_starved()

    def poll(self) -> tuple[list[int], bool]:
        """Returns the cuts that all sites agree on, and whether one of them is ending."""
        self._shelf.gatherer.supply.wires.check()
        journal, is_last = self._journal, self.last_cut.is_set()
        spans = [span for span in journal.spans() if span.last >= self._tried]
        learnt = self._keeper.parts.roles.logs - self.logs if self._keeper else ()
        told = self._sites.share([spans, sorted(learnt), self.ending.is_set(), is_last,
                                  *self._own_doubt(), self._shelf.backlog(),
                                  bool(self._keeper and self._keeper.has_met_bare),
                                  journal.savers(), journal.rests()])
        self._shelf.savers.add(each[8] for each in told)
        self._replica.job_moments = self._shelf.savers.moments(SAVES_KEPT)
        rest = repeats.resting([each[9] for each in told], journal.start.disks)
        self._rest, self._rest_polls = rest, (self._rest_polls + 1) * (rest == self._rest)
        self._note_backlogs([each[6] for each in told])
        self._shelf.can_wait = not any(each[7] for each in told)
        self._doubt, self._saves = max(each[4] for each in told), [each[5] for each in told]
        self._has_all_cuts = all(each[3] for each in told)
        new = {path for each in told for path in each[1]}
        self.logs |= new
        if self._keeper:
            self._keeper.parts.roles.add(new)
        self._spans = [[cuts.Span(*span) for span in each[0]] for each in told]
        found = self._shelf.savers.finished(seen := cuts.cuts(self._spans, journal.start.disks))
        if found[:1] != seen[:1]:
            self._doubt = self._doubt or "a thread or process that may be saving has not ended"
        return found, any(each[2] for each in told)

    def _note_backlogs(self, backlogs: list[list[int] | None]) -> None:
        self.may_be_owed = any(backlogs)
        text = next((waits.describe(f"site {name} has no copy until older saves arrive", *backlog)
                     for name, backlog in zip(self._sites.names, backlogs) if backlog), "")
        if text != self._backlog and (not text or time.monotonic() - self._backlog_s >= SHOW_S):
            self._backlog, self._backlog_s = text, time.monotonic()
            self.on_backlog(text)

    def _catch_up(self) -> None:
        """Publishes the copy that this site owes, if its files have arrived."""
        was_owed = bool(self._shelf.owed)
        self._shelf.catch_up()
        if was_owed and not self._shelf.owed:
            self._link.saved(self._shelf.step, False)

    def _clocks(self, found: list[int]) -> list[list[int]]:
        """Returns the batches at each new cut, the oldest first, once they have all arrived."""
        clocks = [cuts.batches_at(self._spans, self._journal.start.disks, cut)
                  for cut in reversed(found) if cut > self._tried]
        self._replica.await_batches(clocks[-1])
        return clocks

    def _own_doubt(self) -> tuple[str, int]:
        doubt, saves = self._journal.doubt()
        if doubt != OPEN:
            return doubt, saves
        if not (opened := self._keeper.open_state() if self._keeper else ()):
            return "", saves    # the site with the keeper names it
        return (f"{min(opened)} is open or mapped for writing. If no resume needs that file, add "
                f"{rules.line_for('local', min(opened))} to the spec"), saves

    def _count_uncopied(self) -> None:
        """Names the cause if the program has saved twice since it appeared."""
        # While a rank is ahead of the others, its save has had no chance of a cut yet.
        ends = {(each[-1].last, each[-1].is_over) if each else (0, True) for each in self._spans}
        if not (cause := self._doubt or self._refusal) and len(ends) == 1 and not min(ends)[1]:
            self._saves_before = self._saves
        if all(now - then < 2 for now, then in zip(self._saves, self._saves_before)):
            cause = ""
        if cause and not self._cause and self._sites.own == 0 and not self._has_told:
            self._link.notice("folder_not_copied", self._shelf.step, (
                f"the program has saved twice without a copy, so a restart would go back to step "
                f"{self._shelf.step}. The cause: {cause}. To keep such a save through a stop, "
                "resume with `--from` and its path"))
        self._has_told |= bool(cause)
        if bool(cause) != bool(self._cause):
            self._cause = cause
            self.on_uncopied(cause)

    def own_logs(self, cut: int = cuts.LAST_MOMENT) -> Listing:
        """Returns the logs of this site's disk, as they were at that cut."""
        known, grown = self._keeper.logs(cut) if self._keeper else ({}, {})
        return {**known, **self._shelf.gatherer.offer(grown)}

    def _is_settled(self) -> bool:
        if not self._keeper or self._keeper.is_settled():
            return True
        time.sleep(POLL_S)
        return False

    def _copy_early(self, is_last: bool) -> None:
        """Copies a save that no step has followed, as during an evaluation."""
        if not self._rest or not (is_last or self._rest_polls >= REST_POLLS):
            return
        (moment, clock), history = self._rest, self._replica.history
        if moment >= self._tried and self._shelf.savers.finished([moment + 1]) and (
                ledger.covers(clock, history.ledger.clock)):
            self._replica.await_batches(clock)
            self._rest_polls = 0
            if self._shelf.repeats_a_save(history, clock, self.logs):
                self._copy(moment, clock)

    def _tell_doubt(self) -> None:
        paths = (path for path, cause in self._shelf.doubts.items()
                 if cause == doubtful.CAUSE and names.holds_state(path))
        if self._sites.own == 0 and not self._has_told_doubt and (path := max(paths, default="")):
            self._has_told_doubt = True
            self._link.notice("save_in_background", self._shelf.step, (
                f"a restart that reads {path} will stop the run, because {doubtful.CAUSE}"))

    def _copy(self, cut: int, early: list[int] | None = None) -> None:
        """Copies the state at a cut. early: the batches that have followed that moment's step."""
        was_overwritten, self._tried, self._overwritten = bool(self._overwritten), cut, ""
        clock = early or cuts.batches_at(self._spans, self._journal.start.disks, cut)
        self._replica.await_batches(clock)
        claims = self._replica.history.advance(clock)
        assert claims is not None, "a later cut has fewer batches"
        claims = self._shelf.split(claims, self._replica.history.take_changed(), self.logs)

        def staged() -> bool:
            """Ends the hold, and returns whether the cut still counts.

            A second look may show that another site's part of this save came later.
            """
            self._journal.end_hold()
            self._shelf.gatherer.until(self._is_settled)
            found = self.poll()[0]
            is_forgotten = any(not spans or spans[0].first > cut for spans in self._spans)
            return bool(early) or cut in found or is_forgotten

        def published() -> None:
            if not self._shelf.owed:
                self._link.saved(self._shelf.step, False)
            self._was_behind, self._saves_before = False, self._saves
            self._tell_doubt()
            self._export.at_site()
            if self._sites.own == 0 and self._shelf.newest:
                self._export.at(self._shelf.newest.folder)

        try:
            if self._shelf.copy_cut(self._journal, cut, without_logs(claims, self.logs),
                                    Hooks(self.own_logs, staged, published, is_split=True),
                                    bool(early)):
                self._refusal = ""
            self._replica.shorten_journal()
            self._journal.end_hold()
        except Overwritten as what:
            self._overwritten = f"the program overwrites {what} before it is copied"
            self._refusal = self._overwritten * was_overwritten     # the hold has not helped
        except Unfinished as why:
            self._refusal = str(why)
            self._journal.end_hold()

    def _check_links(self) -> None:
        journal = self._journal
        if self._keeper and not self._has_told_link and (
                path := links.saved_outside(journal.root, self._keeper.links(), self._began_ns)):
            self._has_told_link = True
            self._link.notice("folder_incomplete", self._shelf.step, (
                f"{path} at site {self._sites.names[self._sites.own]} lies behind a link that "
                "leads out of checkpoint.folder, so it has no copy. Save into the folder itself, "
                "or name the link's target as checkpoint.folder"))

    def _check_starved(self) -> None:
        """Tells of a file that two checks in a row have found without a copy."""
        copied = self._shelf.step
        claims = without_logs(dict(self._replica.ledger.claims), self.logs)
        saves = entries.saves({path: entry for path, versions in claims.items()
                               for tag, entry in versions.items()
                               if union.site_of(tag) == self._sites.own})
        stored = self._shelf.newest.entries if self._shelf.newest else {}
        opened = sorted(self._keeper.open_state()) if self._keeper else []
        waiting = [path for path, entry in saves.items()
                   if entry.step > copied and not (copied and names.is_pulse(path))
                   and entry.mtime_ns != stored.get(path, entries.ABSENT).mtime_ns] or opened
        if waiting and self._was_behind:
            reason = self._overwritten or self._doubt or self._refusal or "".join(
                f"{path} is open for writing" for path in opened[:1]) or (
                "the ranks of all sites have not begun a step after a finished save")
            self._link.notice("folder_not_copied", self._shelf.step, (
                f"{min(waiting)} at site {self._sites.names[self._sites.own]} has no copy after "
                f"{STARVED_S:.0f} s, so a restart would go back to step {self._shelf.step}: "
                f"{reason}"))
            self._has_told = True
        self._was_behind, self._checked_s = bool(waiting), time.monotonic()
