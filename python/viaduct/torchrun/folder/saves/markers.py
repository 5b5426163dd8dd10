"""Decides which files make one save, and by its last file whether it is finished. No I/O."""
from __future__ import annotations

import bisect
from collections.abc import Iterable, Mapping, Sequence

from ..files import entries, names, union
from ..files.entries import Listing
from ..files.ledger import History
from ..files.union import Claims


def _without_metadata(listing: Listing) -> str:
    """Names a folder of the newest distributed checkpoint that lacks .metadata, or nothing.

    torch.distributed.checkpoint, which may save in other processes, writes that file last.
    """
    saves = entries.saves(listing)
    step = max((entry.step for entry in saves.values()), default=0)
    finished = {entries.parent_of(path) for path in listing if path.endswith(".metadata")}
    return min((f"{entries.parent_of(path)} has no file .metadata" for path, entry in saves.items()
                if path.endswith(".distcp") and entry.step == step
                and entries.parent_of(path) not in finished), default="")


def save_steps(history: History, clocks: Iterable[Sequence[int]]) -> set[int]:
    """Returns the last step of each save that is not copied yet. clocks: of the cuts, in order."""
    found, begun = set(), [0] * len(history.later)
    for clock in clocks:
        written = {put.path: put.entry.step for batches, first, last
                   in zip(history.later, begun, clock) for batch in batches
                   if first < batch.number <= last for put in batch.puts
                   if put.entry.kind in (entries.FILE, entries.LINK)}
        if names.given().marker:
            is_whole = any(map(names.is_marker, written))
        else:
            is_whole = any(path.endswith(".metadata") for path in written) or not any(
                path.endswith(".distcp") for path in written)
        if written and is_whole:
            found.add(max(written.values()))
            begun = list(clock)
    return found


def by_save(claims: Claims, steps: Sequence[int], jobs: Mapping[str, Sequence[int]]) -> Claims:
    """Gives all files of a save one step, so that nothing parts a save in the background.

    That is the step at which its job has begun, or else its last one. steps: of save_steps(),
    sorted. jobs: of Savers.files(). Files from before this start have the tag 0.
    """
    def last(step: int) -> int:
        index = bisect.bisect_left(steps, step)
        return steps[index] if step and index < len(steps) else step

    def began(path: str, step: int) -> int:
        """Returns the first step of the job that has written a file, or 0.

        A job may have renamed a folder above the file. The keeper sees a write a step late.
        """
        above = (path, *entries.ancestors(path)) if jobs else ()
        first, end = next((jobs[each] for each in above if each in jobs), (0, 0))
        return first if first <= step <= end + 1 else 0

    of_jobs = {last(entry.step) for path in jobs for entry in claims.get(path, {}).values()}

    def dated(path: str, step: int) -> int:
        return began(path, step) or (step if last(step) in of_jobs else last(step))

    return {path: {tag: entry._replace(step=dated(path, entry.step)) if tag else entry
                   for tag, entry in versions.items()} for path, versions in claims.items()}


def unmarked(claims: Claims, paths: Iterable[str]) -> list[str]:
    """Returns those of these files of saves that no later marker proves, and no .metadata."""
    def step(path: str) -> int:
        return max((entry.step for entry in claims.get(path, {}).values()), default=0)

    return [path for path in ([] if names.given().marker else paths) if names.is_save(path)
            and step(path) > step(entries.below(entries.parent_of(path), ".metadata"))
            and any(entry.kind == entries.FILE for entry in claims[path].values())]


def doubt(claims: Claims) -> str:
    """Returns why the newest save is unfinished, or nothing."""
    tags = {path: union.winner(versions) for path, versions in claims.items()}
    listing = {path: claims[path][tag] for path, tag in tags.items()}
    if not names.given().marker:
        return _without_metadata(listing)
    markers = [path for path, entry in listing.items()
               if names.is_marker(path) and entry.kind != entries.DIR and tags[path]]
    if not markers:
        return f"no new file matches checkpoint.marker, which is {names.given().marker}"
    last = max(markers, key=lambda path: (listing[path].step, listing[path].mtime_ns))
    marker, site = listing[last], union.site_of(tags[last])
    for path, entry in sorted(entries.saves(listing).items()):
        # The clocks of two sites cannot be compared.
        is_behind = union.site_of(tags[path]) == site and entry.mtime_ns > marker.mtime_ns
        if tags[path] and (entry.step > marker.step or (entry.step == marker.step and is_behind)):
            return f"the program has written {path} after {last}, which checkpoint.marker names"
    return ""
