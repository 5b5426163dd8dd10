"""The record of who took part in each round, and what a replay of it must do. Pure.

It has a line STEP/KIND/SITES for each change. A line holds for all rounds until the next one:

    0/start/a+b         these sites begin
    40/merge/a          b is missing from this exchange on
    60/meet/a+b@48      b enters. It has followed from step 48; with @all, it has not followed
    90/resume/b         the sites have all started again, and are others than before
    93/resume-open/a+b@all      likewise, inside a round of local steps; b got the state of a
    99/weights/HASH     at the end

Other lines name what a fault has caused, because a replay may have sound hardware:

    20/drop/b           b has found a fault after this step, and drops its round
    30/void/b           nobody applies this round, because the weights of b have exploded
    50/rollback/a+b     these sites return to an earlier state

Each label has the record so far. So it has no line of a history that the run has given up.
"""
from __future__ import annotations

import hashlib
import re
import sys
from collections.abc import Collection, Mapping
from typing import NamedTuple

from .notes import MEET

START, WEIGHTS, ALL = "start", "weights", "all"
RESUMES = "resume", "resume-open"       # by whether a round is open
FAULTS = DROP, VOID, ROLLBACK = "drop", "void", "rollback"
_SITE = r"[a-z0-9-]{1,64}(?:@(?:all|[0-9]{1,18}))?"
_LINE = re.compile(rf"([0-9]{{1,18}})/([a-z-]{{1,16}})/({_SITE}(?:\+{_SITE}){{0,7}})")


class Line(NamedTuple):
    step: int
    kind: str
    sites: Mapping[str, str]        # with the base of each that enters; else ""
    resume: str = ""                # one of RESUMES. A replay repeats it as a meeting

    def __str__(self) -> str:
        sites = (f"{site}@{base}" if base else site for site, base in self.sites.items())
        return f"{self.step}/{self.resume or self.kind}/{'+'.join(sites)}"


def parse(text: str) -> list[Line]:
    lines = []
    for word in text.split():
        if not (found := _LINE.fullmatch(word)):
            raise ValueError(f"'{word:.80}' is no line of a run's rounds.txt.")
        sites = (each.partition("@") for each in found[3].split("+"))
        kind, resume = (MEET, found[2]) if found[2] in RESUMES else (found[2], "")
        lines.append(Line(int(found[1]), kind, {site: base for site, _, base in sites}, resume))
    return lines


def to_replay(text: str, sites: Collection[str]) -> list[Line]:
    """Of sync.between.replay."""
    lines = parse(text)
    met_steps = [line.step for line in lines if line.kind == MEET]
    for i, line in enumerate(lines):
        if (line.kind == START) != (i == 0):
            raise ValueError(f"sync.between.replay cannot repeat '{line}'. It needs the whole "
                             "record of one run.")
        if line.kind == "copy":
            raise ValueError(f"sync.between.replay cannot repeat '{line}'. A site was lost while "
                             "the sites copied weights that differed.")
        if line.resume and (all(line.sites.values()) or met_steps.count(line.step) > 1):
            raise ValueError(f"sync.between.replay cannot repeat '{line}'. One site must keep its "
                             "own state in a resume, and no other entry may have the same step.")
        if line.kind != WEIGHTS and (unknown := line.sites.keys() - set(sites)):
            raise ValueError(f"sync.between.replay names the site '{min(unknown)}', which the "
                             "spec lacks. Use the spec of the recorded run.")
    return lines


def next_base(replay: list[Line], site: str, step: int) -> int | None:
    """The step from which a site follows to its next entry; None if it needs no rounds."""
    base = next((line.sites[site] for line in replay
                 if line.step >= step and line.sites.get(site)), ALL)
    return None if base == ALL else int(base)


class Roster:
    """Equal on all ranks of all sites, because it follows from committed notes."""

    def __init__(self, text: str = "", replay: Collection[Line] = ()) -> None:
        lines = [line for line in parse(text) if line.kind != WEIGHTS]
        self._lines = [line for line in lines if line.kind not in FAULTS]
        self._replay = [line for line in replay if line.kind not in FAULTS]
        self._resuming = False
        self._faults = [line for line in replay if line.kind in FAULTS]
        self.text = "".join(f"{line}\n" for line in lines)

    def note(self, step: int, kind: str, sites: Collection[str]) -> None:
        """One of FAULTS. A run of one site has no record."""
        if self._lines:
            self.text += f"{Line(step, kind, dict.fromkeys(sites, ''))}\n"

    def _add(self, line: Line) -> None:
        self._lines.append(line)
        self.text += f"{line}\n"

    def hear(self, step: int, kind: str, sites: Collection[str]) -> None:
        if self._lines and len(sites) < len(self._lines[-1].sites) and not self._resuming:
            self._add(Line(step, kind, dict.fromkeys(sites, "")))

    def met(self, step: int, sites: Collection[str], bases: Mapping[str, int] | None,
            open_readers: Collection[str] = (), borrowers: Collection[str] = ()) -> None:
        """bases: of the sites that have followed. None: no site was training.

        open_readers: the sites of the state, if it lies inside a round of local steps.
        """
        present, self._resuming = self._lines[-1].sites if self._lines else {}, False
        if recorded := [line for line in self._ahead() if line.resume and line.step == step]:
            self._add(recorded[0])
        elif bases is not None:
            self._add(Line(step, MEET, {
                site: str(bases.get(site, "" if site in present else ALL)) for site in sites}))
        elif step == 0:
            self._lines, self.text = [], ""
            self._add(Line(0, START, dict.fromkeys(sites, "")))
        elif borrowers or not set(sites) == set(present) == set(open_readers or sites):
            self._add(Line(step, MEET, {site: ALL * (site in borrowers or site not in present)
                                        for site in sites}, RESUMES[bool(open_readers)]))

    def end(self, step: int, hashes: Mapping[str, str]) -> None:
        """hashes: of the last weights. Raises if a replay has got others."""
        bits = hashlib.sha256(repr(sorted(hashes.items())).encode()).hexdigest()[:16]
        line = Line(step, WEIGHTS, {bits: ""})
        self.text += f"{line}\n"
        for recorded in (each for each in self._replay if each.kind == WEIGHTS and each != line):
            raise RuntimeError(
                f"the replay ends with '{line}', but the record has '{recorded}'. Equal bits need "
                "the same spec, script, data and hardware, and deterministic kernels." + (
                    " With three or more sites, one that entered may also have got its state from "
                    "another site this time; the record does not name that site."
                    if any(len(each.sites) > 2 for each in self._replay)
                    and any(each.kind == MEET for each in self._replay) else ""))

    # ---- in a replay ----
    def recorded(self, kind: str, site: str, after_step: int, last_step: int) -> int:
        """The step of such a fault between these; 0 if there was none."""
        return next((line.step for line in self._faults if line.kind == kind
                     and site in line.sites and after_step < line.step <= last_step), 0)

    def _ahead(self) -> list[Line]:
        """Behind the newest meeting."""
        met = max((line.step for line in self._lines if line.kind == MEET), default=-1)
        passed = max((i for i, line in enumerate(self._replay)
                      if line.kind == MEET and line.step <= met), default=0)
        return [line for line in self._replay[passed + 1:] if line.kind != WEIGHTS]

    def meets(self, step: int) -> bool:
        return any(line[:2] == (step, MEET) and not line.resume for line in self._ahead())

    def begin_resume(self, step: int, is_open: bool) -> list[str]:
        """The sites that keep their state, if the recorded run was resumed here."""
        kept = [site for line in self._ahead() for site, base in line.sites.items()
                if (line.step, line.resume) == (step, RESUMES[is_open]) and not base]
        self._resuming = bool(kept)
        return kept

    def loses(self, site: str) -> bool:
        """Whether the site goes before the next meeting."""
        return self.lacks(site, sys.maxsize, "")

    def saves(self, step: int) -> bool:
        return any(str(step) in line.sites.values() for line in self._ahead())

    def lacks(self, site: str, step: int, kind: str) -> bool:
        """Whether the site must miss this exchange. Those for a checkpoint may come at others."""
        for line in self._ahead():
            if line.sites.get(site) != "":
                missed = line.resume or ("compare" if line.kind == MEET else line.kind)
                return step > line.step or (step, kind) == (line.step, missed)
            if line.kind == MEET:
                break
        return False
