"""Before the program starts: all sites choose one copy, and make their folders equal to it."""
from __future__ import annotations

import contextlib
import os
import secrets
import shutil
import socket
from collections.abc import Collection
from pathlib import Path
from typing import Any

from ....common.checkpoint.directory import label_of
from ....common.checkpoint.restore import START, Restorer
from ....common.messages.mail import Mail
from ....common.messages.place import Place
from ....common.native import hdf5
from ....common.native.link import Link
from ....errors import ViaductError
from ..copying.shelf import Shelf
from ..exchange.journal import Journal, home_of
from ..exchange.sites import Sites, send, take
from ..files import cached, disk, entries, names
from ..files.entries import ABSENT, DIR, LOG, ROOT, Key, Listing
from ..files.placing import INCOMING, Aside
from ..files.stored import Copy
from ..live import writers


def key_of(label: Any) -> tuple[int, int, int]:
    return (label["generation"], label["round"], label["step"]) if label else START


def labels_in(folder: Path) -> dict[Path, Any]:
    return {path: label for path in sorted(folder.glob("step-*")) if (label := label_of(path))}


def boot() -> list[str]:
    with contextlib.suppress(OSError):
        return [socket.gethostname(), Path("/proc/sys/kernel/random/boot_id").read_text()]
    return ["", ""]


def _probe_stem(root: Path) -> tuple[Path, str]:
    """Returns a folder for a probe, and how the probe's name begins. root may not exist yet."""
    cached.refresh(root)    # or the nodes would choose different folders
    folder = disk.nearest_existing(root)
    return folder, f"{names.OURS}probe-{entries.hash_of(str(root.relative_to(folder)))}-"


def _inode(folder: Path, name: str) -> bytes:
    return b"%d" % (folder / name).stat().st_ino if name in os.listdir(folder) else b""


def check_nodes(root: Path, place: Place, mail: Mail) -> bool:
    """Refuses a folder that the nodes of a site do not share. All parents of the site call it.

    Tells the first parent whether all nodes see the same inode numbers.
    """
    first, *others = place.ranks_of(place.site)
    folder, stem = _probe_stem(root)
    probe = f"{stem}{place.start}-nodes{place.site}"
    if place.rank != first:
        take(mail, first, b"folder-probe")
        send(mail, [first], b"folder-probe", _inode(folder, probe))
        return True
    (folder / probe).touch()
    try:
        send(mail, others, b"folder-probe", b"")
        inodes = {rank: take(mail, rank, b"folder-probe") for rank in others}
        inodes[first] = _inode(folder, probe)
    finally:
        (folder / probe).unlink(missing_ok=True)
    if apart := [rank for rank, inode in inodes.items() if not inode]:
        raise ViaductError(f"{place.describe(apart[0])} does not see the checkpoint.folder of rank "
                           f"{first}, {root}, so its files would have no copy. Put that folder on "
                           "a file system that all nodes of the site share.")
    return len(set(inodes.values())) == 1


def find_disks(root: Path, sites: Sites, start: int) -> list[int]:
    """Returns for each site the first one that sees the same folder."""
    if len(sites.names) == 1:
        return [0]
    folder, stem = _probe_stem(root)
    probes = [f"{stem}{start}-{site}" for site in range(len(sites.names))]
    (folder / probes[sites.own]).touch()
    try:
        sites.share()
        there = os.listdir(folder)
        return sites.share(next(site for site, probe in enumerate(probes) if probe in there))
    finally:
        for probe in folder.glob(f"{stem}*-{sites.own}"):
            probe.unlink(missing_ok=True)


def went_back(sites: Sites, generation: int) -> list[int]:
    """Returns the last generation before `--resume --from`, and the key of its checkpoint."""
    path = Path(os.environ["VIADUCT_RUN"], "state", "went-back")
    cached.refresh(path.parent)
    numbers = list(map(int, path.read_text().split())) if path.exists() else [0]
    return list(max(sites.share(numbers if numbers[0] < generation else [0])))


def choose(shelf: Shelf, sites: Sites, link: Link, back: list[int]) -> None:
    """Makes the newest undamaged copy of any site or store that of all sites. Some may owe it."""
    restorer, damage = Restorer(link, sites.names[sites.own], False), ""
    if any(sites.share(link.generation > 1 or _has_saved(sites.names[sites.own]))):
        restorer.begin()
    while True:
        own = {path: label for path, label in labels_in(shelf.directory.folder).items()
               if label["generation"] > back[0] or list(key_of(label)) <= back[1:]}
        labels = [label for each in sites.share(list(own.values())) for label in each]
        shelf.round = max([shelf.round, *(label["round"] for label in labels)])
        chosen = max(labels, key=key_of, default=None)
        # All sites have the same files, so no site needs the store for a copy that another has.
        has_asked = restorer.update(key_of(chosen), key_of(chosen), set(map(key_of, labels)))
        damage = damage or restorer.answer.damage
        if any(sites.share(has_asked or restorer.is_pending)):
            continue
        path = next((path for path, label in own.items() if label == chosen), None)
        if found := _damage_of(path):
            damage = found
            link.notice("checkpoint_damaged", key_of(chosen)[2], found)
            restorer.found_damage(key_of(chosen))
        if not any(sites.share(found)):
            break
    if chosen:
        shelf.share(chosen, Copy(path) if path else None, max(own, default=None))
        return
    for manifest in shelf.directory.folder.glob(f"*step-*/{hdf5.MANIFEST}"):
        damage = damage or f"{manifest.parent} is damaged"
    if damage := max(sites.share(damage)):
        raise ViaductError(f"no site has a checkpoint that can be read: {damage}")
    _take_origin(shelf, sites)


def _has_saved(site: str) -> bool:
    """Returns whether the run may have a copy. A new run does not wait for a silent store."""
    heard = Path(os.environ["VIADUCT_RUN"], "state", f"saved-{site}")
    return Journal.has_begun(home_of(site)) or (heard.exists() and heard.read_text().strip() != "0")


def _damage_of(path: Path | None) -> str:
    """Returns a copy's damage, if any. It then renames the copy, or pruning would count it."""
    if path:
        try:
            hdf5.verify(path)
        except ViaductError as why:
            path.rename(path.with_name(f"damaged-{path.name}-{secrets.token_hex(3)}"))
            return str(why)
    return ""


def _take_origin(shelf: Shelf, sites: Sites) -> None:
    """Gives all sites the copy that `viaduct run --from` has left in the run directory."""
    path = Path(os.environ["VIADUCT_RUN"], "from")
    held = Copy(path) if (path / hdf5.MANIFEST).exists() else None
    if label := next(filter(None, sites.share(held and held.label)), None):
        shelf.spread({**shelf.label(label["step"]), "rates": label.get("rates", {})}, held)


def drop_outdated(root: Path, outdated: Listing, wanted: Listing) -> None:
    """Deletes the saves that the program has deleted or replaced while this site was away."""
    found = disk.scan(root) if outdated else {}
    for path, entry in sorted(outdated.items(), reverse=True):
        if not entry.step or entry.equals(wanted.get(path, ABSENT)) or path not in found:
            continue
        with contextlib.suppress(OSError):
            if entry.kind == DIR and path != ROOT:
                (root / path).rmdir()
            elif entry.kind in (entries.FILE, entries.LINK) and (
                    entry.stamp[:2] == found[path].stamp[:2]):
                (root / path).unlink()


def reset(root: Path, copy: Copy | None, wanted: Listing, logs: set[str], aside: Aside,
          strangers: Collection[str], deferred: Collection[Key] = ()) -> Listing:
    """Gives the folder the wanted files of the copy, and no others. Returns its listing.

    Some logs keep their later lines. strangers: the files of other jobs, which stay.
    deferred: contents whose files are only listed, because the keeper gives them placeholders.
    """
    for left in root.glob(INCOMING + "*"):
        shutil.rmtree(left, ignore_errors=True)
    found = disk.scan(root, logs, True)
    strangers = {path for path in found.keys() & strangers if not wanted.get(path, ABSENT).step}
    # What a job has put into an unfinished save must not keep that save's folder.
    spared = {folder for path in strangers for folder in entries.ancestors(path)} - {
        folder for path in found.keys() - strangers if strangers and found[path].kind != DIR
        for folder in entries.ancestors(path)}
    found_logs = {path for path, entry in found.items() if entry.kind == LOG}
    staying = {*writers.open_files(root, found_logs)}       # such as the output of a Slurm job
    # A program that starts from the beginning may refuse to run beside its earlier log.
    has_saves = bool(entries.saves(wanted))
    staying.update(path for path in found_logs if names.keeps_lines(path)
                   and (wanted[path].has_bytes if path in wanted else has_saves))
    with_logs, with_state = (
        {folder for path in paths for folder in entries.ancestors(path)}
        for paths in (staying, [path for path, entry in found.items()
                                if entry.kind == entries.FILE and not names.is_description(path)]))
    # In the working folder, the user may have mended the program before a resume.
    sources = {path for path, entry in found.items() if entry.has_bytes and names.is_source(path)
               and not wanted.get(path, ABSENT).step} if Path.cwd().is_relative_to(root) else set()
    sources |= strangers
    kept = {ROOT} & found.keys()
    for path, entry in sorted(found.items()):
        other = wanted.get(path, ABSENT)
        if path == ROOT or entries.parent_of(path) not in kept:
            continue
        if path in spared or path in staying:
            stays = True
        elif entry.kind == DIR and other is ABSENT:
            stays = (path in with_logs and path not in with_state and not names.holds_state(path)
                     ) or names.holds_local(path)
        elif entry.has_bytes and copy:
            stays = (other.has_bytes and other.size_bytes == entry.size_bytes
                     and disk.begins_with(root / path, copy.pieces(other.content)))
        elif entry.kind == other.kind == entries.LINK:      # earlier copies mark no absolute link
            stays = entry.content in (other.content, disk.WAS_ABSOLUTE + other.content)
        else:
            stays = entry.equals(other)
        if stays:
            sources.discard(path)
        if stays or path in sources:
            kept.add(path)
        else:
            aside.take(path)
    coming = {path: entry for path, entry in wanted.items()
              if entry.has_bytes and entry.content in deferred and path not in kept}
    if copy:
        copy.unpack(root, lambda path: path in wanted and path not in coming and (
            path not in kept or wanted[path].kind == DIR))
    return coming | {path: entry if entry.kind == LOG else
                     entry._replace(version=1) if path in sources else
                     wanted.get(path, entry)._replace(kind=entry.kind)
                     for path, entry in disk.scan(root, logs).items()}
