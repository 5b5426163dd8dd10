"""Decides what one shared disk would hold if several sites have written one path. No I/O.

The run ends if two sites write different contents into one file of a save at the same time. On one
disk, the ranks might have written different parts of the file. Either version would be wrong.

The preloaded library notes which files were opened with `O_APPEND`. The lines that several sites
append must be joined, but a table that each site rewrites must not be doubled.
"""
from __future__ import annotations

from collections.abc import Sequence

from ....errors import ViaductError
from . import names, rules
from .entries import DIR, FILE, LOG, ROOT, Entry, Listing, ancestors, parent_of

_SITE_BITS = 4
Versions = dict[int, Entry]     # of one path, by the tag of the batch that has written each
Claims = dict[str, Versions]


class Conflict(ViaductError):
    """Reports that two sites have written different state under one name."""


def tag(site: int, number: int) -> int:
    """Makes a site's own number unique among all sites. With the number 0, it is the site."""
    return number << _SITE_BITS | site


def site_of(tagged: int) -> int:
    return tagged % (1 << _SITE_BITS)


def number_of(tagged: int) -> int:
    return tagged >> _SITE_BITS


def winner(versions: Versions) -> int:
    """Returns the tag of the newest version. Among equally new ones, the first site's counts."""
    return max(versions, key=lambda each: (versions[each].version, -site_of(each)))


def claims(listings: Sequence[Listing]) -> Claims:
    """Returns the newest versions of each path. Of a log, it takes the longest or the latest."""
    found: Claims = {}
    for site, listing in enumerate(listings):
        for path, entry in listing.items():
            found.setdefault(path, {})[site] = entry
    return {path: _newest(path, versions) for path, versions in found.items()}


def _newest(path: str, versions: Versions) -> Versions:
    version = max(entry.version for entry in versions.values())
    newest = {site: entry for site, entry in versions.items() if entry.version == version}
    if any(entry.kind != LOG for entry in newest.values()):
        return newest
    site = max(newest, key=lambda each: newest[each].mtime_ns if names.is_rewritten(path)
               else newest[each].size_bytes)
    return {site: newest[site]}


def is_harmless(path: str, one: Entry, other: Entry) -> bool:
    """Returns whether a program could resume with either of these."""
    kinds = {one.kind, other.kind}
    return DIR not in kinds and (
        LOG in kinds or names.is_log(path) or (kinds == {FILE} and names.may_differ(path)))


def check(path: str, versions: Versions, sites: Sequence[str]) -> None:
    """Raises Conflict if the versions, which have their hashes, hold different state."""
    first, *others = sorted(versions, key=site_of)
    for other in others:
        pair = versions[first], versions[other]
        if not Entry.equals(*pair) and not is_harmless(path, *pair):
            raise Conflict(
                f"sites {sites[site_of(first)]} and {sites[site_of(other)]} have different files "
                f"{path} in checkpoint.folder, and a copy can hold only one. Let one rank write "
                "it, or put the rank into its name. If it is older than the run, remove one. If "
                f"no resume needs it, add {rules.line_for('local', path)} to the spec.")


def folder_conflict(path: str) -> Conflict:
    return Conflict(f"{path} in checkpoint.folder is a folder at one site, and a file at another. "
                    "Give them different names.")


def resolve(found: Claims) -> Listing:
    """Returns the winners, with all their folders."""
    listing = {path: versions[winner(versions)] for path, versions in found.items()}
    for path, entry in sorted(listing.items()):
        for folder in ancestors(path):      # one site may have deleted what another has written to
            if listing.setdefault(folder, Entry(DIR, mode=0o755)).kind != DIR:
                raise folder_conflict(folder)
        parent = parent_of(path)
        if path != ROOT and entry.kind != LOG and listing[parent].mtime_ns < entry.mtime_ns:
            listing[parent] = listing[parent]._replace(mtime_ns=entry.mtime_ns)
    return listing
