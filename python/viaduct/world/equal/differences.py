"""Compares the files of two sites, and puts the result into words. Pure."""
from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from ...common.messages.mail import BODY_BYTES_MAX

# How surely the program reads a path. Only the lack of a NEEDED one gets a notice.
MENTIONED, READ, NEEDED = range(3)
BESIDE = "beside "      # begins the key of a second file that a word may mean
ARGUMENTS = "the arguments"     # the key of an entry whose members stand for the words
SHOWN_MAX = 3
# The ranks have taken different ways, have built different models, or have found no samples.
_PARTED = re.compile(r"calls do not match|WorldLost.* has ended|viaduct: .*Timed out after"
                     r"|expects same model|appears not to match|num_samples=0")


class Found(NamedTuple):
    """A file or a folder that the program names."""

    path: str
    digest: str
    weight: int
    is_new: bool    # the program may have written it
    amount: str     # such as "3 files"
    members: list[str] | None = None    # of a small folder


Survey = Mapping[str, Found]


class Difference(NamedTuple):
    path: str
    text: str
    weight: int
    is_new: bool


def encode(survey: Survey) -> bytes:
    return json.dumps(survey).encode()


def decode(data: bytes | bytearray) -> Survey:
    """Raises ValueError."""
    try:
        survey = {key: Found(*each) for key, each in json.loads(data[:BODY_BYTES_MAX]).items()}
        if all(list(map(type, each[:-1])) == [str, str, int, bool, str]
               and (each.members is None or {type(name) for name in each.members} <= {str})
               for each in survey.values()):
            return survey
    except (TypeError, AttributeError, RecursionError):
        pass
    raise ValueError("a site's list of files is damaged")


def _member(folder: str, name: str) -> str:
    """The folder may end with a pattern."""
    return os.path.join(os.path.dirname(folder) if "*" in folder else folder, name)


def _of_both(sites: Sequence[str], a: Found, b: Found) -> Difference:
    path, other = a.path, "" if a.path == b.path else f", where it is {b.path}"
    amounts = "" if a.amount == b.amount else f" ({a.amount} and {b.amount})"
    text = f"{path} differs between site {sites[0]} and site {sites[1]}{other}{amounts}"
    if a.members is not None and b.members is not None and (
            lone := set(a.members) ^ set(b.members)):
        site, folder = (sites[0], a.path) if min(lone) in a.members else (sites[1], b.path)
        path = _member(folder, min(lone))
        text = f"site {site} has {path}, which site {sites[site == sites[0]]} lacks"
    return Difference(path, text, min(a.weight, b.weight), a.is_new or b.is_new)


def between(sites: Sequence[str], a: Survey, b: Survey) -> Iterator[Difference]:
    shared = [_of_both(sites, a[key], b[key]) for key in a
              if key in b and a[key].digest != b[key].digest]
    yield from shared
    if any(each.weight and not each.is_new for each in shared):
        return      # files that differ also name different paths
    for (has, lacks), own, other in (sites, a, b), (sites[::-1], b, a):
        paths = {each.path for each in other.values()}
        for key, each in own.items():
            if key not in other and each.path not in paths and not key.startswith(BESIDE):
                path = _member(each.path, min(each.members)) if each.members else each.path
                yield Difference(path, f"site {has} has {path}, which site {lacks} lacks",
                                 READ if each.weight == NEEDED else MENTIONED, each.is_new)


def _listed(differences: Sequence[Difference], most: int) -> str:
    texts = list({each.path: each.text for each in differences}.values())
    return "; ".join(texts[:most]) + (f"; and {len(texts) - most} more" if texts[most:] else "")


def notice(differences: Sequence[Difference]) -> str:
    """For the start. Empty if the program's inputs are equal."""
    text = _listed([each for each in differences if each.weight and not each.is_new], SHOWN_MAX)
    return text and (f"the sites have different files: {text}. The program or its arguments name "
                     "them, so the sites may train differently. Unless that is intended, stop the "
                     "run and give all sites the same files")


def arguments_notice(sites: Sequence[str], a: Survey, b: Survey) -> str:
    """Empty if the program's arguments are equal, apart from paths."""
    own, other = (each[ARGUMENTS].members if ARGUMENTS in each else None for each in (a, b))
    if own is None or other is None or (len(own) == len(other) and all(
            first == second or not (first and second) for first, second in zip(own, other))):
        return ""
    return (f"the program has other arguments at site {sites[1]} than at site {sites[0]}, so the "
            "sites may train differently. A joined site keeps the overrides of its `viaduct join`. "
            "Unless the difference is intended, join that site again with the run's worker.args")


def likely_cause(differences: Sequence[Difference], error: str, trace: str) -> str:
    """For a program that has failed. Empty unless its error points to files."""
    def is_named(path: str) -> bool:
        name = os.path.basename(path)
        return "." in name and not name.endswith(".py") and name in trace

    suspects = [each for each in differences if is_named(each.path) or _PARTED.search(error)]
    suspects.sort(key=lambda each: (not is_named(each.path), -each.weight, not each.is_new))
    text = _listed(suspects, 2)
    return text and f"Likely cause: {text}. Outside checkpoint.folder, the sites share no disk"
