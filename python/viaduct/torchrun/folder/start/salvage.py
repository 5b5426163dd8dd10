"""Copies a save that the start before had finished, but whose copy a kill has interrupted."""
from __future__ import annotations

import contextlib
from typing import Any

from ..contents.catalog import decode_pieces
from ..contents.supply import Supply
from ..copying.gathering import Overwritten
from ..copying.shelf import Hooks, Shelf, Unfinished, without_logs
from ..exchange.journal import BATCHES, CONTENTS, Journal
from ..files import disk, ledger
from ..files.entries import LOG, Listing
from ..files.ledger import History, Ledger
from ..files.union import Claims, Conflict
from ..live import timeline
from ..saves import cuts, markers, repeats
from .restoring import boot


def _history(journals: list[list[Any]]) -> History:
    """Joins the sites' journals. Each has a ledger, and the own batches that have followed it."""
    history = History(Ledger.load(max((rows[0] for rows in journals),
                                      key=lambda dump: sum(dump[0]))))
    for rows in journals:
        for row in rows[1:]:
            history.add(ledger.decode(row, b"", len(journals)))
    return history


def _find_contents(supply: Supply, earlier: Journal, claims: Claims, found: Listing) -> None:
    """Looks for the large files that this site has written: in the pool, or else in the folder."""
    files = {entry.key: entry for versions in claims.values() for entry in versions.values()}
    paths = {entry.stamp: path for path, entry in found.items()}    # follows renames
    for key, known in dict(earlier.rows(CONTENTS)).items():
        if key not in files or supply.catalog.has(key):
            continue
        if isinstance(known, list):
            supply.catalog.learn(key, decode_pieces(known))
        elif path := paths.get((lent := files[key]._replace(inode=known)).stamp):
            supply.stager.lend(earlier.root / path, lent, inode=key)


def _logs(shelf: Shelf, earlier: Journal, cut: int, claims: Claims, found: Listing) -> Listing:
    supply = shelf.gatherer.supply
    if earlier.start.disks[supply.sites.own] != supply.sites.own:
        return {}
    logs = timeline.Logs({}, {path: entry for path, entry in found.items() if entry.kind == LOG})
    if (earlier.folder / timeline.FILE).exists():       # an earlier release has kept none
        changes = timeline.Timeline(earlier, supply.catalog)
        logs = changes.at(cut, changes.until(cut), claims, logs)
    return {**logs.known, **shelf.gatherer.offer(logs.found)}


def salvage(shelf: Shelf, earlier: Journal | None, logs: set[str]) -> None:
    """Copies the last start's uncopied save, if all its sites still have the files. Collective."""
    supply, label = shelf.gatherer.supply, shelf.newest.label if shelf.newest else {}
    sites, (number, copied), offer = supply.sites, label.get("cut", (0, 0)), None
    if earlier and earlier.start.sites == sites.names and (earlier.folder / BATCHES).exists() and (
            earlier.start.origin == label.get("id", "") or earlier.start.number == number):
        host, boot_id = earlier.start.boot
        if host != boot()[0] or boot_id == boot()[1]:   # a crash loses what was not synced
            offer = [earlier.start.number, earlier.spans(), earlier.savers(), earlier.rests()]
    offers = sites.share(offer)
    if not earlier or not all(each and each[0] == offers[0][0] for each in offers):
        return
    shelf.begin()
    shelf.savers.add(each[2] for each in offers)
    spans, disks = [[cuts.Span(*span) for span in each[1]] for each in offers], earlier.start.disks
    finished = shelf.savers.finished(cuts.cuts(spans, disks))
    newer = [cut for cut in finished if earlier.start.number != number or cut > copied]
    rest = repeats.resting([each[3] for each in offers], disks)
    if rest and (rest[0] < max(finished, default=0) or not shelf.savers.finished([rest[0] + 1])):
        rest = None
    if not (newer or rest) or not all(journals := sites.share(earlier.rows(BATCHES))):
        return
    found = disk.scan(earlier.root, logs, earlier.is_shared)
    clocks = [cuts.batches_at(spans, disks, cut) for cut in finished]
    shelf.save_steps = markers.save_steps(_history(journals), clocks[::-1])
    # The marks of old cuts may be gone.
    copy = shelf.newest.entries if shelf.newest else {}
    shelf.save_steps |= {each.step for each in copy.values()}

    def is_copied(cut: int, clock: list[int], is_early: bool = False) -> bool:
        if (claims := _history(journals).advance(clock)) is None:
            return True     # the journals no longer reach back so far
        hooks = Hooks(lambda moment: _logs(
            shelf, earlier, cuts.LAST_MOMENT if moment > cut else moment, claims, found))
        _find_contents(supply, earlier, state := without_logs(claims, logs), found)
        with contextlib.suppress(Overwritten, Conflict, Unfinished):
            return shelf.copy_cut(earlier, cut, state, hooks, is_early)
        return False

    left = len(newer)
    while left:
        at = len(newer) - left
        first = _history(journals).first_with_saves(clocks[at:len(newer)][::-1])
        if is_copied(newer[~first], clocks[len(newer) + ~first]):
            break
        left = first
    if newer and shelf.doubts:      # their writer may have ended by a later step
        is_copied(newer[0], clocks[0])
    if rest:
        (history := _history(journals)).advance(clocks[0] if clocks else [0] * len(disks))
        if shelf.repeats_a_save(history, rest[1], logs):
            is_copied(*rest, is_early=True)
