"""Makes a copy for `--resume --from`, of a save that has no copy of its own.

That save lies in the folder or in a later copy. run/resume/origin_save.c starts this module:

    python3 -m viaduct.torchrun.folder.start.going_back FOLDER SAVE GENERATION SETTINGS [TARGET]

It prints the save's step. Without TARGET, it only looks whether the save exists.
"""
from __future__ import annotations

import contextlib
import json
import os
import secrets
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from ....common.checkpoint.directory import label_of
from ....errors import ViaductError
from ..contents.pool import Pool
from ..exchange import journal, left
from ..exchange.journal import BATCHES, Journal
from ..files import disk, entries, ledger, modes, names, rules, stored
from ..files.entries import DIR, FILE, Entry, Listing
from ..files.stored import UNSURE_CHARS_MAX, Copy
from ..saves import deletions, doubtful
from . import restoring

STEPS_NAMED = 12


class Found(NamedTuple):
    step: int
    listing: Listing        # a file without a content lies only in the folder
    source: Copy | None     # has the other contents
    unsure: str = ""        # names files whose version of that step is lost
    lacking: tuple[str, ...] = ()   # files of other saves that have not arrived in the folder


def _copies(run: Path) -> list[Copy]:
    """Returns all copies that can be opened, the newest first and those set aside last."""
    found = []
    for pattern in "*/step-*", "*/set-aside-*/step-*":
        labels = {path: label for path in (run / "ckpt").glob(pattern) if (label := label_of(path))}
        for path in sorted(labels, key=lambda each: restoring.key_of(labels[each]), reverse=True):
            with contextlib.suppress(OSError, ViaductError):
                found.append(Copy(path))
    return found


def _written(run: Path) -> Iterator[tuple[str, Entry]]:
    """Yields the versions of files that the last start has seen."""
    for home in (run / "state" / "folder").glob("*"):
        if last := Journal.latest(home):
            for row in last.rows(BATCHES)[1:]:
                with contextlib.suppress(ViaductError):
                    for put in ledger.decode(row, b"", len(last.start.sites)).puts:
                        yield put.path, put.entry


def _stamp(path: str, entry: Entry) -> tuple[object, ...]:
    if entry.has_bytes:
        return path, entry.size_bytes, entry.mtime_ns
    return path, entry.kind, entry.content


def _in_folder(run: Path, root: Path, copies: list[Copy]) -> Listing:
    """Lists the folder with the steps of its files. An unknown file has the step -1."""
    versions = [*_written(run), *(each for copy in copies[::-1] for each in copy.entries.items())]
    known = {_stamp(*each): each[1] for each in versions}
    contents = {_stamp(*each): each[1].content for copy in copies[:1]
                for each in copy.entries.items()}
    journals = filter(None, map(Journal.latest, (run / "state" / "folder").glob("*")))
    found = disk.scan(root, {path for each in journals for path in each.logs()}, True)
    return {path: entry._replace(
        step=known[stamp].step if (stamp := _stamp(path, entry)) in known else -1,
        content=contents.get(stamp, entry.content)) for path, entry in found.items()}


def _within(listing: Listing, path: str) -> Listing:
    return {each: entry for each, entry in listing.items()
            if entry.kind == FILE and path in (each, *entries.ancestors(each))}


def _stamps(listing: Listing, path: str) -> set[tuple[object, ...]]:
    return {_stamp(*each) for each in _within(listing, path).items()}


def _up_to(listing: Listing, step: int) -> Listing:
    """Leaves out what was written after that step, and the logs in folders of later saves."""
    def folders(paths: list[str]) -> set[str]:
        return {folder for path in paths for folder in entries.ancestors(path)}

    kept = [path for path, entry in listing.items()
            if entry.step <= step and entry.kind != entries.LOG]
    wanted = {*kept, *folders(kept)}
    later = folders([path for path in listing if path not in wanted]) - folders(
        [path for path in kept if listing[path].kind != DIR])
    wanted -= {path for path in later if listing[path].step} - {entries.ROOT}
    return {path: entry for path, entry in listing.items()
            if all(each in wanted for each in entries.ancestors(path))
            and (path in wanted or entry.kind == entries.LOG)}


def _by_path(listing: Listing, path: str) -> tuple[int, Listing]:
    """Gives the files of that save one step. Other unknown files count by their time."""
    save = _within(listing, path)
    step = max(entry.step for entry in (entries.saves(save) or save).values())
    newest_ns = max(entry.mtime_ns for entry in save.values())
    if step <= 0:   # as after a lost run directory
        step = 1 + max((entry.step for entry in entries.saves(listing).values()
                        if entry.mtime_ns <= newest_ns and entry.step > 0), default=0)
    return step, {each: entry._replace(step=step) if each in save else entry if entry.step >= 0
                  else entry._replace(step=step + 1 if entry.mtime_ns > newest_ns else step - 1)
                  for each, entry in listing.items()}


def _found(step: int, listing: Listing, source: Copy | None) -> Found:
    later = deletions.rewritten(listing, step)
    return Found(step, _up_to(listing, step), source, deletions.describe(later))


def _doubts(copy: Copy) -> set[str]:
    return set(doubtful.decode(b"".join(copy.read(copy.extras[doubtful.EXTRA]))).values()
               if doubtful.EXTRA in copy.extras else ())


def _by_step(copies: list[Copy], step: int) -> Found:
    """Finds the save of a step in the copies, because only they know which files make it."""
    steps = set()
    for copy in copies:
        steps |= {entry.step for entry in entries.saves(copy.entries).values()}
        if step in steps and doubtful.CAUSE in _doubts(copy):
            raise ViaductError("nothing shows which files make the save of that step. Choose a "
                               "save that you know is whole, and give its path")
        if step in steps:
            return _found(step, copy.entries, copy)
    named = ", ".join(map(str, sorted(steps, reverse=True)[:STEPS_NAMED])) or "none"
    raise ViaductError(f"no checkpoint holds a save of that step (they hold: {named}). For a save "
                       "that is only in checkpoint.folder, give its path")


def find(run: Path, root: Path, given: str) -> Found:
    """Finds the save that `given` names by its step or its path. Raises ViaductError."""
    copies, full = _copies(run), Path(os.path.realpath(given))
    if given.isdecimal():
        return _by_step(copies, int(given))
    if root not in full.parents:
        raise ViaductError(f"that is neither a checkpoint of this run nor a path in {root}")
    path, listing = str(full.relative_to(root)), _in_folder(run, root, copies)
    stamps = _stamps(listing, path)
    # The folder may have lost a part of that save. If the user has changed it, the folder counts.
    source = next((copy for copy in copies if (held := _stamps(copy.entries, path))
                   and stamps <= held), None)
    if source:      # the oldest copy of that save has the files that later saves have replaced
        save = _stamps(source.entries, path)
        same = [copy for copy in copies if _stamps(copy.entries, path) == save]
        source = min(same, key=lambda copy: copy.label["step"])
        listing = source.entries
    elif not stamps:
        raise ViaductError("neither checkpoint.folder nor a checkpoint holds a save of that name")
    notes = () if source else (run / "state" / "folder").glob(f"*/{left.UNARRIVED}*")
    absent = sorted({each for note in notes for each in journal.load(note, [])} - listing.keys())
    for each in absent:
        if path in entries.ancestors(each):
            raise ViaductError(f"{each} has not arrived from another site. Copy that file "
                               f"into {root}, or choose an earlier save")
    found = _found(*_by_path(listing, path), source or next(iter(copies), None))
    return found._replace(lacking=tuple(each for each in absent
                                        if entries.parent_of(each) in found.listing))


def _label(found: Found, generation: int) -> dict[str, Any]:
    before = found.source.label if found.source else {}
    kept = ["batch", "by_handler", "members", "rates", "savers"]
    if before.get("nan_step", found.step + 1) <= found.step:
        kept += ["nan_step", "finite_step"]
    has_later_logs = not found.source or before["step"] != found.step or any(
        entry.kind == entries.LOG and not entry.content for entry in found.listing.values()) or (
        before.get("has_later_logs", False) or doubtful.AHEAD_CAUSE in _doubts(found.source))
    # Above the round of any copy that a joined site may still have of an earlier step.
    return {"generation": generation, "round": before.get("round", 0) + 1, "step": found.step,
            "final": False, "id": f"from-{secrets.token_hex(6)}", "cut": [0, 0], "members": [],
            "has_later_logs": has_later_logs,
            **({"unsure": found.unsure[:UNSURE_CHARS_MAX]} if found.unsure else {}),
            **{key: before[key] for key in kept if key in before}}


def write(found: Found, root: Path, generation: int, target: Path) -> None:
    pool, listing, pieces = Pool(target.with_name(f"{target.name}-pool")), {}, {}
    for folder in pool.folder, target:
        shutil.rmtree(folder, ignore_errors=True)
    try:
        if found.source:
            pool.adopt(found.source)
        for path, entry in found.listing.items():
            if entry.has_bytes and entry.content and found.source:
                pieces[entry.content] = [each.sha256 for each in found.source.pieces(entry.content)]
            elif entry.has_bytes:
                sha256 = pool.add(disk.read(root / path, entry), entry.size_bytes).sha256
                entry, pieces[sha256] = entry._replace(content=sha256), [sha256]
            listing[path] = entry._replace(inode=0, version=0)
        target.mkdir(modes.of_copy(listing), parents=True)
        locations = pool.locate({each for own in pieces.values() for each in own})
        blobs = pool.link_into(target, {each.blob for each in locations.values()})
        several = {digest: own for digest, own in pieces.items() if len(own) > 1}
        stored.seal(target, stored.Index(listing, {}, locations, several), blobs,
                    _label(found, generation))
    finally:
        shutil.rmtree(pool.folder, ignore_errors=True)


def main(folder: str, given: str, generation: str, settings: str, target: str = "") -> None:
    names.use(rules.of_spec(json.loads(settings)["torchrun"]))
    root = Path(folder).resolve()
    try:
        found = find(Path(os.environ["VIADUCT_RUN"]), root, given)
        if target:
            write(found, root, int(generation), Path(target))
    except disk.Changed as name:
        sys.exit(f"{name} has changed while it was read")
    except (OSError, ViaductError) as why:
        sys.exit(str(why))
    print(found.step)


if __name__ == "__main__":
    main(*sys.argv[1:])
