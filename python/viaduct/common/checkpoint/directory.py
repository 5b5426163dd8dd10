"""Finds a run's checkpoint folders by their labels, and publishes new ones.

A checkpoint is made in a hidden folder and renamed when it is whole. One that it replaces stays
until then.
"""
from __future__ import annotations

import json
import os
import secrets
import shutil
from pathlib import Path
from typing import cast

from ...errors import ViaductError
from .. import fresh
from ..native import hdf5
from .labels import Label

NEW, OLD = ".new-", ".old-"
POOL = NEW + "pool"     # what the next copies of a program's folder will hold
KEPT = "kept"       # the mark of `viaduct ckpt keep`
UNUSED, FOR_APPLY = b"unused", b"apply"     # in such a mark that the user has not set
LATEST_UNUSED = 2


def folder_name(label: Label) -> str:
    if type(label["step"]) is not int or not 0 <= label["step"] < 1 << 62:
        raise ViaductError(f"a checkpoint cannot have the step {label['step']!r}")
    return f"step-{label['step']:08}"


def label_of(folder: Path) -> Label | None:
    """Returns the label of a PyTorch program's checkpoint that has all its files, or else None."""
    try:
        label = hdf5.script_of(folder)["label"] if hdf5.present(folder) else None
        whole = label and all(type(label[key]) is int for key in ("generation", "round"))
        return label if label and whole and folder.name == folder_name(label) else None
    except (ViaductError, LookupError, TypeError):
        return None


def same(a: object, b: object) -> bool:
    """Compares two values as JSON, which has no tuples, and in which nan equals itself."""
    return json.dumps(a, sort_keys=True) == json.dumps(b, sort_keys=True)


def sync(path: Path) -> None:
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


class Directory:
    """Writes the folder of one site, and also reads those of other sites beside it."""

    def __init__(self, folder: Path, keep: int) -> None:
        self.folder, self._keep = folder, keep

    def _sites(self) -> list[Path]:
        sites = fresh.renewed(self.folder).parent.glob("*")
        others = sorted(path for path in sites if path != self.folder)
        return [self.folder, *others]

    def labels(self) -> list[Label]:
        """Returns the labels of the checkpoints, the newest first.

        If several sites have the same state, this site's label counts.
        """
        found: dict[tuple[int, int, int], Label] = {}
        for site in self._sites():
            for label in filter(None, map(label_of, site.glob("step-*"))):
                found.setdefault((label["generation"], label["step"], label["round"]), label)
        return [found[key] for key in sorted(found, reverse=True)]

    def is_own(self, label: Label) -> bool:
        """Returns whether this site has a copy, and does not only see another site's."""
        return same(label_of(self.folder / folder_name(label)), label)

    def find(self, label: Label) -> Path:
        for site in self._sites():
            if same(label_of(site / folder_name(label)), label):
                return site / folder_name(label)
        own = self.folder / folder_name(label)
        if (own / hdf5.MANIFEST).exists():
            hdf5.verify(own)        # names the file that is missing
        raise ViaductError(f"{own} is not the checkpoint that the run asks for, or is gone")

    def publish(self, made: Path, label: Label, prunes: bool = True) -> None:
        final = self.folder / folder_name(label)
        old = self.folder / (OLD + final.name)
        shutil.rmtree(old, ignore_errors=True)
        if old.exists():        # NFS keeps the files that this host has open; tidy() removes them
            old.rename(self.folder / (NEW + secrets.token_hex(4)))
        if fresh.renewed(final / KEPT).exists():
            (made / KEPT).write_bytes((final / KEPT).read_bytes())      # it says who keeps it
        if final.exists():
            final.rename(old)
        made.rename(final)
        sync(self.folder)
        sync(self.folder.parent)
        shutil.rmtree(old, ignore_errors=True)
        if prunes:
            hdf5.prune(self.folder, self._keep)

    def keep_unused(self, step: int) -> None:
        """Protects a copy from which the program has not resumed, if this site has it.

        Only the first and the latest of those stay protected, so restarts cannot fill the disk.
        """
        mark = self.folder / folder_name(cast(Label, {"step": step})) / KEPT
        if mark.parent.is_dir() and (not mark.exists() or mark.read_bytes() == FOR_APPLY):
            mark.write_bytes(UNUSED)
        marks = sorted(self.folder.glob(f"step-*/{KEPT}"))
        for each in [each for each in marks if each.read_bytes() == UNUSED][1:-LATEST_UNUSED]:
            if each != mark:    # after `--from`, later copies may be protected too
                each.unlink()

    def tidy(self, token: str) -> None:
        """Cleans up after a kill.

        It puts back what was about to be replaced, and removes what other starts have left
        unfinished.
        """
        for old in self.folder.glob(OLD + "step-*"):
            final = self.folder / old.name[len(OLD):]
            if final.exists():
                shutil.rmtree(old, ignore_errors=True)
            else:
                old.rename(final)
        for made in self.folder.glob(NEW + "*"):
            if not made.name.startswith((NEW + token, POOL)):
                shutil.rmtree(made, ignore_errors=True)
