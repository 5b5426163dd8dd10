"""Sites with their own batch size or accumulation. A pure core, equal at all readers.

A portion is what each reader of a site takes in one turn: a batch size and a count of batches. The
counts have no common divisor, so a step is one turn or several.

A script does not declare its accumulation. So the first step deals the samples as if all sites were
equal, and its notes show the portions. A site scales its sum before the servers add it, so that
exchange is repeated if the portions are new. Equal sites never repeat an exchange, and their weight
stays exactly 1.
"""
from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from .records import Notes

Portions = dict[str, list[int]]     # by site; empty if all are equal
FAR = 1 << 62                       # batches


def site_of(reader: str) -> str:
    return reader.rpartition("/")[0]


def among(portions: Mapping[str, Sequence[int]], readers: Iterable[str]) -> Portions:
    """Those of these readers. Empty while one is unknown: the next commit shows all again."""
    sites = dict.fromkeys(map(site_of, readers)) if portions else {}
    if any(site not in portions for site in sites) or len({tuple(portions[s]) for s in sites}) < 2:
        return {}
    common = math.gcd(*(portions[site][1] for site in sites))
    return {site: [portions[site][0], portions[site][1] // common] for site in sites}


def remembered(last: Portions, present: Portions, notes: Notes) -> Portions:
    """Also those of sites that are away, while the others keep theirs."""
    keeps = bool(last) and among(last, notes) == present and all(
        last.get(site_of(name), ())[:1] == note.get("portion", [0])[:1]
        for name, note in notes.items())
    return last if keeps else present


def guessed(last: Portions, first_reader: str, readers: Sequence[str]) -> Portions:
    """A site that returns has its last portion, and a new one that of the first site."""
    first = last.get(site_of(first_reader))
    return {**dict.fromkeys(map(site_of, readers), first), **last} if first else {}


class FirstStep(NamedTuple):
    """What the others expect of a site that enters inside a pass."""

    batch: int
    batches: int    # in a step
    left: int       # in the pass; FAR until a stream shows its end

    def is_apart(self, batch: int, taken: int, left: int | None) -> bool:
        """Whether the pass may end elsewhere for this site, before any commit can prevent that.

        left None: the site has asked for a batch behind the end.
        """
        fits = batch == self.batch and taken == min(self.batches, self.left) and (
            left is not None or self.left < self.batches)
        return not fits and (not left or self.left <= self.batches)


def told(notes: Notes, known: Portions) -> tuple[Portions, bool]:
    """What the newest step has shown, and whether that includes the counts. If not, they stay."""
    said = {(site_of(name), note["portion"][0], note["portion"][1]) for name, note in notes.items()}
    found = {site: [batch, count] for site, batch, count in said}
    counted = len(found) == len(said) and all(count for _, count in found.values())
    if not counted:
        found = {site: [batch, known.get(site, [0, 1])[1]] for site, (batch, _) in found.items()}
    return among(found, notes), counted


def widths(portions: Iterable[Sequence[int]]) -> list[int]:
    """The smallest whole numbers in the ratio of the samples."""
    shares = [batch * count for batch, count in portions]
    common = math.gcd(*shares)
    return [share // common for share in shares]


def weights(portions: Portions, readers: Sequence[str]) -> dict[str, float]:
    """Of a reader of each site. Their mean over the readers is 1."""
    shares = {site: batch * count for site, (batch, count) in among(portions, readers).items()}
    total = sum(shares[site_of(reader)] for reader in readers) if shares else 0
    return {site: share * len(readers) / total for site, share in shares.items()}


def units_of(left: int, widths: Sequence[int]) -> list[int]:
    """Of each reader, if the queue is laid out in rows, and each has `width` of their columns."""
    (rows, more), found = divmod(left, sum(widths)), []
    for width in widths:
        found.append(rows * width + min(max(more, 0), width))
        more -= width
    return found


def turn_count(units: Sequence[int], portions: Sequence[Sequence[int]], drop_last: bool) -> int:
    """All readers make equally many turns, and no batch is empty."""
    each = [(own, batch * count, count) for own, (batch, count) in zip(units, portions)]
    if drop_last:
        return min(own // share for own, share, _ in each)
    return min(max(-(-own // share) for own, share, _ in each),
               *(own // count for own, _, count in each))


def units_before(index: int, turns: int, units: int, portion: Sequence[int]) -> int:
    """Where batch `index` begins among a reader's units. The batches of a short last turn are
    equally short. If they would have less than two units, so are those of the turn before."""
    batch, count = portion
    batches = turns * count
    units, full = min(units, batches * batch), batches - count
    if index >= batches:
        return units
    if full and units - full * batch < 2 * count:
        full -= count
    whole = min(index, full)
    start = min(whole * batch, units - (batches - whole))
    return start + (units - start) * (index - whole) // (batches - full)
