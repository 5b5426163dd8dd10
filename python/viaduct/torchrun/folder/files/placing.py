"""Writes into the folder. A file gets its name only when it is whole."""
from __future__ import annotations

import collections
import contextlib
import ctypes
import errno
import os
import secrets
import shutil
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Callable

from . import disk, entries, modes
from .entries import DIR, LINK, ROOT, Entry, Listing
from .names import OURS

INCOMING = OURS + "incoming-"
_HERE, _NO_REPLACE, _EXCHANGE = -100, 1, 2      # of renameat2
_libc = ctypes.CDLL(None, use_errno=True)


def _rename(source: Path, target: Path, how: int) -> bool:
    """Renames with renameat2()'s flags. False: the file system lacks them, as NFS does."""
    if not _libc.renameat2(_HERE, os.fsencode(source), _HERE, os.fsencode(target), how):
        return True
    if (code := ctypes.get_errno()) in (errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP):
        return False
    raise OSError(code, os.strerror(code), str(target))


def put(made: Path, target: Path, expected: Entry) -> bool:
    """Gives a file its name. False: the program has meanwhile changed what has that name."""
    try:
        if expected is entries.ABSENT:
            if _rename(made, target, _NO_REPLACE):
                return True
        elif disk.look(target.parent, target.name).inode != expected.inode:
            return False    # during an exchange and its reversal, the program opens the wrong file
        elif _rename(made, target, _EXCHANGE):
            if made.lstat().st_ino != expected.inode:
                _rename(made, target, _EXCHANGE)
                return False
            made.unlink()
            return True
        if disk.look(target.parent, target.name, revalidate=True).inode != expected.inode:
            return False
        made.replace(target)
        return True
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.ENOTDIR, errno.EEXIST, errno.ENOTEMPTY,
                           errno.EISDIR, errno.ESTALE):
            return False
        raise


def write(path: Path, chunks: Iterable[bytes], mode: str = "wb") -> None:
    with disk.naming(path), open(path, mode) as file:
        file.writelines(chunks)


def set_attributes(path: Path, entry: Entry, more_mode: int = 0o400) -> None:
    with contextlib.suppress(PermissionError):      # as on a mounted bucket
        path.chmod(entry.mode | more_mode)
    set_time(path, entry.mtime_ns)


def set_time(path: Path, mtime_ns: int) -> None:
    with contextlib.suppress(PermissionError, *disk.VANISHED), disk.stale_as_gone():
        os.utime(path, ns=(mtime_ns, mtime_ns), follow_symlinks=False)


def _is_closed(root: Path) -> bool:
    """Returns whether a file from beside the folder cannot be renamed into it."""
    if not root.exists():
        return False
    try:    # the kernel compares the mounts before it looks for the file
        os.rename(root / f"{OURS}none", root.parent / f"{OURS}none")
    except OSError as error:
        if error.errno != errno.ENOENT:
            return True
    return not os.access(root.parent, os.W_OK)


def _can_rename(source: Path, target: Path) -> bool:
    """Tries a folder's rename from one place to the other, as quotas can divide a file system."""
    name = f"{OURS}probe-{secrets.token_hex(8)}"
    try:
        (source / name).mkdir(parents=True)
        (source / name).rename(target / name).rmdir()
        return True
    except OSError:
        shutil.rmtree(source / name, ignore_errors=True)
        return False


def obstacle(root: Path) -> str:
    """Tries to give a new file and a new folder their names. Returns the error, if there is one."""
    probe = disk.nearest_existing(root) / f"{OURS}probe-{secrets.token_hex(8)}"
    try:
        (probe / "new").mkdir(parents=True)
        (probe / "new/new").touch()
        (probe / "new/new").rename(probe / "new/file")
        (probe / "new").rename(probe / "folder")
        return ""
    except OSError as error:
        return str(error.strerror)
    finally:
        shutil.rmtree(probe, ignore_errors=True)


class Scratch:
    """A hidden folder from which files can be renamed into the program's folder.

    It lies in Viaduct's own state if it can, and else beside that folder or inside it.
    """

    def __init__(self, root: Path, state: Path | None, site: str) -> None:
        self._root, self._name = root, INCOMING + entries.hash_of([str(root), site])
        self._home = root if _is_closed(root) else disk.nearest_existing(root.parent)
        if state and _can_rename(state, disk.nearest_existing(root)):
            self._home = state
        self._has_ended = False

    def new_path(self) -> Path:
        if self._has_ended:
            raise FileNotFoundError(self._home / self._name)
        (self._home / self._name).mkdir(0o700, parents=True, exist_ok=True)
        return self._home / self._name / secrets.token_hex(8)

    def close(self) -> None:
        self._has_ended = True
        self.clear()

    def clear(self) -> None:
        """Removes the folder, also where an earlier start left it when fewer folders existed."""
        for home in self._home, self._root, *self._root.parents:
            shutil.rmtree(home / self._name, ignore_errors=True)


def link_or_copy(source: Path, target: Path) -> None:
    try:
        os.link(source, target)
    except OSError:
        shutil.copyfile(source, target)


class Incoming:
    """Collects contents in a hidden folder, on the file system on which they will stay."""

    def __init__(self, root: Path) -> None:
        self._root, self._folder = root, root / (INCOMING + secrets.token_hex(8))
        self._makes_root = not root.exists()

    def __enter__(self) -> Incoming:
        return self

    def __exit__(self, *_: object) -> None:
        shutil.rmtree(self._folder, ignore_errors=True)

    def add(self, sha256: str, chunks: Iterable[bytes]) -> None:
        self._folder.mkdir(0o700, parents=True, exist_ok=True)
        write(self._folder / sha256, chunks)

    def place(self, listing: Listing) -> None:
        """Places the files. It links no equal ones, as the program may overwrite one in place."""
        uses = collections.Counter(entry.content for entry in listing.values() if entry.has_bytes)
        if self._makes_root and self._root.exists():        # add() did not know its mode
            with contextlib.suppress(PermissionError):
                self._root.chmod(self._root.stat().st_mode & (0o7000 | modes.of_root(listing)))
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
                set_attributes(made, modes.allowed(entry))
                made.replace(target)
        for path, entry in listing.items():     # programs sort their checkpoints by these times
            if entry.kind == DIR and entry.mtime_ns and path != ROOT:
                set_time(self._root / path, entry.mtime_ns)


class Aside:
    """Takes what must leave the folder: beside it, so that the program does not find it."""

    def __init__(self, root: Path, check: Callable[[], None] = lambda: None) -> None:
        """Chooses a folder. check: is called before the first move, and may refuse it."""
        self._root, self._check = root, check
        home = root / f"{OURS}set-aside" if _is_closed(root) else Path(f"{root}.set-aside")
        self.folder = home / f"{time.strftime('%Y%m%d-%H%M%S')}-{secrets.token_hex(3)}"
        self.paths: dict[str, None] = {}

    def take(self, path: str, move: Callable[[Path, Path], object] = shutil.move) -> None:
        if os.path.lexists(self._root / path):      # else it went with its folder
            if not self.paths:
                self._check()
            self.folder.parent.mkdir(self._root.stat().st_mode & 0o777 | 0o700, exist_ok=True)
            # The folder's group, or a subfolder's mode, may have kept other users out.
            self.folder.mkdir(0o700, exist_ok=True)
            (self.folder / path).parent.mkdir(parents=True, exist_ok=True)
            if path in self.paths:      # an earlier version
                (self.folder / path).unlink(missing_ok=True)
            move(self._root / path, self.folder / path)
            self.paths[path] = None

    def describe(self) -> str:
        more = f" and {len(self.paths) - 3} more" if len(self.paths) > 3 else ""
        return f"moved {', '.join(list(self.paths)[:3])}{more} to {self.folder}"
