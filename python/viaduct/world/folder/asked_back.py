"""`--from` in a run with a hub, where only the sites have copies.

The request comes with the run's version. The sites find the save, and publish it again in the new
generation. That makes the later copies void, and shows later starts that the request is done.
A new run's request names another run's copy, and holds as long as no site has a copy of its own.
"""
from __future__ import annotations

import contextlib
import os
import shutil
from pathlib import Path

from ...common.checkpoint.directory import NEW, label_of
from ...common.native import hdf5
from ...errors import ViaductError
from . import cached, disk, going_back, restoring
from .shelf import Shelf
from .sites import Sites
from .stored import Copy

OF_NEW_RUN = "new"      # in place of a generation; run/origin_sites.c


def _read() -> tuple[str, str]:
    path = Path(os.environ["VIADUCT_RUN"], "state", "asked-back")     # run/version_start.c
    cached.refresh(path.parent)
    before, _, save = (path.read_text() if path.exists() else "0 ").partition(" ")
    return before, save


def request(sites: Sites, generation: int) -> tuple[int, str]:
    """Returns the last generation before the request, and the step or path. 0: there is none."""
    before, save = _read()
    is_open = before != OF_NEW_RUN and int(before) < generation
    before, save = max(sites.share([int(before), save] if is_open else [0, ""]))
    return int(before), save


def _copy_at(path: Path) -> Copy:
    """path: of a copy, or of a site or run, which gives its newest copy. Raises ViaductError."""
    labels = {each: label for each in sorted(path.glob("ckpt/*/step-*"))
              if (label := label_of(each))}
    newest = max(labels, key=lambda each: restoring.key_of(labels[each]), default=path)
    if not (newest / hdf5.MANIFEST).exists():
        raise ViaductError(f"{path} has no checkpoint")
    hdf5.verify(newest)
    return Copy(newest)


def take_origin(shelf: Shelf, sites: Sites) -> None:
    """Gives all sites the copy from which a new run starts, if it has one. All sites call it."""
    before, given = _read()
    if not (given := max(sites.share(given if before == OF_NEW_RUN else ""))):
        return
    held, error = None, ""
    try:
        held = _copy_at(Path(given).absolute())
    except (OSError, ViaductError) as why:
        error = str(why)
    labels, errors = zip(*sites.share([held and held.label, error]))
    if not (label := max(filter(None, labels), key=restoring.key_of, default=None)):
        causes = "; ".join(f"at site {name}, {why}" for name, why in zip(sites.names, errors))
        raise ViaductError(f"--from {given}: with a hub, the checkpoint must lie at a site. Copy "
                           f"it to that path there and resume, or choose another --dir: {causes}")
    shelf.spread({**shelf.label(label["step"]), "rates": label.get("rates", {})},
                 held if labels.index(label) == sites.own else None)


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
                             held)
                return
            errors.append(f"at site {name}, {error}")
        raise ViaductError(f"--from {save}: {'; '.join(errors)}")
    finally:
        shutil.rmtree(draft, ignore_errors=True)
