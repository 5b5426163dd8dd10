"""Gives a site that lacks the newest copy what it needs for a start, and tells of that pause."""
from __future__ import annotations

import time
from collections.abc import Collection

from ....common.native.link import Link
from ....common.size_text import size_text
from ..copying import later
from ..copying.owed import Owed
from ..copying.shelf import Shelf
from ..files import entries
from ..live import arrivals, waits
from ..saves import deletions, resume

NOTICE = "site_catches_up"
RAMP_S, MEASURE_S = 1.0, 3.0    # the rate of the link counts between these times
SHOW_S = 1.0
UNLOADED = "Viaduct cannot preload its library into the program's command"
UNPROVEN = "the program may start a process without Viaduct's preloaded library"
RELIED_ON = "a run without a hub relies on the copies of its permanent sites"


def _duration(seconds: float) -> str:
    return f"{seconds / 60:.0f} minutes" if seconds >= 120 else f"{max(seconds, 1):.0f} s"


class Pause:
    """Shows the transfer for which all sites wait, and estimates its length."""

    def __init__(self, shelf: Shelf, link: Link, digests: Collection[str], rest: str) -> None:
        """Starts the clock. rest: what the notice says of the older saves."""
        self._shelf, self._link, self._digests, self._rest = shelf, link, digests, rest
        self._began_s = self._shown_s = time.monotonic()
        self._ramped: tuple[float, int] | None = None
        self._has_told = False

    def look(self) -> None:
        if not self._digests or (now_s := time.monotonic()) - self._shown_s < SHOW_S:
            return
        self._shown_s = now_s
        arrived_bytes, size_bytes = self._shelf.progress(self._digests)
        self._link.waits_for(waits.describe(f"the copy of step {self._shelf.step}", arrived_bytes,
                                            size_bytes))
        if not self._ramped and now_s - self._began_s >= RAMP_S:
            self._ramped = now_s, arrived_bytes
        elif self._ramped and now_s - self._began_s >= MEASURE_S and (
                arrived_bytes > self._ramped[1]):
            rate = (arrived_bytes - self._ramped[1]) / (now_s - self._ramped[0])
            self._tell(now_s - self._began_s + (size_bytes - arrived_bytes) / rate)

    def end(self, must_tell: bool) -> None:
        if self._shown_s != self._began_s:
            self._link.waits_for("")
        if must_tell:
            self._tell(time.monotonic() - self._began_s)
        self._digests = ()

    def _tell(self, seconds: float) -> None:
        if not self._has_told:
            self._has_told, shelf = True, self._shelf
            self._link.notice(NOTICE, shelf.step, (
                f"site {shelf.site} lacks the copy of step {shelf.step}. All sites wait about "
                f"{_duration(seconds)} while it fetches "
                f"{size_text(shelf.progress(self._digests)[1])}{self._rest}"))


def _best(copy: Owed, lacking: Collection[str]) -> str:
    state = copy.entries.get(entries.below(resume.newest(copy.entries).path, later.TRAINER_STATE))
    if not state or not state.has_bytes or state.content in lacking:
        return ""
    return later.best_of(next(copy.read(state.content), b""))


def fetch(shelf: Shelf, link: Link, logs: Collection[str], obstacle: str) -> None:
    """Waits until each site has what its program cannot wait for. Collective.

    obstacle: why a program of this site might not wait at a placeholder.
    """
    supply, copy = shelf.gatherer.supply, shelf.owed
    if copy and supply.catalog.deferred and not arrivals.are_possible(supply.scratch):
        obstacle = obstacle or arrivals.IMPOSSIBLE
    told = supply.sites.share([bool(copy), obstacle])
    if not any(each[0] for each in told):
        return
    shelf.locate()
    # Sites may share a folder, so one obstacle counts for all.
    obstacle, lacking = max(each[1] for each in told), set(copy.lacking() if copy else ())
    old = lacking.intersection(later.contents(copy.entries, copy.extras, logs) if copy else ())
    rest = "" if not old else (
        f". That includes the older saves, because {obstacle}" if obstacle else
        f". Another {size_text(shelf.progress(old)[1])} of older files arrive during the "
        "training, and the site holds no copy until then")
    supply.catalog.defer(() if obstacle else old)
    first = lacking if obstacle else lacking - old
    pause = Pause(shelf, link, first, rest)
    shelf.gatherer.fetch(first, lambda: pause.end(bool(old) and not obstacle), pause.look)
    if copy and not obstacle:
        supply.catalog.defer(each for each in later.contents(
            copy.entries, copy.extras, logs, _best(copy, old)) if each in old)
    shelf.catch_up()


def hand_over(shelf: Shelf, link: Link, is_leaving: bool) -> None:
    """Waits for the older saves if all sites that have them are leaving. Collective."""
    was_owed = bool(shelf.owed)
    staying = [owes for owes, leaves in shelf.gatherer.supply.sites.share([was_owed, is_leaving])
               if not leaves]
    if staying and all(staying):
        shelf.complete()
    shelf.catch_up()
    if was_owed and not shelf.owed:
        link.saved(shelf.step, False)
    _tell_end(shelf, link)


def _tell_end(shelf: Shelf, link: Link) -> None:
    """Warns of a folder whose older saves are not whole, when its program has ended."""
    if paths := set(shelf.lacking_paths()):
        link.notice(NOTICE, shelf.step, (
            f"the program has ended before site {shelf.site} had all older saves. Until the next "
            f"start, that site holds no copy of step {shelf.step}, and its checkpoint.folder "
            f"lacks {deletions.describe(paths)}. Take older saves from another site"))
