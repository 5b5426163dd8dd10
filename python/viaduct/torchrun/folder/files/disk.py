"""Reads the folder while the program may change it."""
from __future__ import annotations

import contextlib
import errno
import functools
import hashlib
import itertools
import json
import os
import stat
import time
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path
from typing import Callable, TypeVar

from . import cached, entries, names
from .entries import ABSENT, DIR, FILE, LINK, LOG, ROOT, SOCKET, Entry, Listing

CHUNK_BYTES = 1 << 20
OPEN_BYTES = 4 << 20    # a file is closed again after so much; cached.py has the reason
CLOCK_OF_FILES = 5      # CLOCK_REALTIME_COARSE
_SECOND_NS = 10 ** 9
_JSON_TRIES = _STALE_TRIES = 20
_T = TypeVar("_T")
WAS_ABSOLUTE = "././"    # begins such a link's content, which still leads to its target
VANISHED = FileNotFoundError, NotADirectoryError
_RETRIED = errno.ESTALE, errno.EINVAL, errno.ENXIO, errno.EISDIR    # a path was just replaced


class Changed(Exception):
    """A file is no longer the one that was listed."""


class Moved(Changed):
    """A file has lost its name. It may have another one."""


def has_vanished(error: OSError) -> bool:
    """Returns whether an error means that a path is gone. A folder may have become a link loop."""
    return isinstance(error, VANISHED) or error.errno == errno.ELOOP


@contextlib.contextmanager
def naming(path: Path) -> Iterator[None]:
    """Gives an error this path if it has none. A write to a full disk names no file."""
    try:
        yield
    except OSError as error:
        if error.errno and not error.filename:
            error.filename = str(path)
        raise


@contextlib.contextmanager
def stale_as_gone() -> Iterator[None]:
    """Renames the errors for a file that was deleted on NFS, or replaced by a socket or link."""
    try:
        yield
    except OSError as error:
        if error.errno in (errno.ESTALE, errno.ENXIO, errno.ELOOP):
            raise FileNotFoundError(errno.ENOENT, error.strerror, error.filename) from None
        raise


def again_if_stale(function: Callable[..., _T]) -> Callable[..., _T]:
    """Wraps a function so that it is retried after an error of a stale file.

    A lasting error means a broken mount. That must not look as if all files were deleted.
    """
    @functools.wraps(function)
    def repeated(*arguments: object, **keywords: object) -> _T:
        for _ in range(_STALE_TRIES):
            try:
                return function(*arguments, **keywords)
            except OSError as error:
                if error.errno not in _RETRIED:
                    raise
            time.sleep(0.02)
        return function(*arguments, **keywords)
    return repeated


def entry_of(kind: str, status: os.stat_result) -> Entry:
    return Entry(kind, status.st_size if kind == FILE else 0, status.st_mtime_ns,
                 status.st_mode & 0o777, status.st_ino)


@again_if_stale
@cached.access()
def look(root: Path, path: str, revalidate: bool = False) -> Entry:
    """Returns a path's entry. revalidate: NFS shows another node's write only to open()."""
    full = f"{root}/{path}"
    try:
        if revalidate:
            cached.refresh((root / path).parent)
        status = os.lstat(full)
        if stat.S_ISLNK(status.st_mode):
            target = os.readlink(full)
            if f"{target}/".startswith(f"{root}/"):     # other sites have the folder elsewhere
                target = WAS_ABSOLUTE + os.path.relpath(target, os.path.dirname(full))
            return entry_of(LINK, status)._replace(content=target)
        if stat.S_ISSOCK(status.st_mode):
            return entry_of(SOCKET, status)
        if not stat.S_ISREG(status.st_mode):
            return entry_of(DIR, status) if stat.S_ISDIR(status.st_mode) else ABSENT
        if revalidate:
            with open(full, "rb", buffering=0) as file:
                status = os.fstat(file.fileno())
        return entry_of(FILE, status)
    except OSError as error:
        if has_vanished(error):
            return ABSENT
        raise


def target_of(root: Path, path: str, link: Entry) -> str:
    """Returns the text that a link has in the program's folder."""
    if link.content.startswith(WAS_ABSOLUTE):
        target = os.path.normpath(os.path.join(root, entries.parent_of(path), link.content))
        if f"{target}/".startswith(f"{root}/"):
            return target
    return link.content


@again_if_stale
def children(root: Path, folder: str) -> list[tuple[str, bool]]:
    """Returns the paths in a folder, and whether each is a folder itself."""
    try:
        with os.scandir(f"{root}/{folder}") as found:
            return [(path, each.is_dir(follow_symlinks=False))
                    for each in itertools.islice(found, entries.ENTRIES_MAX + 1)
                    if not names.is_local(path := entries.below(folder, each.name))]
    except OSError as error:
        if has_vanished(error):
            return []
        raise


def walk(root: Path) -> list[str]:
    """Returns all paths. It reads only names, so too large a folder is refused quickly."""
    paths, folders = [ROOT], [ROOT]
    while folders:
        found = children(root, folders.pop())
        paths += [path for path, _ in found]
        folders += [path for path, is_folder in found if is_folder]
        entries.check_count(len(paths))
    return paths


def scan(root: Path, logs: Collection[str] = (), revalidate: bool = False) -> Listing:
    """Lists the folder. logs: beside those with the name of one."""
    listing = {}
    for path in walk(root):
        entry = look(root, path, revalidate)
        if entry.kind == FILE and (path in logs or names.is_log(path)):
            entry = entry._replace(kind=LOG)
        if entry is not ABSENT and entry.kind != SOCKET:
            listing[path] = entry
    return listing


def await_tick(files: Iterable[Entry]) -> None:
    """Waits until a further write would give these files another time. Lustre has whole seconds."""
    newest = max((entry.mtime_ns for entry in files if entry.has_bytes), default=0)
    until = newest + (1 if newest % _SECOND_NS else _SECOND_NS)
    ahead_ns = _SECOND_NS // 50 + until - newest    # a time further ahead is of another clock
    while 0 < until - time.clock_gettime_ns(CLOCK_OF_FILES) <= ahead_ns:
        time.sleep(0.0005)


@cached.access()
def _read_span(file_path: Path, entry: Entry, offset: int, end: int) -> tuple[list[bytes], int]:
    """Returns the chunks, and the file's inode."""
    chunks: list[bytes] = []
    try:
        with stale_as_gone(), open(file_path, "rb", buffering=0) as file:
            inode = os.fstat(fd := file.fileno()).st_ino
            if entry.inode not in (0, inode):
                raise FileNotFoundError
            while offset < end and (chunk := os.pread(fd, min(end - offset, CHUNK_BYTES), offset)):
                chunks.append(chunk)
                offset += len(chunk)
            if offset < end or (entry.kind != LOG
                                and entry_of(FILE, os.fstat(fd)).stamp != entry.stamp):
                raise Changed(file_path.name)
    except (*VANISHED, IsADirectoryError):
        raise Moved(file_path.name) from None
    return chunks, inode


def read(file_path: Path, entry: Entry, offset: int = 0,
         size_bytes: int | None = None) -> Iterator[bytes]:
    """Yields a file's bytes, or raises Changed if it is another version. A log may have grown."""
    end = offset + (entry.size_bytes if size_bytes is None else size_bytes)
    for at in range(offset, max(end, offset + 1), OPEN_BYTES):
        chunks, inode = _read_span(file_path, entry, at, min(end, at + OPEN_BYTES))
        entry = entry._replace(inode=inode)
        while chunks:
            yield chunks.pop(0)


def whole_json(root: Path, path: str) -> bytes | None:
    """Returns a whole version of a file that the program keeps rewriting. None: it is no JSON."""
    for _ in range(_JSON_TRIES):
        try:
            with cached.access(), stale_as_gone():
                data = (root / path).read_bytes()
            json.loads(data)
            return data
        except (*VANISHED, ValueError, RecursionError):
            time.sleep(0.005)
    return None


def sha256_of(chunks: Iterable[bytes]) -> str:
    hasher = hashlib.sha256()
    for chunk in chunks:
        hasher.update(chunk)
    return hasher.hexdigest()


def begins_with(file_path: Path, pieces: Iterable[tuple[str, int]]) -> bool:
    """Returns whether the file begins with these pieces, each given by its hash and its size."""
    offset = 0
    for sha256, size_bytes in pieces:
        try:
            if sha256 != sha256_of(read(file_path, Entry(LOG), offset, size_bytes)):
                return False
        except Changed:
            return False
        offset += size_bytes
    return True


def checked(chunks: Iterable[bytes], sha256: str, error: Exception) -> Iterator[bytes]:
    hasher = hashlib.sha256()
    for chunk in chunks:
        hasher.update(chunk)
        yield chunk
    if hasher.hexdigest() != sha256:
        raise error


def nearest_existing(path: Path) -> Path:
    return next(each for each in (path, *path.parents) if each.is_dir())
