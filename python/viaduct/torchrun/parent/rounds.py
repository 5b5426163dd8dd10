"""A parent's part in the rounds of the run. The first of a site gives notes; all may read them."""
from __future__ import annotations

import contextlib
import ctypes
import json
import os
import secrets
from collections.abc import Sequence
from pathlib import Path

from ...common import fresh
from ...common.messages.mail import WorldLost
from ...common.native.link import Link, Totals
from . import agreement
from .agreement import DONE, MEETS, NOTE_BYTES, Note, Notes, Past, Start

NOTE_ELEMENTS = NOTE_BYTES // 4
TENSORS = 32    # one for each site, and enough that each server has a block
ERRORS_MAX = 16     # different ones, of a site in one start
LEADER_SPAN, LEADER_OFFERS_OWN = 1 << 20, 1 << 62    # lib/base/rundir/leader.h


def _past_path() -> Path:
    return Path(os.environ["VIADUCT_RUN"], "state", f"program-{os.environ['VIADUCT_SITE']}.json")


def _recall() -> Past:
    try:
        return agreement.past_of(json.loads(fresh.read_text(_past_path())))
    except (OSError, ValueError):
        return Past()


def remember(past: Past) -> None:
    """Stores it for the next start. If this fails, the other sites or the last round still know."""
    with contextlib.suppress(OSError):
        draft = _past_path().with_suffix(".new")
        draft.write_text(json.dumps(past))
        draft.replace(_past_path())


def _errors_folder() -> Path:
    return _past_path().with_suffix(".errors")


def remember_error(start: int, digest: int) -> None:
    """Notes an error of this site's program for the next start."""
    with contextlib.suppress(OSError):
        _errors_folder().mkdir(exist_ok=True)
        (_errors_folder() / f"{start}-{digest}").touch()


def errors_of(start: int) -> list[int]:
    """Returns the errors that this site has noted in that start, and forgets earlier ones."""
    found = []
    with contextlib.suppress(OSError, ValueError):
        for path in fresh.renewed(_errors_folder() / "any").parent.iterdir():
            number, digest = map(int, path.name.split("-"))
            if number == start:
                found.append(digest)
            elif number < start:
                path.unlink(missing_ok=True)
    return sorted(found)[:ERRORS_MAX]


class Rounds:
    """The rounds, for one thread. The constructor blocks until the run has accepted this rank."""

    def __init__(self, names: Sequence[str]) -> None:
        few = json.loads(os.environ["VIADUCT_LOOP"])["torchrun"].get("few_connections")
        self.link = Link([(f"note.{n}", NOTE_ELEMENTS, True) for n in range(TENSORS)],
                         range(TENSORS))
        self.leads = os.environ["RANK"] == "0"
        self.notes: Notes = {}
        self._names, self._version = names, -1
        self._mine = Note(int(os.environ["VIADUCT_INCARNATION"]),
                          secrets.randbelow(agreement.COUNT_MAX), int(os.environ["WORLD_SIZE"]),
                          int(os.environ["GROUP_WORLD_SIZE"]), now=_recall())
        if few:
            self.link.public_sites = few["public_sites"]
            self._mine = self._mine._replace(lines=few["lines"][self.link.site])

    def _read(self) -> None:
        link = self.link
        self._version = link.wait(self._version + 1)
        self.notes = {site: agreement.decode(ctypes.string_at(link.inbox(site), NOTE_BYTES))
                      for site in range(len(self._names)) if link.received(site)}

    def _give(self, totals: Totals) -> None:
        ctypes.memmove(self.link.outbox(self.link.site), agreement.encode(self._mine), NOTE_BYTES)
        self.link.give(self._version, {self.link.site: NOTE_ELEMENTS}, totals, raw=True)

    def _start(self) -> Start | None:
        return agreement.start_of(self.notes, self._names, self.link.site, self._mine.launch)

    def meet(self, newest_copy: Sequence[int]) -> Start | None:
        """Meets the other sites, and returns the start. None: an earlier start has finished.

        newest_copy: its generation, round and step.
        """
        generation, _, step = newest_copy
        first = self.link.generation - self.link.generation % LEADER_SPAN
        offered = step + (LEADER_OFFERS_OWN if 0 < first <= generation else 0)
        while True:
            self._read()
            if agreement.last_copy(self.notes) is not None:
                return None
            if self._start():
                return self._start()
            if self.leads:
                self._mine = agreement.answer(self._mine, self.link.site, self.notes)
                # The coordinator forgets the copies above a step that it is told.
                self._give(Totals(meets=True, offered=offered) if self._mine.stage == MEETS
                           else Totals(step=max(self._mine.now.step, step)))

    def report(self, stage: int, now: Past, copy: int) -> None:
        """Makes one more round of the start, in a parent that leads."""
        start = self._start()
        self._mine = self._mine._replace(stage=stage, now=now, copy=copy)
        self._give(Totals(step=now.step, last=stage == DONE))
        self._read()
        if self._start() != start and agreement.last_copy(self.notes) is None:
            raise WorldLost("another site has started again")
