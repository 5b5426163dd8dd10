"""Writes into the folder. A file gets its name only when it is whole."""
from __future__ import annotations

import collections
import contextlib
import os
import secrets
import shutil
import time
from collections.abc import Iterable
from pathlib import Path

from .entries import DIR, LINK, ROOT, Listing
from .names import OURS

INCOMING = OURS + "incoming-"


def link_or_copy(source: Path, target: Path) -> None:
    try:
        os.link(source, target)
    except OSError:
        shutil.copyfile(source, target)


class Incoming:
    """Collects contents in a hidden folder, on the file system on which they will stay."""

    def __init__(self, root: Path) -> None:
        self._root, self._folder = root, root / (INCOMING + secrets.token_hex(8))
        self.held: set[str] = set()

    def __enter__(self) -> Incoming:
        return self

    def __exit__(self, *_: object) -> None:
        shutil.rmtree(self._folder, ignore_errors=True)

    def add(self, sha256: str, chunks: Iterable[bytes]) -> None:
        self._folder.mkdir(0o700, parents=True, exist_ok=True)
        with open(self._folder / sha256, "wb") as out:
            out.writelines(chunks)
        self.held.add(sha256)

    def place(self, listing: Listing) -> None:
        """Equal files do not become hard links, because the program may overwrite one in place."""
        uses = collections.Counter(entry.content for entry in listing.values() if entry.has_bytes)
        for path, entry in sorted(listing.items()):
            target = self._root / path
            target.parent.mkdir(parents=True, exist_ok=True)
            if entry.kind == DIR:
                target.mkdir(entry.mode | 0o700, exist_ok=True)
            elif entry.kind == LINK:
                target.symlink_to(entry.content)
            elif entry.has_bytes:
                made = self._folder / entry.content
                uses[entry.content] -= 1
                if uses[entry.content]:
                    made = shutil.copyfile(made, self._folder / "again")
                with contextlib.suppress(PermissionError):      # as on a mounted bucket
                    made.chmod(entry.mode | 0o400)
                    os.utime(made, ns=(entry.mtime_ns, entry.mtime_ns))
                made.replace(target)
        for path, entry in listing.items():     # programs sort their checkpoints by these times
            if entry.kind == DIR and entry.mtime_ns and path != ROOT:
                with contextlib.suppress(PermissionError):
                    os.utime(self._root / path, ns=(entry.mtime_ns, entry.mtime_ns))


class Aside:
    """Takes what must leave the folder: beside it, so that the program does not find it."""

    def __init__(self, root: Path) -> None:
        self._root = root
        is_closed = root.exists() and (os.path.ismount(root) or not os.access(root.parent, os.W_OK))
        home = root / f"{OURS}set-aside" if is_closed else Path(f"{root}.set-aside")
        self.folder = home / f"{time.strftime('%Y%m%d-%H%M%S')}-{secrets.token_hex(3)}"
        self.paths: list[str] = []

    def take(self, path: str) -> None:
        if os.path.lexists(self._root / path):      # else it went with its folder
            (self.folder / path).parent.mkdir(parents=True, exist_ok=True)
            shutil.move(self._root / path, self.folder / path)
            self.paths += [path] * (path not in self.paths)

    def describe(self) -> str:
        more = f" and {len(self.paths) - 3} more" if len(self.paths) > 3 else ""
        return f"moved {', '.join(self.paths[:3])}{more} to {self.folder}"
