"""Compares the program's files between the sites, at each start and after a failure. No torch.

A thread of each site's first parent reads the disk, so no program waits for it.
"""
from __future__ import annotations

import contextlib
import math
import os
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future
from pathlib import Path

from ...common.messages.mail import ANYONE, BODY_BYTES_MAX, URGENT_BYTES_MAX, Mail, WorldLost
from ...common.messages.place import Place
from ...consistency import facts
from ..folder.program import missing
from ..version import imported, pinned
from ..version.pinned import RECEIVED_FILE
from . import differences
from .differences import MENTIONED, NEEDED, READ, Difference, Found, Survey
from .survey import Began, Surveyor, of_arguments

NOTICE = "files_differ"
FIRST, QUESTION, ANSWER = b"equal/first", b"equal/question", b"equal/answer"
MODULES = b"equal/modules"
ANSWER_S = 4.0      # less than other ranks wait before they report the loss of this one
FRESH_S = 2.0       # many ranks fail at once, and get the same answer


def _received(survey: Surveyor, pins: pinned.Pins) -> Iterator[tuple[str, str]]:
    """Yields the name and checksum of each needed file that came with the site's token, unless the
    program has rewritten it."""
    needed = {path for key, path in survey.real_paths.items() if survey.found[key].weight == NEEDED}
    for name, path in pinned.received(os.environ["VIADUCT_RUN"]):
        if path in needed and not pins.own.has(path):
            with contextlib.suppress(OSError):
                yield name, facts.checksum(path)


def began(run: Path, is_restart: bool) -> Began:
    """Finds since when the program may have written files here. A join writes its own before."""
    now_s, times_s = time.time(), []
    marks = [run / "state/start", run / "state/job",
             *(folder / RECEIVED_FILE for folder in (run, run / "script", Path()))]
    for mark in marks if is_restart else ():
        with contextlib.suppress(OSError):      # earlier files may have the very same time
            times_s.append(math.nextafter(mark.stat().st_mtime, math.inf))
    return Began(min(max(times_s, default=now_s), now_s), now_s)


class Inputs:
    def __init__(self, place: Place, mail: Mail | None, argv: Sequence[str], folder: str | None,
                 notice: facts.Notice, is_restart: bool,
                 pins: pinned.Pins | None = None) -> None:
        """Make it before any program of this start runs. folder: checkpoint.folder."""
        self._pins = pins or pinned.Pins({}, {}, {})
        self._place, self._mail, self._argv, self._notice = place, mail, argv, notice
        self._root = os.path.realpath(folder) if folder else ""
        self._began = began(Path(os.environ["VIADUCT_RUN"]), is_restart)
        self._firsts = [place.ranks_of(site)[0] for site in range(len(place.sites))]
        self._surveyed: Future[set[str]] = Future()     # the real paths of the first survey
        self._only_once = threading.Lock()      # a shell script may train several times
        self._only_one_notice = threading.Lock()
        if place.rank in self._firsts:
            threading.Thread(target=self._serve, name="viaduct-inputs", daemon=True).start()

    def _survey(self, least_weight: int) -> Surveyor:
        return Surveyor(self._argv, self._root, self._began, least_weight, self._pins.edited)

    def _serve(self) -> None:
        survey, mail = self._survey(READ), self._mail
        self._surveyed.set_result(set(survey.real_paths.values()))
        received = list(_received(survey, self._pins))
        facts.tell(self._notice, "script", dict(received[:facts.FILES_MAX]))
        if not mail or len(self._firsts) == 1:
            return
        with contextlib.suppress(WorldLost):
            first = {**survey.found, differences.ARGUMENTS: of_arguments(self._argv)}
            if self._place.rank:
                _send(mail, 0, FIRST, first)
            else:
                self._compare_first(mail, first)
            fresh_until_s = 0.0
            while True:
                if question := mail.take(ANYONE, QUESTION, 3600):
                    if time.monotonic() > fresh_until_s:
                        survey, fresh_until_s = self._survey(MENTIONED), time.monotonic() + FRESH_S
                    _send(mail, question[0], ANSWER, survey.found)

    def take_imported(self, modules: imported.Modules, has_stepped: bool) -> None:
        """Only the running program shows where Python has found its modules."""
        outside, left_out = imported.keep(os.environ["VIADUCT_RUN"], self._argv, modules,
                                          self._began.start_s)
        if left_out and self._only_one_notice.acquire(blocking=False):
            self._notice(NOTICE, left_out)
        if (has_stepped and self._mail and self._place.rank in self._firsts
                and len(self._firsts) > 1 and self._only_once.acquire(blocking=False)):
            threading.Thread(target=self._compare_modules, args=[self._mail, outside, modules],
                             name="viaduct-modules", daemon=True).start()

    def _compare_modules(self, mail: Mail, outside: imported.Modules,
                         modules: imported.Modules) -> None:
        if text := pinned.changed_in_start(self._pins):
            self._notice(NOTICE, text)
        compared = self._surveyed.result()
        own = {name: Found(path, digest, READ, False, "")
               for name, (path, digest) in outside.items() if path not in compared}
        # A module of the version that counts as rewritten may hold a person's edit instead.
        for name, (path, digest, _) in modules.items():
            if name not in own and not pinned.is_read_from_copy(self._pins, path):
                is_rewritten = path in self._pins.own.paths and self._pins.own.has(path)
                own[name] = Found(path, digest, NEEDED if is_rewritten else MENTIONED, False, "")
        with contextlib.suppress(WorldLost):
            if self._place.rank:
                _send(mail, 0, MODULES, own)
                return
            for site, other in self._collect(mail, MODULES, len(self._firsts) - 1, 3600):
                both = {0: own, site: other}
                due = {name for name in own.keys() & other.keys()
                       if own[name].weight == other[name].weight == READ or any(
                           each[name].weight == NEEDED for each in both.values())}
                both = {at: {name: each[name]._replace(weight=READ) for name in due}
                        for at, each in both.items()}
                if text := differences.notice(self._between(both)):
                    self._notice(NOTICE, text)

    def _between(self, surveys: Mapping[int, Survey]) -> list[Difference]:
        """Compares the first of these sites with each other one."""
        sites = sorted(surveys)
        return [each for site in sites[1:] for each in differences.between(
            [self._place.sites[sites[0]].name, self._place.sites[site].name],
            surveys[sites[0]], surveys[site])]

    def _compare_first(self, mail: Mail, own: Survey) -> None:
        for site, survey in self._collect(mail, FIRST, len(self._firsts) - 1, 3600):
            names = self._place.sites[0].name, self._place.sites[site].name
            for text in (differences.arguments_notice(names, own, survey),
                         differences.notice(self._between({0: own, site: survey}))):
                if text:
                    self._notice(NOTICE, text)

    def _collect(self, mail: Mail, key: bytes, count: int,
                 limit_s: float) -> Iterator[tuple[int, Survey]]:
        deadline_s = time.monotonic() + limit_s
        for _ in range(count):
            if message := mail.take(ANYONE, key, max(deadline_s - time.monotonic(), 0)):
                with contextlib.suppress(ValueError):
                    yield self._place.site_of(message[0]), differences.decode(message[1])

    def hint(self, error: str, output: str) -> str:
        """Names the files that may have caused this error of the rank's program, if any."""
        try:
            return (missing.hint(self._place, self._mail, self._root, error)
                    or self._likely_cause(error, output))
        except WorldLost:
            return ""

    def _likely_cause(self, error: str, output: str) -> str:
        trace = output.rpartition("Traceback (most recent call last)")[2][-4000:]
        if not self._mail or len(self._firsts) == 1:
            return ""
        self._mail.send(self._firsts, QUESTION, b"?", urgent=True)
        surveys = dict(self._collect(self._mail, ANSWER, len(self._firsts), ANSWER_S))
        return differences.likely_cause(self._between(surveys), error, trace)


def _send(mail: Mail, rank: int, key: bytes, survey: Survey) -> None:
    data = differences.encode(survey)[:BODY_BYTES_MAX]      # the receiver skips one that is cut
    mail.send([rank], key, data, urgent=len(data) <= URGENT_BYTES_MAX)
