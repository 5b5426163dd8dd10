"""Decides what a difference between two sites means, and puts it into words. Pure.

A file that each site writes and reads before the first step is an input. A shared disk would give
all ranks one file, which matters for a random split. Later files are outputs, which must not stop a
run at night.

A missing file stops the run only if the miss was an open, or if another rank than rank 0 reads the
file. All ranks often ask whether a file exists, and only rank 0 then reads it.

A write at one site counts only if another site reads the path afterwards, because all ranks often
read a file that rank 0 updates later.
"""
from __future__ import annotations

import json
import os
import re
from collections.abc import Sequence
from typing import NamedTuple

from .arguments import holds_settings
from .places import IGNORED, INPUT

STOP, INFORMATION = "files_differ", "files_may_differ"      # kinds of notice
ARGUMENTS, LENGTHS = "arguments_differ", "data_differ"
NOTHING, WATCH, LATER = "", "watch", "later"
BEFORE_START = 1    # as the time of a write
SHOWN_MAX = 3
_SEND = "name it in worker.inputs, which sends a small file even if it holds a secret"
USE_FOLDER = "Choose a path inside checkpoint.folder"
_REMEDY = "If that is on purpose, add `local: [{}]` below `worker` in the spec"


class Side(NamedTuple):
    """What one site knows of a path."""

    shown: str
    kind: int           # of places.py
    size_bytes: int
    has_read: bool      # the present content
    written_ns: int     # when its program first wrote the path, or 0
    is_edited: bool     # something else has changed it during this start
    is_open: bool       # for writing
    replaced_ns: int = 0    # when it changed between two of this site's reads
    is_lone: bool = False   # no rank but rank 0 has read it


class Difference(NamedTuple):
    """A path as two sites see it. Both pairs have the site with the lower number first."""

    sites: Sequence[str]
    sides: Sequence[Side]


def of_read(own: Side, other: Side, read_ns: int, is_first_site: bool) -> str:
    """Judges a file that this site has read. Both times are by this site's clock.

    The disk of rank 0's site stands for torchrun's shared disk. So what only that site reads
    gives torchrun's result, whatever lies at the other sites.
    """
    if IGNORED in (own.kind, other.kind) or own.written_ns or not own.has_read:
        return NOTHING
    if max(other.written_ns, other.replaced_ns) > read_ns:
        return WATCH    # a further read would miss that write
    if own.replaced_ns > max(other.written_ns, other.replaced_ns):
        return NOTHING  # a shared disk would hold this content; the other site watches its own
    if other.is_open:
        return LATER
    if other.is_edited and not other.has_read:
        return NOTHING
    matters = not is_first_site or other.has_read or other.written_ns
    is_shard = os.path.basename(own.shown) != os.path.basename(other.shown) and not (
        holds_settings(own.shown))
    return STOP if matters and not is_shard and own.kind == other.kind == INPUT else INFORMATION


def of_made(own: Side, other: Side) -> str:
    """Judges, at the first step, a file that both sites have written and read.

    With a shared disk, all ranks would train with one of the two. An open file is a log.
    """
    are_inputs = all(side.kind == INPUT and side.written_ns and side.has_read and not side.is_open
                     for side in (own, other))
    return STOP if are_inputs and own.written_ns > BEFORE_START else NOTHING


def of_miss(kind: int, other: Side, is_final: bool, was_opened: bool) -> str:
    """Judges a path that this site has missed. is_final: it trains, and is not making it.

    A mere exists() is no evidence if only rank 0 reads the file: this site may not need it.
    """
    if kind != INPUT or other.kind != INPUT or not other.has_read:
        return NOTHING
    is_needed = was_opened or not other.is_lone
    return STOP if is_final and is_needed and not other.written_ns else INFORMATION


def _word(path: str) -> str:
    path = re.sub(r"/[^/]*[*?\[].*", "", path)      # worker.local refuses such a name
    return path if re.fullmatch(r"[\w/][\w./-]*", path) else json.dumps(path)


def _text(difference: Difference) -> str:
    (a, b), (first, second) = difference.sites, difference.sides
    text = f"{first.shown} differs between site {a} and site {b}"
    if first.shown != second.shown:
        text += f", where it is {second.shown}"
    if first.size_bytes != second.size_bytes:
        text += f" ({first.size_bytes} and {second.size_bytes} bytes)"
    return text


def _listed(differences: Sequence[Difference]) -> tuple[str, str]:
    """Returns the text, and the list for worker.local."""
    paths = list(dict.fromkeys(each.sides[0].shown for each in differences))
    text = _text(differences[0])
    if len(paths) > 1:
        more = len(paths) - SHOWN_MAX
        text += f". So does {', '.join(paths[1:SHOWN_MAX])}" + f", and {more} more" * (more > 0)
        if folder := os.path.commonprefix(paths).rpartition("/")[0]:
            paths = [folder]
    return text, ", ".join(map(_word, paths[:SHOWN_MAX]))


def of_others(differences: Sequence[Difference]) -> str:
    return (f"{_listed(differences)[0]}. The run continues, because that is a cache, a temporary "
            "file, a shard with a name of its own, or a file that only the site of rank 0 has read"
            ". If it is an input, give all sites the same. Otherwise name it in worker.local")


def of_inputs(differences: Sequence[Difference]) -> str:
    text, paths = _listed(differences)
    writers = [site for site, side in zip(*differences[0]) if side.written_ns]
    remedy = ("The program reads it, so give all sites the same file",
              f"The program has written it only at site {''.join(writers)}, and the sites share no "
              f"disk. {USE_FOLDER}",
              "Each site has written its own, and has then read it. If that is random, give all "
              "sites one seed, or let rank 0 write it inside checkpoint.folder")[len(writers)]
    return f"{text}. {remedy}. {_REMEDY.format(paths)}"


def of_samples(path: str) -> str:
    return (f"the run was too short to compare all of {path} between the sites. Its size and 64 "
            "samples are equal. To be sure of large files, compare their checksums yourself")


def of_nodes(site: str, path: str, ranks: Sequence[int]) -> str:
    return (f"{path} differs between the nodes of rank {ranks[0]} and rank {ranks[1]} at site "
            f"{site}. The program reads it, so give all nodes the same file. "
            + _REMEDY.format(_word(path)))


def of_series(sites: Sequence[str], counts: Sequence[int], example: str) -> str:
    folder, name = os.path.split(example)
    return (f"the program lists {folder}, where site {sites[0]} has {counts[0]} files like {name}, "
            f"and site {sites[1]} has {counts[1]}. So the ranks would skip or repeat files. Give "
            f"all sites the same files. {_REMEDY.format(_word(folder))}")


def in_vain(site: str, path: str, owner: str) -> str:
    return f"site {site} has looked in vain for {path}, which site {owner} has"


def of_missing(site: str, path: str, owner: str) -> str:
    return (f"{in_vain(site, path, owner)} read. The sites share no disk, so put it at each site, "
            f"or {_SEND}. " + _REMEDY.format(_word(path)))


def of_arguments(sites: Sequence[str], options: Sequence[str]) -> str:
    return (f"the program has other arguments at site {sites[1]} than at site {sites[0]}: they "
            f"differ in {', '.join(options[:SHOWN_MAX])}. Only paths may differ. An override of "
            "worker.args replaces the whole list, so join that site again with all arguments")


def of_lengths(sites: Sequence[str], lengths: Sequence[int], where: str) -> str:
    return (f"the DistributedSampler of {where} has {lengths[0]} samples at site {sites[0]}, and "
            f"{lengths[1]} at site {sites[1]}. So the ranks would skip or repeat samples. Give all "
            "sites the same data")


def likely_cause(misses: Sequence[Sequence[str]], output: str) -> str:
    """Explains a program's failure. misses: the arguments of in_vain(), the newest first."""
    named = sorted(misses, key=lambda each: os.path.basename(each[1]) not in output)
    text = "; ".join(in_vain(*each) for each in named[:2])
    return text and (f"Likely cause: {text}. Outside checkpoint.folder, the sites share no disk. "
                     f"Put the file at each site, or {_SEND}")
