"""`--resume --from` in a run with a hub, where only the sites have copies.

The request comes with the run's version. The sites find the save, and publish it again in the new
generation. That makes the later copies void, and shows later starts that the request is done.
"""
from __future__ import annotations

import contextlib
import os
import shutil
from pathlib import Path

from ...common.checkpoint.directory import NEW
from ...common.native import hdf5
from ...errors import ViaductError
from . import cached, disk, going_back, restoring
from .shelf import Shelf
from .sites import Sites
from .stored import Copy


def request(sites: Sites, generation: int) -> tuple[int, str]:
    """Returns the last generation before the request, and the step or path. 0: there is none."""
    path = Path(os.environ["VIADUCT_RUN"], "state", "asked-back")     # run/version_start.c
    cached.refresh(path.parent)
    before, _, save = (path.read_text() if path.exists() else "0 ").partition(" ")
    before, save = max(sites.share([int(before), save] if int(before) < generation else [0, ""]))
    return int(before), save


def _own_copy(shelf: Shelf, root: Path, save: str, draft: Path) -> Copy:
    """Raises ViaductError if this site lacks that save."""
    labels = restoring.labels_in(shelf.directory.folder)
    for path in (each for each, label in labels.items() if str(label["step"]) == save):
        with contextlib.suppress(ViaductError):     # only this copy has the state of local steps
            hdf5.verify(path)
            return Copy(path)
    try:
        going_back.write(going_back.find(Path(os.environ["VIADUCT_RUN"]), root, save), root, 0,
                         draft)
        hdf5.verify(draft)
    except (OSError, disk.Changed) as why:
        raise ViaductError(f"cannot read it: {why}") from None
    return Copy(draft)


def go_back(shelf: Shelf, sites: Sites, root: Path, save: str) -> None:
    """All sites call it. The first one that has the save gives it to the others."""
    draft, held, errors = shelf.directory.folder / f"{NEW}from", None, []
    try:
        for site, name in enumerate(sites.names):
            error = ""
            try:
                held = _own_copy(shelf, root, save, draft) if site == sites.own else None
            except ViaductError as why:
                error = str(why)
            label, error = sites.share([held and held.label, error])[site]
            if label:
                fresh = shelf.label(label["step"])
                shelf.spread({**label, **{key: fresh[key] for key in
                                          ("generation", "round", "id", "cut", "final")}},
                             held, None)
                return
            errors.append(f"at site {name}, {error}")
        raise ViaductError(f"--from {save}: {'; '.join(errors)}")
    finally:
        shutil.rmtree(draft, ignore_errors=True)
