"""The record of who took part in each round, and what a replay of it must do. Pure.

It has a line STEP/KIND/SITES for each change. A line holds for all rounds until the next one:

    0/start/a+b         these sites begin
    40/merge/a          b is missing from this exchange on
    60/meet/a+b@48      b enters. It has followed from step 48; with @all, it has not followed
    70/meet/a+b+c@64:b:a        with its donors: the base was of b, and the rest of a
    90/resume/b         the sites have all started again, and are others than before
    93/resume-open/a+b@all      likewise, inside a round of local steps; b got the state of a
    99/weights/HASH     at the end

An entry without donors has all from the first site of its line that keeps its own state.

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
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from ..notes import MEET

START, WEIGHTS, ALL = "start", "weights", "all"
RESUMES = "resume", "resume-open"       # by whether a round is open
FAULTS = DROP, VOID, ROLLBACK = "drop", "void", "rollback"
_NAME = "[a-z0-9-]{1,64}"
_SITE = rf"{_NAME}(?:@all(?::{_NAME})?|@[0-9]{{1,18}}(?::{_NAME}:{_NAME})?)?"
_LINE = re.compile(rf"([0-9]{{1,18}})/([a-z-]{{1,16}})/({_SITE}(?:\+{_SITE}){{0,7}})")
Donors = Mapping[str, Sequence[str]]    # by site: whose base it has, if any, then whose state


class Line(NamedTuple):
    step: int
    kind: str
    sites: Mapping[str, str]        # with the base of each that enters; else ""
    resume: str = ""                # one of RESUMES. A replay repeats it as a meeting
    donors: Donors = {}

    @property
    def keepers(self) -> list[str]:
        """The sites that go on with their own state."""
        return [site for site, base in self.sites.items() if not base]

    def donors_of(self, site: str) -> Sequence[str]:
        return self.donors.get(site) or self.keepers[:1]

    def __str__(self) -> str:
        sites = (":".join([f"{site}@{base}" if base else site, *self.donors.get(site, ())])
                 for site, base in self.sites.items())
        return f"{self.step}/{self.resume or self.kind}/{'+'.join(sites)}"


def parse(text: str) -> list[Line]:
    lines = []
    for word in text.split():
        if not (found := _LINE.fullmatch(word)):
            raise ValueError(f"'{word:.80}' is no line of a run's rounds.txt.")
        sites = {site: rest for site, *rest in
                 (re.split("[@:]", each) for each in found[3].split("+"))}
        kind, resume = (MEET, found[2]) if found[2] in RESUMES else (found[2], "")
        bases = {site: rest[0] if rest else "" for site, rest in sites.items()}
        lines.append(Line(int(found[1]), kind, bases, resume,
                          {site: rest[1:] for site, rest in sites.items() if rest[1:]}))
    return lines


def _has_donors(lines: list[Line], line: Line, site: str) -> bool:
    """Whether a replay has each donor of this entry, in the state that it gave."""
    donors, base = line.donors_of(site), line.sites[site]
    if not donors or donors[-1] not in line.keepers:
        return False
    if base == ALL:
        return True
    before = [each for each in lines if each.step < max(int(base), 1) and each.kind not in FAULTS]
    return bool(before) and donors[0] in before[-1].sites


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
        if line.resume and (not line.keepers or met_steps.count(line.step) > 1):
            raise ValueError(f"sync.between.replay cannot repeat '{line}'. One site must keep its "
                             "own state in a resume, and no other entry may have the same step.")
        if line.kind != WEIGHTS and (unknown := line.sites.keys() - set(sites)):
            raise ValueError(f"sync.between.replay names the site '{min(unknown)}', which the "
                             "spec lacks. Use the spec of the recorded run.")
        if not all(_has_donors(lines, line, site) for site, base in line.sites.items() if base):
            raise ValueError(f"sync.between.replay cannot repeat '{line}'. A site got the state of "
                             "one that was gone, or that did not keep it.")
    return lines


def _next_entry(replay: list[Line], site: str, step: int) -> Line | None:
    return next((line for line in replay if line.step >= step and line.sites.get(site)), None)


def next_base(replay: list[Line], site: str, step: int) -> int | None:
    """The step from which a site follows to its next entry; None if it needs no rounds."""
    line = _next_entry(replay, site, step)
    return int(line.sites[site]) if line and line.sites[site] != ALL else None


def base_donor(replay: list[Line], site: str, step: int) -> str | None:
    """Whose checkpoint that base is."""
    line = _next_entry(replay, site, step)
    return line.donors_of(site)[0] if line else None


def state_donors(replay: list[Line], step: int) -> dict[str, str]:
    """For each site that enters after this step: whose state, or rest, it gets."""
    return {site: line.donors_of(site)[-1] for line in replay if line.step == step
            for site, base in line.sites.items() if base}


class Roster:
    """Equal on all ranks of all sites, because it follows from committed notes."""

    def __init__(self, text: str = "", replay: Collection[Line] = ()) -> None:
        lines = [line for line in parse(text) if line.kind != WEIGHTS]
        self._lines = [line for line in lines if line.kind not in FAULTS]
        self._replay = [line for line in replay if line.kind not in FAULTS]
        self._is_meeting = False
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
        if self._lines and len(sites) < len(self._lines[-1].sites) and not self._is_meeting:
            self._add(Line(step, kind, dict.fromkeys(sites, "")))

    def begin_meeting(self) -> None:
        """After its seal, whose record those who enter get. Only met() says who is lost."""
        self._is_meeting = True

    def met(self, step: int, sites: Collection[str], bases: Mapping[str, int] | None,
            donors: Donors, *, open_readers: Collection[str] = (),
            borrowers: Collection[str] = ()) -> None:
        """bases: of the sites that have followed. None: no site was training.

        open_readers: the sites of the state, if it lies inside a round of local steps.
        """
        present, self._is_meeting = self._lines[-1].sites if self._lines else {}, False
        takers = {*donors, *borrowers, *(site for site in sites if site not in present)}
        line = Line(step, MEET, {site: str((bases or {}).get(site, ALL * (site in takers)))
                                 for site in sites})
        line = line._replace(donors={site: names[-1:] if line.sites[site] == ALL else names
                                     for site, names in donors.items()
                                     if set(names) != set(line.keepers[:1])})
        if step == 0 and not self._lines:
            self._add(Line(0, START, dict.fromkeys(sites, "")))
        elif recorded := [each for each in self._ahead() if each.resume and each.step == step]:
            self._add(recorded[0])
        elif bases is not None:
            self._add(line)
        elif takers or not set(sites) == set(present) == set(open_readers or sites):
            self._add(line._replace(resume=RESUMES[bool(open_readers)]))

    def end(self, step: int, hashes: Mapping[str, str]) -> None:
        """hashes: of the last weights. Raises if a replay has got others."""
        bits = hashlib.sha256(repr(sorted(hashes.items())).encode()).hexdigest()[:16]
        line = Line(step, WEIGHTS, {bits: ""})
        self.text += f"{line}\n"
        for recorded in (each for each in self._replay if each.kind == WEIGHTS and each != line):
            raise RuntimeError(
                f"the replay ends with '{line}', but the record has '{recorded}'. Equal bits need "
                "the same spec, script, data and hardware, and deterministic kernels.")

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

    def keepers_of_resume(self, step: int, is_open: bool) -> list[str]:
        """The sites that keep their state, if the recorded run was resumed here."""
        return [site for line in self._ahead() for site in line.keepers
                if (line.step, line.resume) == (step, RESUMES[is_open])]

    def loses(self, site: str) -> bool:
        """Whether the site goes before the next meeting."""
        return self.lacks(site, sys.maxsize, "")

    def saves(self, step: int) -> bool:
        return any(str(step) in line.sites.values() for line in self._ahead())

    def lacks(self, site: str, step: int, kind: str) -> bool:
        """Whether the site must miss this exchange. Those for a checkpoint may come at others."""
        for line in self._ahead():
            if line.sites.get(site) != "":
                return step > line.step or (step == line.step
                                            and (self._is_meeting or kind == line.kind))
            if line.kind == MEET:
                break
        return False
