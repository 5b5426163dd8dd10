"""`--from` in a run with a hub, where only the sites have copies.

The request comes with the run's version. The sites find the save, and publish it again in the new
generation. That makes the later copies void, and shows later starts that the request is done.
A new run's request names another run's copy, and holds as long as no site has a copy of its own.

`--from` takes a save from a site that still lacks older files only if no other site has that save.
All sites get the chosen site's folder, so they would set their complete older saves aside.
"""
from __future__ import annotations

import contextlib
import itertools
import os
import shutil
from collections.abc import Sequence
from pathlib import Path

from ....common.checkpoint.directory import NEW, label_of, sync
from ....common.native import hdf5
from ....common.native.link import Link
from ....errors import ViaductError
from ..copying.shelf import Shelf
from ..exchange.sites import Sites
from ..files import cached, disk
from ..files.stored import Copy
from ..saves import deletions
from . import going_back, restoring, returning

OF_NEW_RUN = "new"      # in place of a generation; run/resume/origin_sites.c


def _read() -> tuple[str, str]:
    path = Path(os.environ["VIADUCT_RUN"], "state", "asked-back")     # run/apply/version_start.c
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
    """Opens the copy at a path, or the newest of a site or run there. Raises ViaductError."""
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


def _own_copy(shelf: Shelf, root: Path, save: str, draft: Path,
              must_be_whole: bool) -> tuple[Copy, str]:
    """Returns a copy of that save, and the files that other saves lack. Raises ViaductError."""
    labels = restoring.labels_in(shelf.directory.folder)
    for path in (each for each, label in labels.items() if str(label["step"]) == save):
        with contextlib.suppress(ViaductError):     # only this copy has the state of local steps
            hdf5.verify(path)
            return Copy(path), ""
    try:
        found = going_back.find(Path(os.environ["VIADUCT_RUN"]), root, save)
        if found.lacking and must_be_whole:
            raise ViaductError("its other saves lack files")
        going_back.write(found, root, 0, draft)
        hdf5.verify(draft)
    except (OSError, disk.Changed) as why:
        raise ViaductError(f"cannot read it: {why}") from None
    return Copy(draft), deletions.describe(set(found.lacking)) if found.lacking else ""


def go_back(shelf: Shelf, sites: Sites, link: Link, root: Path, save: str) -> None:
    """Gives all sites that save, from the first one that has it. All sites call it.

    A site whose other saves lack files comes last, because all folders become like its own.
    """
    draft, held, errors = shelf.directory.folder / f"{NEW}from", None, {}
    try:
        for must_be_whole, (site, name) in itertools.product((True, False), enumerate(sites.names)):
            error = lacking = ""
            try:
                if site == sites.own:
                    held, lacking = _own_copy(shelf, root, save, draft, must_be_whole)
            except ViaductError as why:
                error = str(why)
            label, error = sites.share([held and held.label, error])[site]
            if label:
                if lacking:
                    link.notice(returning.NOTICE, label["step"], (
                        f"only site {name} has {save}, and it had not received all other saves. "
                        f"The run continues without {lacking}"))
                fresh = shelf.label(label["step"])
                shelf.spread({**label, **{key: fresh[key] for key in
                                          ("generation", "round", "id", "cut", "final")}},
                             held)
                return
            errors[site] = f"at site {name}, {error}"
        raise ViaductError(f"--from {save}: {'; '.join(errors.values())}")
    finally:
        shutil.rmtree(draft, ignore_errors=True)


def set_abandoned_aside(shelf: Shelf, back: Sequence[int], asked_after: int) -> None:
    """Sets aside this site's later copies, as run/resume/origin_back.c does at the coordinator.

    back: of restoring.went_back(). asked_after: of request().
    """
    folder, chosen = shelf.directory.folder, shelf.newest and shelf.newest.label
    labels = restoring.labels_in(folder)
    abandoned = [path for path, label in labels.items() if label != chosen and (
        (label["generation"] <= asked_after and label["step"] > shelf.step)
        or (label["generation"] <= back[0]
            and (list(restoring.key_of(label)) > list(back[1:]) or label["step"] > back[-1])))]
    if abandoned:
        aside = next(path for number in itertools.count(1)
                     if not (path := folder / f"set-aside-{number}").exists())
        aside.mkdir()
        for path in abandoned:
            path.rename(aside / path.name)
        sync(aside)
        sync(folder)
