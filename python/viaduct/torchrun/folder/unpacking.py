"""Writes one save of a copy into a new folder. cli/ckpt_unpack.c starts this module:

    python3 -m viaduct.torchrun.folder.unpacking TARGET SAVE FOLDER SOURCE

SAVE is a step, a path in checkpoint.folder, or empty for all files. SOURCE is a copy, or RUN/ckpt,
where the newest copy with that save counts. The last line is "done STEP FILES BYTES COPY",
"missing TEXT", "damaged TEXT" or "failed TEXT".
"""
from __future__ import annotations

import os
import secrets
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path, PurePosixPath

from ... import console
from ...common.checkpoint.directory import label_of
from ...common.native import encrypted, hdf5
from ...errors import ViaductError
from .files import entries, modes
from .files.entries import FILE, Listing
from .files.stored import Copy

SAVES_NAMED = 12


class Missing(Exception):
    """Reports that there is no such save, and names those that exist."""


def _of_step(listing: Listing, step: int) -> set[str]:
    """Returns a step's save, with what lay beside it before the first step, such as settings."""
    if all(entry.step != step for entry in entries.saves(listing).values()):
        return set()
    save = {path for path, entry in listing.items() if entry.kind == FILE and entry.step == step}
    folders = {folder for path in save for folder in entries.ancestors(path)}
    return save | {path for path, entry in listing.items() if entry.kind == FILE
                   and not entry.step and entries.parent_of(path) in folders}


def _below(listing: Listing, top: str) -> set[str]:
    """Returns `top` and the paths below it. A link such as `last` takes its target along."""
    found = {path for path in listing if top in (path, *entries.ancestors(path))}
    if top in listing and listing[top].kind == entries.LINK:
        target = os.path.normpath(entries.below(entries.parent_of(top), listing[top].content))
        rest = {path: entry for path, entry in listing.items() if path != top}
        return found | saved if (saved := _below(rest, target)) else set()
    return found


def choose(listing: Listing, save: str, folder: str = "") -> Listing:
    """Returns the entries of a save, with the folders above them.

    folder: checkpoint.folder as the spec has it, with which a path may begin.
    """
    path = PurePosixPath(save)
    if not save:
        return listing
    chosen = _of_step(listing, int(save)) if save.isdecimal() else set()
    chosen = chosen or _below(listing, str(path))
    if not chosen and folder and path.is_relative_to(folder):
        chosen = _below(listing, str(path.relative_to(folder)))
    chosen |= {above for each in chosen for above in entries.ancestors(each)}
    return {each: listing[each] for each in chosen if each in listing}


def describe(listings: Sequence[Listing]) -> str:
    paths: dict[int, set[str]] = {}
    for listing in listings:
        for path, entry in entries.saves(listing).items():
            paths.setdefault(entry.step, set()).add(path)
    return ", ".join(f"{step} ({os.path.commonpath(list(paths[step])) or min(paths[step])})"
                     for step in sorted(paths, reverse=True)[:SAVES_NAMED]) or "none"


def unpack(copy: Copy, chosen: Listing, target: Path) -> None:
    """Writes the chosen files into the target, which appears only when it is whole."""
    draft = target.with_name(f".{target.name}.{secrets.token_hex(4)}")
    is_secret = any(path.suffix == encrypted.SUFFIX for path in copy.files.values())
    draft.mkdir(0o700 if is_secret else modes.of_root(copy.entries), parents=True)
    try:
        copy.unpack(draft, chosen.__contains__)
        draft.rename(target)
    finally:
        shutil.rmtree(draft, ignore_errors=True)


def _copies(source: Path) -> list[Path]:
    """Returns the copies, the newest first, and last those from which the run has gone back."""
    if (source / hdf5.MANIFEST).exists():
        return [source]
    found = []
    for pattern in "*/step-*", "*/set-aside-*/step-*":
        labels = {path: label for path in source.glob(pattern) if (label := label_of(path))}
        found += sorted(labels, reverse=True,
                        key=lambda path: (labels[path]["generation"], labels[path]["step"]))
    return found


def run(target: Path, save: str, folder: str, source: Path) -> str:
    listings: list[Listing] = []
    damaged: dict[str, ViaductError] = {}
    for place in _copies(source):
        if damaged and not save.isdecimal() and place.name not in damaged:
            break       # an older file of the same name is another save
        try:
            copy = Copy(place)
            listings.append(copy.entries)
            chosen = choose(copy.entries, save, folder)
            if files := [entry for entry in chosen.values() if entry.has_bytes]:
                unpack(copy, chosen, target)
                step = max((entry.step for entry in files if entry.kind == FILE), default=0)
                return f"{step} {len(files)} {sum(each.size_bytes for each in files)} {place}"
        except ViaductError as why:
            damaged[place.name] = why
    if damaged:
        raise next(iter(damaged.values()))
    raise Missing(f"no copy holds {f'the save {save!r}' if save else 'a file'}; the steps of their "
                  f"saves: {describe(listings)}")


def main(target: str, save: str, folder: str, source: str) -> None:
    try:
        print("done", run(Path(target).absolute(), save, folder, Path(source)))
    except (Missing, ViaductError, OSError) as why:
        word = ("missing" if isinstance(why, Missing) else
                "damaged" if isinstance(why, ViaductError) else "failed")
        print(word, " ".join(str(why).split()))


if __name__ == "__main__":
    console.guard()
    main(*sys.argv[1:])
