"""What one shared disk would hold, given what each site holds. No I/O."""
from __future__ import annotations

from collections.abc import Sequence

from ...errors import ViaductError
from . import names
from .entries import ABSENT, DIR, FILE, GONE, LOG, Entry, Listing, ancestors

Claims = dict[str, dict[int, Entry]]    # by path and site


class Conflict(ViaductError):
    """All sites raise it."""


def advance(before: Listing, base: Listing, found: Listing, step: int) -> Listing:
    """Gives what was `found` versions and steps, and adds what is gone.

    before: the last result. base: the site's folder after the last delivery.
    """
    listing = {}
    for path in {*found, *base, *before}:
        now, old, seen = (each.get(path, ABSENT) for each in (found, base, before))
        is_newer = seen.version > old.version
        if now.kind == GONE and seen.kind == DIR and (is_newer or old.kind == DIR):
            # Other sites may have files in it, which this site has never seen.
            listing[path] = Entry(GONE, content=_new_path(path, before, found),
                                  version=old.version + 1, step=step)
        elif is_newer and now.stamp == seen.stamp:
            listing[path] = seen._replace(kind=now.kind)
        elif now.stamp != old.stamp:
            listing[path] = now._replace(version=old.version + 1, step=step)
        elif path in base:
            listing[path] = old._replace(kind=now.kind, inode=now.inode)
    return listing


def _new_path(old: str, before: Listing, found: Listing) -> str:
    """Of a folder that was renamed. A new folder may have got the inode of a deleted one."""
    for new, entry in found.items():
        if entry.kind == DIR and entry.inode == before[old].inode and any(
                each.has_bytes and found.get(new + path[len(old):], ABSENT).stamp == each.stamp
                for path, each in before.items() if path.startswith(old + "/")):
            return new
    return ""


def claims(listings: Sequence[Listing]) -> Claims:
    """For each path, the sites that have its newest version."""
    found: Claims = {}
    for path in sorted({path for listing in listings for path in listing}):
        found[path] = _newest({site: listing[path] for site, listing in enumerate(listings)
                               if path in listing})
    gone = {path: _first(each) for path, each in found.items() if _first(each).kind == GONE}
    for path in [path for path in found if path not in gone]:
        folder = next((each for each in ancestors(path) if each in gone), None)
        entry = _first(found[path])
        if folder and entry.step <= gone[folder].step:
            if gone[folder].content:
                found.setdefault(gone[folder].content + path[len(folder):], found[path])
            found[path] = {0: Entry(GONE, version=entry.version + 1, step=entry.step)}
    for path in [path for path, each in found.items() if _first(each).kind != GONE]:
        for folder in ancestors(path):
            entry = _first(found.get(folder, {0: ABSENT}))
            if entry.kind == GONE:      # a site has written into it later
                found[folder] = {0: Entry(DIR, mode=0o755, version=entry.version + 1)}
            elif entry.kind != DIR:
                raise Conflict(f"{folder} in checkpoint.folder is a folder at one site, and "
                               "a file at another. Give them different names.")
    return found


def _first(by_site: dict[int, Entry]) -> Entry:
    return by_site[min(by_site)]


def _newest(by_site: dict[int, Entry]) -> dict[int, Entry]:
    version = max(entry.version for entry in by_site.values())
    newest = {site: entry for site, entry in by_site.items() if entry.version == version}
    gone = {site: entry for site, entry in newest.items() if entry.kind == GONE}
    return {site: entry for site, entry in newest.items() if site not in gone and not (
        entry.kind == DIR and any(entry.step <= each.step for each in gone.values()))} or gone


def resolve(found: Claims, sites: Sequence[str]) -> Listing:
    """Of claims with their hashes. Among logs and descriptions, the first site's counts."""
    for path, by_site in found.items():
        first = _first(by_site)
        for site, entry in by_site.items():
            kinds = {first.kind, entry.kind}
            is_harmless = DIR not in kinds and (
                LOG in kinds or names.is_log(path) or (kinds == {FILE} and names.may_differ(path)))
            if not entry.equals(first) and not is_harmless:
                raise Conflict(
                    f"sites {sites[min(by_site)]} and {sites[site]} have different files {path} "
                    "in checkpoint.folder, and a copy can hold only one. Let one rank write it, "
                    "or put the rank into its name. If it is older than the run, remove one.")
    return {path: _first(by_site) for path, by_site in found.items()}
