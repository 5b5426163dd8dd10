"""What the sites tell each other in each round, and what all conclude from it. Pure."""
from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from ...common.messages.place import Site
from ..channel import Refused

NOTE_BYTES = 512
COUNT_MAX = 1 << 40
RANKS_MAX = 1 << 16
# A start has begun with the first round in which no site meets.
# ENDED: the programs were ended before they had finished, and their last save is copied.
MEETS, RESTORES, RUNS, ENDED, DONE = range(5)


class Past(NamedTuple):
    """The newest start of the program that a site knows of."""

    starts: int = 0
    step: int = 0
    first_step: int = 0
    duration_ms: int = 0    # since its first step
    # A saving.batches.Batch:
    batch_ranks: int = 0
    rank_samples: int = 0
    epoch_steps: int = 0
    rank_batches: int = 0


class Note(NamedTuple):
    launch: int     # the incarnation of the site's ranks
    nonce: int
    ranks: int
    nodes: int
    stage: int = MEETS
    copy: int = 0           # when DONE: the step of the last copy
    before: Past = Past()   # stays as it is during a start
    now: Past = Past()
    lines: int | None = None    # that of Site, in a run that saves connections


Notes = Mapping[int, Note]  # by the site's index in the spec


class Start(NamedTuple):
    number: int
    sites: tuple[Site, ...]
    before: Past


def encode(note: Note) -> bytes:
    return json.dumps(note).encode().ljust(NOTE_BYTES)


def _counts(values: object, length: int) -> list[int]:
    if not (isinstance(values, list) and len(values) == length
            and all(type(each) is int and 0 <= each < COUNT_MAX for each in values)):
        raise ValueError(f"{length} counts were expected")
    return values


def past_of(values: object) -> Past:
    is_old = isinstance(values, list) and len(values) == 4      # as release 0.3.0 has stored it
    return Past(*_counts(values, 4 if is_old else len(Past._fields)))


def decode(data: bytes) -> Note:
    """Parses a site's note. Raises ValueError."""
    values = json.loads(data[:NOTE_BYTES])
    if not isinstance(values, list) or len(values) != len(Note._fields):
        raise ValueError("a site's note is no list of its fields")
    if (lines := values.pop()) is not None:
        _counts([lines], 1)
    launch, nonce, ranks, nodes, stage, copy = _counts(values[:-2], 6)
    if not 0 < nodes <= ranks <= RANKS_MAX or stage > DONE:
        raise ValueError("a site's note is out of range")
    return Note(launch, nonce, ranks, nodes, stage, copy, past_of(values[-2]), past_of(values[-1]),
                lines)


def stage_of(notes: Notes) -> int:
    """Returns the stage of the slowest site."""
    return min((note.stage for note in notes.values()), default=MEETS)


def last_copy(notes: Notes) -> int | None:
    """Returns the last copy, or None while the run goes on. One site speaks for all ranks."""
    return max((note.copy for note in notes.values() if note.stage == DONE), default=None)


def answer(mine: Note, site: int, notes: Notes) -> Note:
    """Returns the next note of a site that has no start yet.

    A round may hold the note of a launch that has died since. So the sites meet until all of them
    do, and confirm that in one more round.
    """
    past = max([mine.now, *(note.now for note in notes.values())])
    met = notes.get(site) == mine and all(note.stage == MEETS for note in notes.values())
    return mine._replace(stage=RESTORES if met else MEETS, before=past, now=past)


def start_of(notes: Notes, names: Sequence[str], site: int, launch: int) -> Start | None:
    """Returns the start in which this launch of a site takes part, the same in all its rounds.

    Raises Refused if the ranks of the sites would choose different servers, and wait for ever.
    """
    if stage_of(notes) == MEETS or site not in notes or notes[site].launch != launch:
        return None
    ordered = sorted(notes.items())
    by_saving = {note.lines is not None: names[number] for number, note in ordered}
    if len(by_saving) > 1:
        raise Refused(
            f"the specs of sites {by_saving[True]} and {by_saving[False]} disagree: only the first "
            "limits the connections of joined nodes. A joined site keeps the spec with which it "
            "first joined. Undo the change of `connections` or of the sites' sizes, or join again "
            "with a new token")
    launches = [(number, note.launch, note.nonce) for number, note in ordered]
    digest = hashlib.sha256(json.dumps(launches).encode()).digest()
    return Start(int.from_bytes(digest[:8], "little") >> 1,
                 tuple(Site(names[n], n, note.ranks, note.nodes, note.lines or 0)
                       for n, note in ordered),
                 max(note.before for note in notes.values()))
